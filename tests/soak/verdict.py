"""Decides from the measurements whether a soak passed. Pure."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Mapping, Sequence

GROWTH_PERCENT = 10
# From "dataDir" in raftctl.json(5).
LOG_LIMIT_BYTES = 96 << 20
STORE_COPIES = 4


class Metric(enum.Enum):
    MEMORY = "memory (KiB)"
    THREADS = "threads"
    DESCRIPTORS = "descriptors"
    DISK = "size (KiB)"


class Activity(enum.Enum):
    """What must happen in each third of a run."""

    WRITE = "write"
    ONCE = "once"
    LOCK = "lock"
    WATCH = "watch"
    BRIEF_WATCH = "brief-watch"
    CHECK = "check"
    MONITOR = "monitor"
    LEADER_HOOK = "leader"
    FOLLOWER_HOOK = "follower"
    SWITCHOVER = "switchover"
    SNAPSHOT = "snapshot"


# Maps (subject, metric) to a value. A subject is a process or a data directory, such as "h1 node".
Readings = Mapping[tuple[str, Metric], int]


class Window:
    """The peaks of a period, and how often each activity succeeded in it."""

    def __init__(self) -> None:
        self.peaks: dict[tuple[str, Metric], int] = {}
        self.progress: Counter[Activity] = Counter()

    def record(self, readings: Readings) -> None:
        for key, value in readings.items():
            self.peaks[key] = max(value, self.peaks.get(key, 0))


def find_failures(thirds: Sequence[Window], store_bytes: int) -> list[str]:
    """Return one line for each violated criterion. The first third is a warm-up, so growth is allowed."""
    disk_limit_kib = (LOG_LIMIT_BYTES + STORE_COPIES * store_bytes) // 1024
    failures = [
        f"no progress in third {number}: {activity.value}"
        for number, third in enumerate(thirds, 1)
        for activity in Activity
        if not third.progress[activity]
    ]
    for subject, metric in thirds[-1].peaks:
        (first, middle, last) = (third.peaks[subject, metric] for third in thirds)
        if metric is Metric.DISK:
            peak = max(first, middle, last)
            if peak > disk_limit_kib:
                failures.append(f"{subject}: {peak} KiB exceeds the limit of {disk_limit_kib} KiB")
        elif last * 100 > middle * (100 + GROWTH_PERCENT):
            failures.append(f"{subject}: {metric.value} grew from {middle} to {last}")
    return failures
