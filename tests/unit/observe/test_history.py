"""Which changes the history records, with which cause, and that it never blocks on the disk."""

from __future__ import annotations

import threading
import time

import pytest
from support.in_memory.nodes import World, bootstrapped
from support.in_memory.status_cluster import StatusProbe

from raftctl.cluster.hello import PEER, RAFT, SUPERVISOR
from raftctl.cluster.leader_changes import Downtime, Election, LeaderChange
from raftctl.config.schema import LIST_LIMIT
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Emergency, Kind, Report, Resource, State
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.kv.takeover_record import Pause
from raftctl.observe import history as history_module
from raftctl.observe.history import History
from raftctl.raft.configuration import Configuration, Member
from raftctl.raft.inputs import (
    LEADER,
    PRE_CANDIDATE,
    ChangeRequested,
    Decision,
    EligibilityChanged,
    Resigned,
    Stopping,
    Transfer,
)
from raftctl.raft.messages import Release
from raftctl.raft.wire_format import encode_message
from raftctl.util import clock
from raftctl.util.addresses import abbreviate

TIMEOUT_S = 20


class Recorder:
    """A history that collects entries in memory. `drain` returns them as (event, leader, code)."""

    def __init__(self, silent="", last_index=0):
        self.silent = silent
        self.entries = []
        self.history = History("/nowhere", lambda: self.silent, last_index=last_index)
        self.history._enqueue = self.entries.append

    def drain(self):
        found = [(entry.event.value, entry.leader, entry.code) for entry in self.entries]
        self.entries.clear()
        return found


@pytest.fixture
def world(monkeypatch):
    world = World()
    monkeypatch.setattr(clock, "now", lambda: world.instant)
    return bootstrapped(3, 400, world)[0]


@pytest.fixture
def status(world):
    """The `NodeStatus` of a follower."""
    follower = next(node for node in world.nodes.values() if node.state == "FOLLOWER")
    return follower.published


LEASED = Decision("leased for 450 ms", "shows LEADER")
DOWN = Decision("no quorum for 1000 ms (n2 acked 1043 ms ago)", "follower")
FOLLOWS = Decision("n1 leads term 5", "follows n1")
TIMED_OUT = Decision("heard no leader for 612", "pre-candidate, asks n1 n3 for term 5")
NOISE = Decision("5:10 on a quorum", "commits 10")


def test_a_follower_records_the_election_and_the_loss_of_its_leader_once(status):
    recorder = Recorder()
    leader = status.leader_address
    recorder.history.observe(status, False, [FOLLOWS, NOISE])
    recorder.history.observe(status, False, [NOISE])
    assert recorder.drain() == [("elected", leader, Reason.STARTUP), ("following", leader, None)]
    timed_out = status._replace(leader_address=None, view=status.view._replace(role=PRE_CANDIDATE))
    recorder.history.observe(timed_out, False, [TIMED_OUT])
    recorder.history.observe(timed_out, False, [TIMED_OUT])
    assert recorder.drain() == [("leaderless", None, Reason.UNREACHABLE)]


def after_election(status, leader, at_ms):
    """Return `status` after `leader` has won the next term."""
    term = status.view.term + 1
    election = Election(leader, at_ms, 0, LeaderChange(term, status.leader_address, Cause(Reason.CRASHED)))
    return status._replace(
        view=status.view._replace(term=term), leader_address=leader, elections=(*status.elections, election)
    )


def test_new_term_of_the_same_leader_is_recorded(status):
    recorder = Recorder()
    recorder.history.observe(status, False, [FOLLOWS])
    recorder.history.observe(after_election(status, status.leader_address, 0), False, [FOLLOWS])
    assert [event for event, _, _ in recorder.drain()] == ["elected", "following"] * 2


def test_election_is_not_repeated_when_the_leader_reappears(status):
    recorder = Recorder()
    for seen in (status, status._replace(leader_address=None, elections=()), status):
        recorder.history.observe(seen, False, [])
    assert [event for event, _, _ in recorder.drain()] == ["elected", "following", "leaderless", "following"]


def test_restarted_node_adds_the_elections_that_it_missed_with_their_times(tmp_path, status):
    later = after_election(after_election(status, "tcp://h8:1", 60_000), "tcp://h9:1", 120_000)
    # The second process starts in a term in which the first one voted, but saw no leader.
    for term, seen in ((0, status), (status.view.term + 1, later), (later.view.term, later)):
        history = History(str(tmp_path / "history"), str, term)
        history.start()
        history.observe(seen, False, [])
        assert history.stop(TIMEOUT_S)
    first, *missed = [entry for entry in history.read(99) if entry.event is HistoryEvent.ELECTED]
    assert first.leader == status.leader_address
    assert [(entry.time, entry.leader, entry.code) for entry in missed] == [
        ("1970-01-01T00:01:00.000Z", "tcp://h8:1", Reason.CRASHED),
        ("1970-01-01T00:02:00.000Z", "tcp://h9:1", Reason.CRASHED),
    ]


