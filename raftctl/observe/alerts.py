"""Reduces a reply to `status` to the observation that `failover/notify/alerts.py` decides on."""

from __future__ import annotations

from raftctl.failover.causes import Reason
from raftctl.failover.model import Role, State
from raftctl.failover.notify.alerts import (
    DELAYED_NS,
    EVERY_MEMBER,
    OUTAGE_NS,
    PROBLEM_LIMIT,
    PROMPT_NS,
    RESTART_NS,
    AlertSeverity,
    ObservedProblem,
    StatusObservation,
    Subject,
)
from raftctl.observe import summary
from raftctl.observe.problems import Alerting, ProblemCode, ProblemReport
from raftctl.observe.report import StatusReply
from raftctl.util import node_states
from raftctl.util.quantities import MILLISECOND

# With `PROBLEM_LIMIT`, this keeps an observation within a socket's buffer, and a report within a pipe's.
_LINE_BYTES = 800
_DELAYS_NS = {Alerting.PROMPT: PROMPT_NS, Alerting.DELAYED: DELAYED_NS, Alerting.NEVER: None}
# A host that goes down and comes back passes through several of these, but it is one outage.
_UNREACHABLE = (
    ProblemCode.PEER_SILENT,
    ProblemCode.PEER_DOWN,
    ProblemCode.PEER_RESTARTING,
    ProblemCode.PEER_TIMEOUT,
    ProblemCode.PEER_CUT_OFF,
    ProblemCode.PEER_FAILED,
    ProblemCode.NO_ROUTE,
    ProblemCode.UNKNOWN_HOST,
    ProblemCode.DNS_FAILED,
)
# Likewise for a host that loses its leader and finds one again.
_SUBJECT_CODES = {code: group[0] for group in (_UNREACHABLE, summary.CUT_OFF) for code in group}
# A replica that has fallen behind has not recovered when its `follow` fails as well.
_SUBJECT_CODES[ProblemCode.DATABASE_FAILED] = ProblemCode.DATABASE_UNFIT
# Nor has a host recovered from a failed start when that failure expires.
_SUBJECT_CODES[ProblemCode.START_FAILED] = ProblemCode.RESOURCE_FAILED
_NO_LEADER = (*summary.CUT_OFF, ProblemCode.ELECTING)
# What the other hosts show while one is away for a rolling restart.
_RESTART_EFFECTS = (
    ProblemCode.PEER_RESTARTING,
    ProblemCode.NO_STANDBY,
    ProblemCode.DATABASE_SINGLE_COPY,
    ProblemCode.DATABASE_ASYNCHRONOUS,
)
# The causes of a leader change in which nothing has failed.
_PLANNED = (
    Reason.TRANSFER,
    Reason.DRAINED,
    Reason.REMOVED,
    Reason.PREEMPTED,
    Reason.PLANNED_RESTART,
    Reason.DAEMON_STOPPED,
    Reason.HOST_REBOOT,
    Reason.HOST_SHUTDOWN,
)
# These have not cleared just because one of the hosts that differ is away.
_COMPARISONS = (
    ProblemCode.FILES_DIFFER,
    ProblemCode.SAFEGUARDS_DIFFER,
    ProblemCode.VIP_DIFFERS,
    ProblemCode.SERVICES_DIFFER,
    ProblemCode.REPLICATION_DIFFERS,
    ProblemCode.COMMANDS_DIFFER,
    ProblemCode.STORE_LIMITS_DIFFER,
)
_DOWN = (ProblemCode.RESOURCES_DOWN, ProblemCode.MONITOR_FAILING)
# The first is about one server, and the others about all.
_SETTLING = (ProblemCode.DATABASE_UNFIT, ProblemCode.DATABASE_SINGLE_COPY, ProblemCode.DATABASE_ASYNCHRONOUS)
_OUTAGE = Subject(ProblemCode.RESOURCES_DOWN.value)


