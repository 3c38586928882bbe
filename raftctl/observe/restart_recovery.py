"""Decides when a node may restart, and when it may release the restart lock.

`svcrestart` and `apply` use these rules while they run, and the node itself once the command has ended.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from raftctl.config.schema import NodeConfig
from raftctl.failover.causes import Reason
from raftctl.failover.checks.verdict import Verdict
from raftctl.failover.model import Eligibility, State
from raftctl.observe.report import MemberRow, PauseSummary, StatusReply
from raftctl.storage.side_files import RestartRecord
from raftctl.util import node_states


class RecoveryStep(enum.Enum):
    """What a restarted node must get past, in order. Each value is the message for a node that has not."""

    CATCH_UP = "the node has not caught up"
    FIRST_CHECK = "the check has not run yet"
    HEALTH = "the node can no longer lead: {}"
    NO_FAILURE = "the resources have failed on {}"
    RESOURCES = "the resources are not running on any host"


class RecoveryObstacle(NamedTuple):
    """Why the lock must stay."""

    step: RecoveryStep
    detail: str = ""

    @property
    def text(self) -> str:
        return self.step.value.format(self.detail)


class RestartRecovery:
    """Compares a restarted node with how it was `before`."""

    def __init__(self, before: RestartRecord) -> None:
        self.before = before
        # The leader's commit index when it was first seen. Under writes, a follower always trails the latest.
        self._target = 0

    def find_obstacle(self, status: StatusReply) -> RecoveryObstacle | None:
        """Return None if the node that sent `status` has caught up and is as healthy as before."""
        state = status.state
        leader = next((row.report for row in status.members if row.is_leader), None)
        if leader and not self._target:
            self._target = max(leader.commit_index, self.before.revision)
        if not self._target or state.last_applied < self._target:
            return RecoveryObstacle(RecoveryStep.CATCH_UP)
        if awaits_first_check(status):
            return RecoveryObstacle(RecoveryStep.FIRST_CHECK)
        problem = health_problem(status)
        if problem and self.before.was_healthy:
            return RecoveryObstacle(RecoveryStep.HEALTH, problem)
        if status.own_row and (failure := first_failure(status.own_row)):
            return RecoveryObstacle(RecoveryStep.NO_FAILURE, failure)
        is_kept = status.pause and status.pause.runs_at
        if self.before.had_resources and not (is_kept or any(map(is_serving, status.members))):
            return RecoveryObstacle(RecoveryStep.RESOURCES)
        return None


def can_restart_in_place(node: NodeConfig, status: StatusReply) -> bool:
    """Return True if the resources run on `node`, and a pause would carry them through its restart.

    Hooks and `lead` would notice the restart, a watchdog would be disarmed, and a load balancer that asks
    for the leader would find none. A node that cannot lead again could not end the pause.
    """
    own = status.own_row
    if not (own and own.report and is_serving(own) and can_take_over(own)) or health_problem(status):
        return False
    is_noticed = node.events or own.report.lead_commands or (node.http and not node.virtual_addresses)
    has_resources = node.services or node.virtual_addresses or node.replication
    return bool(has_resources and not (is_noticed or node.watchdog or status.pause))


def awaits_first_check(status: StatusReply) -> bool:
    """Until then the node cannot lead, so the end of a pause would move its resources."""
    return bool(status.state.check and status.state.check.state is Verdict.UNKNOWN)


def name_pause(pause: PauseSummary) -> str:
    return f"{pause.since} {pause.by}"


def is_upgrade_pause(status: StatusReply, names: str) -> bool:
    """Return True if the pause is among `names`, the value of `UPGRADE_PAUSE_KEY`, so not an operator's."""
    return bool(status.pause and name_pause(status.pause) in names.splitlines())


def can_spare(own: set[str], members: Sequence[MemberRow], voters_needed: int) -> bool:
    """Return whether the connected voters outside `own` are a majority, or (in a cluster of two) all."""
    others = [member for member in members if member.is_voter and member.address not in own]
    connected = [member for member in others if member.connected and not member.problem]
    return len(connected) >= min(voters_needed, len(others))


def find_sole_host(own: set[str], status: StatusReply) -> MemberRow | None:
    """Return the node among `own` whose restart would stop resources that no other host can take over."""
    others = [row for row in status.members if row.address not in own and row.is_voter]
    if status.pause or any(map(can_take_over, others)):
        return None
    rows = (row for row in status.members if row.address in own)
    active = (row for row in rows if row.resources.state is State.RUNNING or row.resources.down)
    return next((row for row in active if row.report and row.report.has_resources), None)


def all_standbys_fail_check(own: set[str], members: Sequence[MemberRow]) -> bool:
    """Return True if a required check fails on each reachable standby outside `own`, and there is one."""
    standbys = [row.report for row in members if row.report and row.address not in own and not row.is_witness]
    return bool(standbys) and all(
        each.check_state is Verdict.FAILING and each.resources.eligibility is Eligibility.UNHEALTHY
        for each in standbys
    )


def can_take_over(row: MemberRow) -> bool:
    return not (row.ineligible or row.problem)


def runs_resources(row: MemberRow) -> bool:
    # `lead` commands alone do not count: they come and go by themselves.
    return row.report is not None and row.report.has_workload and row.resources.state is State.RUNNING


def is_serving(row: MemberRow) -> bool:
    """Return True if the member is LEADER and runs its resources, or has none configured."""
    if row.report is None or row.report.state != node_states.LEADER:
        return False
    return runs_resources(row) or not row.report.has_workload


def first_failure(row: MemberRow) -> str:
    return next((f"{row.name}: {cause.text}" for cause in row.resources.failures), "")


def health_problem(status: StatusReply) -> str:
    """Return the health problem that keeps the node from leading, or "" if there is none."""
    cause = status.resources.cause
    is_unhealthy = status.resources.eligibility is Eligibility.UNHEALTHY
    return cause.text if is_unhealthy and cause and cause.code is not Reason.CHECK_PENDING else ""