def test_an_outage_is_recorded_once_even_across_a_restart(tmp_path, status):
    recovered = status._replace(elections=(status.elections[-1]._replace(outage=Downtime(60_000, 5000)),))
    for term in (0, status.view.term):
        history = History(str(tmp_path / "history"), str, term)
        history.start()
        for seen in (status, recovered, recovered):
            history.observe(seen, False, [])
        assert history.stop(TIMEOUT_S)
    (entry,) = [entry for entry in history.read(99) if entry.event is HistoryEvent.OUTAGE_ENDED]
    assert (entry.time, entry.outage_ms) == ("1970-01-01T00:01:05.000Z", 5000)


@pytest.mark.parametrize(
    ("reason", "elected_ms", "bound"),
    [
        (Reason.TRANSFER, 61_000, "about"),
        (Reason.UNREACHABLE, 63_000, "about"),
        (Reason.STOPPED_EXTERNALLY, 61_000, "at least"),
        (Reason.MONITOR_FAILED, 61_000, "at least"),
        (Reason.TRANSFER, 1000, "at least"),  # the same leader has restarted the resources
    ],
)
def test_an_outage_that_may_have_begun_earlier_is_a_lower_bound(tmp_path, status, reason, elected_ms, bound):
    election = status.elections[-1]
    change = election.change._replace(cause=Cause(reason))
    election = election._replace(at_ms=elected_ms, change=change, outage=Downtime(60_000, 5000))
    history = History(str(tmp_path / "history"), str, 0)
    history.start()
    history.observe(status._replace(elections=(election,)), False, [])
    assert history.stop(TIMEOUT_S)
    (entry,) = [entry for entry in history.read(99) if entry.event is HistoryEvent.OUTAGE_ENDED]
    assert f"for {bound} 5" in entry.cause


@pytest.mark.parametrize("at_ms, count", [(60_000, 1), (90_000, 2)], ids=["same cluster", "another cluster"])
def test_host_that_joins_records_only_the_elections_that_it_does_not_have(tmp_path, status, at_ms, count):
    for time_ms in (60_000, at_ms):
        election = status.elections[-1]._replace(at_ms=time_ms, outage=Downtime(time_ms, 5000))
        history = History(str(tmp_path / "history"), str, term=0)
        history.start()
        history.observe(status._replace(elections=(election,)), False, [])
        for _ in range(history_module.RECENT_LIMIT):
            history.record(HistoryEvent.REQUESTED, "drain")
        assert history.stop(TIMEOUT_S)
    events = [entry.event for entry in history.read(999)]
    assert events.count(HistoryEvent.ELECTED) == events.count(HistoryEvent.OUTAGE_ENDED) == count


def test_unannounced_election_is_not_given_a_time(status):
    recorder = Recorder()
    recorder.history.observe(status._replace(elections=()), False, [])
    assert recorder.drain() == [("following", status.leader_address, None)]


def test_a_leader_whose_lease_expires_names_the_silent_voters(status):
    recorder = Recorder("tcp://h2:1 silent for 612 ms")
    own = status.leader_address
    elected = status._replace(view=status.view._replace(role=LEADER))
    for leads in (False, True, True, False):
        recorder.history.observe(elected, leads, [])
    assert recorder.silent in recorder.entries[-1].cause
    recorder.history.observe(status._replace(leader_address=None), False, [DOWN])
    assert recorder.drain() == [
        ("elected", own, Reason.STARTUP),
        ("leading", own, None),
        ("lost", own, Reason.LEASE_EXPIRED),
        ("leaderless", None, Reason.QUORUM_LOST),
    ]


@pytest.mark.parametrize("event", [Transfer(None, None), Resigned()])
def test_a_leader_that_steps_down_has_not_lost_its_lease(world, event):
    recorder = Recorder()
    leader = next(node for node in world.nodes.values() if node.state == "LEADER")
    recorder.history.observe(leader.published, True, [])
    leader.replica.core.step(world.instant, event)
    leader.tick()
    for _ in range(50):
        recorder.history.observe(leader.published, leader.state == "LEADER", [])
        world.run(1)
    assert [code for event, _, code in recorder.drain() if event == "lost"] == [Reason.DEMOTED]


