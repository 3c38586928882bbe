"""Fills a directory with empty files and subdirectories."""

from __future__ import annotations

from pathlib import Path


def populate(directory: Path, *names: str) -> None:
    """Create `directory`, and each of `names` in it, in order. A name that ends with "/" is a directory."""
    directory.mkdir(0o755, exist_ok=True)
    for name in names:
        if name.endswith("/"):
            (directory / name).mkdir(0o755)
        else:
            (directory / name).touch(0o644)
