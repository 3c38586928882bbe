"""Pure analysis of an application's log: when it ran where, overlaps and gaps.

A line is (time in ns, host, event), with all times from one clock. The events are `begin`, `beat` (still
running), `end`, `killed` (dead by this time) and `clash` (started while another instance held the resource).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

Line = tuple[int, str, str]


class Run(NamedTuple):
    """One run of the application. `end` is None if it is still running."""

    host: str
    begin: int
    end: int | None

    def overlaps(self, other: Run) -> bool:
        return (other.end is None or self.begin <= other.end) and (
            self.end is None or other.begin <= self.end
        )


def runs(lines: Iterable[Line]) -> list[Run]:
    """Return all runs, ordered by start time.

    A run with heartbeats but no end is taken to have stopped at its last heartbeat.
    """
    found: list[Run] = []
    last: dict[str, int] = {}  # host -> index of its latest run
    for time, host, event in sorted(lines):
        if event in ("begin", "clash"):
            last[host] = len(found)
            found.append(Run(host, time, None if event == "begin" else time))
        elif event in ("beat", "end", "killed"):
            position = last.get(host)
            if position is None:
                raise ValueError(f"{host}: {event} at {time} before any begin")
            # Killing a run that has already ended does not extend it.
            if event != "killed" or found[position].end is None:
                found[position] = found[position]._replace(end=time)
        else:
            raise ValueError(f"unknown event: {event}")
    return found


def overlaps(lines: Iterable[Line]) -> list[tuple[Run, Run]]:
    """Return the pairs of runs that overlap."""
    found = runs(lines)
    return [
        (one, other)
        for number, one in enumerate(found)
        for other in found[number + 1 :]
        if one.overlaps(other)
    ]


def running(lines: Iterable[Line]) -> list[str]:
    """Return the hosts whose run has not ended."""
    return [run.host for run in runs(lines) if run.end is None]


def gaps_ms(lines: Iterable[Line]) -> list[float]:
    """Return the time from each end to the next start. Overlaps give negative values."""
    found = runs(lines)
    return [
        (after.begin - before.end) / 1e6 for before, after in zip(found, found[1:]) if before.end is not None
    ]
