"""What `status`, the alerts, the page and the metrics make of the servers' databases."""

from __future__ import annotations

import json

import pytest
from support.samples.facts import address, cluster_facts, node_status, report, row

from raftctl.cli.cluster.status import describe
from raftctl.failover.database.findings import DatabaseFinding, FindingKind
from raftctl.failover.database.rules import (
    AgentKind,
    DatabaseActivity,
    DatabaseReport,
    DatabaseRole,
    DataPosition,
    PrimaryRecord,
    ReplicationStatus,
    ReplicationView,
    ServerDatabase,
    UnfitReason,
)
from raftctl.failover.database.sync_state import SyncMode, SyncState
from raftctl.failover.notify.alerts import DELAYED_NS, PROMPT_NS, RESTART_NS
from raftctl.kv.takeover_record import Pause
from raftctl.observe import databases, drill, metrics, page
from raftctl.observe.alerts import to_observation
from raftctl.observe.diagnosis import diagnose
from raftctl.observe.problems import ProblemCode
from raftctl.observe.report import (
    ConfiguredResources,
    DatabaseRow,
    ReplicationSummary,
    StateReply,
    StatusReply,
)
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.util import codec
from raftctl.util.errors import RaftctlError

PRIMARY = DatabaseRow(DatabaseRole.PRIMARY, "a", 9, 0, 0)
FIT = DatabaseRow(DatabaseRole.REPLICA, "a", 9, 0, 0, can_take_over=True)
STALE = DatabaseRow(DatabaseRole.REPLICA, "a", 2, 25_400, 7, UnfitReason.LAGGING)
DOWN = DatabaseRow(unfit=UnfitReason.DOWN, error="position: exit status 1")
COPYING = STALE._replace(activity=DatabaseActivity.FOLLOWING, activity_ms=200_000)
UNCHOSEN = DatabaseRow(DatabaseRole.REPLICA, unfit=UnfitReason.NO_PRIMARY)
UNWATCHED = ServerDatabase(
    "h2", DatabaseReport(DataPosition(DatabaseRole.REPLICA, "a", 2)), UnfitReason.UNWATCHED, 0, 7, False, ""
)
WITNESS = row("w", ineligible=IneligibleReason.WITNESS)


def server(name, database, **fields):
    """A server whose database is `database`. If that is None, the host is down."""
    if database is None:
        return row(name, ProblemCode.PEER_DOWN)
    is_primary = database.role is DatabaseRole.PRIMARY
    return row(
        name,
        database=database,
        is_leader=is_primary,
        ineligible=IneligibleReason.UNHEALTHY if database.unfit or fields.get("drained") else None,
        report=report("LEADER" if is_primary else "FOLLOWER", **fields),
    )


def status_of(*members, last="h1", mode=SyncMode.UNSUPPORTED, **fields):
    is_serving = any(each.is_leader for each in members)
    replication = ReplicationStatus(ReplicationView(PrimaryRecord(last)), is_serving, (), mode)
    facts = cluster_facts(*members, WITNESS, status=node_status(replication=replication, **fields))
    state = StateReply("LEADER", address=address("h1"))
    return StatusReply(state, facts.members, problems=diagnose(facts), replication=facts.replication)


def problems(*found, **fields):
    status = status_of(*(server(f"h{number}", each) for number, each in enumerate(found, 1)), **fields)
    return {each.code.value: each for each in status.problems if each.code is not ProblemCode.PEER_DOWN}


@pytest.mark.parametrize(
    "replica, codes",
    [
        (FIT, []),
        (FIT._replace(activity=DatabaseActivity.FOLLOWING, activity_ms=900), []),
        (STALE, ["database_unfit"]),
        (STALE._replace(activity=DatabaseActivity.FOLLOWING, activity_ms=900), ["database_unfit"]),
        (DOWN, ["database_unfit"]),
        (COPYING, ["database_copying"]),
        (COPYING._replace(error="follow: exit status 1"), ["database_failed"]),
        (FIT._replace(saved=("/a", "/b")), ["database_saved"]),
    ],
)
def test_each_cause_is_one_problem(replica, codes):
    assert list(problems(PRIMARY, replica)) == codes


