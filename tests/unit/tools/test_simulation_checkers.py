"""Each simulator invariant can fail: tamper with a healthy cluster and expect the matching violation."""

from __future__ import annotations

import pytest
from simulation import run as simulated
from simulation.leases import Confirmed
from simulation.profiles import MS, PROFILES
from simulation.scale import scaled
from simulation.world import Violation, World

from raftctl.cluster.hello import VERSION
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.kv.state_machine import Store
from raftctl.lease_state import PublishedLease
from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.inputs import LEADER, Restored
from raftctl.raft.lease import Stickiness
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    ORIGIN,
    AppendReply,
    Entry,
    HardState,
    Position,
    VoteReply,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def world():
    """A three-host cluster that has served some client requests."""
    with scaled():
        built = World(PROFILES["crashes"]._replace(sizes=(3,)), 1)
        simulated.start_hosts(built)
        built.clients.start()
        assert built.run_until(5_000 * MS, lambda: built.clients.done > 20)
        yield built


def leader(world):
    return next(host.process for host in world.hosts if host.process.has_lease)


def follower(world):
    return next(host.process for host in world.hosts if not host.process.has_lease)


def state(process):
    return process.machine.core._state


def second_lease(world):
    process = follower(world)
    process.lease_state = PublishedLease(1, 9, True, process.now.plus(1000 * MS))
    world.checkers.leases.check()


def stickiness_shorter_than_lease(world):
    for host in world.hosts:
        if host.process is not leader(world):
            state(host.process).sticky = Stickiness(None, 0, 0, host.process.now.plus(5 * MS))
    world.checkers.leases.check()


def contradictory_leader_replies(world):
    world.checkers.leases.confirmed(Confirmed(1, 5, "h1", 4))
    world.checkers.leases.confirmed(Confirmed(2, 9, "h2", 4))  # concurrent with the first
    world.checkers.leases.confirmed(Confirmed(10, 12, "h2", 3))


def second_leader_of_the_term(world):
    process = follower(world)
    state(process).role = LEADER
    world.checkers.after_tick(process)


def mismatched_entry(world):
    log = state(follower(world)).log
    log._entries[-1] = log._entries[-1]._replace(body=b"other")
    world.checkers.after_tick(follower(world))


def leader_without_a_committed_entry(world):
    found = state(follower(world))
    log = found.log
    log.truncate_from(world.checkers.committed)
    found.hard = HardState(99)
    found.term = 99
    found.role = LEADER
    found.commit_index = 0
    world.checkers.after_tick(follower(world))


def committed_entry_that_changes(world):
    process = follower(world)
    committed = world.checkers.clusters.newest.committed
    committed[2] = committed[2]._replace(body=b"other")
    world.checkers._commits[process.key] = 0
    world.checkers.after_tick(process)


def commit_without_a_quorum(world):
    process = leader(world)
    found = state(leader(world))
    found.append(Entry(found.term, found.log.last_index + 1, COMMAND, b"x"))
    found.commit_index = found.log.last_index
    world.checkers.after_tick(process)


def vote_that_is_not_durable(world):
    world.checkers.sending(follower(world), leader(world), VoteReply(99, True))


def second_vote(world):
    process = follower(world)
    for candidate in ("x", "y"):
        world.checkers._disk(process).hard = HardState(99, candidate)
        world.checkers._vote(process, 99, candidate)


def ack_beyond_the_disk(world):
    world.checkers.sending(follower(world), leader(world), AppendReply(2, 1, 1, True, 999, Position(0, 0)))


def ack_of_entry_missing_on_leader(world):
    process = follower(world)
    entries = world.checkers._disk(process).entries
    entries[-1] = entries[-1]._replace(body=b"other")
    term = state(leader(world)).term
    world.checkers.sending(
        process, leader(world), AppendReply(term, 1, 1, True, len(entries), Position(0, 0))
    )


def stickiness_not_durable(world):
    process = follower(world)
    world.checkers._disk(process).hard = HardState(99)
    world.checkers.sending(process, leader(world), AppendReply(2, 1, 1, True, 0, Position(0, 0)))


def lost_durable_entries(world):
    process = follower(world)
    entries = world.checkers._disk(process).entries
    world.checkers.recovered(process, Restored(world.checkers._disk(process).hard, tuple(entries[:-1])))


def lost_durable_vote(world):
    process = follower(world)
    world.checkers.recovered(process, Restored(HardState(), tuple(world.checkers._disk(process).entries)))


def stores_that_differ(world):
    process = follower(world)
    process.store._items[b"z"] = (b"", 1)
    world.checkers._applied.clear()
    world.checkers._store(process)
    world.checkers._store(leader(world))


def second_bootstrap(world):
    body = encode(configuration("other", [Member("i9", "tcp://h9:8089", True)]))
    process = follower(world)
    process.machine.core._state.log._entries[0] = other = Entry(1, 1, CONFIGURATION, body)
    world.checkers._disk(process).entries[0] = other
    world.checkers._forget(process)
    world.checkers.after_tick(process)


def release_of_live_process(world):
    world.checkers.released(leader(world), 2)


def rolled_back_node_admitted(world):
    one = leader(world)
    other = follower(world)
    hello = other.hello(one.address, 9)
    world.checkers.seen_peers.on_handshake(one, hello._replace(term=0), other)


