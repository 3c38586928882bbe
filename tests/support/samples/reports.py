"""Reports of the resource controller, for tests of the node's side."""

from __future__ import annotations

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Eligibility, Report, State

LIMIT = 5_000_000_000
STOPPED = State.STOPPED
STARTING = State.STARTING
RUNNING = State.RUNNING
STOP_FAILED = State.STOP_FAILED
BUSY_MOUNT = Cause(Reason.STOP_FAILED, "srv.mount", "still mounted")
CRASH = Cause(Reason.RESOURCE_FAILED, "web.service")
FAILED_CHECK = Cause(Reason.CHECK_FAILED, "check", "status 7")


def report(state, record=0, stopped_through=0, has_resources=True, stop_limit_ns=LIMIT, **fields):
    """Return the report of a host in `state`; a failed stop comes with its error and ineligibility."""
    if state is STOP_FAILED:
        fields = {
            "eligibility": Eligibility.INELIGIBLE,
            "cause": BUSY_MOUNT,
            "stop_error": BUSY_MOUNT,
            "stop_failures": 1,
            **fields,
        }
    return Report(state, state is STOPPED, record, stopped_through, has_resources, stop_limit_ns, **fields)
