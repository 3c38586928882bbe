"""Rates this host as a leader for the Raft core, from the controller's report and the drain state.

Pure. The controller considers only the host itself. This module adds the rules that depend on the cluster: an
unhealthy host that last ran the resources may keep them, and a preferred host must be stable before it
preempts.
"""

from __future__ import annotations

from raftctl.failover.causes import describe
from raftctl.failover.model import Eligibility, Report
from raftctl.raft.inputs import Health
from raftctl.util.instants import Instant

_PENALTIES = {eligibility: penalty for penalty, eligibility in enumerate(Eligibility)}


class Candidacy:
    """Computes this host's `Health`. Node thread only.

    `due` is when the result will change without further input, or None.
    """

    def __init__(self, *, eligible: bool, preempt_delay_ns: int | None) -> None:
        """`eligible` applies until the first report. If `preempt_delay_ns` is None, never preempt."""
        self._is_eligible_at_start = eligible
        self._preempt_delay_ns = preempt_delay_ns
        self._stable_since: Instant | None = None
        self.drained = False
        self.due: Instant | None = None

    def health(self, now: Instant, report: Report | None, *, is_incumbent: bool, has_leader: bool) -> Health:
        """Return the core's input. `is_incumbent`: no other host has taken over since this one led."""
        if self.drained:
            health = Health(False, "drained by an operator")
        elif report is None:
            health = Health(self._is_eligible_at_start, "not checked yet")
        else:
            eligibility = report.eligibility
            may_lead = eligibility is not Eligibility.INELIGIBLE and (
                is_incumbent or eligibility is not Eligibility.UNHEALTHY
            )
            health = Health(
                may_lead,
                describe(report.cause) if report.cause else "eligible to lead",
                _PENALTIES[eligibility],
                outlook=_PENALTIES[report.outlook],
            )
        is_stable = health.ok and not health.penalty and has_leader
        return health._replace(preempt=self._may_preempt(now, is_stable))

    def _may_preempt(self, now: Instant, is_stable: bool) -> bool:
        self._stable_since = (self._stable_since or now) if is_stable else None
        self.due = None
        if self._preempt_delay_ns is None or self._stable_since is None:
            return False
        preempt_at = self._stable_since.plus(self._preempt_delay_ns)
        self.due = None if now.reached(preempt_at) else preempt_at
        return self.due is None
