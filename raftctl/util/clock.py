"""The system clocks and random numbers. Pure packages never import this, so they can be simulated.

The supervisor and the node both measure leases with `now` (P2).
"""

from __future__ import annotations

import os
import time

from raftctl.util.instants import Instant


def now() -> Instant:
    """Return the current CLOCK_BOOTTIME and CLOCK_MONOTONIC_RAW readings. Thread-safe."""
    return Instant(
        time.clock_gettime_ns(time.CLOCK_BOOTTIME), time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)
    )


def wall_text(seconds: float) -> str:
    """Format a Unix time as RFC 3339 UTC with milliseconds, for JSON and logs."""
    whole = int(seconds)
    milliseconds = int((seconds - whole) * 1000)
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(whole)) + f".{milliseconds:03d}Z"


def readable(timestamp: str) -> str:
    """Return an RFC 3339 time in UTC as people read it, such as "2026-12-26 16:51:11 UTC"."""
    return f"{timestamp[:10]} {timestamp[11:19]} UTC" if timestamp else "an unknown time"


def readable_time(seconds: float) -> str:
    """Format a Unix time like `readable`."""
    return readable(wall_text(seconds))


def random_id(size: int = 16) -> str:
    """Return `size` random bytes in hexadecimal."""
    return os.urandom(size).hex()


def random_fraction() -> float:
    """Return a random float in [0, 1). Avoids the memory cost of importing `random`."""
    return (int.from_bytes(os.urandom(7), "big") >> 3) * 2.0**-53
