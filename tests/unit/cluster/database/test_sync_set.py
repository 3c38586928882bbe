"""Which replicas each commit waits for, and which a failover may promote (P10)."""

from __future__ import annotations

import pytest
from support.fakes.serving_leader import ServingLeader

from raftctl.cluster.database.sync_set import DropReason, SyncSet
from raftctl.failover.database.rules import DatabaseReport, DatabaseRole, DataPosition, UnfitReason
from raftctl.failover.database.sync_state import ReplicaAck, SyncMode, SyncState


class Leader(ServingLeader):
    """A write commits in the next step, and `sync` has succeeded by the poll after that."""

    def __init__(self, *replicas, limit=2):
        super().__init__(*replicas, mode=SyncMode.SYNCHRONOUS)
        self.sync = SyncSet("a", self, self.store, self.exchange, self.silence)
        self.mode = SyncMode.SYNCHRONOUS
        self.limit = limit
        self.lags = dict.fromkeys(replicas, 0)  # of those that are connected
        self.stuck = {}  # the offsets that do not move
        self.cloned = set()  # the replicas whose acknowledgments come from another database
        self.waits = ()
        self.confirmed = 0
        self.can_sync = self.can_commit = True

    @property
    def lists(self):
        return "".join(self.store.current.awaited), "".join(self.store.current.synced)

    @property
    def causes(self):
        return [each.cause for each in self.sync.decisions]

    def poll(self):
        committed = self.store.committed
        if self.can_sync and self.confirmed != committed.change:
            self.confirmed, self.waits = committed.change, committed.awaited
        acked = [ReplicaAck(each, self.stuck.get(each, self.offset - lag)) for each, lag in self.lags.items()]
        for each in (self.lags.keys() & self.exchange.heard.keys()) - self.cloned:
            position = self.exchange.heard[each].report.position
            self.change_report(each, position=position._replace(offset=self.offset))
        sync = SyncState(self.mode, self.waits, tuple(acked), self.limit)
        self.exchange.receive_report(
            self.now, DatabaseReport(self.position, sync=sync, confirmed=self.confirmed)
        )

    def advance(self):
        self.store.committed = self.store.current if self.can_commit else self.store.committed
        self.store.current = self.sync.advance(self.now, self.fitness)


def settled(*replicas, limit=2):
    leader = Leader(*replicas, limit=limit)
    leader.run(2000)
    assert leader.lists == ("".join(replicas[:limit]),) * 2
    leader.sync.decisions.clear()
    return leader


def test_p10_a_replica_is_trusted_only_after_sync_has_succeeded():
    leader = Leader("b")
    leader.can_sync = False
    leader.run(3000)
    assert leader.lists == ("b", "")
    leader.can_sync = True
    leader.run(1000)
    assert leader.lists == ("b", "b")


def test_p10_a_replica_is_trusted_once_it_has_the_first_position_after_sync():
    leader = Leader("b")
    leader.lags["b"] = 1
    leader.run(2000)
    assert (leader.confirmed, leader.lists) == (1, ("b", ""))
    leader.run(1000)
    assert leader.lists == ("b", "b")


def test_p10_a_replica_that_returns_needs_a_new_position():
    leader = settled("b")
    del leader.lags["b"]
    leader.run(2000)
    leader.lags["b"] = 1
    leader.run(2000)
    assert (leader.confirmed, leader.lists) == (3, ("b", ""))


def test_p10_a_clone_cannot_vouch_for_a_disconnected_replica():
    leader = Leader("b")
    leader.cloned.add("b")
    leader.run(5000)
    assert leader.lists == ("b", "")
    leader.cloned.clear()
    leader.run(1000)
    assert leader.lists == ("b", "b")


FAULTS = {
    DropReason.SILENT: lambda leader: leader.silent.add("b"),
    DropReason.STOPPING: lambda leader: leader.stopping.add("b"),
    DropReason.REBUILDING: lambda leader: leader.change_report("b", is_rebuilding=True),
    DropReason.DOWN: lambda leader: leader.change_report("b", position=DataPosition()),
    DropReason.DISCONNECTED: lambda leader: leader.lags.pop("b"),
    DropReason.LAGGING: lambda leader: leader.change_frame("b", unfit=UnfitReason.LAGGING),
    DropReason.STANDSTILL: lambda leader: leader.stuck.update(b=leader.offset),
    DropReason.OVERRIDDEN: lambda leader: setattr(leader, "waits", ("c",)),
}


@pytest.mark.parametrize("reason", FAULTS)
def test_p10_a_replica_leaves_both_lists_in_one_write_which_is_logged_once_committed(reason):
    leader = settled("b", "c")
    leader.can_commit = False
    FAULTS[reason](leader)
    for _ in range(11):
        leader.run(100 * (leader.lists == ("bc", "bc")))
    assert (leader.lists, leader.store.current.change, leader.causes) == (("c", "c"), 2, [])
    leader.can_commit = True
    leader.run(100)
    assert leader.causes == [reason.value]


def test_a_removed_member_is_dropped():
    leader = settled("b", "c")
    del leader.priorities["b"]
    leader.run(100)
    assert leader.lists == ("c", "c")


def test_a_silence_of_less_than_a_second_drops_nobody():
    leader = settled("b")
    leader.silent.add("b")
    leader.run(900)
    assert leader.lists == ("b", "b")


def test_a_slow_replica_stays_but_cannot_join():
    leader = settled("b")
    for _ in range(8):
        leader.lags["b"] += 50
        leader.run(1000)
    assert leader.lists == ("b", "b")
    leader.stopping.add("b")
    leader.run(100)
    leader.stopping.clear()
    leader.run(9000)
    assert leader.lists == ("", "")
    leader.lags["b"] = 50
    leader.run(1000)
    assert leader.lists == ("b", "")


