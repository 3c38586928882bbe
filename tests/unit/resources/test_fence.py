"""Fencing: which host is fenced, under whose lease, and what a successful fence allows (P6.9)."""

from __future__ import annotations

import pytest
from support.fakes.daemon import FakeDaemon
from support.fakes.hook_processes import FAILED, OK, OTHER, OWN, FakeProcess, World, events, running
from support.in_memory.fencing import awaiting_fence
from support.in_memory.takeover_node import Node, at, log_with_open_record
from support.in_memory.three_nodes import ThreeNodes

from raftctl import ipc
from raftctl.cluster.leadership.takeover import LeaderView
from raftctl.cluster.store.requests import RequestKind
from raftctl.cluster.visible_state import SilentHost
from raftctl.failover.model import Notice, Script
from raftctl.failover.notices import encode_notice
from raftctl.failover.notify.events import FenceTarget
from raftctl.resources.process import HookRunner
from raftctl.util.refusals import RefusalReason

SILENT_MS = 1700
ORDINARY = "waiting for <n1> to stop its resources"
PROOF = "waiting for confirmation that <n1> is off"


# --- choosing the target


def waiting(**settings):
    """n2 has been the leader since 1000 ms, and n1's record is still open."""
    return Node("n2", log=log_with_open_record(), **settings)


def test_p6_host_is_fenced_after_three_missed_notices():
    node = waiting()
    index = node.log.last.index
    assert node.poll(1000 + SILENT_MS - 1, term=3, since_ms=1000).fence == 0
    found = node.poll(1000 + SILENT_MS, term=3, since_ms=1000)
    assert (found.fence, found.blocker, found.until) == (index, ORDINARY, at(4000))
    assert node.poll(4000, term=3, since_ms=1000)[:3] == ("", None, node.log.last.index), "it is not required"


def test_p6_required_fence_blocks_promotion_until_it_succeeds():
    node = waiting(needs_proof=True)
    found = node.poll(1000, term=3, since_ms=1000)
    assert (found.fence, found.blocker, found.until) == (0, ORDINARY, None)
    for ms in (1000 + SILENT_MS, 4000, 100_000):
        found = node.poll(ms, term=3, since_ms=1000)
        assert (found.fence, found.record) == (node.log.last.index, 0)
        assert (found.blocker, found.until) == (PROOF, None)
    node.takeover.confirm_fenced(3, node.log.last.index)
    found = node.poll(100_000, term=3, since_ms=1000)
    assert (found.blocker, found.record) == ("", node.log.last.index) and node.log.last.instance == "n2"


def test_p6_fence_for_another_record_does_not_unblock_promotion():
    node = waiting(needs_proof=True)
    node.takeover.confirm_fenced(3, node.log.last.index - 10)
    assert node.poll(10_000, term=3, since_ms=1000).blocker == PROOF


def test_p6_fence_result_is_valid_only_in_its_term():
    """The host may have come back since, and continued under the same record."""
    node = waiting(needs_proof=True)
    index = node.log.last.index
    node.takeover.confirm_fenced(3, index)
    found = node.poll(9000 + SILENT_MS, term=5, since_ms=9000)
    assert (found.blocker, found.fence) == (PROOF, index)


@pytest.mark.parametrize("notice, until_ms", [(Notice.STOPPING, 3000 + SILENT_MS), (Notice.ORPHANED, 18_000)])
def test_p6_host_that_sends_notices_is_not_fenced(notice, until_ms):
    node = waiting(needs_proof=True)
    assert node.poll(2000, term=3, since_ms=1000).fence == 0
    node.takeover.receive_notice(at(3000), "n1", encode_notice(notice, node.log.last.index))
    assert node.poll(until_ms - 1, term=3, since_ms=1000).fence == 0
    assert node.poll(until_ms, term=3, since_ms=1000).fence == node.log.last.index


def test_p6_responsive_host_is_fenced_only_after_the_takeover_delay():
    """For example, its `follower` hook has failed. Without fencing, resources would start at that point."""
    node = waiting(needs_proof=True)
    for ms in range(1000, 4000, 100):
        node.acks["n1"] = at(ms)
        assert node.poll(ms, term=3, since_ms=1000).fence == 0, ms
    assert node.poll(4000, term=3, since_ms=1000).fence == node.log.last.index


