"""The bootstrap protocol (P7.5): single decisions first, then three simulated nodes with crashes."""

from __future__ import annotations

import functools
import itertools
import random

import pytest
from support.in_memory.bootstrapping import ADDRESSES, H1, H2, H3, fresh, hello_of, instance_of, node

from raftctl.cluster.bootstrap_status import BootstrapCode, Obstacle, WaitingFor
from raftctl.cluster.hello import BOOTSTRAP, BOOTSTRAP_ACK, JOIN
from raftctl.cluster.members.bootstrap import (
    CLUSTER_LIMIT,
    RESEND_INTERVAL_NS,
    UNLISTED_LIMIT,
    Adopt,
    Bootstrap,
    Holder,
    Send,
    StartElection,
)
from raftctl.cluster.members.membership import JoinReply, JoinRequest, encode_join
from raftctl.raft.configuration import Member, configuration, decode, encode
from raftctl.util.errors import InvariantError, ProtocolError
from raftctl.util.refusals import Refusal, RefusalReason

ORDERS = list(itertools.permutations(ADDRESSES))
MS = 1_000_000


def member_of(cluster_id, address):
    return hello_of(False, ADDRESSES, cluster_id, instance_of(address))


def entry_of(*addresses, cluster_id="c1"):
    return encode(configuration(cluster_id, [Member(instance_of(a), a, True) for a in addresses]))


ENTRY = entry_of(*ADDRESSES)


def bootstrapped(address=H1):
    bootstrap = node(address)
    for peer in ADDRESSES:
        if peer != address:
            bootstrap.connected(0, peer, fresh(peer))
    bootstrap.effects()
    bootstrap.adopted()
    return bootstrap


def test_lowest_address_bootstraps_when_all_listed_nodes_are_fresh_and_connected():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2))
    assert bootstrap.effects() == ()
    bootstrap.connected(1, H3, fresh(H3))
    assert bootstrap.effects() == (Adopt(ENTRY),)
    assert bootstrap.effects() == () and not bootstrap.is_fresh


def test_addresses_are_ordered_by_host_then_numeric_port():
    low = "tcp://h1:999"
    high = "tcp://h1:8089"
    bootstrap = Bootstrap(low, "a", (high,), None, lambda: "c1")
    bootstrap.connected(0, high, hello_of(True, (low, high), "", "b"))
    assert [type(effect) for effect in bootstrap.effects()] == [Adopt]


def test_other_nodes_wait_for_the_author():
    bootstrap = node(H2)
    bootstrap.connected(0, H1, fresh(H1))
    bootstrap.connected(0, H3, fresh(H3))
    assert bootstrap.effects() == ()
    assert bootstrap.waiting()[:2] == (WaitingFor.AUTHOR, (H1,))


def test_closed_connection_does_not_count_as_agreement():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2))
    bootstrap.disconnected(H2)
    bootstrap.connected(1, H3, fresh(H3))
    assert bootstrap.effects() == ()
    assert bootstrap.waiting()[:2] == (WaitingFor.PEERS, (H2,))


def test_connection_to_a_wiped_instance_does_not_count_as_agreement():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2))
    bootstrap.accepted(1, H2, fresh(H2, instance="n2-wiped"))
    bootstrap.connected(2, H3, fresh(H3))
    assert bootstrap.effects() == ()
    bootstrap.connected(3, H2, fresh(H2, instance="n2-wiped"))
    (adopt,) = bootstrap.effects()
    assert decode(adopt.body).voters == ("n1", "n2-wiped", "n3")


def test_waiting_message_lists_missing_nodes_and_their_refusals():
    bootstrap = node()
    assert bootstrap.waiting().message == "waiting for h2 and h3, 1 of 3"
    bootstrap.disconnected(H3, "secret differs")
    assert "h3 (secret differs)" in bootstrap.waiting().message
    bootstrap.disconnected(H3)
    assert "secret" not in bootstrap.waiting().message


def test_different_lists_prevent_the_bootstrap():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2, bootstrap_list=(H1, H2)))
    bootstrap.connected(0, H3, fresh(H3))
    assert bootstrap.effects() == ()
    assert bootstrap.waiting().missing[0][:2] == (H2, Obstacle.OTHER_LIST)


def test_copies_of_one_data_directory_prevent_the_bootstrap():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2, instance="same"))
    bootstrap.connected(0, H3, fresh(H3, instance="same"))
    assert bootstrap.effects() == ()
    assert bootstrap.waiting().code is WaitingFor.DUPLICATE_INSTANCE
    assert bootstrap.bootstrap(1).code is BootstrapCode.DUPLICATE_INSTANCE


