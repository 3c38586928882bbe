"""Simulates another release by patching a copy of the source tree."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from support.live.cluster import TOP


def other_release(directory: Path, *changes: tuple[str, str, str]) -> list[str]:
    """Copy the tree to `directory`, apply `changes`, and return the argv that runs the copy.

    Each change is (path under raftctl/, old text, new text).
    """
    shutil.copytree(
        os.path.join(TOP, "raftctl"), directory / "raftctl", ignore=shutil.ignore_patterns("__pycache__")
    )
    shutil.copy(os.path.join(TOP, "raftctl.py"), directory)
    for name, before, after in changes:
        path = directory / "raftctl" / name
        text = path.read_text(encoding="utf-8")
        assert text.count(before) == 1, f"{name}: {before}"
        path.write_text(text.replace(before, after), encoding="utf-8")
    return [sys.executable, "-S", str(directory / "raftctl.py")]
