"""Several clusters on one host list: a leading cluster continues, and a starting one probes first."""

import pytest
from support.fakes.peer_sockets import hello
from support.in_memory.nodes import World

from raftctl.cluster.hello import ClusterState
from raftctl.cluster.peers.split_brain import PROBE_NS, OtherClusters
from raftctl.cluster.store.requests import RequestKind
from raftctl.kv.command_format import encode_put
from raftctl.kv.takeover_record import Record
from raftctl.raft.configuration import NO_MEMBERS
from raftctl.raft.inputs import LEADER, View
from raftctl.util.addresses import abbreviate
from raftctl.util.instants import LONG_AGO, Instant

MS = 1_000_000
H1 = "tcp://h1:8089"
H2 = "tcp://h2:8089"
H3 = "tcp://h3:8089"


def at(ms):
    return Instant((1000 + ms) * MS, (1000 + ms) * MS)


def start(world, *nodes):
    for node in nodes:
        node.start()
        node.tick()


def separate_clusters(*ports):
    """Return a world and its stopped nodes. Each has its own cluster, but all have the same list."""
    world = World()
    nodes = [world.add(port) for port in ports]
    world.run(2500)
    assert world.leaders() == nodes
    for node in nodes:
        node.kill()
        node.listed = tuple(other.address for other in nodes)
    return world, *nodes


def wipe(world, node):
    node.kill()
    node.wipe()
    start(world, node)


def states(*nodes):
    return [node.published.cluster_state for node in nodes]


def test_p6_neither_of_two_starting_clusters_leads_until_one_is_wiped():
    world, first, second = separate_clusters(1, 2)
    start(world, first, second)
    world.run(5000)
    assert [first.state, second.state] == ["CANDIDATE"] * 2
    assert states(first, second) == [ClusterState.WOULD_LEAD] * 2
    assert (
        first.published.wait.reason
        == f"{abbreviate(second.address)} would lead another cluster, {second.cluster_id}"
    )
    second.kill()
    world.run(5000)
    assert first.state == "CANDIDATE", "a silent host may just be partitioned"
    wipe(world, second)
    world.run(1000)
    assert (first.state, second.state) == ("LEADER", "FOLLOWER")


def test_p6_leading_cluster_keeps_leading_even_after_a_restart():
    world, first, second = separate_clusters(1, 2)
    start(world, first)
    world.run(100)
    assert first.state == "LEADER", "no other cluster is running"
    start(world, second)
    world.run(3000)
    assert (first.state, second.state) == ("LEADER", "CANDIDATE")
    assert states(first, second) == [ClusterState.LEADS, ClusterState.NO_LEADER]
    assert [other.address for other in first.published.other_clusters] == [second.address]
    first.kill()
    world.run(5000)
    assert second.state == "CANDIDATE"
    start(world, first)
    world.run(3000)
    assert (first.state, second.state) == ("LEADER", "CANDIDATE")


def test_p6_minority_with_old_data_does_not_block_a_leader():
    world, alone, *former = with_former_majority()
    start(world, alone, former[0])
    world.run(5000)
    assert (alone.state, former[0].state) == ("LEADER", "CANDIDATE")
    assert [other.state for other in alone.published.other_clusters] == [ClusterState.NO_LEADER]


@pytest.mark.slow
def test_p6_returning_former_majority_stays_blocked_across_leader_changes():
    world, alone, *former = with_former_majority()
    start(world, alone)
    world.run(100)
    start(world, *former)
    world.run(5000)
    for _ in former:
        assert world.leaders() == [alone]
        elected = next(node for node in former if node.published.view.role == LEADER)
        assert elected.state == "CANDIDATE" and "leads another cluster" in elected.published.wait.reason
        elected.kill()
        world.run(100)
        start(world, elected)
        world.run(3000)


def codes(world, node, key=b"k"):
    """Return the error codes of a write, a read, and the read index that `keys` and `backup` request."""
    return [
        world.call(node, kind, body).code
        for kind, body in (
            (RequestKind.PROPOSE, encode_put(key, b"v")),
            (RequestKind.READ, key),
            (RequestKind.READ, b""),
        )
    ]


@pytest.mark.slow
def test_p6_blocked_cluster_refuses_reads_and_writes_until_the_conflict_is_resolved():
    world, alone, *former = with_former_majority()
    start(world, alone)
    world.run(100)
    start(world, *former)
    world.run(5000)
    assert codes(world, alone) == [None] * 3 and not alone.published.conflict
    for node in former:
        assert codes(world, node) == ["cluster_conflict"] * 3 and node.published.conflict
        assert node.replica.look_up(b"k").code == "not_found"
        assert codes(world, node, b"raftctl/restart")[:2] == [None, None], "svcrestart needs its lock"
    wipe(world, alone)
    world.run(3000)
    for node in former:
        assert codes(world, node) == [None] * 3 and not node.published.conflict


