"""Compares the versions of raftctl."""

from __future__ import annotations

import re


def rank(version: str) -> tuple[list[int], bool]:
    """Return a key that sorts versions from the oldest to the newest. An unknown one comes first.

    >>> sorted(["2.1.0", "10.0.0", "", "2.1.0.dev0", "2.0.0"], key=rank)
    ['', '2.0.0', '2.1.0.dev0', '2.1.0', '10.0.0']
    """
    return [int(number) for number in re.findall("[0-9]{1,9}", version)[:3]], "dev" not in version
