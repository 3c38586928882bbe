"""When a server has evidence that it has lost a VIP's network (P5.8)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftctl.cluster.networks import Network
from raftctl.cluster.peers.reach import Reach
from raftctl.raft.configuration import Member
from raftctl.raft.inputs import FOLLOWER, LEADER
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND


class Cluster:
    """Members named by one letter, of which "w" is a witness. The VIP is on the first network.

    `sides` are the groups that hear each other there, except for the `firewalled`, which only send. Everyone
    hears everyone on the second, except for those that are `down`.
    """

    def __init__(self, names):
        self.now = Instant(10**12, 10**12)
        self.sides = [names]
        self.firewalled = self.down = ""
        self.latency_ms = 0
        self._heard = {}
        self._frames = []
        members = {name: Member(name, name, True) for name in names}
        self.core = core = SimpleNamespace(
            configuration=SimpleNamespace(members=tuple(members.values()), find=members.get),
            is_witness=lambda each: each == "w",
            name=str,
            role=LEADER,
        )
        self.nodes = {name: self._create(name, core) for name in names}
        self.run(100)

    def _create(self, name, core):
        def send(to, kind, body):
            self._frames.append((self.now.plus(self.latency_ms * MILLISECOND), name, to, body))

        transport = SimpleNamespace(address_of=str, to=send, second_address=str.upper)
        reach = Reach(name, core, transport, lambda *key: self._heard.get((name, *key)), 2600 * MILLISECOND)
        reach.set_vips("" if name == "w" else "10.0.0.50", "")
        return reach

    def run(self, span_ms):
        """Return the members that were cut off at any time."""
        found = set()
        for _ in range(span_ms // 20):
            self.now = self.now.plus(20 * MILLISECOND)
            for network, sides in ((Network.FIRST, self.sides), (Network.SECOND, [self.nodes])):
                deaf = self.firewalled if network is Network.FIRST else ""
                pairs = [(a, b) for side in sides for a in side for b in side if a not in deaf]
                pairs = [pair for pair in pairs if set(pair).isdisjoint(self.down)]
                self._heard.update({(*pair, network): self.now for pair in pairs})
            frames, self._frames = self._frames, []
            for frame in frames:
                due, sender, to, body = frame
                if self.now.reached(due):
                    self.nodes[to].receive(self.now, sender, body)
                else:
                    self._frames.append(frame)
            for name, node in self.nodes.items():
                node.advance(self.now)
                found.update(name * bool(node.cut_off))
        return "".join(sorted(found))


@pytest.mark.parametrize(
    ("names", "sides", "cut_off"),
    [
        ("abw", ["bw"], "a"),
        ("abw", [], ""),
        ("abw", ["ab"], ""),
        ("abw", ["aw", "bw"], ""),
        ("ab", [], ""),
        ("abcde", ["ab", "cde"], "ab"),
        ("abcde", ["ab", "cd"], "e"),
        ("abcde", ["acd", "bcde"], ""),
        ("abcdw", ["bw", "cw", "ad"], ""),
    ],
)
def test_p5_a_server_is_cut_off_only_if_it_lacks_a_majority_and_another_hears_more(names, sides, cut_off):
    cluster = Cluster(names)
    cluster.sides = sides
    assert cluster.run(7000) == cut_off


def test_p5_the_verdict_comes_just_before_an_election_would_and_ends_with_the_evidence():
    cluster = Cluster("abw")
    cluster.sides = ["bw"]
    assert not cluster.run(2400)
    assert cluster.run(200) == "a"
    node = cluster.nodes["a"]
    assert node.rivals == ("b",)
    cluster.sides = []
    cluster.run(1500)
    assert not node.cut_off and node.is_suspected


def cut_off_standby(names, sides):
    cluster = Cluster(names)
    cluster.core.role = FOLLOWER
    cluster.sides = sides
    cluster.run(2600)
    assert cluster.nodes["a"].cut_off
    return cluster, cluster.nodes["a"]


@pytest.mark.parametrize(("names", "sides"), [("abw", ["bw"]), ("abcdw", ["ac", "bdw"])])
def test_p5_a_standby_stays_cut_off_while_its_rival_restarts(names, sides):
    cluster, node = cut_off_standby(names, sides)
    cluster.down = "b"
    cluster.run(7000)
    assert node.cut_off
    cluster.down = ""
    cluster.sides = [side.replace("b", "") for side in sides]  # it dials the other network first
    for step in range(16):
        cluster.sides = sides if step > 4 else cluster.sides
        cluster.run(500)
        assert node.cut_off


def test_p5_a_standby_that_is_elected_stays_cut_off_until_it_hears_a_member_there():
    cluster, node = cut_off_standby("abw", ["bw"])
    cluster.core.role = LEADER
    cluster.run(100)
    cluster.down = "b"
    cluster.run(7000)
    assert node.cut_off
    cluster.sides = ["aw"]
    cluster.run(20)
    assert not node.cut_off


@pytest.mark.parametrize("down", ["", "bw"])
def test_p5_the_verdict_on_a_standby_ends_if_the_whole_network_or_all_members_are_gone(down):
    cluster, node = cut_off_standby("abw", ["bw"])
    cluster.sides = []
    cluster.down = down
    cluster.run(7000)
    assert not node.cut_off


def test_p10_a_member_has_its_second_address_only_while_the_first_network_is_silent():
    cluster = Cluster("abw")
    chosen = []
    for sides, span_ms in ((["bw"], 1000), (["bw"], 100), (["abw"], 20)):
        cluster.sides = sides
        cluster.run(span_ms)
        chosen.append(cluster.nodes["b"].choose_address("a", "a"))
    assert chosen == ["a", "A", "a"]


def test_p5_a_host_gets_more_time_to_reconnect_if_the_network_returns():
    cluster = Cluster("abw")
    cluster.sides = []
    cluster.run(10_000)
    cluster.sides = ["bw"]
    assert not cluster.run(4000)
    assert cluster.run(1000) == "a"


@pytest.mark.parametrize(("side", "firewalled"), [("abw", "a"), ("ab", "a"), ("abw", "aw")])
def test_p5_a_firewall_that_closes_the_port_is_no_evidence(side, firewalled):
    cluster = Cluster("abw")
    cluster.sides = [side]
    cluster.firewalled = firewalled
    assert not cluster.run(10_000)
    assert not cluster.nodes["a"].is_suspected
    cluster.sides = ["bw"]
    assert cluster.run(7000) == "a"


def test_p5_a_late_answer_is_no_evidence():
    cluster = Cluster("abw")
    cluster.latency_ms = 600
    cluster.sides = ["bw"]
    assert not cluster.run(10_000)


def test_a_malformed_frame_is_refused():
    cluster = Cluster("ab")
    with pytest.raises(ProtocolError):
        cluster.nodes["a"].receive(cluster.now, "b", b'{"network": "third", "askedNs": 1}')
