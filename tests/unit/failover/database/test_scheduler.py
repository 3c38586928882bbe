"""Which verb of the `replication` agent runs next, and how the controller treats the resource (P10)."""

from __future__ import annotations

import pytest
from support.in_memory.controller import Host

from raftctl.failover import model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.database.following import NOTHING_SAVED, LocalData
from raftctl.failover.database.rules import DatabaseActivity, DataSample, PrimaryRecord, ReplicationView
from raftctl.failover.database.scheduler import VerbControl, VerbScheduler
from raftctl.failover.database.sync_state import SyncMode
from raftctl.failover.model import (
    AgentMode,
    Call,
    Completed,
    Fault,
    Kind,
    Now,
    Op,
    Resource,
    Role,
    Script,
    State,
)
from raftctl.failover.plan import plan_changes

S = 1_000_000_000
DATABASE = Resource(Kind.REPLICATION, "replication", 40 * S, Script(("/agent",), 30 * S))
VIP = Resource(Kind.VIP, "vip", 2 * S)
APP = Resource(Kind.UNIT, "app", 90 * S)
FAILED_DEMOTE = Cause(Reason.STOP_FAILED, "replication")
# The promotion p2 left the history "old" at 100. It has every write of p0, but not of p1.
PRIMARY = PrimaryRecord("h2", "p2", 3, (DataSample("new", 200),), (DataSample("old", 100),), ("p0",))
SERVING = ReplicationView(PRIMARY, source="tcp://h2:8089")
CLAIMED = ReplicationView(PrimaryRecord("h1", "p3"), record=10)
START = Call(Op.START, DATABASE, record=10)
STOP = Call(Op.STOP, DATABASE, record=10)


class Database:
    """A scheduler with a clock and a disk. `log` has what it has asked for, except polls and writes."""

    def __init__(self, line="replica old 100", data=None, view=None, mode=AgentMode.STANDBY):
        self.scheduler = VerbScheduler()
        self.scheduler.mode = mode
        self.ns = 100 * S
        self.lease_ns = 0
        self.line = line  # the answer to each poll; None leaves it running
        self.polls = 0
        self.log = []
        self.disk = data or LocalData()
        self.write = None
        self.is_disk_slow = False
        self.scheduler.on_loaded(self.disk, self.disk)
        self.see(view or ReplicationView())

    @property
    def now(self):
        return Now(self.ns, self.lease_ns, 1.0)

    @property
    def report(self):
        return self.scheduler.report

    def advance(self):
        for action in self.scheduler.advance(self.now):
            if isinstance(action, LocalData):
                self.write = action
            elif isinstance(action, VerbControl):
                self.log.append(action.name.lower())
            elif action.verb.value == "position":
                self.polls += 1
            else:
                self.log.append(
                    action.verb.value
                    + " discard" * action.may_discard
                    + " planned" * action.is_planned
                    + " afresh" * action.is_rebuild
                )
        if self.write and not self.is_disk_slow:
            self.sync()
        running = self.scheduler.running
        if running and running.verb.value == "position" and self.line is not None:
            self.end(self.line)

    def sync(self, error=""):
        self.disk = self.disk if error else self.write
        self.write = None
        self.scheduler.on_written(self.now, error)
        self.advance()

    def do(self, name, *arguments):
        getattr(self.scheduler, name)(*arguments)
        self.advance()
        return self.take()

    def see(self, view):
        self.scheduler.on_view(view)
        self.advance()

    def end(self, line="", error=""):
        self.scheduler.on_end(self.now, error, line)
        self.advance()

    def wait(self, seconds):
        end_ns = self.ns + int(seconds * S)
        while self.scheduler.deadline_ns is not None and self.scheduler.deadline_ns <= end_ns:
            self.ns = self.scheduler.deadline_ns
            self.advance()
        self.ns = end_ns
        return self.take()

    def take(self):
        log = self.log
        self.log = []
        return log

    def events(self):
        events = list(self.scheduler.events)
        self.scheduler.events.clear()
        return events


