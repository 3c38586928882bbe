"""The probe of the data directory's file system. The `disk_*` stories show what follows from its results."""

from __future__ import annotations

import errno
import os
from types import SimpleNamespace

import pytest
from support.fakes.hook_processes import LOG, FakeLoop

from raftctl.failover.causes import Cause, Reason
from raftctl.resources.context import NodeContext
from raftctl.resources.disk import WriteCheck, find_disk_problem, sync_lock_file
from raftctl.storage.datadir import IDENTITY_FILE, LOCK_FILE

ROOMY = {"f_frsize": 4096, "f_blocks": 9000, "f_bfree": 900, "f_bavail": 256, "f_files": 100, "f_favail": 1}


@pytest.fixture
def data_dir(tmp_path):
    (tmp_path / IDENTITY_FILE).write_text("identity")
    return tmp_path


@pytest.mark.parametrize(
    "space, is_full",
    [
        ({}, False),
        ({"f_bavail": 255}, True),  # the remaining free blocks are reserved for root
        ({"f_favail": 0}, True),
        ({"f_files": 0, "f_favail": 0}, False),  # Btrfs
        ({"f_blocks": 0, "f_bavail": 0}, False),  # ramfs
    ],
)
def test_a_disk_is_full_when_an_ordinary_user_lacks_blocks_or_inodes(data_dir, monkeypatch, space, is_full):
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(**{**ROOMY, **space}))
    assert find_disk_problem(str(data_dir)) == (Cause(Reason.DISK_FULL, str(data_dir)) if is_full else None)


@pytest.mark.parametrize(
    "number, is_read_only", [(errno.EROFS, True), (errno.EIO, True), (errno.ENOENT, False)]
)
def test_a_disk_is_read_only_when_it_refuses_to_open_a_file_for_writing(monkeypatch, number, is_read_only):
    def refuse(path, flags):
        assert flags & os.O_WRONLY
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", refuse)
        found = find_disk_problem("/data")
    assert found == (Cause(Reason.DISK_READ_ONLY, "/data") if is_read_only else None)


def test_the_probe_changes_nothing(data_dir):
    paths = (data_dir, data_dir / IDENTITY_FILE)
    for path in paths:
        os.utime(path, (0, 0))
    assert find_disk_problem(str(data_dir)) is None
    assert [path.stat().st_mtime for path in paths] == [0, 0]


def test_the_write_does_not_follow_a_link_in_place_of_the_lock_file(data_dir):
    target = data_dir / IDENTITY_FILE
    os.utime(target, (0, 0))
    (data_dir / LOCK_FILE).symlink_to(target)
    error = sync_lock_file(str(data_dir))
    assert target.stat().st_mtime == 0
    assert error


@pytest.mark.parametrize(
    ("number", "times", "stalls"),
    [(errno.EIO, 1, [False]), (errno.EIO, 20, [False, True]), (errno.ENOSPC, 20, [False])],
)
def test_a_write_that_keeps_failing_is_reported_within_90_s(data_dir, monkeypatch, number, times, stalls):
    def fsync(descriptor):
        if errors:
            raise errors.pop()

    errors = [OSError(number, os.strerror(number))] * times
    (data_dir / LOCK_FILE).touch()
    monkeypatch.setattr(os, "fsync", fsync)
    context = NodeContext(FakeLoop(), LOG, config=None)
    WriteCheck(context, str(data_dir))
    reports = []
    context.reports.attach(reports.append)
    context.loop.run(89_000)
    assert [report.is_stalled for report in reports] == stalls
    context.loop.run(30_000)
    assert not reports[-1].is_stalled