def test_p6_blocked_leader_refuses_a_write_that_waited_for_the_election():
    world, alone, *former = with_former_majority()
    start(world, alone)
    world.run(100)
    start(world, *former)
    assert (
        world.call(former[0], RequestKind.PROPOSE, encode_put(b"k", b"v"), span_ms=5000).code
        == "cluster_conflict"
    )


@pytest.mark.slow
def test_p6_two_leading_clusters_both_survive_a_rolling_restart():
    world, alone, *former = with_former_majority()
    world.unreachable.add(alone.address)
    start(world, *former)
    world.run(5000)
    world.unreachable.update(node.address for node in former)
    start(world, alone)
    world.run(5000)
    world.unreachable.clear()
    world.run(3000)
    assert len(world.leaders()) == 2 and states(alone, *former) == [ClusterState.LEADS] * 3
    for node in sorted(former, key=lambda node: node.state == "LEADER"):
        node.kill()
        world.run(10)
        start(world, node)
        world.run(4000)
        assert len(world.leaders()) == 2 and states(alone, *former) == [ClusterState.LEADS] * 3


def test_p6_restarted_member_learns_from_the_takeover_record_that_its_cluster_leads():
    clusters = OtherClusters("i1", H1, (H1, H2, H3), {H2: None}, 1000 * MS)
    view = View("follower", 7, "i2", LONG_AGO, 0, 0, NO_MEMBERS)
    clusters.record(at(1), H3, hello("h3", cluster_id="d", cluster_state=ClusterState.LEADS))
    assert (
        clusters.check(at(1), view, Record(5, 6, "i2", 0, 0))
        and clusters.state(view) == ClusterState.NO_LEADER
    )
    assert (
        not clusters.check(at(2), view, Record(9, 7, "i2", 0, 0))
        and clusters.state(view) == ClusterState.LEADS
    )
    assert not clusters.check(at(3), view._replace(role=LEADER, term=8), None)


def test_p6_restarted_member_skips_the_probe_if_a_peer_reports_that_its_cluster_leads():
    clusters = OtherClusters("i1", H1, (H1, H2, H3), {H2: None}, 1000 * MS)
    view = View(LEADER, 7, "i1", LONG_AGO, 0, 0, NO_MEMBERS)
    clusters.connected(at(0), H2, ClusterState.WOULD_LEAD)
    assert H3 in clusters.check(at(1), view, None)
    clusters.connected(at(2), H2, ClusterState.LEADS)
    assert not clusters.check(at(3), view, None) and clusters.state(view) == ClusterState.LEADS


def test_other_cluster_counts_as_leading_until_it_has_long_been_leaderless():
    clusters = OtherClusters("i1", H1, (H1, H2), {}, 1000 * MS)
    view = View(LEADER, 7, "i1", LONG_AGO, 0, 0, NO_MEMBERS)
    for ms, reported, counts in (
        (0, ClusterState.LEADS, True),
        (90_000, ClusterState.WOULD_LEAD, True),
        (91_000, ClusterState.NO_LEADER, True),
        (100_000, ClusterState.NO_LEADER, True),
        (102_000, ClusterState.NO_LEADER, False),
    ):
        clusters.record(at(ms), H2, hello("h2", cluster_id="d", cluster_state=reported))
        assert bool(clusters.check(at(ms), view, None)) == counts, ms


def test_probe_of_a_silent_host_times_out():
    clusters = OtherClusters("i1", H1, (H1, H2), {}, 1000 * MS)
    view = View(LEADER, 7, "i1", LONG_AGO, 0, 0, NO_MEMBERS)
    assert H2 in clusters.check(at(0), view, None)
    assert not clusters.conflict, "probing alone refuses no requests"
    assert clusters.due == at(0).plus(PROBE_NS) and not clusters.check(clusters.due, view, None)


def with_former_majority():
    """Return a stopped world with one recovered node, and the two other members of its former cluster."""
    world = World()
    nodes = [world.add(port, (1, 2, 3)) for port in (1, 2, 3)]
    world.run(1000)
    for node in nodes:
        node.kill()
    recovered = nodes[0]
    recovered.wipe()
    recovered.listed = ()
    start(world, recovered)
    world.run(2500)
    recovered.kill()
    recovered.listed = nodes[1].listed
    return world, *nodes