@pytest.mark.parametrize("line, exits", [("replica empty", False), ("replica old 100", True)])
def test_p10_a_database_that_has_restarted_since_the_nomination_is_not_promoted(line, exits):
    view = CLAIMED._replace(primary=CLAIMED.primary._replace(nominated="old"))
    database = Database(line, view=view, mode=AgentMode.HELD)
    database.line = None
    if exits:
        database.do("on_exit")
    assert "promote" not in database.do("start", START)
    assert [event.error.reason for event in database.events()] == [Reason.RESOURCE_FAILED]


def test_p10_an_exit_ends_a_promotion_that_waits_at_its_gate():
    database = Database(view=CLAIMED, mode=AgentMode.HELD)
    assert database.do("start", START) == ["promote"]
    assert database.do("on_exit") == ["kill"]
    assert [event.error.reason for event in database.events()] == [Reason.RESOURCE_FAILED]


def promoting(**options):
    database = Database(view=CLAIMED, mode=AgentMode.HELD, **options)
    database.lease_ns = S
    return database


def primary():
    database = promoting()
    assert database.do("start", START) + database.do("proceed") == ["promote", "proceed"]
    database.line = "primary own 100 pid=7"
    database.end()
    assert database.events() == [Completed(DATABASE, Op.START)]
    return database


def following():
    database = Database("replica new 200 pid=7", LocalData("p2"), SERVING)
    assert database.take() == ["follow"]
    database.end()
    return database


def error_of(database):
    (event,) = database.events()
    return event.cause if isinstance(event, Fault) else event.error


# --- promotion


@pytest.mark.parametrize("record", [0, 9])
def test_p10_promote_needs_the_nomination_of_its_own_record(record):
    database = Database(view=CLAIMED._replace(record=record))
    assert database.do("start", START._replace(record=record and 10)) == []
    assert error_of(database).reason is Reason.RESOURCE_FAILED


def test_p10_promote_waits_for_the_journal_the_file_and_the_lease():
    database = promoting(data=LocalData("p2"))
    database.is_disk_slow = True
    assert database.do("start", START) + database.do("proceed") == ["promote"]
    database.lease_ns = 0
    database.sync()
    assert database.take() == [] and database.disk.follows == "p3"
    database.lease_ns = S
    database.advance()
    assert database.take() == ["proceed"] and database.scheduler.running.promotion == "p3"


def test_p10_promote_does_not_run_before_the_journal_has_its_process():
    assert promoting().do("start", START) == ["promote"]


def test_a_start_fails_if_the_file_cannot_be_written():
    database = promoting()
    database.is_disk_slow = True
    database.do("start", START)
    database.sync("disk full")
    assert database.do("proceed") == ["kill"] and error_of(database).detail == "disk full"


@pytest.mark.parametrize(("line", "polls"), [("primary own 100", 0), ("done", 1)])
def test_a_position_in_the_output_of_promote_saves_a_poll(line, polls):
    database = promoting()
    database.do("start", START)
    database.line = "primary own 100"
    database.polls = 0
    database.end(line)
    assert (database.polls, database.report.record, error_of(database)) == (polls, 10, None)


@pytest.mark.parametrize(
    ("line", "error"), [("replica old 100", ""), ("", ""), ("primary own 1", "status 1")]
)
def test_a_start_fails_unless_promote_leaves_a_primary(line, error):
    database = promoting()
    database.do("start", START)
    database.line = line
    database.end(error=error)
    assert error_of(database).reason is Reason.RESOURCE_FAILED and database.report.record == 0


def test_a_poll_delays_neither_promote_nor_demote():
    assert promoting(line=None).do("start", START) == ["abandon", "promote"]
    database = primary()
    database.line = None
    database.wait(1)
    assert database.do("stop", STOP) == ["abandon", "demote planned"]