def test_p6_host_that_reported_its_resources_stopped_is_never_fenced():
    node = waiting(needs_proof=True)
    node.takeover.receive_notice(at(1000), "n1", encode_notice(Notice.STOPPED, node.log.last.index))
    found = node.takeover.decide(at(60_000), node.log.last, LeaderView(3, at(1000), True))
    assert found.fence == 0 and found.propose, "closing the record has not been committed yet"


def test_p6_leader_stall_does_not_count_as_silence_of_the_other_host():
    node = waiting(needs_proof=True)
    node.poll(1100, term=3, since_ms=1000)
    node.polled_ms = 9900  # the leader was stalled until now
    assert node.poll(10_000, term=3, since_ms=1000).fence == 0
    assert node.poll(10_699, term=3, since_ms=1000).fence == 0
    assert node.poll(10_700, term=3, since_ms=1000).fence == node.log.last.index


@pytest.mark.parametrize("fields", [{"can_serve": False}, {"yield_reason": "switchover"}])
def test_p6_leader_that_is_stepping_down_does_not_fence(fields):
    assert waiting(needs_proof=True).poll(60_000, term=3, since_ms=1000, **fields).fence == 0


# --- manual confirmation


def test_p6_confirmation_is_handled_only_after_the_log_is_applied():
    """Before that, the leader cannot know whether it is waiting for the host."""
    three = ThreeNodes()
    three.start_resources()
    old = three.leader
    old.kill()
    others = [node for node in three.world.nodes.values() if node is not old]
    while not any(node.replica.core.role == "leader" for node in others):
        three.world.run(1)
    (new,) = [node for node in others if node.replica.core.role == "leader"]
    other = next(node for node in three.world.nodes.values() if node.alive and node is not new)
    token = three.submit(RequestKind.FENCED, other.address, new)
    assert token not in new.replies
    three.world.run(50)
    assert new.replies[token].refusal.reason is RefusalReason.FENCE_NOT_NEEDED


def test_p6_manual_confirmation_unblocks_promotion():
    three, new, old = awaiting_fence()
    assert new.state == "CANDIDATE" and new.published.wait.silent == SilentHost(
        new.store.takeover.index, old.instance, old.address
    )
    assert new.published.fence == FenceTarget(new.replica.core.term, new.store.takeover.index, old.address)
    other_reason = new.published.wait._replace(reason="waiting for another host to stop its resources")
    assert new.published._replace(wait=other_reason).fence == new.published.fence
    other = next(node for node in three.world.nodes.values() if node.alive and node is not new)
    wrong = three.submit(RequestKind.FENCED, other.address, other)
    three.world.run(50)
    assert other.replies[wrong].code == "refused" and new.state == "CANDIDATE"
    token = three.submit(RequestKind.FENCED, old.address, other)
    three.world.run(50)
    assert other.replies[token].code is None
    assert new.state == "LEADER" and new.published.fence.record == 0
    assert new.store.takeover.instance == new.instance
    again = three.submit(RequestKind.FENCED, old.address, new)
    three.world.run(50)
    assert new.replies[again].code == "refused", "the leader is no longer waiting"


def test_p6_successful_fence_hook_unblocks_promotion():
    three, new, _ = awaiting_fence()
    new.replica.call(
        three.world.instant,
        lambda node, now: node.leadership.confirm_fenced(node.core.term, new.store.takeover.index),
    )
    new.tick()
    three.world.run(50)
    assert new.state == "LEADER"


# --- the hook


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(FakeProcess, "started", [])
    monkeypatch.setattr(FakeProcess, "spawn_fails", False)
    monkeypatch.setattr(HookRunner, "process_type", FakeProcess)
    made = World((), tmp_path)
    made.host.reload(made.node._replace(fence=Script(("/off",), 30_000_000_000, 0)))
    made.sent = []
    made.context.reports.attach(lambda message: made.sent.append(message) or True)
    yield made
    made.close()


def set_target(world, record=20, term=7):
    world.host.fence.set_target(FenceTarget(term, record, OTHER))


def last_report(world):
    result = [message for message in world.sent if isinstance(message, ipc.FenceResult)][-1]
    return result.record, result.is_off, result.hook.status


