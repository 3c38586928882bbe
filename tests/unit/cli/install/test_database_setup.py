"""What an edit of the configuration may do to the database of a built-in agent."""

from __future__ import annotations

import pytest
from support.fakes.hook_processes import node
from support.samples.facts import address, report, row

from raftctl.agent import files as agent_files
from raftctl.cli.install import database_edit, database_setup
from raftctl.config.pending import PendingChanges
from raftctl.config.schema import Replication
from raftctl.failover.database.agent_protocol import DatabasePlan, Farewell
from raftctl.failover.database.findings import DatabaseFinding, FindingKind
from raftctl.failover.database.following import LocalData
from raftctl.failover.database.rules import AgentKind
from raftctl.failover.model import Script
from raftctl.observe.problems import ProblemCode
from raftctl.observe.report import (
    ConfiguredResources,
    DatabaseRow,
    PauseSummary,
    ReplicationSummary,
    StateReply,
    StatusReply,
)
from raftctl.postgres import layout
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.redis import layout as redis_layout
from raftctl.resources.database import builtin, local_data
from raftctl.util.errors import RaftctlError, UsageError

WITHOUT_KEY = node([], 0, "/none")
WITH_KEY = WITHOUT_KEY._replace(replication=Replication(Script(("/etc/postgres-agent",), 1), is_builtin=True))
CLUSTER = layout.PgCluster("15", "main", "5432", "/srv/pg")
RESTART = PendingChanges(restart=("priority",))
KEY_EDIT = PendingChanges(restart=("replication",))


def server(name, *, has_key=True, agent=AgentKind.BUILTIN, findings=()):
    configured = ConfiguredResources((), ("replication",) * has_key)
    database = DatabaseRow(agent=agent, findings=findings) if has_key else None
    return row(name, report=report(configured=configured), database=database)


H1 = server("h1")
H2 = server("h2")


def status(own=H1, other=H2, *, primary="h1", serving=True, **fields):
    """The reply of h1. The witness is down, which never matters."""
    witness = row("w", ProblemCode.PEER_DOWN, ineligible=IneligibleReason.WITNESS)
    summary = ReplicationSummary(
        primary=primary and address(primary), serving=serving and bool(primary), has_had_primary=bool(primary)
    )
    state = StateReply("FOLLOWER", address=address("h1"))
    return StatusReply(state, (own, other, witness), replication=summary)._replace(**fields)


@pytest.fixture
def files(monkeypatch, tmp_path):
    """The files of a host that the service has prepared."""
    for module in agent_files, layout, redis_layout:
        monkeypatch.setattr(module, "UNITS", str(tmp_path))
    drop_in = tmp_path / f"{CLUSTER.unit}.d" / "replica.conf"
    drop_in.parent.mkdir()
    drop_in.touch()
    texts = {
        layout.SITE: CLUSTER.site_line,
        CLUSTER.drop_in: f"[Unit]\nBefore={WITH_KEY.service_name}.service\n{layout.START_SCRIPT}\n",
    }
    for module in agent_files, layout, database_setup:
        monkeypatch.setattr(module, "read_bytes", lambda path: texts.get(path, "").encode())
    return texts


# --- an edit that needs a restart

UNLOGGED = status(server("h1", findings=(DatabaseFinding(FindingKind.UNLOGGED, ("app.cache",)),)))


@pytest.mark.parametrize(
    "edited",
    [WITH_KEY, WITH_KEY._replace(accepted_losses=("logical slots",)), WITHOUT_KEY._replace(priority=0)],
    ids=["server", "another loss is accepted", "becomes a witness"],
)
def test_p10_an_edit_does_not_restart_a_primary_that_has_unlogged_tables(edited):
    with pytest.raises(UsageError, match=r"app\.cache"):
        database_edit.refuse_loss(edited, RESTART, UNLOGGED)


def test_an_edit_that_loses_nothing_or_accepts_the_loss_goes_ahead():
    database_edit.refuse_loss(WITH_KEY, RESTART, status())
    database_edit.refuse_loss(WITH_KEY._replace(accepted_losses=("unlogged tables",)), RESTART, UNLOGGED)
    database_edit.refuse_loss(WITH_KEY, PendingChanges(reload=("vip",)), UNLOGGED)
    database_edit.refuse_loss(WITHOUT_KEY, KEY_EDIT, UNLOGGED)


