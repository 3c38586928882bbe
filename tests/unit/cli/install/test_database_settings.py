"""When a database may restart for its settings, and the order of that restart's steps."""

import contextlib
from unittest import mock

import pytest
from support.fakes.hook_processes import node
from support.samples.facts import address, row

from raftctl import actions
from raftctl.cli import waiting
from raftctl.cli.install import database_settings
from raftctl.failover.database.agent_protocol import SettingsPlan
from raftctl.failover.database.findings import DatabaseFinding, FindingKind
from raftctl.failover.database.rules import DatabaseRole, UnfitReason
from raftctl.observe.report import DatabaseRow, PauseSummary, ReplicationSummary, StateReply, StatusReply
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.resources.database import builtin
from raftctl.util.errors import RaftctlError, TimedOut, UsageError

NODE = node([], 0, "/none")
ON_REPLICA = SettingsPlan(("raftctl.site.conf",), {"wal_buffers": "512"}, is_restart_new=True)
ON_PRIMARY = ON_REPLICA._replace(is_primary=True)
PRIMARY = DatabaseRow(DatabaseRole.PRIMARY)
FIT = DatabaseRow(DatabaseRole.REPLICA)
UNFIT = FIT._replace(unfit=UnfitReason.NOT_SYNCED)
UNLOGGED = PRIMARY._replace(findings=(DatabaseFinding(FindingKind.UNLOGGED, ("cache",)),))


def status(own, other=FIT, **fields):
    """The reply of h1. The third member has no database."""
    ineligible = IneligibleReason.UNHEALTHY if other.unfit else None
    rows = row("h1", database=own), row("h2", database=other, ineligible=ineligible), row("h3")
    state = StateReply("FOLLOWER", address=address("h1"))
    return StatusReply(state, rows, replication=ReplicationSummary(serving=True), **fields)


@pytest.fixture
def review(monkeypatch):
    def review(found, reply, config=NODE):
        monkeypatch.setattr(builtin, "review_settings", lambda node: found)
        return database_settings.plan(config, reply)

    return review


@pytest.mark.parametrize(
    "found, reply, why",
    [
        (ON_REPLICA, status(FIT, pause=mock.Mock(PauseSummary)), "paused"),
        (ON_PRIMARY, status(PRIMARY, UNFIT), "no replica"),
        (ON_PRIMARY, status(UNLOGGED), "cache"),
        (ON_PRIMARY, None, "does not manage"),
    ],
)
def test_p10_an_obstacle_refuses_a_new_restart_and_postpones_one_that_was_due(review, found, reply, why):
    with pytest.raises(UsageError, match=why):
        review(found, reply)
    assert not review(found._replace(is_restart_new=False), reply).restarts
    assert review(found._replace(restarts={}, is_restart_new=False), reply).writes


def test_a_restart_without_an_obstacle_is_planned(review):
    assert review(ON_REPLICA, None) == review(ON_REPLICA, status(UNFIT, PRIMARY)) == ON_REPLICA
    assert review(ON_PRIMARY, status(PRIMARY)) == ON_PRIMARY
    assert review(ON_PRIMARY, status(UNLOGGED), NODE._replace(accepted_losses=("unlogged tables",))).restarts


class Host:
    """A daemon and an agent. After a switchover or a restart, the database is unfit for `unfit_s`."""

    def __init__(self, own):
        self.own = own
        self.events = []
        self.now_s = self.fit_at_s = 0.0
        self.unfit_s = 5.0
        self.may_transfer = True

    @property
    def database(self):
        return self.own if self.now_s >= self.fit_at_s else UNFIT

    def sleep(self, span_s):
        self.now_s += span_s

    def call(self, action, request, timeout_s):
        if action is actions.TRANSFER:
            if not self.may_transfer:
                raise RaftctlError("refused")
            self.own = FIT
            self.disturb("switchover")
        return status(self.database, PRIMARY)

    def disturb(self, event):
        self.events.append(event if self.database is not UNFIT else f"{event} while unfit")
        self.fit_at_s = self.now_s + self.unfit_s

    def apply(self, found):
        clock = mock.Mock(monotonic=lambda: self.now_s, sleep=self.sleep)
        with contextlib.ExitStack() as stack:
            for module, name, value in (
                (waiting, "time", clock),
                (database_settings, "time", clock),
                (builtin, "hand_over", lambda node: self.events.append("note")),
                (builtin, "configure", lambda node, old: self.disturb("restart" if old else "reload")),
            ):
                stack.enter_context(mock.patch.object(module, name, value))
            database_settings.apply(NODE, found, self)


def test_p10_a_primary_restarts_only_as_a_fit_replica_and_is_fit_again_afterward():
    host = Host(PRIMARY)
    host.apply(ON_PRIMARY)
    assert (host.events, host.database) == (["note", "switchover", "restart"], FIT)


def test_p10_a_primary_whose_switchover_fails_is_left_alone():
    host = Host(PRIMARY)
    host.may_transfer = False
    with pytest.raises(RaftctlError, match="refused"):
        host.apply(ON_PRIMARY)
    assert host.events == ["note"]


def test_a_reload_neither_switches_over_nor_waits():
    host = Host(PRIMARY)
    host.apply(ON_PRIMARY._replace(restarts={}))
    assert (host.events, host.now_s) == (["reload"], 0.0)


def test_p10_a_replica_that_the_restart_has_left_unfit_stops_the_deployment():
    host = Host(FIT)
    host.unfit_s = 1e6
    with pytest.raises(TimedOut):
        host.apply(ON_REPLICA)


def test_a_replica_that_was_unfit_before_its_restart_stops_nothing():
    host = Host(UNFIT)
    host.apply(ON_REPLICA)
    assert host.events == ["restart while unfit"]
