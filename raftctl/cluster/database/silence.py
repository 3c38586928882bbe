"""Tells a replica's host that has fallen silent from a leader that has itself been out of touch. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from raftctl.raft.core import Core
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import MILLISECOND, SECOND

SILENCE_NS = SECOND
_SILENT_HEARTBEATS = 5
# After an outage, TCP needs this long to retransmit.
_RECOVERY_NS = 2 * SECOND
_AGAIN_NS = 100 * MILLISECOND


class SilenceWatch:
    """Call only within a tick, on a leader. `may_be_own`: a replica's trouble may be this host's fault."""

    def __init__(self, core: Core, heartbeat_ns: int) -> None:
        self._core = core
        self._silence_ns = max(SILENCE_NS, _SILENT_HEARTBEATS * heartbeat_ns)
        self._gap_ns = self._silence_ns * 6 // 10
        self._due: Instant | None = None
        self._failed_at = LONG_AGO
        self.may_be_own = False

    def observe(self, now: Instant, *, is_cut_off: bool) -> None:
        """`is_cut_off`: this host has lost a network on which replicas may connect."""
        acks = filter(None, map(self._core.last_ack, sorted(self._core.configuration.voters)))
        has_overslept = self._due is not None and now.since(self._due) > self._gap_ns
        if is_cut_off or has_overslept or all(now.since(each) >= self._gap_ns for each in acks):
            self._failed_at = now
        self.may_be_own = now.since(self._failed_at) < _RECOVERY_NS

    def is_silent(self, now: Instant, instance: Instance) -> bool:
        ack = self._core.last_ack(instance)
        return ack is None or now.since(ack) >= self._silence_ns

    def plan(self, now: Instant, watched: Iterable[Instance]) -> Instant | None:
        """Return when to look at the `watched` hosts again, which is seldom while they answer."""
        acks = filter(None, map(self._core.last_ack, watched))
        times = (each.plus(span) for each in acks for span in (self._gap_ns, self._silence_ns))
        self._due = min((now.plus(_AGAIN_NS) if now.reached(each) else each for each in times), default=None)
        return self._due
