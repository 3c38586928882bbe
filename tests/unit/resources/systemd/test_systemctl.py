"""Telling a reboot or shutdown of the host from a stop of the service."""

import subprocess

import pytest

from raftctl.failover.causes import Reason
from raftctl.resources.systemd.systemctl import SHOW, shutdown_reason


@pytest.mark.parametrize(
    "pending, reason",
    [("reboot.target", Reason.HOST_REBOOT), ("poweroff.target", Reason.HOST_SHUTDOWN), (None, None)],
)
def test_pending_job_of_a_target_says_why_the_host_is_going_down(monkeypatch, pending, reason):
    def show(argv, **options):
        blocks = [
            f"LoadState=loaded\nActiveState=inactive\nJob={41 if unit == pending else ''}\n"
            for unit in argv[len(SHOW) :]
        ]
        return subprocess.CompletedProcess(argv, 0, "\n".join(blocks), "")

    monkeypatch.setattr(subprocess, "run", show)
    assert shutdown_reason(1) is reason
