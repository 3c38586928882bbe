"""Finds the data that a changed port or "dataDir" would leave behind.

The default data directory is named after the port, so a port change would otherwise start the node empty, and
a rolling change would wipe the whole cluster. To detect this, each start records its configuration file and
address in the `origin` file.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Collection, Sequence
from typing import NamedTuple

from raftctl.storage.disk_io import SYSTEM, Files
from raftctl.storage.side_files import read
from raftctl.util.errors import DiskError


class Origin(NamedTuple):
    """The contents of `origin`: the absolute path of the configuration file and the node's address."""

    config: str
    address: str


def write_origin(data_dir: str, origin: Origin, files: Files = SYSTEM) -> None:
    """Write `origin` if it has changed. Raises `OSError` or `DiskError`."""
    if read_origin(data_dir, files) != origin:
        data = "\n".join(origin).encode("utf-8", "surrogateescape")
        files.write_atomic(os.path.join(data_dir, "origin"), data)


def read_origin(data_dir: str, files: Files = SYSTEM) -> Origin | None:
    """Read `origin`. Return None if it is missing, corrupt or not readable by this user."""
    try:
        return read(data_dir, "origin", _decode_origin, files)
    except DiskError as fault:
        if isinstance(fault.__cause__, (PermissionError, NotADirectoryError)):
            return None
        raise


def _decode_origin(raw: bytes) -> Origin:
    config, address = raw.decode("utf-8", "surrogateescape").split("\n")
    return Origin(config, address)


def find_orphaned(data_dir: str, config: str, addresses: Collection[str]) -> list[str]:
    """Return the directories whose data a start with an empty `data_dir` would orphan.

    Each is a sibling directory named after another port, whose `origin` names `config` and an address that is
    no longer in `addresses`. Raises `DiskError`.
    """
    parent, name = os.path.split(os.path.abspath(data_dir))
    if not name.isdigit() or not os.path.isdir(parent) or has_data(data_dir):
        return []
    try:
        others = sorted(os.listdir(parent))
    except PermissionError:
        return []  # it belongs to another user
    found = []
    for other in others:
        path = os.path.join(parent, other)
        origin = read_origin(path) if other.isdigit() and other != name else None
        if origin and origin.config == config and origin.address not in addresses and has_data(path):
            found.append(path)
    return found


def find_service_orphan(former: Sequence[str], wanted: Sequence[str], config: str) -> tuple[str, str] | None:
    """Return (old directory, empty replacement) if starting the service would orphan data, else None.

    `former` lists the data directories at install time and `wanted` those that `config` names now. Pairs that
    differ only by port are left to `find_orphaned`. Raises `DiskError`.
    """
    orphans = [path for path in former if has_data(path) and path not in wanted]
    for path in former:
        if not has_data(path):  # it may have been moved for a new port, without `svcinstall`
            orphans += [other for other in find_orphaned(path, config, ()) if other not in wanted]
    empty = [directory for directory in wanted if not has_data(directory)]
    pairs = [(old, new) for old in orphans for new in empty if not _differ_by_port(old, new)]
    return pairs[0] if pairs else None


def move_aside_command(path: str) -> str:
    """Return a shell command that moves the contents of `path` into a new `old.*` subdirectory.

    The directory itself stays, since it may be a mount point or a symlink. The command often runs on another
    host, so it must not depend on the local file system.
    """
    quoted = shlex.quote(path)
    return (
        f"find {quoted}/ -mindepth 1 -maxdepth 1 ! -name 'old.*' ! -name lost+found "
        f'-exec mv -t "$(mktemp -d {quoted}/old.XXXXXX)" {{}} +'
    )


def _differ_by_port(path: str, other: str) -> bool:
    parent, name = os.path.split(path)
    other_parent, other_name = os.path.split(other)
    return parent == other_parent and name.isdigit() and other_name.isdigit()


def has_data(data_dir: str) -> bool:
    """Return True if a node has ever started in `data_dir`."""
    return os.path.exists(os.path.join(data_dir, "instance"))


def find_enclosing(path: str) -> str | None:
    """Return the data directory, of any node, that contains `path`, or None."""
    # Check both forms: a symlink may point into a data directory, and "snapshots" may itself be one.
    for directory in (os.path.realpath(path), os.path.abspath(path)):
        while directory != os.path.dirname(directory):
            directory = os.path.dirname(directory)
            if has_data(directory) and os.path.isdir(os.path.join(directory, "snapshots")):
                return directory
    return None