def test_p10_demote_begins_only_after_an_interrupted_promote_has_exited():
    database = promoting()
    database.do("start", START)
    assert database.do("stop", STOP) == ["kill"]
    database.end(error="signal 9")
    assert database.take() == ["demote planned"] and database.events() == []


# --- the primary


def test_a_primary_fails_at_the_third_poll_in_a_row_without_an_answer():
    database = primary()
    for line in ("", "", "primary own 100", "", ""):
        database.line = line
        database.wait(1)
    assert database.events() == []
    database.wait(1)
    assert error_of(database).reason is Reason.RESOURCE_FAILED


def test_a_primary_that_has_become_a_replica_fails_at_once():
    database = primary()
    database.line = "replica unknown"
    database.wait(1)
    assert error_of(database).reason is Reason.RESOURCE_FAILED


def test_a_primary_that_has_exited_fails_at_once_and_its_stop_waits_for_no_position():
    database = primary()
    assert database.scheduler.pid == 7
    database.line = None
    database.do("on_exit")
    assert error_of(database).reason is Reason.RESOURCE_FAILED
    assert database.do("stop", STOP) == ["abandon", "demote"]
    database.end()
    assert database.events() == [Completed(DATABASE, Op.STOP)]


def test_p10_a_stop_ends_with_the_final_position_even_if_demote_restarts_the_database():
    database = primary()
    database.do("stop", STOP)
    database.do("on_exit")
    database.line = None
    database.end()
    assert database.events() == [] and not database.report.is_final
    database.end("replica own 120")
    assert error_of(database) is None
    assert (database.report.record, database.report.is_final, database.report.position.offset) == (
        10,
        True,
        120,
    )


@pytest.mark.parametrize(("line", "error"), [("primary own 100", ""), ("replica own 100", "status 1")])
def test_p10_a_stop_fails_if_demote_does_or_leaves_a_primary(line, error):
    database = primary()
    database.do("stop", STOP)
    database.line = line
    database.end(error=error)
    assert error_of(database).reason is Reason.STOP_FAILED and not database.report.is_final


def test_p10_a_planned_demote_is_repeated_in_a_hurry_when_the_lease_ends():
    database = primary()
    assert database.do("stop", STOP) == ["demote planned"]
    database.lease_ns = 0
    database.advance()
    database.end(error="signal 9")
    assert database.take() == ["kill", "demote"] and database.events() == []


def test_a_stop_needs_neither_the_file_nor_a_node():
    scheduler = VerbScheduler()
    scheduler.stop(STOP)
    assert [run.verb.value for run in scheduler.advance(Now(S))] == ["demote"]
    scheduler.on_end(Now(S), "", "")
    assert [run.verb.value for run in scheduler.advance(Now(S))] == ["position"]
    scheduler.on_end(Now(S), "", "replica unknown")
    assert list(scheduler.events) == [Completed(DATABASE, Op.STOP)] and scheduler.advance(Now(9 * S)) == []


# --- polls


def test_p10_a_position_answers_only_the_poll_in_which_it_began():
    database = Database(None)
    database.see(ReplicationView(poll=1))
    database.end("replica old 100")
    assert (database.report.poll, database.polls) == (0, 2)
    database.end("replica old 110")
    assert (database.report.poll, database.polls) == (1, 2)


@pytest.mark.parametrize(("is_urgent", "polls"), [(False, 2), (True, 51)])
def test_a_database_is_polled_often_only_while_something_waits_for_it(is_urgent, polls):
    database = Database(view=ReplicationView(is_urgent=is_urgent))
    database.wait(1)
    assert database.polls == polls


# --- following


