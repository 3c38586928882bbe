"""What `status` says about a replicated database (P10): each server's row, its wording, and its problems.

The node has decided who is fit (`failover/database/rules.py`). These functions only explain that, and are
pure.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from raftctl.failover.database.findings import DatabaseFinding, FindingKind
from raftctl.failover.database.rules import (
    EMPTY,
    AgentKind,
    DatabaseActivity,
    DatabaseRole,
    ReplicationStatus,
    ServerDatabase,
    UnfitReason,
    Verb,
    VerbError,
)
from raftctl.failover.database.sync_state import SyncMode
from raftctl.observe.problems import Problem, ProblemCode, join_names
from raftctl.observe.report import DatabaseRow, MemberRow, ReplicationSummary
from raftctl.util.quantities import render_age

# A shorter `follow` only points a replica at its primary, and is repeated while their link is broken.
_COPY_MS = 3000
_ACTIVITIES = {DatabaseActivity.SAVING: "saving its data", DatabaseActivity.FOLLOWING: "synchronizing"}
_FINDING_CODES = {
    FindingKind.SETTINGS: ProblemCode.DATABASE_DIFFERS,
    FindingKind.RESTART: ProblemCode.DATABASE_RESTART_PENDING,
    FindingKind.UNPREPARED: ProblemCode.DATABASE_UNUSABLE,
    FindingKind.UNUSABLE: ProblemCode.DATABASE_UNUSABLE,
    FindingKind.UNHEARD: ProblemCode.DATABASE_UNUSABLE,
    FindingKind.CONF_ERRORS: ProblemCode.DATABASE_UNUSABLE,
    FindingKind.USERS: ProblemCode.DATABASE_UNUSABLE,
    FindingKind.COMMANDS: ProblemCode.DATABASE_UNUSABLE,
}
_CHOOSE = ', or choose asynchronous replication with "synchronous": 0'
# Why replication is asynchronous and, if that is a problem, the remedy.
_ASYNCHRONOUS = {
    SyncMode.UNSUPPORTED: ("the agent cannot make commits wait", ""),
    SyncMode.BOUNDED: ("Redis cannot make writes wait", ""),
    SyncMode.OFF: ('"synchronous" is 0', ""),
    SyncMode.MIXED: (
        "a server has an older release or a custom agent, or has yet to answer",
        f"give every server this release and the same agent{_CHOOSE}",
    ),
    SyncMode.OVERRIDDEN: (
        "the primary's synchronous_standby_names is set to be empty, or conf.d/raftctl.conf is not read",
        f"remove that setting, also with ALTER SYSTEM RESET, or restore that file, and reload{_CHOOSE}",
    ),
    SyncMode.LOWERED: (
        "the primary's synchronous_commit or fsync is not on",
        f"set both to on, and reload{_CHOOSE}",
    ),
}


def to_row(server: ServerDatabase, unix_time: float, *, with_output: bool) -> DatabaseRow:
    """Return the public form of `server`. `with_output` includes what the agent has printed."""
    report = server.report
    position = report.position
    is_active = report.activity is not DatabaseActivity.NONE
    is_up = position.role is not DatabaseRole.DOWN
    # Its distance from the last sample says nothing if the primary has gone on unseen.
    has_lag = is_up and server.unfit is not UnfitReason.UNWATCHED
    error = report.error if with_output else VerbError.decode(report.error)._replace(output="").encode()
    return DatabaseRow(
        role=position.role,
        history=position.history,
        offset=position.offset if position.is_known else None,
        lag_ms=server.lag_ms if has_lag else None,
        lag_offset=server.lag_offset if has_lag else None,
        unfit=server.unfit if is_up else UnfitReason.DOWN,
        can_take_over=server.can_take_over,
        activity=report.activity,
        activity_ms=max(int((unix_time - report.since) * 1000), 0) if is_active else None,
        last_line=(report.progress or None) if with_output else None,
        error=error or None,
        saved=report.saved,
        offer=server.offer,
        agent=report.agent,
        findings=report.findings,
        synchronous=server.is_synced,
        is_rebuilding=report.is_rebuilding,
        rebuilt_at=report.rebuilt_at or None,
        waits_for=len(report.sync.waits) if position.role is DatabaseRole.PRIMARY else 0,
    )


def summarize(status: ReplicationStatus, members: Sequence[MemberRow]) -> ReplicationSummary:
    host = status.view.primary.host
    address = next((row.address for row in members if row.instance == host), None)
    return ReplicationSummary(address, status.is_serving, has_had_primary=bool(host), mode=status.mode)


def _find_only_copy(members: Sequence[MemberRow], summary: ReplicationSummary) -> str:
    """Return the name of a primary in synchronous mode that has no synchronous replica, or ""."""
    has_replica = any(row.database and row.database.synchronous for row in members)
    if summary.mode is not SyncMode.SYNCHRONOUS or has_replica or not summary.serving:
        return ""
    return next((row.name for row in members if row.address == summary.primary), "")


def describe_mode(members: Sequence[MemberRow], summary: ReplicationSummary | None) -> str:
    """Say whether replication is synchronous, and why not; or return "" if there is no primary yet."""
    if not (summary and summary.has_had_primary):
        return ""
    if summary.mode is SyncMode.OWN:
        return "synchronous as far as the database's own synchronous_standby_names says"
    if summary.mode is not SyncMode.SYNCHRONOUS:
        return f"asynchronous, because {_ASYNCHRONOUS[summary.mode][0]}"
    name = _find_only_copy(members, summary)
    return f"synchronous, but commits are on {name} only" if name else "synchronous"


def find_mode_problems(members: Sequence[MemberRow], summary: ReplicationSummary) -> Iterator[Problem]:
    if not summary.serving or sum(row.is_server for row in members) < 2:
        return
    why, remedy = _ASYNCHRONOUS.get(summary.mode, ("", ""))
    if remedy:
        yield Problem(ProblemCode.DATABASE_ASYNCHRONOUS, detail=why, command=remedy)
    if name := _find_only_copy(members, summary):
        yield Problem(ProblemCode.DATABASE_SINGLE_COPY, name)


def _render_lag(lag_ms: int) -> str:
    # Positions are taken once a second.
    return f"{lag_ms // 1000} s" if lag_ms < 120_000 else render_age(lag_ms)


def _describe_activity(database: DatabaseRow) -> str:
    if database.activity not in _ACTIVITIES:
        return ""
    progress = f" ({database.last_line})" if database.last_line else ""
    return f"{_ACTIVITIES[database.activity]} for {_render_lag(database.activity_ms or 0)}{progress}"


def describe(database: DatabaseRow) -> str:
    """Return the role, the lag and any running copy, such as "replica, 2 s behind"."""
    state = ""
    if database.is_restored:
        state = "restored from a backup"
    elif database.role is DatabaseRole.REPLICA and database.synchronous and not database.unfit:
        state = "synchronous"
    elif database.role is DatabaseRole.REPLICA and database.lag_ms is not None:
        state = f"{_render_lag(database.lag_ms)} behind"
    elif database.role is DatabaseRole.REPLICA:
        state = "empty" if database.history == EMPTY else "lag unknown"
    agent = "custom agent" if database.agent is AgentKind.CUSTOM else ""
    return ", ".join(filter(None, (database.role.value, state, _describe_activity(database), agent)))


def _explain(database: DatabaseRow) -> str:
    """Return why it is unfit, as a phrase that can follow "the database"."""
    if database.is_restored:
        return "is restored from a backup"
    if database.unfit is UnfitReason.NO_PRIMARY:
        return "is empty" if database.history == EMPTY else "has data"
    detail = ""
    if database.unfit is UnfitReason.DOWN:
        detail = database.error or ""
    elif database.unfit is UnfitReason.LAGGING and database.lag_ms:
        detail = _render_lag(database.lag_ms)
    return (database.unfit.describe() if database.unfit else "") + (f" ({detail})" if detail else "")


def describe_loss(
    name: str, database: DatabaseRow, members: Sequence[MemberRow], summary: ReplicationSummary
) -> str:
    """Say which writes the database of the member `name` lacks, and what would become of them."""
    saved = "a server that has other data saves it on its own disk, and raftctl status then names the copy"
    if not summary.has_had_primary:
        state = "is empty" if database.history == EMPTY else "has data"
        return f"the database on {name} {state}, and will be the first primary; {saved}"
    last = next((row.name for row in members if row.address == summary.primary), "a former member")
    if database.history == EMPTY:
        loss = "is empty, so it lacks all writes"
    elif database.is_restored:
        loss = f"is restored from a backup, and lacks all later writes on {last}"
    elif database.lag_offset:
        span = f"about the last {_render_lag(database.lag_ms)} of the" if database.lag_ms else "some"
        loss = f"lacks {span} writes on {last} (its offset is at least {database.lag_offset} behind)"
    elif database.unfit is UnfitReason.NOT_SYNCED:
        loss = f"may lack the last commits that {last} has confirmed, as those did not wait for it"
    elif database.unfit:
        loss = f"{_explain(database)}; any number of the writes on {last} may be missing"
    else:
        loss = f"is not known to lack any writes, but may lack the very last ones on {last}"
    return f"the database on {name} {loss}; {saved}"


def is_unfit(row: MemberRow) -> bool:
    return bool(row.database and row.database.unfit)


def why_no_reads(database: DatabaseRow | None, *, is_serving: bool) -> str:
    """Return why clients and jobs must not use a database as a replica, or "".

    A replica that has lost sight of its primary still counts as fit, but could be any age.
    """
    if database is None:
        return "this host has no replicated database"
    if database.role is DatabaseRole.PRIMARY:
        return "the database is the primary"
    if database.is_restored:  # it is fit while it is chosen
        return "the database is restored from a backup"
    if database.unfit:
        return f"the database {database.unfit.describe()}"
    if database.activity is DatabaseActivity.SAVING or database.is_rebuilding:
        return "the database is about to be replaced"
    return "" if is_serving else "no primary is known"


def is_blocked(members: Sequence[MemberRow]) -> bool:
    """Return True if no host is eligible, and no database that is heard from may be promoted."""
    servers = [row for row in members if row.database]
    has_candidate = any(row.is_voter and not (row.ineligible or row.is_down) for row in members)
    return bool(servers) and all(map(is_unfit, servers)) and not has_candidate


def find_problems(
    members: Sequence[MemberRow], summary: ReplicationSummary, *, is_stuck: bool
) -> Iterator[Problem]:
    """Yield each database's problems. `is_stuck`: `explain_no_primary` already says why they are unfit."""
    databases = [(row.name, row.database) for row in members if row.database]
    # A failed `position` makes the database unfit, and `follow` is retried only while there is a primary.
    covered = (Verb.POSITION.value, Verb.FOLLOW.value) if is_stuck else (Verb.POSITION.value,)
    is_alone = summary.serving and not any(database.can_take_over for _, database in databases)
    primary = next((row.name for row in members if row.address == summary.primary), "")
    for name, database in databases:
        for finding in database.findings:
            code = _FINDING_CODES.get(finding.kind, ProblemCode.DATABASE_NOT_REPLICATED)
            yield Problem(code, name, detail=finding.describe(primary), command=finding.hint)
        if DatabaseFinding(FindingKind.UNPREPARED) in database.findings:
            continue
        effect = "; no other host could take over" if is_alone and database.unfit else ""
        rebuild = _offer_rebuild(name, database) if summary.serving and name != primary else ""
        if database.is_restored and not database.is_rebuilding:
            step = "to go on with its data instead of the later writes, run: raftctl promote {0}"
            step += "; to discard it, run: raftctl rebuild {0}" * summary.serving
            yield Problem(ProblemCode.DATABASE_RESTORED, name, command=step.format(shlex.quote(name)))
        elif database.error and VerbError.decode(database.error).verb not in covered:
            yield Problem(ProblemCode.DATABASE_FAILED, name, detail=database.error + effect, command=rebuild)
        elif (database.activity_ms or 0) >= _COPY_MS:
            yield Problem(ProblemCode.DATABASE_COPYING, name, detail=_describe_activity(database) + effect)
        elif database.unfit not in (None, UnfitReason.NO_PRIMARY) and not is_stuck:
            step = _find_step(name, database, summary) + rebuild
            yield Problem(ProblemCode.DATABASE_UNFIT, name, detail=_explain(database) + effect, command=step)
        if database.saved:
            yield Problem(ProblemCode.DATABASE_SAVED, name, names=database.saved)


