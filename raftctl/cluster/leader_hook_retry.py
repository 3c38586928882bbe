"""When a host whose `leader` hook has failed tries it again (P5.5). Pure.

A host whose `leader` hook has failed in all its tries counts as unfit, like a host whose check fails. So the
next host leads and tries the hook, until all have failed. Then the present leader retries with growing
pauses, so that a script which is broken everywhere does not move the leadership all the time. When the leader
has been unfit for `ELSEWHERE_NS`, the other hosts count as fit again: their fault may be gone, and a drained
leader does not retry. The pause between the tries of one run is in `hook_rules/hook_order_and_retries.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.base.instants import Instant

if TYPE_CHECKING:
    from raftctl.cluster.outgoing_work import HostWork

FIRST_PAUSE_NS = 1_000_000_000
LONGEST_PAUSE_NS = 60_000_000_000
ELSEWHERE_NS = 2 * LONGEST_PAUSE_NS
# Covers a failure of the hook, of a service (at its start or later), or of the virtual addresses.
CAUSE = "its application has failed"


class HookOutcome:
    """How the `leader` hook of this node ended, and when it is tried again. In a turn only."""

    def __init__(self) -> None:
        self.has_failed = False
        self.has_begun = False       # the hook has succeeded since this node became LEADER, or there is none
        self._ends = 0
        self.pause = 0               # ns before this node retries the hook as leader
        self._since: Instant | None = None      # since when a retry has been possible

    def told(self, host: HostWork) -> None:
        """Record the guardian's report of how the last `leader` hook ended; a repeated report is ignored."""
        if host.ends == self._ends:
            return
        self._ends, self.has_failed, self._since = host.ends, not host.begun_well, None
        self.pause = min(max(2 * self.pause, FIRST_PAUSE_NS), LONGEST_PAUSE_NS) if self.has_failed else 0

    def look(self, now: Instant, span: int | None) -> Instant | None:
        """Clear a failure once a retry has been possible for `span` ns without a gap; None: not possible now.

        Returns when to call again, None for no need.
        """
        if not self.has_failed or span is None:
            self._since = None
            return None
        self._since = self._since or now
        if not now.reached(self._since.plus(span)):
            return self._since.plus(span)
        self.has_failed = False
        return None

    def see(self, *, is_leader: bool, index: int, host: HostWork | None) -> None:
        """Update `has_begun`. `index`: the takeover record of this LEADER, 0 where none is open yet.

        `has_begun` stays true while this node is LEADER: a `lead` command that comes later opens a record,
        but does not reset the flag.
        """
        if not is_leader:
            self.has_begun = False
        elif host and (not host.has_work or (0 < host.begun == index and host.begun_well)):
            self.has_begun = True
