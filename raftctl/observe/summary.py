"""Summary lines shared by `raftctl status` and the overview page."""

from __future__ import annotations

from collections.abc import Sequence

from raftctl.failover.causes import Reason
from raftctl.failover.follower_hook import DEADLINE_TENTHS
from raftctl.failover.model import DATABASE, State
from raftctl.failover.notify.event_names import LEADER_HOOK
from raftctl.ipc import LeadState
from raftctl.observe import databases
from raftctl.observe.outage import find_stopped
from raftctl.observe.problems import ProblemCode, join_names
from raftctl.observe.report import MemberRow, ResourceSummary, StateReply, StatusReply
from raftctl.util import node_states
from raftctl.util.clock import readable
from raftctl.util.quantities import render_age

CUT_OFF = (ProblemCode.NO_QUORUM, ProblemCode.NO_VOTES, ProblemCode.LEADER_UNREACHABLE)
# The causes of a leader change that raftctl may notice only some time after the service has gone down.
_NOTICED_LATE = (
    Reason.STOPPED_EXTERNALLY,
    Reason.RESOURCE_FAILED,
    Reason.RESTARTED,
    Reason.MONITOR_FAILED,
    Reason.CHECK_FAILED,
    Reason.INTERFACE_DOWN,
    Reason.UNKNOWN,
)
# The headline of an outage names at most this many resources, and counts them if there are more.
_NAMES_LIMIT = 3


def outage(status: StatusReply) -> str | None:
    """Say what is down; return None if no outage is known. The gap in a switchover is not an outage."""
    codes = {problem.code for problem in status.problems}
    if ProblemCode.RESOURCES_DOWN in codes:
        names = status.resources_down
        subject = join_names(names) if len(names) <= _NAMES_LIMIT else counted(len(names), "resource")
        return f"{subject} {'is' if len(names) == 1 else 'are'} down"
    if ProblemCode.MONITOR_FAILING in codes:
        return "the service is down: its monitor keeps failing"
    return None


def paused(status: StatusReply) -> str | None:
    """Describe the pause and where the resources stay; return None if the cluster is not paused."""
    pause = status.pause
    if pause is None:
        return None
    host = status.name(pause.runs_at or "")
    where = f"resources stay on {host}" if host else "no host is active"
    return f"paused since {readable(pause.since)}, {where}"


def describe_downtime(since: str, duration_ms: int, elected: str, reason: Reason) -> str:
    """Describe a past outage. The leader that ended it was `elected` at that time, for that `reason`.

    Times are as from `wall_text`. The outage is measured from `since`, when raftctl began to stop the
    resources. If it did that because of a failure, the service was down before.
    """
    is_restart_in_place = since > elected
    bound = "at least" if is_restart_in_place or reason in _NOTICED_LATE else "about"
    return f"the resources ran nowhere for {bound} {render_age(duration_ms)}, from {readable(since)}"


def headline(status: StatusReply) -> str:
    """Return one line: who leads, how many voters are reachable, and whether there are problems."""
    if not status.voters:
        return describe_leader(status)
    reachable = f"{status.voters_reachable} of {status.voters} voters"
    return ", ".join(filter(None, (describe_leader(status), reachable, verdict(status))))


def describe_leader(status: StatusReply) -> str:
    if not status.members:
        return _describe_non_member(status.state)
    leader = find_leader(status.members)
    if leader is None:
        # The other hosts may have a leader.
        is_cut_off = any(problem.code in CUT_OFF for problem in status.problems)
        return f"{status.name(status.state.address)} cannot reach a leader" if is_cut_off else "no leader"
    return f"{leader.name} leads" if has_taken_over(leader) else f"{leader.name} is elected but not promoted"


def _describe_non_member(state: StateReply) -> str:
    if not state.cluster_id:
        return f"{state.name} is not in a cluster yet"
    if state.last_applied:
        return f"{state.name} is no longer in cluster {state.cluster_id}"
    return f"{state.name} was admitted to cluster {state.cluster_id} and is waiting for its log"


def verdict(status: StatusReply) -> str:
    """Return the number of problems, or "" if there are none but no leader has taken over."""
    if status.problems:
        return counted(len(status.problems), "problem")
    return "no problems" if has_leader(status) else ""


def has_leader(status: StatusReply) -> bool:
    leader = find_leader(status.members)
    return leader is not None and has_taken_over(leader)


def is_critical(status: StatusReply) -> bool:
    """Return True if no leader has taken over, or there is a critical problem."""
    return not has_leader(status) or any(problem.critical for problem in status.problems)


def find_leader(members: Sequence[MemberRow]) -> MemberRow | None:
    """Return the member that reports LEADER in the highest term, otherwise the one this node follows."""
    claims = {
        row.report.term: row for row in members if row.report and row.report.state == node_states.LEADER
    }
    return claims[max(claims)] if claims else next((row for row in members if row.is_leader), None)


def has_taken_over(leader: MemberRow) -> bool:
    """Return True if an elected leader reports the state LEADER, or has sent no report."""
    return leader.report is None or leader.report.state == node_states.LEADER