def test_entry_1_is_not_sent_before_it_is_durable():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2))
    bootstrap.connected(0, H3, fresh(H3))
    assert bootstrap.effects() == (Adopt(ENTRY),)
    bootstrap.alarm(10_000 * MS)
    assert bootstrap.effects() == ()
    bootstrap.adopted()
    assert bootstrap.effects() == (Send(H2, BOOTSTRAP, ENTRY), Send(H3, BOOTSTRAP, ENTRY))


def test_entry_1_is_resent_until_acknowledged():
    bootstrap = bootstrapped()
    bootstrap.effects()
    assert bootstrap.deadline() == 200 * MS
    bootstrap.alarm(200 * MS)
    assert bootstrap.effects() == (Send(H2, BOOTSTRAP, ENTRY), Send(H3, BOOTSTRAP, ENTRY))
    bootstrap.ack(H2)
    bootstrap.effects()
    bootstrap.alarm(400 * MS)
    assert bootstrap.effects() == (Send(H3, BOOTSTRAP, ENTRY),)
    bootstrap.ack(H3)
    assert bootstrap.deadline() is None


def test_author_campaigns_once_when_a_quorum_holds_entry_1():
    bootstrap = bootstrapped()
    bootstrap.effects()
    bootstrap.ack(H2)
    assert bootstrap.effects() == (StartElection(),)
    bootstrap.ack(H3)
    assert bootstrap.effects() == ()


def test_holder_that_is_not_the_author_does_not_campaign():
    holder = Holder("n2", ENTRY)
    holder.connected(0, H3, fresh(H3))
    holder.ack(H3)
    assert StartElection() not in holder.effects()


def test_hello_of_a_member_replaces_a_lost_ack():
    bootstrap = bootstrapped()
    bootstrap.effects()
    bootstrap.disconnected(H2)
    bootstrap.connected(1, H2, member_of("c1", H2))
    assert bootstrap.effects() == (StartElection(),)


def test_holder_sends_again_on_each_connection_of_a_fresh_named_peer():
    holder = Holder("n1", ENTRY)
    holder.connected(0, H3, fresh(H3))
    holder.disconnected(H3)
    assert holder.deadline() is None
    holder.connected(5, H3, fresh(H3))
    assert holder.effects() == (Send(H3, BOOTSTRAP, ENTRY),) * 2


def test_pitfall_3_1_unlisted_instance_gets_entry_1_once():
    holder = Holder("n1", ENTRY)
    holder.connected(0, H3, fresh(H3, instance="n3-wiped"))
    assert holder.effects() == (Send(H3, BOOTSTRAP, ENTRY),)
    assert holder.deadline() is None


def test_peer_with_a_cluster_id_but_no_log_does_not_get_entry_1():
    holder = Holder("n1", ENTRY)
    holder.connected(0, H3, hello_of(True, ADDRESSES, "c1", "n3"))
    assert holder.effects() == ()


@pytest.mark.parametrize("holder", (H1, H2, "tcp://h9:1"))
def test_pitfall_3_2_named_instance_takes_entry_1_from_any_holder(holder):
    bootstrap = node(H3)
    bootstrap.receive_entry(0, holder, ENTRY)
    assert bootstrap.effects() == (Adopt(ENTRY),)
    bootstrap.adopted()
    assert bootstrap.effects() == (Send(holder, BOOTSTRAP_ACK, b""),)


def test_unlisted_instance_ignores_entry_1_and_requests_to_join():
    bootstrap = node(H3)
    bootstrap.connected(0, H1, fresh(H1))
    bootstrap.receive_entry(0, H1, entry_of(H1, H2))
    assert bootstrap.effects() == () and bootstrap.is_fresh
    bootstrap.alarm(bootstrap.deadline())
    assert bootstrap.effects() == (Send(H1, JOIN, encode_join(JoinRequest(H3, "n3"))),)


def test_node_never_adopts_a_second_entry_1():
    bootstrap = node(H3)
    bootstrap.receive_entry(0, H1, ENTRY)
    bootstrap.receive_entry(1, H2, entry_of(*ADDRESSES, cluster_id="c2"))
    assert bootstrap.effects() == (Adopt(ENTRY),)
    bootstrap.adopted()
    bootstrap.effects()
    bootstrap.receive_entry(2, H2, entry_of(*ADDRESSES, cluster_id="c2"))
    assert bootstrap.effects() == ()
    with pytest.raises(InvariantError):
        bootstrap.adopted()


