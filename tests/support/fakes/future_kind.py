"""A type of resource that raftctl does not have yet."""

from __future__ import annotations

import enum


class FutureKind(enum.Enum):
    """Stands for the next member of `Kind`, which sets no trait."""

    FUTURE = "future"