def why_no_takeover(status: StatusReply) -> str | None:
    """Return why the elected leader has not taken over, unless a critical problem explains that already."""
    leader = find_leader(status.members)
    if leader is None or has_taken_over(leader) or any(problem.critical for problem in status.problems):
        return None
    return leader.report.reason if leader.report else None


def _name_resource(name: str) -> str:
    return "the primary database" if name == DATABASE else name


def pending_stops(members: Sequence[MemberRow]) -> list[str]:
    """Return a line for each member whose resources are stopping: what it waits for, and for how long."""
    return [
        f"{', '.join(row.resources.frozen)} frozen on {row.name}, to finish stopping if that host leads again"
        if row.resources.frozen
        else f"{row.name} is waiting for {', '.join(map(_name_resource, row.resources.waiting_for))} to stop"
        # With a unit, the limit is only the cap, and says nothing about the timeouts that systemd applies.
        + (f" (limit: {limit_s} s)" if 0 < (limit_s := row.resources.stop_limit_ms // 1000) < 3600 else "")
        for row in members
        if row.resources.state is State.STOPPING and row.resources.waiting_for
    ]


def vips(members: Sequence[MemberRow]) -> list[str]:
    """Return a line for each member that holds VIPs, with the time since which it has had them all."""
    held = {row.name: row.report.vips for row in members if row.report}
    return [
        f"{', '.join(vip.address for vip in rows)} on {name} since {readable(max(vip.since for vip in rows))}"
        for name, rows in held.items()
        if rows
    ]


def database_notes(members: Sequence[MemberRow]) -> list[tuple[str, str]]:
    """Return a label and a line for each server's replicated database."""
    return [(f"database on {row.name}", databases.describe(row.database)) for row in members if row.database]


def describe_last_run(status: StatusReply, row: MemberRow, unix_time: float) -> str:
    """Say when a standby last ran the resources; return "" for other members."""
    report = row.report
    is_active = row.address == status.pause.runs_at if status.pause else row.is_leader
    if is_active or not (report and row.can_run):
        return ""
    if not report.last_run_at:
        return "is not known to have run the resources"
    return f"last ran the resources {render_age(max(int(unix_time) - report.last_run_at, 1) * 1000)} ago"


def running_resources(status: StatusReply) -> list[str]:
    """Return lines that say what is running, unmanaged or stopping on which host, apart from VIPs."""
    lines = []
    paused_at = status.pause.runs_at if status.pause else None
    for row, report in ((row, row.report) for row in status.members if row.report):
        name = row.name
        hook = report.last_hook
        resources = report.resources
        lines += [
            f"{command.command} {command.state.value} on {name} since {readable(command.since)}"
            for command in report.lead_commands
            if command.state is not LeadState.WAITING
        ]
        units = ", ".join(unit for unit in report.services if unit not in resources.waiting_for)
        if units and (resources.state is State.RUNNING or resources.down):
            lines.append(f"{units} running on {name}")
        elif units and resources.state is State.UNMANAGED and row.address == paused_at:
            lines.append(f"{units} unmanaged on {name}")
        if hook and hook.hook == LEADER_HOOK and report.state == node_states.LEADER:
            lines.append(f"leader hook ran on {name} at {readable(hook.time)}, {hook.status}")
        if resources.hook_units and resources.state is State.RUNNING:
            lines.append(
                f"{', '.join(resources.hook_units)} started by the hooks on {name}, and kept off standbys"
            )
        if resources.follower_wait_ms and resources.state is State.RUNNING:
            lines.append(_describe_follower_wait(name, resources))
    return lines + pending_stops(status.members)


def _describe_follower_wait(name: str, resources: ResourceSummary) -> str:
    wait = f"if {name} becomes unreachable, its successor waits {resources.follower_wait_ms / 1000:.1f} s"
    if resources.hook_units:
        deadline_s = resources.follower_wait_ms * DEADLINE_TENTHS / 10_000
        is_timed = resources.follower_stop_ms is not None
        advice = "" if is_timed else ", until a switchover has timed it"
        return f"{wait}; the follower hook then has {deadline_s:.1f} s to stop its units{advice}"
    if resources.follower_stop_ms is None:
        return f"{wait}, the timeout of the follower hook, until a switchover has timed that hook"
    return f"{wait} for the follower hook, which has recently taken {resources.follower_stop_ms / 1000:.1f} s"


def stopped_resources(status: StatusReply) -> list[tuple[str, str]]:
    """Return a label and a line for the VIPs that are down, and likewise for the other resources."""
    names = status.resources_down
    state = "down"
    if not (names or has_leader(status) or status.pause):
        names = find_stopped(status.members)
        state = "down on all reachable members, unknown elsewhere"
    configured = (row.report.configured for row in status.members if row.report)
    addresses = {address for each in configured if each for address in each.vip}
    groups = {
        "VIP": [name for name in names if name in addresses],
        "resources": [name for name in names if name not in addresses],
    }
    return [(label, f"{', '.join(group)} {state}") for label, group in groups.items() if group]


def counted(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