def to_observation(status: StatusReply, time: str) -> StatusObservation:
    """Return the observation for `status`, which must have been built without script output."""
    name = status.name(status.state.address) if status.members else status.state.name
    problems = sorted(
        status.problems, key=lambda problem: (problem.code not in _NO_LEADER, not problem.critical)
    )
    overview = (summary.paused(status), summary.headline(status), summary.why_no_takeover(status))
    is_planned = status.leader_change is not None and status.leader_change.code in _PLANNED
    seen = StatusObservation(
        name=name,
        time=time,
        role=_role(status),
        severity=_severity(status),
        overview=tuple(_line(text) for text in overview if text),
        problems=tuple(_observe_problem(status, problem) for problem in problems[:PROBLEM_LIMIT]),
        silent=tuple(row.address for row in status.members if row.report is None),
        outage=_find_outage(status),
        switchover_term=status.state.term if is_planned else 0,
        leader=_line(summary.describe_leader(status)),
    )
    if status.pause:
        runs_here = status.pause.runs_at == status.state.address
        return seen._replace(running_term=status.state.term if runs_here else 0)
    move = _describe_move(status, name) if seen.role is Role.LEADER else ""
    return seen._replace(running_term=status.state.term, move=_line(move)) if move else seen


def _find_outage(status: StatusReply) -> ObservedProblem | None:
    """Say what is down. A member without a leader has to assume that everything is."""
    if not status.members:
        return None
    texts = {problem.code: problem.problem for problem in status.problems}
    for code in (*_DOWN, *_NO_LEADER):
        if code in texts:
            return ObservedProblem(_OUTAGE, _line(texts[code]))
    # Nothing has failed, so this may be a slow switchover.
    if status.resources_down:
        text = f"not running on any host: {', '.join(status.resources_down)}"
    elif _role(status) is Role.UNKNOWN and not status.pause:
        text = f"the resources may be down: {summary.describe_leader(status)}"
    else:
        return None
    return ObservedProblem(_OUTAGE, _line(text), delay_ns=OUTAGE_NS)


def _role(status: StatusReply) -> Role:
    if status.state.state == node_states.LEADER:
        return Role.LEADER
    return Role.STANDBY if summary.has_leader(status) else Role.UNKNOWN


def _severity(status: StatusReply) -> AlertSeverity:
    if summary.is_critical(status):
        return AlertSeverity.CRITICAL
    return AlertSeverity.WARNING if status.problems else AlertSeverity.OK


def _observe_problem(status: StatusReply, problem: ProblemReport) -> ObservedProblem:
    code = _SUBJECT_CODES.get(problem.code, problem.code)
    # Any host can cause a problem under its own address, with a wrong key. All of those are one subject.
    member = next((row.address for row in status.members if row.name == problem.host), "")
    alerting = problem.code.alerting
    if alerting is Alerting.PROMPT and not status.members:
        alerting = Alerting.DELAYED  # the operator may still be installing the other hosts
    if code in _DOWN:
        alerting = Alerting.NEVER  # it is reported as the outage
    # `Alerts` already waits until the leader has been missing for 10 s, however late the reason is known.
    delay_ns = 0 if problem.code in _NO_LEADER else _DELAYS_NS[alerting]
    is_restarting = any(each.code is ProblemCode.PEER_RESTARTING for each in status.problems)
    if is_restarting and problem.code in _RESTART_EFFECTS:
        delay_ns = RESTART_NS
    # After a boot or a switchover, a database needs time to start and to catch up.
    rows = [row for row in status.members if row.address == member or problem.code in _SETTLING[1:]]
    is_new = any(row.report and row.report.state_ms * MILLISECOND < RESTART_NS for row in rows)
    if is_new and problem.code in _SETTLING:
        delay_ns = RESTART_NS
    return ObservedProblem(
        Subject(code.value, EVERY_MEMBER if code in _COMPARISONS else member),
        _line(problem.problem),
        _line(problem.hint or ""),
        delay_ns,
    )


def _describe_move(status: StatusReply, name: str) -> str:
    """Announce that this leader has taken over; return "" until its resources have started."""
    change = status.leader_change
    # Without "after", this cause reads as if the quorum were still lost.
    after = "after " if change and change.code is Reason.QUORUM_LOST else ""
    cause = f" ({after}{change.text})" if change else ""
    if status.resources.state is State.RUNNING:
        has_moved = change and change.former not in (None, status.state.address)
        return f"resources {'moved to' if has_moved else 'started on'} {name}{cause}"
    own = status.own_row
    has_resources = own and own.report and own.report.has_resources
    return "" if has_resources else f"{name} is now the leader{cause}"


def _line(text: str) -> str:
    printable = "".join(char if char.isprintable() else "?" for char in text)
    return printable.encode()[:_LINE_BYTES].decode(errors="ignore")
