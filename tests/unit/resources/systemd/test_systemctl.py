"""The blocking queries of systemd."""

import subprocess

import pytest

from raftctl.failover.causes import Reason
from raftctl.resources.systemd.systemctl import SHOW, find_starts, query, shutdown_reason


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


@pytest.mark.parametrize("layout", ["{}LoadState=loaded\n", "LoadState=loaded\n{}"])
def test_start_commands_are_found_in_either_order_of_the_properties(monkeypatch, layout):
    commands = {
        "a.timer": [],
        "b.service": ["/bin/sh -c one\n\ntwo"],
        "c.service": ["/bin/su - app -c one\n\ntwo"],
        "d.service": ["/bin/sh -c one\n\ntwo", "/bin/su - app -c job"],
        "e.service": ["/bin/job"],
    }

    def block(unit):
        lines = [f"ExecStart={{ path={each.split()[0]} ; argv[]={each} }}\n" for each in commands[unit]]
        return layout.format("".join(lines))

    def show(argv, **options):
        return subprocess.CompletedProcess(argv, 0, "\n".join(map(block, commands)), "")

    monkeypatch.setattr(subprocess, "run", show)
    found = find_starts(tuple(commands))
    assert [unit for unit, text in found.items() if "/bin/su" in text] == ["c.service", "d.service"]
    # If a block is missing, the others might be attributed to the wrong units.
    assert find_starts(("missing.service", *commands)) == {}


def test_no_start_commands_are_found_if_systemd_does_not_respond(monkeypatch):
    def show(argv, timeout, **options):
        raise subprocess.TimeoutExpired(argv, timeout)

    monkeypatch.setattr(subprocess, "run", show)
    assert find_starts(["a.service"]) == {}
