"""The legal combinations of the fields in which an `Activation` holds the outcome of its stops (P6.11)."""

from __future__ import annotations

from collections.abc import Iterator

from raftctl.failover.activation import Activation
from raftctl.failover.model import FENCE_AFTER_FAILURES, State


def find_violations(state: State, run: Activation) -> Iterator[str]:
    """Yield what is wrong with `run` after a step that has left the controller in `state`."""
    if not 0 <= run.stop_failures <= FENCE_AFTER_FAILURES:
        yield "stop_failures is out of range"
    if (run.stop_failures or run.failed_to_stop) and not run.stop_error:
        yield "a failure has no stop_error"
    if any(each not in run.resources for each in run.failed_to_stop):
        yield "a resource that failed to stop would not be retried"
    if run.stop_error:
        if state in (State.STOPPED, State.STARTING, State.RUNNING) or run.intact:
            yield "stop_error is ignored"
        if state is not State.STOPPING and not run.stop_failures:
            yield "a failed attempt was not counted"
    if state is State.STOP_FAILED:
        if not run.attempt_error:
            yield "the last attempt did not fail"
        if run.is_confirmed:
            yield "a confirmed stop still counts as failed"
    if state in (State.STARTING, State.RUNNING):
        if run.known_stopped or run.is_confirmed:
            yield "a failure of the next stop would be excused"
        if run.blocks_cluster:
            yield "the record would block the next failover"
