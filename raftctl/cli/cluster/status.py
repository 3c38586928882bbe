"""`status`: the cluster at a glance, as one of its nodes sees it.

`--watch` redraws it every second, together with the latest leader changes. `--check` behaves as a plugin for
Nagios, Icinga and compatible monitoring systems.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator, Sequence

from raftctl import actions, client
from raftctl.actions import StatusRequest
from raftctl.cli import output
from raftctl.cli.cluster import history
from raftctl.failover.notify.history_entry import LEADERSHIP_EVENTS
from raftctl.net.protocol import CommandError
from raftctl.observe import databases, summary
from raftctl.observe.problems import (
    Problem,
    ProblemCode,
    ProblemReport,
    emergency_problem,
    emergency_unit_problem,
)
from raftctl.observe.report import CheckSummary, HookRow, LeadRow, MemberRow, StatusReply
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.util import clock, codec
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import RaftctlError, Unreachable, UsageError
from raftctl.util.exit_status import DONE, NOT_ALLOWED, USAGE
from raftctl.util.quantities import render_age, render_size
from raftctl.util.releases import rank
from raftctl.version import __version__

# Followers rarely ping each other, so above this age a healthy member is shown as "connected".
_RECENT_MS = 1000
_WATCH_PERIOD_S = 1.0
# --watch shows this many leader changes, out of this many history entries.
_CHANGES = 5
_ENTRIES = 200

_Note = tuple[str, str]  # a label and its text


def run(options: argparse.Namespace) -> int:
    if options.check + options.watch + options.json > 1:
        raise UsageError("--check, --watch and --json are mutually exclusive")
    if options.check:
        return _check(options)
    while options.watch:
        output.redraw(_watch_screen(options))
        time.sleep(_WATCH_PERIOD_S)
    for number, status in enumerate(query(options)):
        text = "\n".join(describe(status, verbose=options.verbose))
        output.show(codec.encode(status), f"\n{text}" if number else text, as_json=options.json)
    return DONE


def query(options: argparse.Namespace, *, with_output: bool = True) -> list[StatusReply]:
    """Query as many daemons as it takes to cover every node in the configuration file.

    One is enough if all are in the same cluster. An uncovered node that does not answer becomes a problem.
    """
    deadline_s = time.monotonic() + options.timeout
    replies: list[StatusReply] = []
    covered: set[str] = set()
    for daemon in client.find_all(options):
        if daemon.node.lower() in covered:
            continue
        try:
            status = daemon.call(
                actions.STATUS,
                StatusRequest(no_output=not with_output),
                max(deadline_s - time.monotonic(), 0.1),
            )
        except RaftctlError as error:
            if not replies:
                _raise_if_emergency(options, daemon, error)
                raise  # `find_all` lists responsive daemons first, so there are none
            problem = Problem(ProblemCode.NO_DAEMON, replies[0].name(daemon.node), detail=str(error)).render()
            replies[0] = replies[0]._replace(problems=(*replies[0].problems, problem))
        else:
            replies.append(_mention_upgrade(status))
            covered.update([status.state.address], (row.address for row in status.members))
    return replies


def _mention_upgrade(status: StatusReply) -> StatusReply:
    """Extend the reports of an invalid file by daemons that are older than this program.

    The file may use a newer key, which such a daemon cannot tell from a mistake. Only `check-config` on that
    host can, because this user may be unable to read the secret.
    """
    versions = {row.name: row.version for row in status.members}
    problems = []
    for problem in status.problems:
        version = versions.get(problem.host) if problem.host else status.state.version
        if problem.code is ProblemCode.EDIT_INVALID and version and rank(version) < rank(__version__):
            text = f"{problem.problem}, unless the file needs {__version__}: the daemon is still {version}"
            hint = f"{problem.hint}; if it shows no error, finish the upgrade with svcrestart instead"
            problems.append(problem._replace(problem=text, hint=hint))
        else:
            problems.append(problem)
    return status._replace(problems=tuple(problems))


def _raise_if_emergency(options: argparse.Namespace, daemon: client.Daemon, error: RaftctlError) -> None:
    """Add an emergency start to `error`, because the daemon cannot report it."""
    # Imported lazily: `status` is run often, and rarely gets here.
    from raftctl.config.installed_unit import raftctl_command
    from raftctl.resources import emergency
    from raftctl.resources.systemd import systemctl

    for found in map(emergency.read, daemon.data_dirs):
        if found.is_declared and isinstance(error, Unreachable):
            program = raftctl_command(options.config) if options.config else "raftctl"
            report = emergency_problem(found.names, clock.readable_time(found.started_at), program).render()
            texts = [f"{report.problem}; {report.hint}"]
            try:
                for unit, status in systemctl.query(found.units).items():
                    if status.is_down:
                        report = emergency_unit_problem(unit).render()
                        texts.append(f"{report.problem}; {report.hint}")
            except RaftctlError as query_error:
                texts.append(str(query_error))
            raise Unreachable("; ".join((*texts, str(error)))) from None


def _watch_screen(options: argparse.Namespace) -> list[str]:
    """Return the lines for --watch, or the error if no daemon answers, since it may be restarting."""
    lines = [clock.readable_time(time.time()), ""]
    try:
        replies = query(options)
        for status in replies:
            lines += [*describe(status, verbose=options.verbose), ""]
        changes = [entry for entry in history.request(options, _ENTRIES) if entry.event in LEADERSHIP_EVENTS]
        return lines + history.describe(changes[-_CHANGES:], replies[0].name)
    except UsageError:
        raise
    except RaftctlError as error:
        if isinstance(error, CommandError) and error.code is ErrorCode.NOT_ALLOWED:
            return lines  # every user may read the status, but not the history
        return [*lines, str(error)]


def describe(status: StatusReply, *, verbose: bool = False) -> list[str]:
    """Return the lines of the report. `verbose` adds Raft's internals."""
    lines = list(filter(None, (summary.outage(status), summary.paused(status), summary.headline(status))))
    notes = [*_notes(status), *problem_notes(status.problems)]
    if verbose:
        notes += _details(status)
    below = [f"{label}: {text}" for label, text in notes if text]
    if status.members:
        lines += ["", *_table(status, verbose=verbose), *([""] if below else [])]
    # Backslashes are part of systemd's unit names, which must survive copy and paste.
    return [output.escape(line, keep="\\") for line in lines + below]


