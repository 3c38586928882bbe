"""The format level is raised only when all members support it, and older releases reject it (P3.7)."""

from __future__ import annotations

import errno

import pytest
from support.fakes.disk import FakeDisk
from support.in_memory.upgrades import cluster, newer  # noqa: F401 (fixtures)

from raftctl.cluster.store import format_upgrade
from raftctl.cluster.store.requests import RequestKind
from raftctl.kv.format_level import encode_level
from raftctl.kv.snapshot_format import Loader
from raftctl.kv.state_machine import Store
from raftctl.storage.datadir import open_directory
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import DiskError
from raftctl.util.refusals import Refusal, RefusalReason


def test_p3_7_upgrade_finishes_when_all_members_support_the_next_level(newer):
    world, leader, nodes = cluster(2, 2, 2)
    assert (leader.published.level, leader.published.next_level) == (1, 2)
    follower = next(node for node in nodes if node is not leader)
    assert world.call(follower, RequestKind.FINISH_UPGRADE, b"", 500).value == b"2"
    assert [(node.store.level, node.level, node.published.next_level) for node in nodes] == [(2, 2, 0)] * 3
    assert world.call(leader, RequestKind.FINISH_UPGRADE, b"").value == b"2"


def test_p3_7_upgrade_is_refused_while_a_member_runs_an_older_release(newer):
    world, leader, _ = cluster(2, 2, 1)
    answer = world.call(leader, RequestKind.FINISH_UPGRADE, b"")
    assert answer.refusal == Refusal(RefusalReason.RELEASE_TOO_OLD, "h:3", limit=2)
    assert leader.published.next_level == 0 and leader.store.level == 1


def test_p3_7_status_offers_no_level_that_a_request_would_refuse(monkeypatch):
    monkeypatch.setattr(format_upgrade, "FORMAT_LEVEL", 3)
    world, leader, _ = cluster(3, 3, 2)
    assert leader.published.next_level == 0
    answer = world.call(leader, RequestKind.FINISH_UPGRADE, b"")
    assert answer.refusal == Refusal(RefusalReason.RELEASE_TOO_OLD, "h:3", limit=3)


def test_p3_5_full_disk_delays_the_new_level_without_crashing(newer, monkeypatch):
    world, leader, nodes = cluster(2, 2, 2)
    full = next(node for node in nodes if node is not leader)
    full.has_room = False
    assert world.call(leader, RequestKind.FINISH_UPGRADE, b"").value == b"2"
    assert (full.alive, full.store.level, full.level) == (True, 2, 1)
    full.has_room = True
    world.run(6000)
    assert full.level == 2

    def fail(path, data):
        raise OSError(errno.ENOSPC, "full")

    disk = FakeDisk()
    directory = open_directory("/data", new_instance=lambda: "n1", files=disk)
    monkeypatch.setattr(disk, "write_atomic", fail)
    assert not directory.adopt_level(2) and directory.identity.level == 1


@pytest.mark.slow
def test_p3_7_wiped_member_gets_the_level_from_a_snapshot(newer):
    world, leader, nodes = cluster(2, 2, 2)
    world.log_bytes = 1
    assert world.call(leader, RequestKind.FINISH_UPGRADE, b"").value == b"2"
    follower = next(node for node in nodes if node is not leader)
    follower.kill()
    follower.wipe()
    world.run(2500)
    follower.start()
    follower.tick()
    world.run(20_000)
    assert (follower.store.level, follower.level) == (2, 2)
    assert follower.replica.identity.instance == follower.instance


def test_p3_7_upgrade_is_refused_while_a_member_is_unreachable(newer):
    world, leader, nodes = cluster(2, 2, 2)
    follower = next(node for node in nodes if node is not leader)
    follower.kill()
    answer = world.call(leader, RequestKind.FINISH_UPGRADE, b"")
    assert answer.refusal == Refusal(RefusalReason.RELEASE_UNKNOWN, abbreviate(follower.address))
    assert leader.store.level == 1


def test_p3_7_older_release_rejects_the_entry_snapshot_and_directory(newer, monkeypatch):
    disk = FakeDisk()
    directory = open_directory("/data", new_instance=lambda: "n1", files=disk)
    directory.adopt_level(2)
    directory.close()
    again = open_directory("/data", new_instance=lambda: "n2", files=disk)  # the level survives a restart
    again.close()
    store = Store()
    store.apply_level(3, encode_level(2))
    image = b"".join(store.image().slices())
    loader = Loader()
    loader.feed(image)
    assert loader.finish().level == 2
    monkeypatch.undo()
    with pytest.raises(
        DiskError,
        match="/data: the cluster was upgraded to format level 2, but this "
        "release supports only 1; install the release",
    ):
        open_directory("/data", new_instance=lambda: "n3", files=disk)
    with pytest.raises(DiskError, match="format level 2"):
        Store().apply_level(3, encode_level(2))
    with pytest.raises(ValueError, match="format level 2"):
        Loader().feed(image)


def test_level_never_decreases(newer):
    store = Store()
    store.apply_level(3, encode_level(2))
    store.apply_level(4, encode_level(1))
    assert store.level == 2