@pytest.mark.parametrize(
    "field, increase, code", [("term", 1, Reason.ELECTION), ("released_term", 0, Reason.UNKNOWN)]
)
def test_a_follower_records_why_it_has_no_leader(status, field, increase, code):
    recorder = Recorder()
    recorder.history.observe(status, False, [FOLLOWS])
    recorder.drain()
    view = status.view._replace(role=PRE_CANDIDATE, **{field: status.view.term + increase})
    recorder.history.observe(status._replace(leader_address=None, view=view), False, [])
    assert recorder.drain() == [("leaderless", None, code)]


def test_all_nodes_record_a_leadership_transfer(world):
    """`status` must not count a requested transfer as a lost leader."""
    recorders = {port: Recorder() for port in world.nodes}

    def observe_all():
        for port, node in world.nodes.items():
            recorders[port].history.observe(node.published, node.state == "LEADER", [])
        return [max(entry.released_term for entry in recorder.entries) for recorder in recorders.values()]

    assert observe_all() == [0, 0, 0]
    leader = next(node for node in world.nodes.values() if node.state == "LEADER")
    term = leader.published.view.term
    leader.replica.core.step(world.instant, Transfer(None, None))
    leader.tick()
    world.run(400)
    assert observe_all() == [term] * 3


@pytest.mark.parametrize("sender, is_released", [(PEER, True), (SUPERVISOR, False)])
def test_only_a_graceful_stop_without_a_successor_releases_the_term(world, sender, is_released):
    """A release from the supervisor means that the node process died, so its leader was lost."""
    leader, *others = sorted(world.nodes.values(), key=lambda node: node.state != "LEADER")
    term = leader.published.view.term
    for node in others:
        node.replica.core.step(world.instant, EligibilityChanged(False, ""))
        node.tick()
    world.run(50)
    if sender == PEER:
        leader.replica.core.step(world.instant, Stopping())
        leader.replica.core.step(world.instant, Resigned())
        leader.tick()
    else:
        own = leader.replica.identity
        release = encode_message(Release(own.instance, own.incarnation, term))
        for node in others:
            hello = leader.hello()._replace(role=SUPERVISOR, start_id="")
            node.replica.receive(world.instant, hello, RAFT, release)
            node.tick()
    world.run(50)
    assert [node.published.view.released_term == term for node in others] == [is_released] * 2


def test_new_member_records_the_leader_once_it_knows_the_address(status):
    """The leader's address arrives with the configuration, a few ticks later."""
    recorder = Recorder()
    recorder.history.observe(status._replace(leader_address=None), False, [FOLLOWS])
    recorder.history.observe(status, False, [Decision("log 0:0 has no 5:9 of n1", "refuses, hints 0:0")])
    assert recorder.drain() == [
        ("elected", status.leader_address, Reason.STARTUP),
        ("following", status.leader_address, None),
    ]


def test_pause_and_resume_are_recorded_with_their_operator_and_time(status):
    recorder = Recorder()
    paused = status._replace(pause=Pause(8, True, 60, "root@h2"), runs_at=status.leader_address)
    resumed = paused._replace(pause=Pause(9, False, 120, "ann@h3"))
    for seen in (status, paused, paused, resumed):
        recorder.history.observe(seen, False, [])
    assert [(entry.event.value, entry.time[11:19], entry.by) for entry in recorder.entries[2:]] == [
        ("paused", "00:01:00", "root@h2"),
        ("resumed", "00:02:00", "ann@h3"),
    ]
    recorder = Recorder(last_index=8)  # the previous process has already recorded the pause
    for seen in (paused, resumed):
        recorder.history.observe(seen, False, [])
    assert [entry.event.value for entry in recorder.entries[2:]] == ["resumed"]


def test_stopping_leader_records_the_shutdown(status):
    recorder = Recorder("unused")
    recorder.history.observe(status, True, [LEASED])
    recorder.drain()
    recorder.history.observe(status._replace(stopping=True), False, [])
    assert recorder.drain() == [("lost", status.leader_address, Reason.SHUTDOWN)]


def test_membership_changes_are_listed(status):
    recorder = Recorder()
    first, *others = status.view.configuration.members
    recorder.history.observe(status, False, [FOLLOWS])
    recorder.drain()
    changed = Configuration(
        status.view.configuration.cluster_id,
        (first, others[0]._replace(voter=False), Member("i9", "tcp://h9:1", False)),
    )
    view = status.view._replace(configuration=changed)
    recorder.history.observe(status._replace(view=view), False, [])
    recorder.history.observe(status._replace(view=view), False, [])
    assert [entry.cause for entry in recorder.entries] == [
        f"{abbreviate(others[1].address)} was removed, {abbreviate(others[0].address)} is now a learner, "
        "h9:1 is now a learner"
    ]


