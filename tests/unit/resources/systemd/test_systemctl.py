"""The blocking queries of systemd."""

import subprocess

import pytest

from raftctl.failover.causes import Reason
from raftctl.resources.systemd.systemctl import SHOW, query, shutdown_reason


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


def test_a_query_waits_while_systemd_loads_a_large_group_for_each_member(monkeypatch):
    def show(argv, timeout, **options):
        if timeout < 15:  # as measured with systemd 252
            raise subprocess.TimeoutExpired(argv, timeout)
        return subprocess.CompletedProcess(argv, 0, "LoadState=loaded\nActiveState=inactive\n\n" * 100, "")

    monkeypatch.setattr(subprocess, "run", show)
    assert len(query([f"worker@{number}.service" for number in range(100)])) == 100