def test_a_plain_restart_neither_adds_nor_removes_the_key(files):
    database_setup.refuse_restart(WITH_KEY, KEY_EDIT, status())
    with pytest.raises(RaftctlError, match="also changes the database"):
        database_setup.refuse_restart(WITHOUT_KEY, KEY_EDIT, status())
    files.clear()
    database_setup.refuse_restart(WITH_KEY, RESTART, status())
    with pytest.raises(RaftctlError, match="also changes the database"):
        database_setup.refuse_restart(WITH_KEY, KEY_EDIT, status(server("h1", has_key=False)))


# --- removing the key


def test_only_a_server_that_runs_the_builtin_agent_releases_its_database(files):
    assert database_setup.is_removed(WITHOUT_KEY, status())
    assert not database_setup.is_removed(WITH_KEY, status())
    assert not database_setup.is_removed(WITHOUT_KEY._replace(priority=0), status())
    assert not database_setup.is_removed(WITHOUT_KEY, status(server("h1", agent=AgentKind.CUSTOM)))
    files.clear()
    assert not database_setup.is_removed(WITHOUT_KEY, status())


@pytest.mark.parametrize(
    ("primary", "serving", "farewell"),
    [
        ("h1", True, Farewell.KEEP),
        ("h1", False, Farewell.KEEP),
        ("h2", True, Farewell.STOP),
        (None, False, Farewell.AS_BEFORE),
    ],
)
def test_p10_only_the_last_primary_stays_writable(primary, serving, farewell):
    assert database_setup.choose_farewell(status(primary=primary, serving=serving)) is farewell


@pytest.mark.parametrize(
    "uncertain",
    [
        pytest.param(status(other=row("h2", ProblemCode.PEER_DOWN)), id="a server is down"),
        pytest.param(status(replication=None), id="no summary"),
        pytest.param(status(pause=PauseSummary("noon")), id="paused"),
        pytest.param(status(primary="h2", serving=False), id="this copy may be needed"),
    ],
)
def test_p10_the_key_is_not_removed_while_the_last_primary_is_uncertain(uncertain):
    with pytest.raises(UsageError):
        database_setup.choose_farewell(uncertain)


def test_p10_the_primary_is_the_last_to_lose_the_key():
    assert database_setup.require_turn(status(primary="h2")) is Farewell.STOP
    with pytest.raises(UsageError, match="must be the last"):
        database_setup.require_turn(status())
    assert database_setup.require_turn(status(other=server("h2", has_key=False))) is Farewell.KEEP


@pytest.mark.parametrize("was_interrupted", [False, True])
def test_a_database_that_was_prepared_but_never_used_is_put_back(files, monkeypatch, was_interrupted):
    if was_interrupted:
        del files[layout.SITE]
    released = []
    monkeypatch.setattr(builtin, "release", lambda node, farewell: released.append(farewell))
    database_setup.plan(WITHOUT_KEY).run()
    assert released == [Farewell.AS_BEFORE]
    assert database_setup.plan(WITHOUT_KEY, status()) is None, "the daemon knows whether it was used"


@pytest.mark.parametrize("data", [LocalData("p1"), LocalData(saved_for="p1"), LocalData(is_diverged=True)])
def test_p10_a_copy_that_has_had_a_primary_is_never_made_writable_as_unused(files, tmp_path, data):
    local_data.write(str(tmp_path), data)
    assert database_setup.plan(WITHOUT_KEY._replace(data_dir=str(tmp_path))) is None


def test_the_database_of_another_service_or_of_the_recipe_is_left_alone(files):
    assert database_setup.plan(WITHOUT_KEY._replace(service_name="other")) is None
    files[layout.RECIPE_AGENT] = "#!/bin/sh\n"
    assert database_setup.plan(WITHOUT_KEY) is None


# --- preparing


@pytest.mark.parametrize("step", [builtin.examine, builtin.prepare])
def test_one_builtin_agent_cannot_replace_the_other(files, monkeypatch, step):
    monkeypatch.setattr(builtin, "run_child", lambda *_: pytest.fail("the agent has run"))
    swapped = WITH_KEY._replace(replication=Replication(Script(("/etc/redis-agent",), 1), is_builtin=True))
    with pytest.raises(UsageError, match="one database"):
        step(swapped)


@pytest.mark.parametrize(
    ("is_prepared", "writes", "restarts"), [(False, ("/a",), True), (True, ("/a",), False), (True, (), None)]
)
def test_only_a_new_key_announces_a_restart_of_the_database(monkeypatch, is_prepared, writes, restarts):
    found = DatabasePlan("PostgreSQL 15/main", CLUSTER.unit, is_prepared, writes=writes)
    monkeypatch.setattr(builtin, "examine", lambda node: found)
    step = database_setup.plan(WITH_KEY)
    assert (step and any("restart" in line for line in step.preview)) is restarts
