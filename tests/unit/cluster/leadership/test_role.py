"""A node whose supervisor has died notifies its peers, and the next leader waits accordingly (P6)."""

from __future__ import annotations

from support.in_memory.three_nodes import ThreeNodes
from support.samples.reports import RUNNING, STOPPED

from raftctl.cluster import hello
from raftctl.failover.model import Notice
from raftctl.failover.notices import encode_notice


def orphan(three):
    """Simulate the death of the leader's supervisor: the node notifies its peers, resigns and exits."""
    old = three.leader
    old.replica.stop(three.world.instant)
    old.tick()
    old.replica.call(three.world.instant, lambda machine, now: machine.leadership.orphaned(now))
    old.tick()
    assert old.replica.leadership.has_resigned
    three.world.run(1)
    old.kill()
    return old


def raft_leader(three):
    return next(
        (node for node in three.world.nodes.values() if node.alive and node.replica.core.role == "leader"),
        None,
    )


def notify(three, old, notice, index):
    """Deliver a notice from the supervisor of `old`, or from its after-stop, to all live nodes."""
    for node in three.world.nodes.values():
        if node.alive:
            body = encode_notice(notice, index)
            node.replica.leadership.receive_notice(three.world.instant, old.instance, body)
            node.tick()


def test_node_reports_resignation_only_after_logging_the_reason():
    """The process exits at that point, and log lines are emitted one tick after the messages."""
    old = ThreeNodes().leader
    old.replica.call(old.world.instant, lambda machine, now: machine.leadership.orphaned(now))
    old.tick()
    assert old.replica.leadership.has_resigned and not old.replica.has_resigned
    old.tick()
    assert old.replica.has_resigned
    assert old.decisions[-1] == "its supervisor is gone -> releases term 2 to h:2"


def test_p6_no_wait_for_vips_that_were_removed_with_the_supervisor():
    three = ThreeNodes()
    index = three.start_resources()
    old = three.leader
    assert not old.replica.leadership.has_only_vips, "a hook may run"
    three.report(old, RUNNING, index)
    old.replica.stop(three.world.instant)
    old.replica.call(
        three.world.instant, lambda machine, now: machine.leadership.orphaned(now, has_stopped=True)
    )
    old.tick()
    three.world.run(1)
    old.kill()
    three.world.run(1000)
    assert raft_leader(three).state == "LEADER" and raft_leader(three).store.takeover.instance != old.instance


def test_p6_wait_for_orphaned_resources_outlasts_the_takeover_delay():
    """`after-stop` may need that long to start; the record's limit is 5 s, the delay 3 s."""
    three = ThreeNodes()
    index = three.start_resources()
    old = orphan(three)
    assert "its supervisor is gone -> releases term" in old.decisions[-1]
    three.world.run(4000)
    assert raft_leader(three).state == "CANDIDATE" and raft_leader(three).published.wait.until
    notify(three, old, Notice.STOPPING, index)
    three.world.run(100)
    notify(three, old, Notice.STOPPED, index)
    three.world.run(20)
    assert raft_leader(three).state == "LEADER" and raft_leader(three).store.takeover.instance != old.instance


def test_p6_idle_supervisor_causes_only_the_takeover_delay():
    three = ThreeNodes()
    three.report(three.leader, STOPPED)
    orphan(three)
    three.world.run(2900)
    assert raft_leader(three).state == "CANDIDATE"
    three.world.run(300)
    assert raft_leader(three).state == "LEADER"


def test_p6_all_peers_are_notified_before_the_release(monkeypatch):
    three = ThreeNodes()
    index = three.start_resources()
    sent = []
    send = three.leader.send
    monkeypatch.setattr(
        three.leader,
        "send",
        lambda address, kind, body, urgent: (
            sent.append((str(address), kind, body)),
            send(address, kind, body, urgent),
        )[1],
    )
    orphan(three)
    others = [node.address for node in three.world.nodes.values() if node is not three.leader]
    notices = [(address, body) for address, kind, body in sent if kind == hello.NOTICE]
    assert sorted(notices) == sorted((address, encode_notice(Notice.ORPHANED, index)) for address in others)
    assert {kind for _, kind, _ in sent[-2:]} == {hello.RAFT}, "RELEASE comes after it"


def test_p6_follower_also_reports_orphaned_resources():
    """It was the leader before, so its resources may still be stopping."""
    three = ThreeNodes()
    index = three.start_resources()
    old = three.leader
    old.replica.stop(three.world.instant)
    old.replica.resign(three.world.instant)
    old.tick()
    three.world.run(500)
    assert old.replica.core.role != "leader" and raft_leader(three)
    old.replica.call(three.world.instant, lambda machine, now: machine.leadership.orphaned(now))
    old.tick()
    three.world.run(1)
    old.kill()
    three.world.run(3500)
    assert raft_leader(three).state == "CANDIDATE"
    notify(three, old, Notice.STOPPED, index)
    three.world.run(20)
    assert raft_leader(three).state == "LEADER"


def test_p6_orphan_notice_from_a_nonmember_is_ignored():
    three = ThreeNodes()
    follower = next(node for node in three.world.nodes.values() if node is not three.leader)
    notice = encode_notice(Notice.ORPHANED, 7)
    follower.replica.leadership.receive_notice(three.world.instant, "outsider", notice)
    assert follower.replica.leadership._takeover._remote == {}


def test_p6_only_the_leader_that_timed_out_counts_as_silent():
    three = ThreeNodes()
    old = three.leader
    election_min = old.replica.core._state.timing.election_min
    old.kill()
    three.world.run(5000)
    new = raft_leader(three)
    silences = {
        node.instance: new.replica.core.silence_before_election(node.instance)
        for node in three.world.nodes.values()
    }
    assert silences == {**dict.fromkeys(silences, 0), old.instance: election_min}


def test_p6_a_leader_that_released_its_term_does_not_count_as_silent():
    three = ThreeNodes()
    old = orphan(three)
    three.world.run(1000)
    assert raft_leader(three).replica.core.silence_before_election(old.instance) == 0