def problem_notes(problems: Sequence[ProblemReport]) -> Iterator[_Note]:
    for problem in problems:
        yield "problem", problem.problem
        yield from (("    log", line) for line in problem.log)
        if problem.hint:
            yield "    try", problem.hint


def _notes(status: StatusReply) -> Iterator[_Note]:
    """Yield informational notes, as opposed to problems."""
    if status.members and status.store_limit:
        used = status.store_bytes
        limit = status.store_limit
        keys = "" if status.store_keys is None else f", {summary.counted(status.store_keys, 'key')}"
        yield "store", f"{used} bytes of {render_size(limit)} ({100 * used // limit}%){keys}"
    yield from (("VIP", text) for text in summary.vips(status.members))
    yield from summary.database_notes(status.members)
    if mode := databases.describe_mode(status.members, status.replication):
        yield "replication", mode
    if drained := [row for row in status.members if row.report and row.report.drained]:
        is_held = any(row.resources.is_follower_unconfirmed for row in drained)
        hint = "" if is_held else "; to let one lead again, run: raftctl undrain NAME"
        yield "drained", ", ".join(row.name for row in drained) + hint
    change = status.leader_change
    if change and change.former:
        when = ", at" if change.cause_time else "; new leader elected at"
        yield "last leader change", f"{change.text}{when} {clock.readable(change.cause_time or change.time)}"
    if change and change.outage_since and change.outage_ms is not None:
        outage = summary.describe_downtime(change.outage_since, change.outage_ms, change.time, change.code)
        yield "last outage", outage
    yield "not promoted", summary.why_no_takeover(status) or ""
    yield from (("resources", text) for text in summary.running_resources(status))
    yield from summary.stopped_resources(status)
    for row in status.members:
        if last_run := summary.describe_last_run(status, row, time.time()):
            yield "standby", f"{row.name} {last_run}"
    if status.watchdog_armed is not None:
        yield "watchdog", f"{'armed' if status.watchdog_armed else 'not armed'} on this host"
    if status.voters == 2:
        yield "two voters", "neither can lead without the other; add a third host: raftctl help witness"
    if status.next_format_level:
        yield "upgrade", "all members run the new release; to use its features, run: raftctl upgrade --finish"
    yield from (("lead command", _describe_lead(command)) for command in status.lead_commands)


def _details(status: StatusReply) -> Iterator[_Note]:
    state = status.state
    yield "this node", f"{state.state}, term {state.term}, since {clock.readable(state.since)}"
    yield "log", f"committed {state.commit_index}, applied {state.last_applied}"
    yield "failures tolerated", str(status.tolerates)
    if state.check:
        yield "check", _describe_check(state.check)
    if status.last_hook:
        yield "last hook", _describe_hook(status.last_hook)
    yield "last decision", status.last_decision
    incoming = status.frames_dropped
    outgoing = sum(row.frames_dropped for row in status.members)
    if incoming or outgoing:
        yield "dropped", f"{incoming} messages from peers, {outgoing} to peers, since the node started"


def _describe_hook(hook: HookRow) -> str:
    return f"{hook.hook} at {clock.readable(hook.time)}, {hook.status}" + (
        f": {hook.last_line}" if hook.last_line else ""
    )


def _describe_check(check: CheckSummary) -> str:
    verdict = f"{check.state.value} since {clock.readable(check.since)}"
    if not check.in_a_row:
        return f"{verdict}, no run has finished yet"
    streak = f"{'passed' if check.last_passed else 'failed'} {summary.counted(check.in_a_row, 'time')}"
    last_line = f": {check.last_line}" if check.last_line else ""
    return f"{verdict}, {streak} in a row, last {check.last_status}{last_line}"