def test_only_a_host_that_missed_a_membership_change_says_that_its_time_is_unknown(world):
    (leader,) = world.leaders()
    present, absent = (node for node in world.nodes.values() if node is not leader)
    recorders = {node: Recorder() for node in (leader, present, absent)}

    def run(duration_ms):
        for _ in range(duration_ms):
            world.run(1)
            for node, recorder in recorders.items():
                if node.published:
                    recorder.history.observe(node.published, False, [])

    run(1)
    absent.kill()
    configuration = leader.published.view.configuration.replaced(
        with_member=Member("i9", "tcp://h9:1", False)
    )
    leader.replica.core.step(world.instant, ChangeRequested(0, configuration))
    leader.tick()
    run(300)
    absent.start()
    run(1500)
    assert [
        [entry.time_unknown for entry in recorder.entries if entry.event is HistoryEvent.MEMBERS]
        for recorder in recorders.values()
    ] == [[False], [False], [True]]


def test_entry_has_its_author_and_time(tmp_path):
    history = History(str(tmp_path / "history"), str)
    history.start()
    history.record(HistoryEvent.REQUESTED, "remove tcp://h3:1", by="root@h2")
    history.record(HistoryEvent.EXITED, "node exited, signal 9 (SIGKILL)", by="supervisor", at_s=0.0)
    assert history.flush(TIMEOUT_S)
    second, first = history.read(5)
    assert (first.event.value, first.cause, first.by) == ("requested", "remove tcp://h3:1", "root@h2")
    assert (second.time, second.by) == ("1970-01-01T00:00:00.000Z", "supervisor")
    assert history.stop(TIMEOUT_S)


def test_exit_of_the_previous_process_has_its_term(tmp_path, status):
    """The supervisor reports the exit when the new process already knows another leader."""
    history = History(str(tmp_path / "history"), str, term=2)
    history.start()
    history.record(HistoryEvent.STARTED, "")
    history.observe(status._replace(elections=()), False, [FOLLOWS])
    history.record(HistoryEvent.EXITED, "signal 9", by="supervisor", at_s=time.time() - 60)
    assert history.stop(TIMEOUT_S)
    assert [(entry.event.value, entry.term, entry.leader) for entry in history.read(9)][:2] == [
        ("exited", 2, None),
        ("started", 2, None),
    ]


def test_late_event_has_the_leader_of_its_time(status, monkeypatch):
    recorder = Recorder()
    own = status.leader_address
    monkeypatch.setattr(time, "time", lambda: 100.0)
    recorder.history.observe(status, True, [LEASED])
    monkeypatch.setattr(time, "time", lambda: 101.0)
    view = status.view._replace(term=status.view.term + 1)
    recorder.history.observe(status._replace(view=view, leader_address="tcp://n9:1"), False, [FOLLOWS])
    recorder.history.record(HistoryEvent.LEAD_EXITED, "", by="supervisor", at_s=100.5)
    recorder.history.record(HistoryEvent.LEAD_STARTED, "", by="supervisor", at_s=101.5)
    assert [(entry.term, entry.leader) for entry in recorder.entries[-2:]] == [
        (status.view.term, own),
        (view.term, "tcp://n9:1"),
    ]
    monkeypatch.setattr(time, "time", lambda: 50.0)  # the clock is set back
    recorder.history.record(HistoryEvent.LEAD_EXITED, "", by="supervisor", at_s=49.9)
    assert recorder.entries[-1].leader == "tcp://n9:1"


def test_hung_disk_does_not_block_and_dropped_entries_are_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(history_module, "QUEUE_LIMIT", 4)
    history = History(str(tmp_path / "history"), str)
    proceed = threading.Event()
    is_writing = threading.Event()
    has_written = threading.Event()
    append = history_module.append_entries

    def hang(path, entries):
        is_writing.set()
        proceed.wait(TIMEOUT_S)
        has_written.set()
        append(path, entries)

    monkeypatch.setattr(history_module, "append_entries", hang)
    history.start()
    history.record(HistoryEvent.REQUESTED, "0")
    assert is_writing.wait(TIMEOUT_S)
    for number in range(1, 10):
        history.record(HistoryEvent.REQUESTED, str(number))
    assert not has_written.is_set()
    assert not history.flush(0.01)
    proceed.set()
    assert history.flush(TIMEOUT_S)
    history.record(HistoryEvent.REQUESTED, "next")
    assert history.stop(TIMEOUT_S)
    assert [(entry.cause, entry.dropped) for entry in history.read(99)] == [
        ("0", 0),
        ("1", 0),
        ("2", 0),
        ("3", 0),
        ("4", 0),
        ("next", 5),
    ]


