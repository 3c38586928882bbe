"""The phases of a supervised node, and when it is restarted."""

import pytest

from raftctl.supervisor.lifecycle import (
    TRANSITIONS,
    Backoff,
    NodePhase,
    NodeTrigger,
    RestartPolicy,
    decide_restart,
)
from raftctl.util.quantities import SECOND


def reachable(phases, without=None):
    reached = set(phases)
    for _ in NodePhase:
        reached |= {
            after
            for (before, trigger), after in TRANSITIONS.items()
            if before in reached and trigger is not without
        }
    return reached


@pytest.mark.parametrize("phase", NodePhase)
def test_every_phase_can_be_stopped_and_can_finish(phase):
    assert (phase, NodeTrigger.STOP) in TRANSITIONS or phase in (NodePhase.STOP_REQUESTED, NodePhase.FINISHED)
    assert NodePhase.FINISHED in reachable([phase])


def test_p5_a_node_that_was_asked_to_stop_never_becomes_ready_again():
    stopping = [after for (_, trigger), after in TRANSITIONS.items() if trigger is NodeTrigger.STOP]
    assert NodePhase.UP not in reachable(stopping, without=NodeTrigger.RESTART)


def test_the_process_can_exit_in_every_phase_that_has_one():
    for phase in set(NodePhase) - {NodePhase.DOWN, NodePhase.CLEANING_UP, NodePhase.FINISHED}:
        assert TRANSITIONS[phase, NodeTrigger.FINAL_EXIT] is NodePhase.CLEANING_UP


@pytest.mark.parametrize(
    "status, was_ready, ever_ready, expected",
    [
        (2, False, True, RestartPolicy.AFTER_BACKOFF),
        (2, False, False, RestartPolicy.NEVER),
        (74, True, True, RestartPolicy.NEVER),
        (6, False, False, RestartPolicy.NEVER),
        (6, False, True, RestartPolicy.AFTER_BACKOFF),
        (75, True, True, RestartPolicy.IMMEDIATELY),
        (75, False, True, RestartPolicy.AFTER_BACKOFF),
        (0, True, True, RestartPolicy.AFTER_BACKOFF),
        (1, False, False, RestartPolicy.AFTER_BACKOFF),
        (70, True, True, RestartPolicy.AFTER_BACKOFF),
        (76, False, False, RestartPolicy.AFTER_BACKOFF),
        (-9, True, True, RestartPolicy.AFTER_BACKOFF),
    ],
)
def test_the_restart_policy_after_an_unexpected_exit(status, was_ready, ever_ready, expected):
    assert decide_restart(status, was_ready, ever_ready) is expected


def test_the_backoff_doubles_up_to_5_s_and_resets_after_10_s_of_uptime():
    backoff = Backoff()
    waits = [backoff.next_ns(0) / SECOND for _ in range(9)]
    assert waits == [0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5]
    assert backoff.next_ns(10 * SECOND) == SECOND // 20
    assert backoff.next_ns(10 * SECOND - 1) == SECOND // 10
    assert all(backoff.next_ns(0) <= 5 * SECOND for _ in range(10000))
