"""The node releases the restart lock only for a restart that has happened and that no command watches."""

import os
from unittest import mock

import pytest

from raftctl.server import restart_lock
from raftctl.storage.disk_io import SYSTEM
from raftctl.storage.side_files import RestartRecord, write_restart_record
from raftctl.util.fs import open_directory

RESTARTED = RestartRecord(revision=7, incarnation=1, was_healthy=True, had_resources=False)


@pytest.fixture
def poll(tmp_path, monkeypatch):
    """Return `poll(record)` for a healthy holder; it returns (lock released, reason reported)."""
    monkeypatch.setattr(restart_lock, "Worker", lambda *_: mock.Mock(put=lambda job: job()))
    monkeypatch.setattr(restart_lock.RestartRecovery, "find_obstacle", lambda *_: None)

    def run(record):
        if record:
            write_restart_record(str(tmp_path), record)
        handle = mock.Mock(address="h1", latest=mock.Mock(restart_lock=(b"h1", 7), stopping=False))
        handle.config.data_dir = str(tmp_path)
        handlers = mock.Mock()
        restart_lock.RestartLockReleaser(handle, handlers, incarnation=2).poll()
        return handlers.delete_key.called, bool(handle.kept_lock[1])

    return run


@pytest.mark.parametrize("record", [None, RESTARTED._replace(revision=6), RESTARTED._replace(incarnation=2)])
def test_lock_stays_if_the_restart_has_not_begun(poll, record):
    assert poll(record) == (False, True)


def test_lock_is_left_to_a_command_until_that_ends(poll, tmp_path):
    descriptor = open_directory(str(tmp_path))
    assert SYSTEM.try_lock(descriptor)
    assert poll(RESTARTED) == (False, False)
    os.close(descriptor)
    assert poll(RESTARTED) == (True, False)
