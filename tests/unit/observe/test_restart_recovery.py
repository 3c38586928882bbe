"""When the active host may restart in a pause, and when it has recovered from that."""

from types import SimpleNamespace

import pytest

from raftctl.failover.model import State
from raftctl.observe.report import (
    MemberReport,
    MemberRow,
    PauseSummary,
    ResourceSummary,
    StateReply,
    StatusReply,
)
from raftctl.observe.restart_recovery import RestartRecovery, can_restart_in_place
from raftctl.storage.side_files import RestartRecord

NODE = {"services": ("web",), "virtual_addresses": ("vip",), "events": {}, "http": None, "watchdog": None}


def status(state=State.RUNNING, pause=None, problem=None, **fields):
    report = MemberReport("LEADER", 1, 9, 9, resources=ResourceSummary(state), **fields)
    row = MemberRow("h1", is_leader=True, problem=problem, report=report)
    return StatusReply(StateReply("LEADER", address="h1", last_applied=9), (row,), pause)


@pytest.mark.parametrize(
    ("keys", "seen", "stays"),
    [
        ({}, status(), True),
        ({"http": 8080}, status(), True),
        ({"http": 8080, "virtual_addresses": ()}, status(), False),
        ({"events": {"leader": "true"}}, status(), False),
        ({"watchdog": "/dev/watchdog"}, status(), False),
        ({}, status(lead_commands=("worker",)), False),
        ({}, status(State.STOPPED), False),
        ({}, status(problem="its disk is full"), False),
        ({}, status(pause=PauseSummary("")), False),
    ],
)
def test_p6_10_only_what_a_pause_carries_through_a_restart_stays(keys, seen, stays):
    assert can_restart_in_place(SimpleNamespace(**{**NODE, **keys}), seen) == stays


@pytest.mark.parametrize("runs_at", ["h1", None])
def test_an_operators_pause_right_after_the_restart_does_not_keep_the_lock(runs_at):
    recovery = RestartRecovery(RestartRecord(7, 1, was_healthy=True, had_resources=True))
    obstacle = recovery.find_obstacle(status(State.UNMANAGED, PauseSummary("", "ann@h2", runs_at)))
    assert (obstacle is None) == bool(runs_at)