@pytest.mark.parametrize(
    ("line", "data", "verb"),
    [
        ("replica old 100", LocalData(), "follow"),
        ("replica old 101", LocalData("p1"), "save"),
        ("replica other 1", LocalData("p0"), "save"),
        ("replica unknown", LocalData("p0"), "follow"),
        ("replica unknown", LocalData("p1"), "save"),
        ("replica unknown", LocalData(), "save"),
        ("replica unknown", LocalData("p2", is_diverged=True), "save"),
        ("replica unknown", LocalData(saved_for="p2"), "follow discard"),
        ("replica unknown", LocalData(saved_for="p1"), "save"),
        ("replica empty", LocalData(is_diverged=True), "follow discard"),
        ("", LocalData("p2"), None),
        ("", LocalData("p2", is_copying=True), "follow"),
        ("", LocalData("p1", is_copying=True), "save"),
        ("", LocalData(saved_for="p1", is_copying=True), "follow discard"),
    ],
)
def test_p10_a_replica_follows_only_once_the_primary_or_a_copy_has_its_data(line, data, verb):
    assert Database(line, data, SERVING).take() == ([verb] if verb else [])


def test_p10_follow_may_discard_only_after_the_copy_is_made_and_recorded():
    database = Database("replica old 150", view=SERVING)
    assert database.report.activity is DatabaseActivity.SAVING
    database.end("no room", "status 1")
    assert database.wait(0.9) == ["save"] and database.report.error == "save: status 1: no room"
    assert database.wait(0.1) == ["save"]
    database.is_disk_slow = True
    database.end("/copy")
    assert database.wait(5) == []
    database.sync()
    assert database.take() == ["follow discard"] and database.disk.copies == ("/copy",)
    database.is_disk_slow = False
    database.end()
    assert database.wait(10) == ["follow discard"], "it has not synchronized yet, and needs no second copy"
    database.do("on_copies_removed", ("/copy",))
    assert database.report.saved == database.disk.copies == ()


def test_p10_other_data_under_the_same_promotion_is_saved_even_if_the_database_then_forgets_it():
    database = following()
    database.line = "replica other 5 pid=7"
    assert database.wait(10) == [], "the record may not have that history yet"
    assert database.wait(1) == ["save"]
    assert Database("replica unknown", database.disk, SERVING).take() == ["save"]


def spared():
    """Return a database past the fork whose `save` has made no copy, and whose `follow` is running."""
    database = Database("replica old 101", LocalData("p1"), SERVING)
    assert database.take() == ["save"]
    database.end(NOTHING_SAVED)
    assert database.take() == ["follow discard"]
    return database


def test_a_save_that_makes_no_copy_allows_a_discard_and_reports_nothing():
    database = spared()
    assert database.report.saved == ()
    assert Database("replica old 101", database.disk, SERVING).take() == ["follow discard"]
    database.line = "replica new 200"
    database.end()
    assert (database.wait(60), database.disk) == ([], LocalData("p2"))


@pytest.mark.parametrize("line", ["replica old 101", "replica old 100", "replica unknown", ""])
def test_p10_a_save_that_makes_no_copy_excuses_no_later_promotion(line):
    later = SERVING._replace(primary=PRIMARY._replace(promotion="p4"))
    database = spared()
    assert Database(line, database.disk, later).take() == ["save"]
    database.line = line
    assert database.do("on_view", later) == ["terminate"]
    database.end(error="signal 15")
    assert database.take() == ["save"]


def test_p10_a_save_that_fails_allows_no_discard_whatever_it_prints():
    database = Database("replica old 101", LocalData("p1"), SERVING)
    database.end(NOTHING_SAVED, "status 1")
    assert database.take() + database.wait(1) == ["save", "save"]


def test_p10_a_save_that_makes_no_copy_does_not_cover_later_writes():
    database = spared()
    database.line = "primary own 102"
    database.end(error="status 1")
    database.line = "replica own 102"
    database.end()
    assert database.take() + database.wait(1) == ["demote", "save"]


def test_follow_is_repeated_after_a_restart_and_while_the_replica_lags():
    database = following()
    assert database.wait(60) == []
    database.line = "replica new 200 pid=8"
    assert database.do("on_exit") == ["follow"]
    database.line = "replica new 199 pid=8"
    database.end()
    assert database.wait(9) == [] and database.wait(1) == ["follow"]


