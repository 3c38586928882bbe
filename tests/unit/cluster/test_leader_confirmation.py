"""The request with which `raftctl state` has a quorum confirm the leader (P2.7)."""

from support.in_memory.nodes import bootstrapped

from raftctl.cluster.store.requests import RequestKind
from raftctl.kv.command_format import encode_put


def test_p2_leader_is_confirmed_while_all_disks_stall():
    """The stall reaches the followers one write later, so the leader cannot apply a committed entry."""
    world, leader = bootstrapped()
    stalled = []
    for hosts in ([leader], world.nodes.values()):
        for host in hosts:
            host.submit = stalled.append
        assert world.call(leader, RequestKind.PROPOSE, encode_put(b"key", b"value")) is None
    world.run(5000)
    assert leader.state == "LEADER"
    assert world.call(leader, RequestKind.READ, b"", 1000) is None
    assert world.call(leader, RequestKind.CONFIRM, b"").code is None


def test_p2_lease_alone_does_not_confirm_the_leader():
    world, leader = bootstrapped()
    leader.send = lambda *frame: True
    assert world.call(leader, RequestKind.CONFIRM, b"", 200) is None
    assert leader.state == "LEADER"
