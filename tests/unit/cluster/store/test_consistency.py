"""A member with a diverged store is detected, and exits only if a majority disagrees with it."""

from __future__ import annotations

import pytest
from support.in_memory.nodes import MS, World

from raftctl.cluster.hello import STORE_DIGEST
from raftctl.cluster.store.consistency import Digest, Drift, StoreComparison, encode_digest, read_digest
from raftctl.cluster.store.requests import RequestKind
from raftctl.cluster.store.snapshot_schedule import LOG_BYTES
from raftctl.kv.command_format import encode_put
from raftctl.raft.configuration import Member, configuration
from raftctl.util.errors import ProtocolError

EVERY_MS = 400


def cluster(count, log_bytes=LOG_BYTES):
    """Return a world in which the leader has written a key, the leader, and the others."""
    world = World()
    world.log_bytes = log_bytes
    world.compare_every = EVERY_MS * MS
    for port in range(1, count + 1):
        world.add(port, tuple(range(1, count + 1)))
    world.run(300)
    (leader,) = world.leaders()
    assert world.call(leader, RequestKind.PROPOSE, encode_put(b"key", b"value")).code is None
    return world, leader, [node for node in world.nodes.values() if node is not leader]


def corrupt(node):
    """Flip a bit of a value in memory."""
    value, revision = node.store._items[b"key"]
    node.store._items[b"key"] = bytes([value[0] ^ 1]) + value[1:], revision


def compared_checksums(world):
    """Run until every node has every digest of one entry; return the checksums."""
    for _ in range(1000):
        world.run(10)
        digests = [
            digest for node in world.nodes.values() for digest in node.replica.comparison._digests.values()
        ]
        if len(digests) == len(world.nodes) ** 2 and len({digest.index for digest in digests}) == 1:
            return {digest.checksum for digest in digests}
    raise AssertionError("no comparison completed")


def test_p1_6_equal_stores_report_no_drift():
    world, leader, others = cluster(3)
    assert len(compared_checksums(world)) == 1
    assert [node.published.drift for node in (leader, *others)] == [None] * 3


@pytest.mark.slow
@pytest.mark.parametrize("count, leads", [(3, False), (3, True), (5, False)])
def test_p1_6_only_the_corrupted_member_exits(count, leads):
    world, leader, others = cluster(count)
    wrong = leader if leads else others[0]
    corrupt(wrong)
    world.run(5000 + EVERY_MS)
    assert not wrong.alive and "store differs" in wrong.exit_reason
    healthy = [node for node in world.nodes.values() if node is not wrong]
    assert [(node.alive, node.exit_reason, node.published.drift.others) for node in healthy] == [
        (True, "", (wrong.instance,))
    ] * (count - 1)
    assert all(node.instance in node.published.drift.agreeing for node in healthy)


def test_p1_6_without_a_majority_all_keep_running_and_report_the_drift():
    world, leader, (other,) = cluster(2)
    corrupt(other)
    world.run(5000 + EVERY_MS)
    assert leader.alive and other.alive
    assert (leader.published.drift.others, leader.published.drift.agreeing) == ((other.instance,), ())
    assert other.published.drift.others == (leader.instance,)


def test_p1_6_returning_member_is_compared():
    world, _leader, others = cluster(3)
    away = others[0]
    away.kill()
    # Its disk corrupts the value while it is down.
    away.log = [entry._replace(body=entry.body.replace(b"value", b"valve")) for entry in away.log]
    world.run(5000 + EVERY_MS)
    world.compare_every = 1 << 60  # after the restart, it triggers no new comparison
    away.start()
    away.tick()
    world.run(1000)
    assert not away.alive and "store differs" in away.exit_reason


def test_p1_6_a_peer_that_reconnects_gets_the_last_digest():
    world, leader, (away, _) = cluster(3)
    away.kill()
    sent = []
    send = leader.send

    def record(address, kind, body, urgent):
        if kind == STORE_DIGEST:
            sent.append((str(address), read_digest(body)))
        return send(address, kind, body, urgent)

    leader.send = record
    world.run(5000 + EVERY_MS)
    _, last = sent[-1]
    leader.digest = lambda index, image: None  # no later comparison finishes and sends a digest
    sent.clear()
    away.start()
    away.tick()
    world.run(100)
    assert sent == [(away.address, last)]