@pytest.mark.parametrize(
    "primary, replica, is_offered",
    [
        (PRIMARY, DOWN, True),
        (PRIMARY, STALE, True),
        (PRIMARY, DOWN._replace(error="follow: status 1"), True),
        (PRIMARY, DOWN._replace(error="save: status 1"), True),
        (PRIMARY, DOWN._replace(is_rebuilding=True), False),
        (PRIMARY, DOWN._replace(agent=AgentKind.CUSTOM), False),
        (PRIMARY._replace(error="sync: status 1"), FIT, False),
        (DOWN, DOWN, False),
    ],
)
def test_a_problem_names_rebuild_unless_that_would_be_refused(primary, replica, is_offered):
    rows = (each._replace(agent=AgentKind(each.agent.value or "built-in")) for each in (primary, replica))
    (problem,) = problems(*rows).values()
    assert problem.hint.endswith("raftctl rebuild h2") if is_offered else "rebuild" not in problem.hint


def test_no_reads_go_to_a_replica_that_is_being_rebuilt():
    assert databases.why_no_reads(FIT._replace(is_rebuilding=True), is_serving=True)


def test_a_problem_says_whether_another_host_could_take_over():
    text = "h2: the database is too far behind the primary (25 s)"
    assert problems(PRIMARY, STALE)["database_unfit"].problem == f"{text}; no other host could take over"
    assert problems(PRIMARY, STALE, FIT)["database_unfit"].problem == text


@pytest.mark.parametrize("former", [None, DOWN])
def test_the_way_out_of_an_outage_begins_with_the_last_primary(former):
    replica = STALE._replace(error="follow: status 1")
    assert status_of(server("h1", former), server("h2", replica)).problems[0].critical
    (problem,) = problems(former, replica).values()
    assert problem.critical and problem.code is ProblemCode.NO_FIT_DATABASE
    first, _, second = problem.hint.partition(";")
    assert first.endswith("on h1") and second.endswith("raftctl promote h2")


def test_promote_is_not_advised_if_it_would_be_refused_or_is_not_needed():
    drained = status_of(server("h1", FIT._replace(can_take_over=False), drained=True), server("h2", STALE))
    assert drained.problems[0].hint == "raftctl undrain h1"
    for found in (
        drained.problems,
        problems(DOWN, DOWN).values(),
        status_of(server("h1", None)._replace(is_leader=True), server("h2", STALE)).problems,
        problems(None, STALE, FIT).values(),
        problems(None, STALE, pause=Pause(is_on=True)).values(),
    ):
        assert found and not any("promote" in each.hint for each in found)


def test_the_first_primary_is_chosen_by_the_operator_once_all_servers_are_there():
    assert problems(UNCHOSEN, UNCHOSEN, last="")["no_first_primary"].hint.startswith("choose")
    assert problems(UNCHOSEN, None, last="")["no_first_primary"].hint.startswith("bring back")


EMPTY = DatabaseRow(DatabaseRole.REPLICA, "empty", unfit=UnfitReason.EMPTY)


@pytest.mark.parametrize("last", ["", "h1"])
@pytest.mark.parametrize("away", [None, DOWN])
def test_p10_an_empty_database_is_not_offered_while_another_may_have_the_data(away, last):
    (problem,) = problems(away, EMPTY, last=last).values()
    assert problem.hint.startswith("bring back") and "promote" not in problem.hint
    (problem,) = problems(away, EMPTY, STALE, last=last).values()
    assert problem.hint.endswith("raftctl promote h3")


def test_p10_a_primary_that_has_come_back_empty_is_not_offered():
    assert problems(EMPTY, STALE)["no_fit_database"].hint.endswith("raftctl promote h2")
    hint = problems(EMPTY, EMPTY)["no_fit_database"].hint
    assert "mounted on h1" in hint and "promote" not in hint