def _offer_rebuild(name: str, database: DatabaseRow) -> str:
    is_possible = database.agent is AgentKind.BUILTIN and not database.is_rebuilding
    return f"; if its data is damaged, run: raftctl rebuild {shlex.quote(name)}" if is_possible else ""


def _find_step(name: str, database: DatabaseRow, summary: ReplicationSummary) -> str:
    if database.unfit is UnfitReason.DOWN:
        return f"check the database's log on {name}, and start the database if it has stopped"
    if not summary.serving:
        return "raftctl makes it follow once another host is the primary, outside a pause"
    return f"if it does not catch up, check the database's log on {name}, and its connection to the primary"


def explain_no_primary(members: Sequence[MemberRow], summary: ReplicationSummary) -> Problem:
    """Explain why no database is promoted. The hint begins with the step that loses nothing."""
    servers = [row for row in members if row.is_server]
    up = {
        row.name: row.database
        for row in servers
        if row.database and row.database.role is not DatabaseRole.DOWN
    }
    filled = [name for name, database in up.items() if database.history != EMPTY]
    missing = [row.name for row in servers if row.name not in up]
    last = [row.name for row in servers if row.address == summary.primary and row.name not in filled]
    steps = []
    if missing:
        awaited = [name for name in last if name in missing] or missing
        steps.append(f"bring back the database and raftctl on {join_names(awaited)}")
    elif last:
        steps.append(f"check that the database's disk is mounted on {last[0]}")
    condition = "if that data is permanently lost, " if steps else ""
    command = f"raftctl promote {shlex.quote(filled[0]) if len(filled) == 1 else 'NAME'}"
    if steps and not filled:  # a command in an alert gets pasted, and this one would serve an empty database
        steps.append(f"{condition}see: raftctl help replication")
    elif summary.has_had_primary:
        steps.append(f"{condition}see what would be lost, and decide, with: {command}")
    else:
        steps.append(f"{condition}choose the server whose data to keep: {command}")
    states = (
        f"the one on {row.name} {_explain(row.database)}" if row.database else f"{row.name} is not reporting"
        for row in servers
    )
    return Problem(
        ProblemCode.NO_FIT_DATABASE if summary.has_had_primary else ProblemCode.NO_FIRST_PRIMARY,
        detail="; ".join(states),
        command="; ".join(steps),
    )