def _describe_lead(command: LeadRow) -> str:
    process = f"{command.pid}, term {command.term}" if command.pid else command.waiter_pid
    return (
        f"{command.command}: {command.state.value} since {clock.readable(command.since)}, process {process}"
    )


def _table(status: StatusReply, *, verbose: bool) -> list[str]:
    rows = [["", "NAME", "ADDRESS", "ROLE", "VERSION", "BEHIND", "CONTACT", "INDEX", "FLAGS"]]
    for member in status.members:
        contact = "this node" if member.address == status.state.address else _last_contact(member)
        is_witness = member.is_voter and member.is_witness
        role = "witness" if is_witness else member.role.value
        rows.append(
            [
                "*" if member.is_leader else "",
                member.name,
                member.address,
                role,
                member.version or "-",
                _number(member.behind),
                contact,
                _number(member.match_index),
                ", ".join(_flags(member)),
            ]
        )
    hidden = [] if verbose else ["INDEX"]
    if not any(row[-1] for row in rows[1:]):
        hidden.append("FLAGS")
    return output.columns(
        [[cell for heading, cell in zip(rows[0], row) if heading not in hidden] for row in rows]
    )


def _number(value: int | None) -> str:
    return "-" if value is None else str(value)


def _flags(member: MemberRow) -> Iterator[str]:
    """Yield what keeps a member from leading or from storing data."""
    report = member.report
    if report and report.drained:
        yield "drained"
    elif member.ineligible is IneligibleReason.UNHEALTHY or (member.ineligible and not member.is_voter):
        yield member.ineligible.value
    if member.disk_full:
        yield "disk full"
    if report:
        if report.disk_hung:
            yield "disk hung"
        yield from (f"{hook} hook failed" for hook in report.failed_hooks)
        if report.resources.failures:
            yield summary.counted(sum(failure.count_ for failure in report.resources.failures), "failure")
        if report.resources.stop_error:
            yield "stop failed"


def _last_contact(member: MemberRow) -> str:
    age_ms = member.last_contact_ms
    if not member.connected:
        # This is not the length of the outage: a member that this node cannot reach may still reach it.
        return "not since start" if age_ms is None else f"unreachable, last heard {render_age(age_ms)} ago"
    if age_ms is None or (age_ms > _RECENT_MS and not member.problem):
        return "connected"
    return f"{render_age(age_ms)} ago"


# --- --check
#
# The format and the exit statuses follow the Monitoring Plugins Development Guidelines:
# https://www.monitoring-plugins.org/doc/guidelines.html

OK, WARNING, CRITICAL, UNKNOWN = range(4)
_LEVEL_NAMES = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
# An agent may truncate a long line (NRPE 2 at 1024 bytes), and with it the performance data.
_TEXT_LIMIT = 800


def _check(options: argparse.Namespace) -> int:
    """Print the plugin's line. Errors in its own setup are raised, and end up in `fail_check`."""
    try:
        # The line leaves the host, and script output may contain secrets.
        results = map(evaluate, query(options, with_output=False))
        level, text, data = max(results, key=lambda result: result[0])
    except RaftctlError as error:
        is_denied = isinstance(error, client.DaemonUnreachable) and error.is_access_problem
        if is_denied or error.exit_status in (USAGE, NOT_ALLOWED):
            raise
        # The daemon is down or hung.
        level = CRITICAL
        text = str(error)
        data = ""
    _print_check(level, text, data)
    return level


def fail_check(text: str) -> int:
    """Print UNKNOWN and the reason on standard output, because monitors ignore standard error."""
    try:
        _print_check(UNKNOWN, text)
    except RaftctlError as error:  # standard output itself has failed
        output.report(str(error))
    return UNKNOWN


def _print_check(level: int, text: str, data: str = "") -> None:
    # Monitors read everything after a "|" as performance data.
    line = " ".join(text.replace("|", "/").split())[:_TEXT_LIMIT]
    output.line(f"RAFTCTL {_LEVEL_NAMES[level]} - {line}" + (f" | {data}" if data else ""))


def evaluate(status: StatusReply) -> tuple[int, str, str]:
    """Return the plugin's exit status, text and performance data."""
    if summary.is_critical(status):
        level = CRITICAL
    else:
        level = WARNING if status.problems else OK
    parts = [
        summary.outage(status),
        summary.paused(status),
        summary.headline(status),
        summary.why_no_takeover(status),
        *(problem.problem for problem in status.problems),
    ]
    return level, "; ".join(filter(None, parts)), _performance_data(status) if status.members else ""


def _performance_data(status: StatusReply) -> str:
    """Return items of the form label=value;warning;critical;minimum;maximum. "2:" alerts below 2."""
    behind = max(row.behind or 0 for row in status.members)
    return (
        f"voters={status.voters_reachable};{status.voters}:;{status.voters_needed}:;0;{status.voters} "
        f"problems={len(status.problems)};0;;0 behind={behind};;;0 term={status.state.term}c"
    )