def test_a_key_that_has_reached_only_the_standby_is_not_critical():
    old = ConfiguredResources(("vip",), (), ("vip",))
    new = ConfiguredResources(("vip",), ("replication",), ("replication", "vip"))
    leader = row("h1", report=report("LEADER", has_workload=False, configured=old))
    status = status_of(leader, server("h2", UNCHOSEN, configured=new), last="")
    assert [each.code for each in status.problems] == [ProblemCode.REPLICATION_DIFFERS]


@pytest.mark.parametrize(
    "replica, state_ms, delay_ns",
    [(STALE, 600_000, PROMPT_NS), (DOWN, 20_000, RESTART_NS), (COPYING, 600_000, DELAYED_NS)],
)
def test_alerts_wait_for_a_replica_that_is_starting_or_copying(replica, state_ms, delay_ns):
    status = status_of(server("h1", PRIMARY), server("h2", replica, state_ms=state_ms))
    assert [each.delay_ns for each in to_observation(status, "noon").problems] == [delay_ns]


def test_a_failed_follow_does_not_clear_the_alert_for_a_stale_replica():
    replicas = STALE, STALE._replace(error="follow: status 1")
    before, after = (
        to_observation(status_of(server("h1", PRIMARY), server("h2", each)), "") for each in replicas
    )
    assert before.problems[0].subject == after.problems[0].subject


@pytest.mark.parametrize("with_output", [False, True])
def test_only_a_trusted_client_sees_the_output_of_the_agent(with_output):
    sent = DatabaseReport(
        DataPosition(DatabaseRole.REPLICA),
        activity=DatabaseActivity.SAVING,
        since=90.0,
        progress="hunter2",
        error="save: exit status 1: login: hunter2",
    )
    found = databases.to_row(
        ServerDatabase("h2", sent, None, None, None, False, ""), 100.0, with_output=with_output
    )
    assert json.dumps(codec.encode(found)).count("hunter2") == 2 * with_output
    assert found.error.startswith("save: exit status 1") and found.activity_ms == 10_000


def test_a_replica_of_a_primary_that_went_on_unseen_has_no_known_lag():
    assert databases.describe(databases.to_row(UNWATCHED, 0.0, with_output=False)) == "replica, lag unknown"


def test_the_text_the_page_and_the_metrics_show_role_lag_and_copy():
    status = status_of(server("h1", PRIMARY), server("h2", COPYING._replace(last_line="<b>\x1b[2J")))
    line = "replica, 25 s behind, synchronizing for 3 min"
    assert f"database on h2: {line} (<b>\\x1b[2J)" in describe(status)
    assert f"{line} (&lt;b&gt;\ufffd[2J)" in page.render(page.Overview(status, (), 0.0)).decode()
    lines = metrics.render(metrics.MetricSources(status, metrics.Counters(), {}, 0, 0, {})).splitlines()
    assert {
        'raftctl_database_role{server="tcp://h1:8089",role="primary"} 1',
        'raftctl_database_role{server="tcp://h2:8089",role="primary"} 0',
        'raftctl_database_lag_seconds{server="tcp://h2:8089"} 25.4',
        'raftctl_database_can_take_over{server="tcp://h2:8089"} 0',
        'raftctl_database_copy_seconds{server="tcp://h2:8089"} 200',
        'raftctl_database_saved_copies{server="tcp://h2:8089"} 0',
    } <= set(lines)


@pytest.mark.parametrize(
    "database, loss",
    [
        (STALE, "about the last 25 s of the writes on h1 (its offset is at least 7 behind)"),
        (DatabaseRow(DatabaseRole.REPLICA, "empty", unfit=UnfitReason.EMPTY), "lacks all writes"),
        (DatabaseRow(DatabaseRole.REPLICA, unfit=UnfitReason.UNKNOWN), "any number"),
        (databases.to_row(UNWATCHED, 0.0, with_output=False), "any number"),
        (FIT, "the very last"),
        (FIT._replace(unfit=UnfitReason.NOT_SYNCED), "may lack the last commits that h1 has confirmed"),
    ],
)
def test_the_loss_is_never_understated(database, loss):
    summary = ReplicationSummary(address("h1"), has_had_primary=True)
    assert loss in databases.describe_loss("h2", database, [row("h1")], summary)


# --- synchronous replication