def test_write_errors_drop_entries_and_warn_once(tmp_path, caplog):
    history = History(str(tmp_path / "no" / "history"), str)
    history.start()
    for number in range(3):
        history.record(HistoryEvent.REQUESTED, str(number))
        assert history.flush(TIMEOUT_S)
    assert caplog.text.count("history entries are being lost") == 1
    (tmp_path / "no").mkdir()
    history.record(HistoryEvent.REQUESTED, "again")
    assert history.stop(TIMEOUT_S)
    assert [entry.cause for entry in history.read(99)] == ["again"]


def test_status_lists_silent_voters(world):
    leader = next(node for node in world.nodes.values() if node.state == "LEADER")
    followers = [node for node in world.nodes.values() if node is not leader]
    seen = StatusProbe(leader)
    seen.hears_from(followers[0])
    assert seen.handle.silent_voters() == f"{abbreviate(followers[1].address)} never seen"
    seen.hears_from(*followers)
    assert seen.handle.silent_voters() == ""


def test_the_size_of_a_queued_entry_is_bounded():
    """A client may send a megabyte, and 256 entries may be queued."""
    recorder = Recorder()
    recorder.history.record(HistoryEvent.REQUESTED, "remove " + "x" * 1_000_000, by="y" * 1_000_000)
    (entry,) = recorder.entries
    assert len(entry.cause) <= 1024 and entry.cause.startswith("remove xxx") and len(entry.by) <= 1024


def test_recent_entries_span_five_failovers_with_the_most_vips_and_checks(tmp_path):
    failover = [
        *[HistoryEvent.LEADERLESS, HistoryEvent.ELECTED, HistoryEvent.FOLLOWING] * 2,  # an interim leader
        HistoryEvent.OUTAGE_ENDED,
        *[HistoryEvent.CHECK] * 8,
        *[HistoryEvent.VIP_ADDED, HistoryEvent.VIP_REMOVED] * LIST_LIMIT,
    ]
    history = History(str(tmp_path / "history"), str, term=1)
    history.start()
    for _ in range(5):
        for event in failover:
            history.record(event, "")
        assert history.flush(TIMEOUT_S)
    assert history.stop(TIMEOUT_S)
    assert [entry.event for entry in history.recent].count(HistoryEvent.ELECTED) == 10


def test_program_events_do_not_evict_recent_entries(tmp_path):
    for event in ("leading", "lost"):  # the second process loads the entries of the first
        history = History(str(tmp_path / "history"), str)
        history.start()
        history.record(HistoryEvent(event), "lease over")
        for _ in range(history_module.RECENT_LIMIT):
            history.record(HistoryEvent.LEAD_STARTED, "a job, process 41")
        assert history.stop(TIMEOUT_S)
    assert [entry.event.value for entry in history.recent] == ["leading", "lost"]


def test_leaderships_include_those_of_the_previous_process(tmp_path, status):
    for term in (1, 2):
        history = History(str(tmp_path / "history"), str)
        history.start()
        assert history.leaderships == ()
        history.track_leaderships()
        view = status.view._replace(term=term)
        history.observe(
            status._replace(view=view, leader_address=f"tcp://h{term}:1", elections=()), False, []
        )
        assert history.stop(TIMEOUT_S)
    assert [(tenure.leader, tenure.term) for tenure in history.leaderships] == [
        ("tcp://h1:1", 1),
        ("tcp://h2:1", 2),
    ]


EMERGENCY = Report(emergency=Emergency((Resource(Kind.UNIT, "web"),), 60.0))


@pytest.mark.parametrize(
    ("processes", "end"),
    [
        ([[Report(), EMERGENCY, EMERGENCY, Report()], [Report()]], "stopped web"),
        ([[EMERGENCY], [EMERGENCY, Report(State.RUNNING)]], "adopted web"),
        ([[EMERGENCY], [Report()], [Report()]], "it ended while the daemon was down"),
    ],
)
def test_an_emergency_has_one_start_and_one_end_across_restarts(tmp_path, processes, end):
    for reports in processes:
        history = History(str(tmp_path / "history"), str)
        history.start()
        for report in reports:
            history.observe_emergency(report)
        history.stop(TIMEOUT_S)
    started, ended = history.read(10)
    assert (started.event, started.time) == (HistoryEvent.EMERGENCY_STARTED, clock.wall_text(60.0))
    assert (ended.event, ended.cause) == (HistoryEvent.EMERGENCY_ENDED, end)