def test_follow_is_repeated_at_once_with_the_primarys_other_address():
    database = following()
    assert database.do("on_view", SERVING._replace(source="tcp://10.78.0.11:8089")) == ["follow"]
    database.end()
    assert database.wait(60) == []
    assert database.do("on_view", SERVING) == ["follow"]


def test_p10_follow_ends_with_its_promotion_but_outlasts_an_election():
    database = Database(view=SERVING)
    assert database.take() + database.do("on_node_exit") + database.do("on_view", ReplicationView()) == [
        "follow"
    ]
    assert database.do("on_view", ReplicationView(PRIMARY._replace(promotion="p4"))) == ["terminate"]


@pytest.mark.parametrize("mode", list(AgentMode))
def test_a_copy_begins_only_on_a_standby_and_ends_in_a_shutdown_or_an_emergency(mode):
    assert Database(view=SERVING, mode=mode).take() == ["follow"] * (mode is AgentMode.STANDBY)
    database = Database(view=SERVING)
    database.scheduler.mode = mode
    database.advance()
    assert database.take() == [
        "follow",
        *["terminate"] * (mode in (AgentMode.SUSPENDED, AgentMode.EMERGENCY)),
    ]


def test_a_start_interrupts_a_copy_and_waits_for_it():
    database = Database("replica old 150", view=SERVING)
    database.see(CLAIMED)
    assert database.do("start", START) == ["save", "terminate"]
    database.end(error="signal 15")
    assert database.take() == ["promote"] and database.report.saved == ()


# --- a primary without the lease


def test_p10_a_stray_primary_is_demoted_and_then_saved_wherever_it_stands():
    database = following()
    database.line = "primary new 200"
    assert database.wait(1) == ["demote"]
    database.end(error="status 1")
    assert database.wait(0.9) == [] and database.wait(0.1) == ["demote"]
    database.line = "replica new 200"
    database.end()
    assert database.take() == ["save"]


def test_a_primary_is_left_alone_before_the_first_nomination_and_under_the_lease():
    database = Database("primary old 100")
    assert database.wait(5) == []
    database.lease_ns = S
    assert database.do("on_view", CLAIMED._replace(record=0)) + database.wait(5) == []


@pytest.mark.parametrize("mode", [AgentMode.PAUSED, AgentMode.EMERGENCY, AgentMode.HELD])
def test_p10_a_primary_in_a_pause_or_an_emergency_stays_one_but_counts_as_diverged(mode):
    database = Database("primary own 1", LocalData("p2"), ReplicationView(PRIMARY), mode)
    assert database.wait(5) == []
    assert (database.disk.is_diverged, database.disk.was_emergency_primary) == (
        mode is not AgentMode.HELD,
        mode is AgentMode.EMERGENCY,
    )


def test_p10_the_mark_of_an_emergency_ends_when_any_host_serves():
    marked = LocalData("p2").after_emergency()
    standby = Database("replica unknown", marked, SERVING)
    assert standby.take() == ["save"] and not standby.disk.was_emergency_primary
    leader = promoting(data=marked)
    leader.do("start", START)
    leader.end("primary own 1")
    assert leader.disk == LocalData("p3")


# --- the controller


