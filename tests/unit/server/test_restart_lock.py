"""The node releases the restart lock only for a restart that has happened and that no command watches."""

import os
from unittest import mock

import pytest

from raftctl.observe.report import CheckSummary, PauseSummary, StateReply, StatusReply
from raftctl.observe.restart_recovery import name_pause
from raftctl.server import restart_lock
from raftctl.storage.disk_io import SYSTEM
from raftctl.storage.side_files import RestartRecord, write_restart_record
from raftctl.util.fs import open_directory

RESTARTED = RestartRecord(revision=7, incarnation=1, was_healthy=True, had_resources=False)
UPGRADE = PauseSummary("2027-01-02T03:04:05.000Z", "root@h1")


@pytest.fixture
def poll(tmp_path, monkeypatch):
    """Return `poll(record)` for a healthy holder; it returns (lock released, reason reported)."""
    monkeypatch.setattr(restart_lock, "Worker", lambda *_: mock.Mock(put=lambda job: job()))
    monkeypatch.setattr(restart_lock.RestartRecovery, "find_obstacle", lambda *_: None)

    def run(record, pause=None, check=None):
        if record:
            write_restart_record(str(tmp_path), record)
        handle = mock.Mock(address="h1", latest=mock.Mock(restart_lock=(b"h1", 7), stopping=False))
        handle.config.data_dir = str(tmp_path)
        handle.latest.upgrade_pause = pause and (name_pause(UPGRADE).encode(), 8)
        handlers = run.handlers = mock.Mock()
        handlers.cluster_status.return_value = StatusReply(StateReply("LEADER", check=check), pause=pause)
        restart_lock.RestartLockReleaser(handle, handlers, incarnation=2).poll()
        keys = [each.args[0] for each in handlers.delete_key.call_args_list]
        return restart_lock.RESTART_LOCK_KEY in keys, bool(handle.kept_lock[1])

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


@pytest.mark.parametrize(
    ("record", "is_running", "pause", "check", "resumes", "forgets"),
    [
        (RESTARTED, True, UPGRADE, None, True, True),
        (None, False, UPGRADE, None, True, True),
        (None, True, UPGRADE, None, False, False),
        (RESTARTED._replace(revision=6), True, UPGRADE, None, False, False),
        (RESTARTED, False, UPGRADE, CheckSummary(), False, False),
        (RESTARTED, False, UPGRADE._replace(by="ann@h2"), None, False, True),
        (None, False, UPGRADE._replace(by="ann@h2"), None, False, False),
    ],
)
def test_p6_10_the_node_ends_only_the_upgrades_pause_and_only_once_it_is_over(
    poll, tmp_path, record, is_running, pause, check, resumes, forgets
):
    descriptor = open_directory(str(tmp_path))
    assert not is_running or SYSTEM.try_lock(descriptor)
    is_released, _ = poll(record, pause, check)
    os.close(descriptor)
    assert (poll.handlers.pausing.set_paused.called, poll.handlers.delete_key.called) == (resumes, forgets)
    assert not is_released  # or nobody would end the pause if this attempt has failed