SYNCED = FIT._replace(synchronous=True)
UNSYNCED = FIT._replace(can_take_over=False, unfit=UnfitReason.NOT_SYNCED)


@pytest.mark.parametrize(
    ("mode", "replica", "text", "codes"),
    [
        (SyncMode.SYNCHRONOUS, SYNCED, "synchronous", []),
        (SyncMode.SYNCHRONOUS, None, "synchronous, but commits are on h1 only", ["database_single_copy"]),
        (SyncMode.OWN, FIT, "synchronous as far as", []),
        (SyncMode.OFF, FIT, "asynchronous, because", []),
        (SyncMode.BOUNDED, FIT, "asynchronous, because Redis", []),
        (SyncMode.UNSUPPORTED, FIT, "asynchronous, because the agent", []),
        (SyncMode.MIXED, FIT, "asynchronous, because a server", ["database_asynchronous"]),
        (SyncMode.OVERRIDDEN, FIT, "asynchronous, because the primary", ["database_asynchronous"]),
        (SyncMode.LOWERED, FIT, "asynchronous, because the primary", ["database_asynchronous"]),
    ],
)
def test_p10_the_text_the_page_and_the_metrics_name_the_mode(mode, replica, text, codes):
    status = status_of(server("h1", PRIMARY), server("h2", replica), mode=mode)
    assert [each.code.value for each in status.problems if each.code.value.startswith("database")] == codes
    assert any(line.startswith(f"replication: {text}") for line in describe(status))
    assert f"Replication is {text}" in page.render(page.Overview(status, (), 0.0)).decode()
    lines = metrics.render(metrics.MetricSources(status, metrics.Counters(), {}, 0, 0, {})).splitlines()
    assert f'raftctl_replication_mode{{mode="{mode.value}"}} 1' in lines
    assert ('raftctl_database_synchronous{server="tcp://h2:8089"} 1' in lines) == (replica is SYNCED)


def test_a_single_copy_is_no_problem_in_a_pause_without_a_primary_or_on_the_only_server():
    mode = SyncMode.SYNCHRONOUS
    for found in (
        problems(PRIMARY, FIT, mode=mode, pause=Pause(is_on=True)),
        problems(None, UNSYNCED, mode=mode),
        problems(PRIMARY, mode=mode),
    ):
        assert "database_single_copy" not in found


def test_a_row_says_whether_a_replica_is_synchronous_and_for_how_many_a_primary_waits():
    def to_row(role, *, is_synced):
        sent = DatabaseReport(DataPosition(role, "a", 2), sync=SyncState(waits=("b", "c")))
        return databases.to_row(
            ServerDatabase("h", sent, None, 0, 0, False, "", is_synced), 0.0, with_output=False
        )

    replica = to_row(DatabaseRole.REPLICA, is_synced=True)
    assert (databases.describe(replica), replica.waits_for) == ("replica, synchronous", 0)
    assert to_row(DatabaseRole.PRIMARY, is_synced=False).waits_for == 2


@pytest.mark.parametrize(
    ("primary_ms", "replica", "delay_ns"),
    [
        pytest.param(2000, server("h2", FIT, state_ms=600_000), RESTART_NS, id="after a switchover"),
        pytest.param(600_000, row("h2", ProblemCode.PEER_RESTARTING), RESTART_NS, id="during a reboot"),
        pytest.param(600_000, server("h2", UNSYNCED, state_ms=2000), RESTART_NS, id="after a reboot"),
        pytest.param(600_000, server("h2", UNSYNCED, state_ms=600_000), PROMPT_NS, id="with a broken link"),
        pytest.param(600_000, server("h2", None), PROMPT_NS, id="after a power loss"),
    ],
)
def test_p10_the_alert_for_a_single_copy_waits_only_for_a_planned_change(primary_ms, replica, delay_ns):
    status = status_of(server("h1", PRIMARY, state_ms=primary_ms), replica, mode=SyncMode.SYNCHRONOUS)
    delays = {each.subject.code: each.delay_ns for each in to_observation(status, "noon").problems}
    assert delays["database_single_copy"] == delay_ns
    assert delays.get("database_unfit", delay_ns) == delay_ns


