"""Atomically replaces a directory's data, for `recover` and `restore`. The old data moves to `former`.

New data is written to `next.new` and renamed to `next` once it is durable. That rename is the commit point:
after a crash, the next process to lock the directory finishes the job.
"""

from __future__ import annotations

import contextlib
import os
from typing import Callable

from raftctl.storage.disk_io import SYSTEM, Files, file_exists, guarded, guarded_path

NEXT = "next"
FORMER = "former"


def replace_data(path: str, write: Callable[[str], None], files: Files = SYSTEM) -> None:
    """Replace the data in `path` with the files that `write` durably creates in an empty directory.

    The caller must hold the lock. Raises `DiskFull` or `DiskError`; nothing has changed unless `next` exists.
    """
    new, staged, former = (os.path.join(path, name) for name in (f"{NEXT}.new", NEXT, FORMER))
    with guarded(new, "writing new data"):
        remove_tree(files, new)
        files.make_directory(new, 0o700)
    write(new)
    with guarded(new, "writing new data"):
        remove_tree(files, former)
        files.rename(new, staged)
        files.sync_directory(path)
    finish_replacement(files, path)


def finish_replacement(files: Files, path: str) -> None:
    """Move the current data to `former` and the contents of `next` into place.

    The caller must hold the lock. Safe to repeat after a crash.
    """
    staged = os.path.join(path, NEXT)
    former = os.path.join(path, FORMER)
    if not files.is_directory(staged):
        return
    with guarded_path(path, "installing new data", retry_if_full=True):
        # Move `join` aside too, or the next start would discard the new data to join that cluster.
        for name in ("join", *files.names(staged)):
            current = os.path.join(path, name)
            if file_exists(files, current):
                if not files.is_directory(former):
                    files.make_directory(former, 0o700)
                files.rename(current, os.path.join(former, name))
                files.sync_directory(former)
                files.sync_directory(path)
            if name != "join":
                files.rename(os.path.join(staged, name), current)
                files.sync_directory(path)
                files.sync_directory(staged)
        files.remove_directory(staged)
        files.sync_directory(path)


def remove_tree(files: Files, directory: str) -> None:
    """Recursively remove a directory, if it exists, without following links inside it."""
    with contextlib.suppress(FileNotFoundError):
        remove_content(files, directory)
        files.remove_directory(directory)


def remove_content(files: Files, directory: str) -> None:
    """Empty a directory like `remove_tree`. The directory itself may be a link to another disk."""
    for path in (os.path.join(directory, name) for name in files.names(directory)):
        try:
            files.unlink(path)
        except IsADirectoryError:
            remove_tree(files, path)