def test_entry_1_is_acknowledged_once_durable_and_on_every_resend():
    bootstrap = node(H3)
    for sender in (H1, H1, H2):
        bootstrap.receive_entry(0, sender, ENTRY)
    assert bootstrap.effects() == (Adopt(ENTRY),)
    bootstrap.adopted()
    assert bootstrap.effects() == (Send(H1, BOOTSTRAP_ACK, b""), Send(H2, BOOTSTRAP_ACK, b""))
    bootstrap.receive_entry(1, H1, ENTRY)
    assert bootstrap.effects() == (Send(H1, BOOTSTRAP_ACK, b""),)


def test_entry_1_from_a_wiped_author_is_ignored_once_its_replacement_connects():
    bootstrap = node(H3)
    bootstrap.accepted(0, H1, fresh(H1, instance="n1-wiped"))
    bootstrap.receive_entry(1, H1, ENTRY, "n1")
    assert bootstrap.effects() == () and bootstrap.is_fresh


@pytest.mark.parametrize(
    "body",
    (
        b"",
        ENTRY[:-1],
        ENTRY + b"x",
        encode(configuration("", [Member("n3", H3, True)])),
        encode(configuration("c1", [])),
    ),
)
def test_malformed_entry_1_is_a_protocol_error(body):
    bootstrap = node(H3)
    with pytest.raises(ProtocolError, match="BOOTSTRAP"):
        bootstrap.receive_entry(0, H1, body)
    assert bootstrap.is_fresh and bootstrap.effects() == ()


def test_p7_node_that_reaches_a_cluster_joins_and_never_bootstraps():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2))
    bootstrap.connected(0, H3, member_of("c9", H3))
    bootstrap.alarm(500 * MS)
    assert bootstrap.effects() == (Send(H3, JOIN, encode_join(JoinRequest(H1, "n1"))),)
    bootstrap.disconnected(H3)
    bootstrap.alarm(5000 * MS)
    assert bootstrap.effects() == ()
    assert bootstrap.waiting()[:2] == (WaitingFor.ADMISSION, (H3,))


def test_join_is_repeated_to_each_member_in_turn():
    bootstrap = node()
    bootstrap.connected(0, H2, member_of("c9", H2))
    bootstrap.connected(0, H3, member_of("c9", H3))
    requests = []
    for _ in range(3):
        now = bootstrap.deadline()
        bootstrap.alarm(now)
        requests += [(now // MS, effect.address) for effect in bootstrap.effects()]
    assert requests == [(500, H2), (1000, H3), (1500, H2)]


def test_two_clusters_in_one_list_are_reported_and_neither_is_joined():
    bootstrap = node()
    bootstrap.connected(0, H2, member_of("c8", H2))
    bootstrap.connected(0, H3, member_of("c9", H3))
    bootstrap.alarm(9000 * MS)
    assert bootstrap.effects() == () and bootstrap.deadline() is None
    assert bootstrap.waiting()[:2] == (WaitingFor.TWO_CLUSTERS, (H2, H3))


def test_bootstrap_proceeds_once_the_known_cluster_is_wiped():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2))
    bootstrap.connected(0, H3, member_of("c9", H3))
    bootstrap.disconnected(H3)
    bootstrap.connected(1, H3, fresh(H3, instance="n3-new"))
    assert [type(effect) for effect in bootstrap.effects()] == [Adopt]


def test_bootstrap_waits_for_a_peer_that_is_writing_entry_1():
    bootstrap = node()
    bootstrap.connected(0, H2, fresh(H2))
    bootstrap.connected(0, H3, hello_of(False, ADDRESSES, "", "n3"))
    assert bootstrap.effects() == ()
    assert Obstacle.BOOTSTRAPPING in [peer.obstacle for peer in bootstrap.waiting().missing]


def test_node_without_list_or_join_bootstraps_alone_after_two_seconds():
    bootstrap = node(cluster_list=())
    assert bootstrap.deadline() == 0
    bootstrap.alarm(7)
    assert bootstrap.deadline() == 2000 * MS + 7
    bootstrap.alarm(bootstrap.deadline() - 1)
    assert bootstrap.effects() == ()
    bootstrap.alarm(bootstrap.deadline())
    assert bootstrap.effects() == (Adopt(entry_of(H1)),)
    bootstrap.adopted()
    assert bootstrap.effects() == (StartElection(),)


