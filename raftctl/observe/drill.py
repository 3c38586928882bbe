"""Decides from `status` where a drill goes, when it may go on, and when it has failed."""

from __future__ import annotations

from collections.abc import Sequence

from raftctl.failover.database.rules import DatabaseRole
from raftctl.failover.model import State
from raftctl.ipc import MonitorVerdict
from raftctl.observe import summary
from raftctl.observe.problems import ProblemCode, ProblemReport
from raftctl.observe.report import PROOF_S, MemberReport, MemberRow, StatusReply, find_member
from raftctl.observe.restart_recovery import can_take_over
from raftctl.util.errors import RaftctlError

NOT_RUNNING = "the resources are not running on any host"

FailureKey = tuple[str, str, str]  # the host's address, the resource and the time


def find_active(status: StatusReply) -> MemberRow | None:
    """Return the leader, if all its resources are running."""
    leader = summary.find_leader(status.members)
    return (
        leader
        if leader and summary.has_taken_over(leader) and leader.resources.state is State.RUNNING
        else None
    )


def why_not_running(status: StatusReply, address: str) -> str:
    """Return what has become of the resources that were started at `address`, or "" if they run there."""
    active = find_active(status)
    if active is None or active.address == address:
        return "" if active else NOT_RUNNING
    cause = f": {status.leader_change.text}" if status.leader_change else ""
    return f"the resources have moved from {status.name(address)} to {active.name}{cause}"


def choose_standbys(status: StatusReply, name: str | None) -> list[MemberRow]:
    """Return the member `name`, or else all standbys that are not drained. Raises `RaftctlError`."""
    servers = [row for row in status.members if row.is_server and not row.is_leader]
    standbys = [row for row in servers if not (row.report and row.report.drained)]
    if name is None:
        return standbys
    row = find_member(status.members, name)
    if row is None:
        raise RaftctlError(f"unknown member: {name}; run raftctl status to list the members")
    if row not in standbys:
        role = "is drained" if row in servers else "is the leader" if row.is_leader else "is not a standby"
        raise RaftctlError(f"{row.name} {role}; nothing was moved")
    return [row]


def find_home(status: StatusReply, standbys: Sequence[MemberRow]) -> MemberRow:
    """Return the active host of a cluster without problems; raise `RaftctlError` if there is no drill."""
    if not any(row.can_run for row in status.members):
        raise RaftctlError("this cluster has no resources to test; to move the leader, run: raftctl transfer")
    if not standbys:
        raise RaftctlError("there is no standby to test; a witness or a drained host cannot take over")
    home = find_active(status)
    if home is None or home in standbys:
        raise RaftctlError(f"{NOT_RUNNING} right now; nothing was moved; see: raftctl status")
    return home


def find_problems(
    status: StatusReply, standbys: Sequence[MemberRow], ahead: Sequence[MemberRow]
) -> list[ProblemReport]:
    """Return the problems, except the past failures of the `standbys` that are being tested.

    A failed start is excused only on the hosts still `ahead`, because a successful run there clears it.
    """
    excused = {ProblemCode.RESOURCE_FAILED: standbys, ProblemCode.START_FAILED: ahead}
    return [
        problem
        for problem in status.problems
        if problem.host not in [row.name for row in excused.get(problem.code, ())]
    ]


def find_failures(status: StatusReply) -> dict[FailureKey, str]:
    """Return the latest failure of each resource on each host."""
    return {
        (row.address, failure.subject, failure.time): f"{row.name}: {failure.text}"
        for row in status.members
        for failure in row.resources.failures
    }


def check_run(status: StatusReply, before: StatusReply, address: str, *, has_lasted: bool) -> str:
    """Return what the resources at `address` have yet to prove, or ""; raise `RaftctlError` if they failed.

    `before` precedes their start. `has_lasted` says that they started at least `PROOF_S` ago.
    """
    name = before.name(address)
    report = _find_report(status, address)
    earlier = _find_report(before, address)
    known = find_failures(before)
    for key, text in find_failures(status).items():
        if key not in known:
            raise RaftctlError(text)
    active = find_active(status)
    if active and active.address != address:
        raise RaftctlError(why_not_running(status, address))
    for problem in status.problems:
        # Only a monitor that passes ends that problem, so it may be left from another host.
        if problem.critical and problem.code is not ProblemCode.MONITOR_FAILING:
            raise RaftctlError(problem.problem)
        if problem.code is ProblemCode.DATABASE_UNUSABLE and problem.host == name:
            raise RaftctlError(problem.problem)
    if not (report and active) or report.resources.waiting_for:
        return f"the resources are not all running on {name}"
    # The host must have noted this run before the resources leave.
    is_noted = report.last_run_at != (earlier and earlier.last_run_at)
    if has_lasted and _has_passed(report) and is_noted:
        return ""
    return f"the resources on {name} must stay up for {PROOF_S} s, and pass any monitors"


def why_unready(status: StatusReply, address: str) -> str:
    """Return why the host at `address` could not take over, or ""."""
    row = find_member(status.members, address)
    if row and row.database and (row.database.unfit or row.database.role is not DatabaseRole.REPLICA):
        return f"the database on {row.name} is not following the primary"
    return "" if row and can_take_over(row) else f"{status.name(address)} cannot take over"


def is_busy(status: StatusReply) -> bool:
    """Return True if a start, a stop, a monitor's start period or a database's copy is in progress."""
    return any(problem.code is ProblemCode.DATABASE_COPYING for problem in status.problems) or any(
        (row.resources.state in (State.STARTING, State.STOPPING) and not row.resources.stop_error)
        or (row.report and row.resources.state is State.RUNNING and not _has_passed(row.report))
        for row in status.members
    )


def _has_passed(report: MemberReport) -> bool:
    return report.monitors == MonitorVerdict(report.term, passed=True)


def _find_report(status: StatusReply, address: str) -> MemberReport | None:
    return next((row.report for row in status.members if row.address == address), None)
