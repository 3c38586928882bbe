"""The life cycle of a supervised node: its phases, and whether and when it is restarted. Pure."""

from __future__ import annotations

import enum

from raftctl.util.exit_status import AGAIN, DISK, NOT_ALLOWED, USAGE

# The first restart waits until the peers have elected another leader. Forking earlier would delay RELEASE,
# and the new process would compete for CPU with other voters on this host (10 ms of a 25 ms election).
_FIRST_DELAY_NS = 50_000_000
_LONGEST_DELAY_NS = 5_000_000_000
_RESET_AFTER_NS = 10_000_000_000


class NodePhase(enum.Enum):
    DOWN = "down"  # there is no process, but one will be started
    STARTING = "starting"  # the process is not ready yet
    UP = "up"
    STOP_REQUESTED = "stop requested"  # the process has not replied to `StopNode` yet
    DEMOTING = "demoting"  # the process waits for the resources to stop
    EXITING = "exiting"  # the process has been sent `ResourcesStopped`
    CLEANING_UP = "cleaning up"  # the last process has exited; resources may still be running
    FINISHED = "finished"


class NodeTrigger(enum.Enum):
    SPAWN = "spawn"
    READY = "ready"
    STOP = "stop"  # requested by the operator
    STEP_DOWN = "step down"  # the node has sent `NodeStopping`
    RESOURCES_STOPPED = "resources stopped"
    RESTART = "restart"  # the process has exited, and will be restarted
    FINAL_EXIT = "final exit"  # the process has exited, and will not be restarted


# A trigger without a row for the current phase is ignored.
TRANSITIONS = {
    (NodePhase.DOWN, NodeTrigger.SPAWN): NodePhase.STARTING,
    (NodePhase.DOWN, NodeTrigger.STOP): NodePhase.CLEANING_UP,
    (NodePhase.DOWN, NodeTrigger.RESTART): NodePhase.DOWN,
    (NodePhase.STARTING, NodeTrigger.READY): NodePhase.UP,
    (NodePhase.STARTING, NodeTrigger.STOP): NodePhase.STOP_REQUESTED,
    (NodePhase.STARTING, NodeTrigger.STEP_DOWN): NodePhase.DEMOTING,
    (NodePhase.STARTING, NodeTrigger.RESTART): NodePhase.DOWN,
    (NodePhase.STARTING, NodeTrigger.FINAL_EXIT): NodePhase.CLEANING_UP,
    (NodePhase.UP, NodeTrigger.STOP): NodePhase.STOP_REQUESTED,
    (NodePhase.UP, NodeTrigger.STEP_DOWN): NodePhase.DEMOTING,
    (NodePhase.UP, NodeTrigger.RESTART): NodePhase.DOWN,
    (NodePhase.UP, NodeTrigger.FINAL_EXIT): NodePhase.CLEANING_UP,
    (NodePhase.STOP_REQUESTED, NodeTrigger.STEP_DOWN): NodePhase.DEMOTING,
    (NodePhase.STOP_REQUESTED, NodeTrigger.FINAL_EXIT): NodePhase.CLEANING_UP,
    (NodePhase.DEMOTING, NodeTrigger.STOP): NodePhase.DEMOTING,
    (NodePhase.DEMOTING, NodeTrigger.RESOURCES_STOPPED): NodePhase.EXITING,
    (NodePhase.DEMOTING, NodeTrigger.RESTART): NodePhase.DOWN,
    (NodePhase.DEMOTING, NodeTrigger.FINAL_EXIT): NodePhase.CLEANING_UP,
    (NodePhase.EXITING, NodeTrigger.STOP): NodePhase.EXITING,
    (NodePhase.EXITING, NodeTrigger.RESTART): NodePhase.DOWN,
    (NodePhase.EXITING, NodeTrigger.FINAL_EXIT): NodePhase.CLEANING_UP,
    (NodePhase.CLEANING_UP, NodeTrigger.STOP): NodePhase.CLEANING_UP,
    (NodePhase.CLEANING_UP, NodeTrigger.RESOURCES_STOPPED): NodePhase.FINISHED,
}


class RestartPolicy(enum.Enum):
    NEVER = "never"
    IMMEDIATELY = "immediately"
    AFTER_BACKOFF = "after backoff"


def decide_restart(status: int, was_ready: bool, ever_ready: bool) -> RestartPolicy:
    """Decide when to restart a node that has exited on its own with `status`.

    `was_ready` refers to this process, and `ever_ready` to any process of the node. At the first start, a
    locked directory belongs to another daemon, and an invalid configuration needs the operator. At a later
    start the previous process is still exiting, or the file is being edited, so the start is retried.
    """
    if status == DISK or (status in (USAGE, NOT_ALLOWED) and not ever_ready):
        return RestartPolicy.NEVER
    return RestartPolicy.IMMEDIATELY if status == AGAIN and was_ready else RestartPolicy.AFTER_BACKOFF


class Backoff:
    """Exponential restart backoff, from 50 ms to 5 s."""

    def __init__(self) -> None:
        self._failures = 0

    def next_ns(self, up_ns: int) -> int:
        """Count an exit after `up_ns` of uptime, and return the delay. 10 s of uptime reset the count."""
        if up_ns >= _RESET_AFTER_NS:
            self._failures = 0
        self._failures += 1
        return min(_FIRST_DELAY_NS << min(self._failures - 1, 16), _LONGEST_DELAY_NS)