def rolled_back_node_votes_after_rejection(world):
    one = leader(world)
    other = follower(world)
    other.host.is_rolled_back = True
    world.checkers.seen_peers.excluded(other, one.address)
    world.checkers.seen_peers.excluded(other, one.address)
    world.checkers.sending(other, one, VoteReply(99, True))


def recovered_commit_index_too_high(world):
    process = follower(world)
    disk = world.checkers._disk(follower(world))
    world.checkers.recovered(process, Restored(disk.hard, tuple(disk.entries), committed=len(disk.entries)))
    newest = disk.entries[-1]
    entries = (*disk.entries, newest._replace(index=newest.index + 1))
    world.checkers.recovered(process, Restored(disk.hard, entries, committed=len(entries)))


def leaked_request(world):
    world.clients.stop()
    request = NodeRequest(-1, RequestKind.PROPOSE, b"", (follower(world).address, 7))
    leader(world).machine.requests._open[-1] = request
    simulated._must_not_leak_requests(world)


ABOVE_ALL = Position(1 << 20, 1 << 30)


def new_cluster_reuses_revisions(world):
    world.checkers.restored_from(ORIGIN, "c9", Position(1 << 20, world.checkers.committed), Store())


def restored_data_that_differs(world):
    world.checkers.restored_from(leader(world).machine.core.durable[1], "c9", ABOVE_ALL, Store())


def recovery_of_the_older_log(world):
    process = follower(world)
    other = leader(world)
    del world.checkers._disk(process).entries[3:]
    world.checkers.recovered_from(process.instance, [other.instance], "c9", ABOVE_ALL, process.store)


def vote_in_another_cluster(world):
    world.checkers.restored_from(ORIGIN, "c9", ABOVE_ALL, Store())
    leader(world).machine.formation.cluster_id = "c9"
    world.checkers.sending(follower(world), leader(world), VoteReply(99, True))


def former_member_in_the_new_cluster(world):
    world.checkers.restored_from(ORIGIN, "c9", ABOVE_ALL, Store())
    clusters = world.checkers.clusters
    clusters.check_members(clusters.newest, leader(world).machine.core.configuration)


TAMPERINGS = [
    (second_lease, "P2: two lease holders"),
    (stickiness_shorter_than_lease, "P2: lease without a sticky quorum"),
    (contradictory_leader_replies, "P2: conflicting LEADER replies"),
    (second_leader_of_the_term, "P1: Election Safety"),
    (mismatched_entry, "P1: Log Matching"),
    (leader_without_a_committed_entry, "P1: Leader Completeness"),
    (committed_entry_that_changes, "P1: State Machine Safety"),
    (commit_without_a_quorum, "P3: committed without a quorum of disks"),
    (vote_that_is_not_durable, "P3: vote not durable"),
    (second_vote, "P1: two votes in a term"),
    (ack_beyond_the_disk, "P3: acknowledged entries that are not durable"),
    (ack_of_entry_missing_on_leader, "P1: acknowledged an entry that the leader lacks"),
    (stickiness_not_durable, "P2: stickiness not durable"),
    (lost_durable_entries, "P3: durable entries lost"),
    (lost_durable_vote, "P3: durable vote lost"),
    (stores_that_differ, "P1: stores differ"),
    (second_bootstrap, "P7: two clusters"),
    (release_of_live_process, "P4: released a live process"),
    (rolled_back_node_admitted, "P7: admitted a node known to be rolled back"),
    (rolled_back_node_votes_after_rejection, "P7: vote or ack after a detected rollback"),
    (recovered_commit_index_too_high, "P1: recovered commit index too high"),
    (new_cluster_reuses_revisions, "P7: new cluster reuses terms or revisions"),
    (restored_data_that_differs, "P3: recovered or restored data differs"),
    (recovery_of_the_older_log, "P3: recovery lost entries of another survivor"),
    (vote_in_another_cluster, "P7: vote or ack in another cluster"),
    (former_member_in_the_new_cluster, "P7: voter of an old cluster in the new one"),
    (leaked_request, "requests leaked"),
]


@pytest.mark.parametrize("tamper, rule", TAMPERINGS, ids=[tamper.__name__ for tamper, _ in TAMPERINGS])
def test_tampering_violates_the_expected_rule(world, tamper, rule):
    with pytest.raises(Violation) as found:
        tamper(world)
    assert found.value.rule == rule


def test_healthy_cluster_violates_no_rule(world):
    assert world.run_until(world.now + 2_000 * MS, lambda: world.clients.done > 40)
    assert leader(world).hello("", 0).version == VERSION and not world.excuses


def test_p7_excuse_covers_only_rules_that_a_rollback_can_violate(world):
    world.excuse("h1 can't know")
    with pytest.raises(Violation) as found:
        second_lease(world)
    assert found.value.excuse == "h1 can't know"
    with pytest.raises(Violation) as found:
        ack_beyond_the_disk(world)
    assert found.value.excuse is None


def test_p2_holder_with_stopped_clocks_is_exempt_for_one_lease_only(world, monkeypatch):
    holder = leader(world)
    monkeypatch.setattr(world.checkers.leases, "_covered", lambda holder: None)
    holder.host.stop_clocks()
    second_lease(world)
    holder.host.resume()
    bound = holder.timing.election_min * 9 // 10
    world.now += bound - 1 * MS
    holder.lease_state = holder.lease_state._replace(lease_end=holder.now.plus(100 * MS))
    world.checkers.leases.check()
    world.now += 2 * MS
    with pytest.raises(Violation, match="two lease holders"):
        world.checkers.leases.check()