def running(*resources, kill_after_ns=24 * S // 10):
    host = Host(*resources)
    host.settings = host.settings._replace(kill_after_ns=kill_after_ns)
    host.reload(*resources)
    host.settle()
    host.lead()
    assert host.settle() == [f"start {each.name}" for each in resources]
    return host


def test_p10_under_the_lease_the_database_is_demoted_last():
    host = running(DATABASE, VIP, APP)
    host.demote(lease=True)
    assert host.wait(60) == ["stop app"]
    assert host.settle() == ["stop vip", "stop replication"]


@pytest.mark.parametrize(("delay_s", "due_s"), [(3, 2.4), (10, 8), (1, 0.4)])
def test_p10_without_the_lease_demote_runs_out_of_turn_in_time_and_is_not_killed(delay_s, due_s):
    host = running(DATABASE, APP, kill_after_ns=delay_s * S * 8 // 10)
    host.demote(lease=False)
    assert host.wait(due_s - 0.01) == ["stop app"] and not host.controller.leased_units.are_halted
    assert "stop replication" in host.wait(0.02)
    assert "kill replication" not in host.wait(20)


def test_p10_the_keeper_covers_the_database_until_it_is_demoted_but_not_in_a_pause():
    host = running(DATABASE, VIP)
    assert host.controller.leased_units.names == ("replication",)
    assert not host.controller.leased_units.are_halted
    host.demote(lease=False)
    host.complete(VIP)
    assert host.controller.leased_units.names == ("replication",) and host.controller.leased_units.are_halted
    host.settle()
    assert host.controller.leased_units.names == ()
    paused = running(DATABASE)
    paused.see(paused=True, pause_index=20)
    assert paused.controller.leased_units.names == ()


def test_p10_a_failed_demote_is_a_failed_stop_until_the_host_reboots():
    host = running(DATABASE)
    host.demote(lease=True)
    host.complete(DATABASE, FAILED_DEMOTE)
    assert (host.report.state, host.controller.agent_mode) == (State.STOP_FAILED, AgentMode.HELD)
    for same_boot, state in ((True, State.STOP_FAILED), (False, State.STOPPED)):
        restarted = Host(DATABASE, journal=host.journal, same_boot=same_boot)
        restarted.complete(DATABASE, FAILED_DEMOTE)
        assert restarted.report.state is state


def test_a_standby_leaves_its_database_to_the_driver():
    host = Host(DATABASE)
    host.see(role=Role.STANDBY)
    assert (host.take(), host.controller.agent_mode) == ([], AgentMode.STANDBY)
    host.post(model.Emergency((DATABASE,), 1.0, 5))
    assert host.controller.agent_mode is AgentMode.EMERGENCY
    host.post(model.Emergency())
    host.see(paused=True, pause_index=20)
    assert host.controller.agent_mode is AgentMode.PAUSED
    host.post(model.Shutdown(orderly=True))
    assert host.controller.agent_mode is AgentMode.SUSPENDED


def test_p10_the_database_is_never_added_under_an_open_record():
    plan = plan_changes([VIP], [DATABASE, VIP])
    assert plan.start == () and [change.name for change in plan.deferred] == ["replication"]


# --- synchronous replication

WAITING = "primary new 300 waits=b acked=b:290"
AHEAD = "replica old 150"
KEEPING = SERVING._replace(primary=PRIMARY._replace(kept=("p1",)))


def awaiting(change, *names):
    return CLAIMED._replace(change=change, awaited=names)


def promoted(database):
    database.lease_ns = S
    database.see(CLAIMED)
    database.do("start", START)
    database.do("proceed")
    database.line = WAITING
    database.end("primary new 300")
    database.take()
    assert [event.error for event in database.events()] == [None]
    return database


@pytest.fixture
def leader():
    return promoted(Database(mode=AgentMode.HELD))


def test_p10_sync_runs_for_the_committed_list_and_not_for_a_proposed_one(leader):
    leader.see(CLAIMED._replace(primary=CLAIMED.primary._replace(change=1, awaited=("b",))))
    assert leader.wait(3) == []
    leader.see(awaiting(1, "b")._replace(primary=CLAIMED.primary._replace(change=2)))
    assert (leader.take(), leader.scheduler.running.replicas) == (["sync"], ("b",))
    leader.end()
    assert leader.wait(3) == []


def test_p10_a_change_is_confirmed_only_with_a_position_from_after_its_sync(leader):
    leader.see(awaiting(1, "b"))
    leader.line = None
    leader.end()
    assert leader.report.confirmed == 0
    leader.end(WAITING)
    assert (leader.report.confirmed, leader.report.sync.acked) == (1, (("b", 290),))


def test_p10_a_sync_that_ends_after_the_next_change_confirms_only_its_own(leader):
    leader.see(awaiting(1, "b"))
    leader.see(awaiting(2, "b", "c"))
    leader.end()
    assert (leader.take(), leader.scheduler.running.replicas) == (["sync", "sync"], ("b", "c"))


def test_p10_a_failed_sync_is_reported_and_repeated_and_confirms_nothing(leader):
    leader.see(awaiting(1, "b"))
    leader.end("busy", "status 1")
    assert (leader.take(), leader.report.confirmed) == (["sync"], 0)
    assert (leader.report.error, leader.wait(0.9), leader.wait(0.2)) == ("sync: status 1: busy", [], ["sync"])
    leader.end()
    assert (leader.report.error, leader.report.confirmed, leader.events()) == ("", 1, [])


def test_a_new_list_does_not_wait_for_the_retry_of_the_previous_one(leader):
    leader.see(awaiting(1, "b"))
    leader.end(error="status 1")
    leader.see(awaiting(2))
    assert leader.take() == ["sync", "sync"]


def test_a_release_overtakes_a_poll_but_only_once(leader):
    leader.line = None
    leader.wait(1)
    leader.see(awaiting(1))
    assert leader.take() == ["abandon", "sync"]
    leader.end(error="status 1")
    leader.ns += 2 * S
    assert leader.do("on_view", awaiting(1)) == []


def test_a_failing_sync_does_not_delay_the_polls_of_a_primary_that_hangs(leader):
    leader.see(awaiting(1))
    leader.line = None
    leader.end(error="timed out")
    leader.ns += 5 * S
    leader.end(error="timed out")
    assert leader.take() == ["sync"]


def test_a_stop_does_not_wait_for_sync(leader):
    leader.see(awaiting(1, "b"))
    assert leader.do("stop", STOP) == ["sync", "kill"]
    leader.end(error="interrupted")
    assert (leader.take(), leader.report.error) == (["demote planned"], "")


def test_p10_the_next_promotion_counts_its_changes_anew(leader):
    leader.see(awaiting(1, "b"))
    leader.end()
    leader.do("stop", STOP)
    leader.line = "replica new 301"
    leader.end(leader.line)
    leader.events()
    assert promoted(leader).report.confirmed == 0
    assert leader.do("on_view", awaiting(1, "b")) == ["sync"]


def test_a_standby_never_runs_sync():
    assert Database(view=awaiting(1, "b")).wait(3) == []


def test_p10_a_cleanup_before_the_first_poll_does_not_pass_for_an_older_agent():
    database = Database(None, mode=AgentMode.HELD)
    database.do("stop", STOP)
    database.line = "replica old 100 waits= acked="
    database.end("replica old 100")
    assert database.report.sync.mode is SyncMode.SYNCHRONOUS


def test_a_replica_follows_again_if_it_gets_its_name_while_it_starts_to_follow():
    database = Database("replica new 200", LocalData("p2"), SERVING)
    assert database.take()[-1] == "follow"
    database.see(SERVING._replace(name="a"))
    database.end()
    assert (database.take(), database.scheduler.running.replicas) == (["follow"], ("a",))


def test_a_replica_follows_again_when_it_gets_or_loses_its_name():
    database = Database("replica new 200", LocalData("p2"), SERVING)
    database.end()
    for name, replicas in ("a", ("a",)), ("", ()):
        database.take()
        database.see(SERVING._replace(name=name))
        assert (database.take(), database.scheduler.running.replicas) == (["follow"], replicas)
        database.end()
        assert database.wait(20) == []


@pytest.mark.parametrize(
    ("data", "is_kept"),
    [
        (LocalData("p1"), True),
        (LocalData("p1", is_diverged=True, is_copying=True, is_only_ahead=True), True),
        (LocalData("other"), False),
        (LocalData(), False),
        (LocalData("p1", is_diverged=True), False),
        (LocalData("p1", is_diverged=True, is_only_ahead=True).after_emergency(), False),
    ],
)
def test_p10_a_copy_is_optional_only_if_all_its_writes_were_made_under_a_kept_promotion(data, is_kept):
    database = Database(AHEAD, data, KEEPING)
    assert (database.take(), database.scheduler.running.is_kept) == (["save"], is_kept)


@pytest.mark.parametrize(
    ("line", "view", "is_kept"),
    [(AHEAD, KEEPING, True), (AHEAD, SERVING, False), ("replica other 9", KEEPING, False)],
)
def test_p10_so_is_what_a_replica_got_from_the_former_primary_during_its_follow(line, view, is_kept):
    database = Database(line, LocalData("p2", is_copying=True), view)
    assert (database.take(), database.scheduler.running.is_kept) == (["save"], is_kept)


# --- rebuilds

ASKED = SERVING._replace(rebuild=1)
AFRESH = "follow discard afresh"


def rebuilding():
    database = following()
    assert database.do("on_view", ASKED) == [AFRESH]
    return database


def test_a_rebuild_copies_once_and_trusts_only_a_position_of_the_copy():
    database = rebuilding()
    assert database.do("on_view", ASKED._replace(rebuild=2)) == [] and not database.report.rebuilt_at
    database.line = None
    database.end()
    assert database.report.rebuilt_at and not (
        database.disk.is_rebuilding or database.report.position.is_known
    )
    database.line = "replica new 200 pid=7"
    database.end(database.line)
    assert database.wait(60) == []


def test_a_rebuild_ends_an_ordinary_follow():
    database = Database("replica new 200", LocalData("p2"), SERVING)
    assert database.do("on_view", ASKED) == ["follow", "terminate"]
    database.end(error="interrupted")
    assert database.take() == [AFRESH]


@pytest.mark.parametrize("line", ["replica old 101", ""])
def test_p10_a_rebuild_continues_after_its_save(line):
    database = Database("", LocalData("p1"), SERVING._replace(source=""))
    database.line = line
    assert database.do("on_view", ASKED) == ["save afresh"]
    database.end("/copy")
    assert database.take() == [AFRESH] and database.report.saved == ("/copy",)


def test_p10_a_rebuild_begins_only_once_commits_do_not_wait_for_the_replica():
    database = following()
    view = ASKED._replace(name="h1", primary=PRIMARY._replace(awaited=("h1",)))
    assert database.do("on_view", view) + database.wait(60) == [] and database.report.is_rebuilding
    assert database.do("on_view", view._replace(primary=PRIMARY)) == [AFRESH]


def test_a_rebuild_resumes_after_a_reboot():
    assert Database("", rebuilding().disk, SERVING).take() == [AFRESH]


def test_a_rebuild_resumes_after_a_pause():
    database = rebuilding()
    database.scheduler.mode = AgentMode.SUSPENDED
    assert database.do("on_view", ASKED._replace(source="")) == ["terminate"]
    database.end(error="interrupted")
    assert database.wait(5) == []
    database.scheduler.mode = AgentMode.STANDBY
    assert database.do("on_view", ASKED) == [AFRESH]


def test_a_replica_whose_rebuild_has_failed_follows_as_before():
    database = rebuilding()
    database.end("no room", "status 1")
    assert not (database.report.is_rebuilding or database.report.rebuilt_at)
    assert database.wait(1) == ["follow discard"]


def test_a_promotion_cancels_a_rebuild():
    database = promoting(data=LocalData("p2", is_rebuilding=True))
    database.do("start", START)
    database.end("primary own 100")
    assert error_of(database) is None and not (database.report.is_rebuilding or database.report.rebuilt_at)