def test_list_with_only_the_own_address_counts_as_no_list():
    bootstrap = node(cluster_list=(H1,))
    bootstrap.alarm(0)
    assert bootstrap.effects() == () and bootstrap.deadline() == 2000 * MS


def test_p7_node_without_list_joins_the_cluster_that_reaches_it_within_two_seconds():
    bootstrap = node(cluster_list=())
    bootstrap.alarm(0)
    bootstrap.accepted(100 * MS, H2, member_of("c9", H2))
    assert bootstrap.targets == (H2,)
    bootstrap.alarm(2500 * MS)
    assert bootstrap.effects() == ()
    bootstrap.connected(2600 * MS, H2, member_of("c9", H2))
    assert bootstrap.effects() == (Send(H2, JOIN, encode_join(JoinRequest(H1, "n1", is_successor=True))),)


def test_pitfall_3_12_join_waits_for_admission_and_never_bootstraps():
    bootstrap = node(cluster_list=(), join=H2)
    bootstrap.alarm(0)
    assert bootstrap.targets == (H2,) and bootstrap.deadline() is None
    assert bootstrap.waiting()[:2] == (WaitingFor.ADMISSION, (H2,))
    bootstrap.connected(9000 * MS, H2, fresh(H2))
    assert bootstrap.effects() == (Send(H2, JOIN, encode_join(JoinRequest(H1, "n1"))),)
    assert bootstrap.deadline() == 9500 * MS
    bootstrap.alarm(9500 * MS)
    assert bootstrap.effects() == (Send(H2, JOIN, encode_join(JoinRequest(H1, "n1"))),)
    bootstrap.disconnected(H2)
    assert bootstrap.deadline() is None


def test_join_takes_precedence_over_the_list():
    bootstrap = node(join=H2)
    bootstrap.connected(0, H2, fresh(H2))
    bootstrap.connected(0, H3, fresh(H3))
    assert [effect.kind for effect in bootstrap.effects()] == [JOIN]


def test_forced_bootstrap_uses_the_reachable_nodes():
    bootstrap = node(H2)
    bootstrap.connected(0, H3, fresh(H3))
    assert bootstrap.bootstrap(1).code is BootstrapCode.NOT_DIALED  # h1 may have a cluster
    assert bootstrap.effects() == ()
    bootstrap.disconnected(H1, "connection refused")
    assert bootstrap.bootstrap(1) is None
    assert bootstrap.effects() == (Adopt(entry_of(H2, H3)),)
    assert bootstrap.configuration.voters == ("n2", "n3")


def test_forced_bootstrap_does_not_resend_immediately():
    bootstrap = node(H2)
    bootstrap.connected(0, H3, fresh(H3))
    bootstrap.disconnected(H1, "connection refused")
    assert bootstrap.bootstrap(5000 * MS) is None
    bootstrap.adopted()
    assert bootstrap.deadline() == 5000 * MS + RESEND_INTERVAL_NS


def test_bootstrap_without_a_list_does_not_wait():
    bootstrap = node(cluster_list=())
    assert bootstrap.bootstrap(0) is None
    assert bootstrap.effects() == (Adopt(entry_of(H1)),)


@pytest.mark.parametrize(
    ("prepare", "code"),
    (
        (lambda f: f.connected(0, H3, member_of("c9", H3)), BootstrapCode.CLUSTER_EXISTS),
        (lambda f: f.connected(0, H3, fresh(H3, bootstrap_list=(H3, H2))), BootstrapCode.PEER_DISAGREES),
        (lambda f: f.connected(0, H3, fresh(H3, bootstrap_list=())), BootstrapCode.PEER_DISAGREES),
        (lambda f: f.receive_entry(0, H1, ENTRY), BootstrapCode.IN_PROGRESS),
        (lambda f: (f.receive_entry(0, H1, ENTRY), f.adopted()), BootstrapCode.ALREADY_MEMBER),
        (
            lambda f: (f.connected(0, H1, fresh(H1)), f.connected(0, H3, fresh(H3))),
            BootstrapCode.UNNECESSARY,
        ),
    ),
)
def test_bootstrap_is_refused(prepare, code):
    bootstrap = node(H2)
    prepare(bootstrap)
    bootstrap.effects()
    assert bootstrap.bootstrap(1).code is code and bootstrap.bootstrap(1).message
    assert bootstrap.effects() == ()


def test_bootstrap_is_refused_on_a_node_configured_to_join():
    refusal = node(join=H2).bootstrap(0)
    assert refusal[:2] == (BootstrapCode.JOINING, (H2,))


