"""The loops in which commands wait. Deadlines are values of `time.monotonic`."""

from __future__ import annotations

import time
from typing import Callable, TypeVar

from raftctl.cli import output
from raftctl.util.errors import RaftctlError, TimedOut
from raftctl.util.exit_status import NO_LEADER, UNKNOWN, UNREACHABLE

# The pauses between two polls double up to this.
POLL_INTERVAL_S = 0.2
# A wait is explained once it has lasted this long, and a changed reason at most once per interval.
QUIET_S = 1.0
_REPORT_INTERVAL_S = 5.0
# These errors are retried, because they clear up when the other host is back.
_TRANSIENT = (UNREACHABLE, NO_LEADER, UNKNOWN)

ResultT = TypeVar("ResultT")


def poll(read: Callable[[], ResultT], is_done: Callable[[ResultT], object], end_s: float) -> ResultT:
    """Call `read` until its result `is_done` or `end_s` has passed, and return the last result."""
    pause_s = POLL_INTERVAL_S / 4
    while not is_done(found := read()) and time.monotonic() < end_s:
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, POLL_INTERVAL_S)
    return found


def retry(attempt: Callable[[], ResultT], end_s: float, otherwise: str) -> ResultT:
    """Return the first true result of `attempt`; raise `TimedOut` with the last reason if there is none.

    The reason is the attempt's transient error, or else `otherwise`. A noticeable wait prints it on standard
    error.
    """
    report_at_s = time.monotonic() + QUIET_S
    why = reported = ""

    def read() -> ResultT | None:
        nonlocal why, reported, report_at_s
        why = otherwise
        try:
            if found := attempt():
                return found
        except RaftctlError as error:
            if error.exit_status not in _TRANSIENT:
                raise
            why = str(error)
        if why != reported and report_at_s <= time.monotonic() < end_s:
            output.report(f"waiting: {why}")
            reported = why
            report_at_s = time.monotonic() + _REPORT_INTERVAL_S
        return None

    if found := poll(read, bool, end_s):
        return found
    raise TimedOut(why)