def test_p6_hook_receives_the_target_and_its_success_is_reported(world):
    world.lease(7, 60)
    world.state("CANDIDATE", 7, OWN)
    set_target(world)
    (process,) = running()
    document = process.input
    assert (document.event, document.member, document.term, document.leader) == ("fence", OTHER, 7, OWN)
    process.exit(OK)
    assert last_report(world) == (20, True, "status 0")
    world.loop.run(100_000)
    assert events() == ["fence(7)"], "a fenced host is not fenced again"
    world.context.reports.flush()
    history = [message for message in world.sent if isinstance(message, ipc.SupervisorEvent)]
    assert [entry.event.value for entry in history] == ["fenced"]
    world.lease(8, 60)
    set_target(world, term=8)
    assert len(running()) == 1, "in a later term, the host may have come back"


def test_p6_hook_runs_only_under_the_lease_of_its_term(world):
    set_target(world)
    world.lease(6, 60)
    world.loop.run(1000)
    assert events() == []
    world.lease(7, 60)
    world.loop.run(1000)
    assert len(running()) == 1


def test_p6_a_script_is_killed_when_the_lease_ends(world):
    """A deposed leader must not power off its successor."""
    world.lease(7, 60)
    set_target(world)
    (process,) = running()
    world.lease(7, 0)
    world.loop.run(60_001)
    assert process.why == "the lease expired"
    process.exit(FAILED)
    assert not any(isinstance(message, ipc.FenceResult) for message in world.sent), (
        "it has not had its attempt"
    )


def test_p6_a_script_does_not_pass_its_gate_after_the_lease_has_ended(world, monkeypatch):
    start = FakeProcess.start
    monkeypatch.setattr(FakeProcess, "start", lambda *arguments: (world.lease(7, 0), start(*arguments)))
    world.lease(7, 60)
    set_target(world)
    world.loop.run(5000)
    assert events() == []


@pytest.mark.parametrize(
    "withdraw",
    [
        lambda world: set_target(world, 0, 0),
        lambda world: world.host.fence.cancel(),
        lambda world: set_target(world, 40, 7),
    ],
)
def test_p6_script_is_killed_when_its_target_is_withdrawn(world, withdraw):
    world.lease(7, 60)
    set_target(world)
    (process,) = running()
    withdraw(world)
    assert process.why == "this fence attempt is no longer needed"
    process.exit(FAILED)
    world.loop.run(100)
    assert running() == []
    assert not any(isinstance(message, ipc.FenceResult) for message in world.sent), "this is not a failure"


def test_failing_script_is_retried_with_backoff_and_immediately_after_a_reload(world):
    world.lease(7, 1000)
    set_target(world)
    for backoff_ms in (1000, 2000, 4000):
        running()[0].emit("no such host")
        running()[0].exit(FAILED)
        assert last_report(world) == (20, False, "status 1")
        world.loop.run(backoff_ms - 1)
        assert running() == []
        world.loop.run(1)
        assert len(running()) == 1
    running()[0].exit(FAILED)
    world.host.reload(world.node._replace(fence=Script(("/fixed",), 30_000_000_000, 0)))
    assert running()[0].script == "/fixed"
    world.context.reports.flush()
    history = [message for message in world.sent if isinstance(message, ipc.SupervisorEvent)]
    assert [(entry.event.value, entry.text) for entry in history][:1] == [
        ("fence-failed", f"{OTHER}: status 1: no such host")
    ]


def test_a_host_without_a_fence_hook_runs_none(world):
    world.host.reload(world.node)
    world.lease(7, 60)
    set_target(world)
    world.loop.run(5000)
    assert events() == []


# --- the command


def test_p6_confirm_requires_yes_without_a_terminal(cli):
    daemon = FakeDaemon(fenced={"member": "tcp://h1:8089"})
    status, _, errors = cli(daemon, "fence", "confirm", "h1")
    assert status == 2 and "--yes" in errors and daemon.requests == []
    daemon = FakeDaemon(fenced={"member": "tcp://h1:8089"})
    assert cli(daemon, "fence", "confirm", "h1", "--yes")[0] == 0
    assert daemon.requests[-1]["member"] == "h1"