def test_an_idle_primary_drops_nobody():
    leader = settled("b")
    leader.is_busy = False
    leader.run(3000)
    assert leader.lists == ("b", "b")


def test_p10_nobody_is_dropped_while_the_primary_is_down():
    leader = settled("b")
    leader.role = DatabaseRole.DOWN
    leader.lags.clear()
    leader.run(3000)
    assert leader.lists == ("b", "b")


@pytest.mark.parametrize("role", [DatabaseRole.PRIMARY, DatabaseRole.DOWN])
def test_p10_a_pause_empties_both_lists_and_keeps_the_mode(role):
    leader = settled("b", "c")
    leader.role = role
    leader.is_paused = leader.is_cut_off = True
    leader.run(100)
    assert (leader.lists, leader.store.current.sync_limit) == (("", ""), 2)


def test_p10_a_leader_does_not_blame_a_replica_for_its_own_outage():
    leader = settled("b")
    leader.silent.update("bw")
    leader.run(2000)
    leader.silent.remove("w")
    leader.run(1500)
    assert leader.lists == ("b", "b")
    leader.run(600)
    assert leader.lists == ("", "")


def test_p10_a_leader_that_has_been_frozen_does_not_blame_a_replica():
    leader = settled("b")
    leader.silent.add("b")
    leader.freeze(2000)
    leader.run(1500)
    assert leader.lists == ("b", "b")


def test_p10_a_replica_has_time_to_recover_once_the_leader_has_its_network_again():
    leader = settled("b")
    leader.is_cut_off = True
    leader.stuck["b"] = leader.offset
    leader.run(2000)
    leader.is_cut_off = False
    leader.run(1500)
    assert leader.lists == ("b", "b")


def test_p10_a_leader_that_has_lost_a_network_holds_on_for_ten_seconds():
    leader = settled("b")
    leader.is_cut_off = True
    leader.lags.clear()
    leader.run(10_000)
    assert leader.lists == ("b", "b")
    leader.run(100)
    assert leader.lists == ("", "")


@pytest.mark.parametrize(
    ("reason", "waits_ms"), [(DropReason.DOWN, [1000, 2000, 4000]), (DropReason.STOPPING, [1000] * 3)]
)
def test_a_replica_that_keeps_failing_returns_ever_later(reason, waits_ms):
    leader = settled("b")
    frame = leader.exchange.heard["b"]
    for wait_ms in waits_ms:
        FAULTS[reason](leader)
        leader.run(100)
        leader.exchange.heard["b"] = frame
        leader.stopping.clear()
        leader.run(wait_ms - 100)
        assert leader.lists[0] == ""
        leader.run(100)
        assert leader.lists[0] == "b"


def test_the_limit_prefers_eligible_hosts_and_then_high_priorities():
    leader = Leader("b", "c", "d", "e")
    leader.priorities.update(b=50, e=200)
    leader.change_frame("e", is_host_eligible=False)
    leader.run(2000)
    assert leader.lists == ("cd", "cd")


def test_p10_a_replica_makes_room_only_once_a_better_one_could_take_over():
    leader = settled("b", "c", limit=1)
    leader.priorities["c"] = 200
    leader.can_sync = False
    leader.run(2000)
    assert leader.lists == ("bc", "b")
    leader.can_sync = True
    leader.run(1000)
    assert leader.lists == ("c", "c") and DropReason.SURPLUS.value in leader.causes


def test_an_equal_replica_does_not_displace_its_substitute():
    leader = settled("b", "c", limit=1)
    leader.silent.add("b")
    leader.run(3000)
    leader.silent.clear()
    leader.run(3000)
    assert leader.lists == ("c", "c")


@pytest.mark.parametrize("mode", [SyncMode.OFF, SyncMode.OWN, SyncMode.LOWERED, SyncMode.UNSUPPORTED])
def test_the_mode_ends_with_that_of_the_primary(mode):
    leader = settled("b")
    leader.mode = mode
    leader.run(1000)
    assert (leader.lists, leader.store.current.sync_limit) == (("", ""), 0)


def test_p10_an_older_server_ends_the_mode_which_does_not_begin_again_in_its_absence():
    leader = settled("b", "c")
    leader.change_report("c", sync=SyncState())
    for change in (
        lambda: None,
        lambda: leader.change_report("c", position=DataPosition()),
        lambda: leader.exchange.heard.pop("c"),
    ):
        change()
        leader.run(2000)
        assert (leader.lists, leader.store.current.sync_limit) == (("", ""), 0)


def test_p10_a_server_that_has_not_polled_its_database_yet_does_not_end_the_mode():
    leader = settled("b", "c")
    leader.change_frame("c", report=DatabaseReport())
    leader.run(1000)
    assert (leader.lists, leader.store.current.sync_limit) == (("b", "b"), 2)


def test_p10_the_list_of_the_nomination_is_forgotten_once_the_primary_serves():
    leader = Leader("b")
    leader.store.current = leader.store.current._replace(former=("b",))
    leader.run(100)
    assert leader.store.current.former == ()


@pytest.mark.parametrize(("can_sync", "span_ms"), [(True, 1000), (False, 5000)])
def test_a_replica_that_shuts_down_is_needed_until_the_release_or_for_five_seconds(can_sync, span_ms):
    leader = settled("b")
    leader.can_sync = can_sync
    assert leader.sync.is_waiting_for(leader.now, "b") and not leader.sync.is_waiting_for(leader.now, "w")
    leader.stopping.add("b")
    leader.run(span_ms)
    assert leader.sync.is_waiting_for(leader.now, "b")
    leader.run(100)
    assert not leader.sync.is_waiting_for(leader.now, "b")