@functools.cache
def cluster_id_in(body):
    return decode(body).cluster_id


class World:
    """Three nodes, their disks and the connections between them; a seed chooses what happens next."""

    def __init__(self, seed, order):
        self.random = random.Random(seed)
        self.now = 0
        self.ids = itertools.count(1)
        self.disk = {address: [instance_of(address), None] for address in ADDRESSES}  # instance, entry 1
        self.nodes = {}
        self.wire = {}  # (from, to) -> (the dialer's instance, frames), while the connection is open
        self.late = []  # frames from a crashed dialer that its peers have yet to read
        self.writing = {}
        self.to_start = list(order)
        self.joins = set()

    def start(self, address):
        instance, body = self.disk[address]
        self.nodes[address] = (
            Holder(instance, body)
            if body
            else Bootstrap(address, instance, ADDRESSES, None, lambda: f"c{next(self.ids)}")
        )

    def hello(self, address):
        running = self.nodes[address]
        instance, body = self.disk[address]
        return hello_of(running.is_fresh, ADDRESSES, cluster_id_in(body) if body else "", instance)

    def crash(self, address, wiped):
        del self.nodes[address]
        self.writing.pop(address, None)
        for (source, target), (instance, frames) in list(self.wire.items()):
            if address in (source, target):
                del self.wire[source, target]
                if source == address:
                    self.late += [(source, target, instance, frame) for frame in frames]
                elif source in self.nodes:
                    self.nodes[source].disconnected(target)
        if wiped:
            self.disk[address] = [self.disk[address][0] + "-wiped", None]

    def choices(self):
        actions = [(self.start_next,)] if self.to_start else []
        for source, target in itertools.permutations(self.nodes, 2):
            if (source, target) not in self.wire:
                actions.append((self.dial, source, target))
            elif self.wire[source, target][1]:
                actions += [(self.deliver, source, target)] * 2
            elif self.random.random() < 0.02:
                actions.append((self.cut, source, target))
        actions += [(self.persist, address) for address in self.writing]
        actions += [(self.deliver_late,)] if self.late else []
        return [*actions, (self.tick,)]

    def step(self):
        act, *arguments = self.random.choice(self.choices())
        act(*arguments)
        for address in list(self.nodes):
            self.run_effects(address)

    def start_next(self):
        self.start(self.to_start.pop(0))

    def dial(self, source, target):
        ours = self.hello(source)
        theirs = self.hello(target)
        if ours.cluster_id and theirs.cluster_id and ours.cluster_id != theirs.cluster_id:
            return
        self.wire[source, target] = (self.disk[source][0], [])
        self.nodes[target].accepted(self.now, source, ours)
        self.nodes[source].connected(self.now, target, theirs)

    def cut(self, source, target):
        del self.wire[source, target]
        self.nodes[source].disconnected(target)

    def deliver(self, source, target):
        instance, frames = self.wire[source, target]
        self.receive(source, target, instance, frames.pop(0))

    def deliver_late(self):
        source, target, instance, frame = self.late.pop(0)
        if target in self.nodes:
            self.receive(source, target, instance, frame)

    def receive(self, source, target, instance, frame):
        if frame.kind == BOOTSTRAP:
            self.nodes[target].receive_entry(self.now, source, frame.body, instance)
        elif frame.kind == BOOTSTRAP_ACK:
            self.nodes[target].ack(source)
        else:
            self.joins.add(source)

    def persist(self, address):
        self.disk[address][1] = self.writing.pop(address)
        if self.random.random() < 0.9:
            self.nodes[address].adopted()
            self.run_effects(address)
        else:  # power fails between the write and its completion
            self.crash(address, wiped=False)
            self.to_start.append(address)

    def tick(self):
        self.now += 100 * MS
        for running in self.nodes.values():
            deadline = running.deadline()
            if deadline is not None and deadline <= self.now:
                running.alarm(self.now)

    def run_effects(self, address):
        for effect in self.nodes[address].effects():
            if isinstance(effect, Adopt):
                assert self.disk[address][1] is None and address not in self.writing
                self.writing[address] = effect.body
            elif isinstance(effect, Send) and (address, effect.address) in self.wire:
                self.wire[address, effect.address][1].append(effect)

    def entries(self):
        return {body for _, body in self.disk.values() if body}

    def run(self, steps):
        for _ in range(steps):
            self.step()
            assert len(self.entries()) <= 1, "two clusters"

    def settle(self):
        """Run until all remaining nodes have the entry (at most 400 steps), then a little longer."""
        for _ in range(8):
            self.run(50)
            if all(self.disk[address][1] for address in [*self.nodes, *self.to_start]):
                break
        self.run(50)


