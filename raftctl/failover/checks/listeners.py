"""Tells a service that is gone from one that only fails its check (P6.15).

A `follower` hook that changes the role of a service fails when that service is dead, and so does the check.
Both also fail if the service is alive but refuses clients, and then it is still the primary. The kernel knows
the difference: a dead service has closed its listening socket.

raftctl does not know which port is the service's. So a port counts only if it listened at the start of the
last two runs that passed, closed before the verdict changed and before any stop began, and is still closed.
Each check that fails needs such a port, because another program's death says nothing about this service.
"""

from __future__ import annotations

from raftctl.failover.model import ProbeOutcome


class ListenerTracker:
    """Part of the controller. `ports` are the TCP ports that listened at the latest reading."""

    def __init__(self) -> None:
        self.ports: tuple[int, ...] = ()
        self._passes: dict[str, tuple[tuple[int, ...], ...]] = {}  # of each check or monitor
        self._closed: dict[str, tuple[int, ...]] = {}
        self._latest: dict[str, ProbeOutcome] = {}

    def observe(self, event: ProbeOutcome, *, is_running: bool) -> None:
        """Note a run that has just ended. `is_running`: raftctl has not begun to stop anything."""
        source = event.source
        passes = self._passes.get(source, ())
        if event.has_passed:
            self._passes[source] = (*passes[-1:], self.ports)
            self._closed.pop(source, None)
        elif passes and is_running and not (source in self._latest and self._latest[source].is_failing):
            closed = set(passes[0]).intersection(passes[-1]).difference(self.ports)
            self._closed[source] = tuple(sorted(closed))
        self._latest[source] = event

    def forget(self) -> None:
        """Drop the evidence, because the service starts again."""
        self._closed.clear()
        self._latest.clear()

    @property
    def closed_port(self) -> int:
        """A port whose closing shows that the service is gone, or 0."""
        failed = [each for each in self._latest.values() if not each.has_passed]
        failed = [each for each in failed if each.is_required] or failed
        closed = [
            [port for port in self._closed.get(each.source, ()) if port not in self.ports] for each in failed
        ]
        return closed[0][0] if all(closed) and any(each.is_failing for each in failed) else 0