# --- the findings of a built-in agent

FINDING_CODES = {
    FindingKind.RESTART: "database_restart_pending",
    FindingKind.ARCHIVE: "database_not_replicated",
    FindingKind.UNLOGGED: "database_not_replicated",
    FindingKind.LOGICAL_SLOTS: "database_not_replicated",
    FindingKind.TABLESPACES: "database_not_replicated",
    FindingKind.IDLE_SLOTS: "database_not_replicated",
    FindingKind.SETTINGS: "database_differs",
    FindingKind.UNUSABLE: "database_unusable",
    FindingKind.UNHEARD: "database_unusable",
    FindingKind.CONF_ERRORS: "database_unusable",
    FindingKind.USERS: "database_unusable",
    FindingKind.COMMANDS: "database_unusable",
}


def finding(database, kind):
    return database._replace(findings=(DatabaseFinding(kind, ("one", "{two}"), has_more=True),))


@pytest.mark.parametrize("kind", [kind for kind in FindingKind if kind is not FindingKind.UNPREPARED])
def test_a_finding_is_a_problem_that_names_its_host_and_what_was_found(kind):
    ((code, problem),) = problems(PRIMARY, finding(FIT, kind)).items()
    assert (code, problem.host, problem.critical) == (FINDING_CODES[kind], "h2", False)
    assert "one, {two} and more" in problem.problem and problem.hint


def test_a_setting_that_differs_names_both_hosts():
    primary = server("h1", PRIMARY)._replace(instance="h1")
    (problem,) = status_of(primary, server("h2", finding(FIT, FindingKind.SETTINGS))).problems
    assert "h1" in problem.problem and "h2" in problem.problem


def test_an_unprepared_database_is_one_problem_that_names_apply():
    unprepared = DOWN._replace(findings=(DatabaseFinding(FindingKind.UNPREPARED),))
    ((code, problem),) = problems(PRIMARY, unprepared).items()
    assert code == "database_unusable" and problem.hint.endswith("raftctl apply")


@pytest.mark.parametrize("agent", AgentKind)
def test_a_row_has_the_findings_and_says_if_the_agent_is_custom(agent):
    found = (DatabaseFinding(FindingKind.UNLOGGED, ("app.cache",)),)
    held = UNWATCHED._replace(report=UNWATCHED.report._replace(agent=agent, findings=found))
    database = databases.to_row(held, 0.0, with_output=False)
    assert database.findings == found
    assert ("custom agent" in databases.describe(database)) == (agent is AgentKind.CUSTOM)


def test_a_drill_fails_if_a_database_cannot_be_used_on_the_host_under_test():
    status = status_of(server("h1", finding(PRIMARY, FindingKind.UNUSABLE)), server("h2", FIT))
    with pytest.raises(RaftctlError, match="accepts no connection"):
        drill.check_run(status, status, address("h1"), has_lasted=False)
    status = status_of(server("h1", PRIMARY), server("h2", finding(FIT, FindingKind.UNUSABLE)))
    assert drill.check_run(status, status, address("h1"), has_lasted=False)


# --- a restored database

RESTORED = DatabaseRow(DatabaseRole.REPLICA, "restored-1", 5, unfit=UnfitReason.DIVERGED)


def test_a_restored_database_is_one_problem_that_names_both_choices():
    ((code, problem),) = problems(PRIMARY, RESTORED._replace(error="follow: status 1")).items()
    assert code == "database_restored"
    assert "raftctl promote h2" in problem.hint and problem.hint.endswith("raftctl rebuild h2")
    assert "database_restored" not in problems(PRIMARY, RESTORED._replace(is_rebuilding=True))
    assert databases.describe(RESTORED) == "replica, restored from a backup"


def test_without_a_primary_a_restored_database_is_not_passed_off_as_a_replica():
    found = problems(None, RESTORED)
    assert "restored from a backup" in found["no_fit_database"].problem
    assert not any("rebuild" in each.hint for each in found.values())


def test_no_reads_go_to_a_restored_database_even_if_it_is_chosen():
    assert databases.why_no_reads(RESTORED._replace(unfit=None), is_serving=True)