@pytest.mark.parametrize("order", ORDERS)
def test_three_nodes_form_one_cluster_in_every_start_order(order):
    for seed in range(12):
        world = World(seed, order)
        world.settle()
        (body,) = world.entries()
        assert [held for _, held in world.disk.values()] == [body] * 3, seed


@pytest.mark.slow
@pytest.mark.parametrize("fate", ("returns", "returns wiped", "is gone"))
@pytest.mark.parametrize("order", ORDERS)
def test_pitfall_3_2_author_killed_at_every_step(order, fate):
    # Each order covers every fourth step, so together they cover all steps.
    for kill_at in range(3 + ORDERS.index(order) % 4, 75, 4):
        world = World(kill_at, order)
        world.run(kill_at)
        if H1 in world.nodes:
            world.crash(H1, wiped=fate == "returns wiped")
        world.to_start = [address for address in world.to_start if address != H1]
        world.run(kill_at % 7)
        author_held = world.disk[H1][1]
        if fate != "is gone":
            world.to_start.append(H1)
        world.settle()
        survivors = {world.disk[H2][1], world.disk[H3][1]}
        assert len(survivors) == 1, "the survivors differ"
        if fate == "returns" or (fate == "returns wiped" and H1 not in world.joins):
            assert survivors == {world.disk[H1][1]} != {None}
        elif fate == "returns wiped":
            assert survivors != {None}, "it requested to join a cluster that does not exist"
        elif survivors == {None} and not author_held:
            assert "waiting for h1" in world.nodes[H2].waiting().message


def test_p7_node_that_knows_a_cluster_offers_no_bootstrap_list():
    # Simulation, "members" seed 87: two listed hosts lost their disks while the cluster lived on elsewhere.
    bootstrap = node(H2)
    assert bootstrap.offered == ADDRESSES
    bootstrap.accepted(1, "tcp://h4:8089", member_of("c1", "tcp://h4:8089"))
    assert bootstrap.offered == ()


def test_p7_entry_1_that_ignores_a_known_cluster_is_not_adopted():
    bootstrap = node(H2)
    bootstrap.accepted(1, "tcp://h4:8089", member_of("c1", "tcp://h4:8089"))
    bootstrap.receive_entry(2, H1, entry_of(H1, H2, cluster_id="c2"), instance_of(H1))
    assert bootstrap.is_fresh
    assert not any(isinstance(effect, Adopt) for effect in bootstrap.effects())


@pytest.mark.parametrize("address", ["h9", "tcp://H9:8089", "tcp://h\0:8089", "tcp://h9:0"])
def test_p8_entry_1_with_an_invalid_address_is_rejected(address):
    """It would stay on disk and crash every start."""
    bootstrap = node()
    with pytest.raises(ProtocolError, match="an invalid address"):
        bootstrap.receive_entry(
            0, H2, encode(configuration("c1", [Member("n1", H1, True), Member("x", address, True)]))
        )
    assert bootstrap.effects() == ()


def test_p8_unlisted_peers_are_bounded():
    bootstrap = node()
    for number in range(1000):
        bootstrap.accepted(number, f"tcp://x{number}:1", member_of("c9", H2))
    assert len(bootstrap.targets) == 2 + CLUSTER_LIMIT
    assert len(bootstrap._last_instance) == UNLISTED_LIMIT
    bootstrap.connected(2000, H2, fresh(H2))
    assert bootstrap._last_instance[H2] == "n2"


def test_p7_rejection_by_one_cluster_does_not_discard_another():
    bootstrap = node(H1, (), None)
    bootstrap.connected(0, H2, member_of("c9", H2))
    bootstrap.alarm(500 * MS)
    assert [effect.address for effect in bootstrap.effects() if isinstance(effect, Send)] == [H2]
    bootstrap.accepted(600 * MS, H3, member_of("c2", H3))  # meanwhile
    bootstrap.replied(700 * MS, H2, JoinReply(instance_of(H1), Refusal(RefusalReason.UNINVITED), True))
    bootstrap.accepted(800 * MS, H2, member_of("c9", H2))
    bootstrap.accepted(800 * MS, H3, member_of("c2", H3))
    assert bootstrap.targets == (H3,)