def test_p1_6_no_member_exits_unless_the_majority_is_connected():
    world, _leader, (wrong, other) = cluster(3)
    corrupt(wrong)
    digests = []
    wrong.digest = lambda index, image: digests.append(Digest(index, list(image.checksums())[-1]))
    world.run(EVERY_MS + 50)
    assert len(wrong.replica.comparison._digests) == 2, "its own digest is still being computed"
    other.kill()
    wrong.replica.digested(digests[0])
    world.run(100)
    assert (wrong.alive, wrong.published.drift.agreeing) == (True, ())
    world.compare_every = 1 << 60
    other.start()
    other.tick()
    world.run(1000)
    assert not wrong.alive and "store differs" in wrong.exit_reason


def test_p1_6_members_of_different_releases_are_not_compared():
    world, leader, (wrong, other) = cluster(3)
    for node in (leader, other):
        node.kill()
        node.release = "0.0.9"
        node.start()
        node.tick()
    world.run(2500)
    corrupt(wrong)
    world.run(5000 + EVERY_MS)
    assert len(wrong.replica.comparison._digests) == 1
    assert (wrong.alive, wrong.published.drift) == (True, None)


def test_p1_6_store_installed_from_a_snapshot_matches():
    world, leader, others = cluster(3, log_bytes=1200)
    away = others[0]
    away.kill()
    for number in range(30):
        world.call(leader, RequestKind.PROPOSE, encode_put(b"%d" % number, b"value"))
    assert leader.base.index > away.log[-1].index
    away.start()
    away.tick()
    assert len(compared_checksums(world)) == 1
    assert [node.published.drift for node in world.nodes.values()] == [None] * 3


def voters(names):
    return configuration("c", [Member(name, f"tcp://{name}:1", True) for name in names])


THREE = voters("abc")


def compared(members=THREE, **digests):
    comparison = StoreComparison("a", lambda kind, body: None)
    for member, digest in digests.items():
        if member != "a":
            comparison.observe(member, encode_digest(digest))
    comparison.digested(digests["a"])
    comparison.check(members, tuple(digests))
    return comparison


def test_p1_6_digests_of_other_entries_are_ignored():
    assert compared(a=Digest(7, 5), b=Digest(8, 6), c=Digest(8, 6)).drift is None


def test_p1_6_only_an_agreeing_majority_makes_a_member_exit():
    assert compared(a=Digest(7, 5), b=Digest(7, 6)).exit_reason(str) == ""
    two_of_five = compared(voters("abcde"), a=Digest(7, 5), b=Digest(7, 6), c=Digest(7, 6))
    assert two_of_five.exit_reason(str) == ""
    assert compared(a=Digest(7, 5), b=Digest(7, 6), c=Digest(7, 8)).exit_reason(str) == ""
    assert "(B and C)" in compared(a=Digest(7, 5), b=Digest(7, 6), c=Digest(7, 6)).exit_reason(str.upper)


def test_a_difference_stands_until_an_equal_digest_disproves_it():
    comparison = compared(a=Digest(7, 5), b=Digest(7, 5), c=Digest(7, 6))
    assert comparison.drift == Drift(7, ("c",), ("a", "b"))
    comparison.observe("b", encode_digest(Digest(9, 2)))
    assert not comparison.check(THREE, "abc")  # b agreed, and has moved on to the next entry
    comparison.digested(Digest(9, 2))
    assert not comparison.check(THREE, "abc") and comparison.drift == Drift(7, ("c",), ("a", "b"))
    comparison.observe("c", encode_digest(Digest(9, 2)))
    assert comparison.check(THREE, "abc") and comparison.drift is None


@pytest.mark.parametrize("body", [b"", bytes(11), bytes(13), b"\xff" * 12])
def test_p8_malformed_digest_is_rejected(body):
    with pytest.raises(ProtocolError):
        read_digest(body)
