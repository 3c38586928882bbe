"""The `start` and `stop` hooks and the shutdown sequence: the controller's view of the node process.

A node that is ready runs the `start` hook. A shutdown waits for the resources, runs the `stop` hook if it is
orderly, and then completes. One hook runs at a time (P5.1), after any start or stop of the resources.
"""

from __future__ import annotations

import enum

from raftctl.failover.model import RETRY_DELAY_NS, Call, Op, Resource, Settings, ShutdownComplete, State
from raftctl.util.errors import require


class HookPhase(enum.Enum):
    DOWN = "down"  # before the first node is ready, and after a shutdown
    STARTING = "starting"  # the `start` hook is due
    UP = "up"
    STOPPING = "stopping"  # an orderly shutdown, which ends with the `stop` hook
    ABORTING = "aborting"  # a shutdown without the `stop` hook


class HookTrigger(enum.Enum):
    READY = "ready"
    STOP = "stop"
    ABORT = "abort"
    COMPLETE = "complete"


# A node can become ready or exit at any time, and the latest of these events decides.
TRANSITIONS = {
    **{(phase, HookTrigger.READY): HookPhase.STARTING for phase in HookPhase},
    **{(phase, HookTrigger.STOP): HookPhase.STOPPING for phase in HookPhase},
    **{(phase, HookTrigger.ABORT): HookPhase.ABORTING for phase in HookPhase},
    (HookPhase.STARTING, HookTrigger.COMPLETE): HookPhase.UP,
    (HookPhase.STOPPING, HookTrigger.COMPLETE): HookPhase.DOWN,
    (HookPhase.ABORTING, HookTrigger.COMPLETE): HookPhase.DOWN,
}


class NodeHooks:
    """Decides when the hooks run and when a shutdown is complete. Part of the controller; not thread-safe.

    `call` is the latest attempt of the hook in progress, or None. If that attempt has failed, `retry_at_ns`
    is the time of the next one. `is_forced`: after a second stop signal, no script is retried.
    """

    def __init__(self) -> None:
        self.call: Call | None = None
        self.retry_at_ns: int | None = None
        self.is_forced = False
        self.phase = HookPhase.DOWN
        # Not a phase, because it outlasts a node that crashes: `stop` runs once, and only after a `start`.
        self._owes_stop_hook = False

    @property
    def is_node_up(self) -> bool:
        """True from `NodeReady` to `Shutdown`. Resources may run only then."""
        return self.phase in (HookPhase.STARTING, HookPhase.UP)

    def on_node_ready(self) -> None:
        self._fire(HookTrigger.READY)

    def on_shutdown(self, *, orderly: bool) -> None:
        self._fire(HookTrigger.STOP if orderly else HookTrigger.ABORT)

    def force_stop(self) -> list[Call]:
        """Cancel the `stop` hook, and return the call that kills the running hook, if any."""
        self.is_forced = True
        self._owes_stop_hook = False
        return [self.call._replace(op=Op.KILL)] if self.call and self.retry_at_ns is None else []

    def on_completed(self, now_ns: int, *, failed: bool) -> None:
        """Handle the end of `call`. A hook whose last attempt has failed blocks nothing."""
        call = self.call
        if call and failed and not self.is_forced and call.attempt <= call.resource.retries(Op.START):
            self.retry_at_ns = now_ns + RETRY_DELAY_NS
        else:
            self._end_hook()

    def advance(self, now_ns: int, settings: Settings, state: State) -> list[Call]:
        """Return the retry or the `start` hook that is due, if any. `state` is that of the resources."""
        if self.call and self.retry_at_ns is not None:
            if not self.is_node_up and self.call.resource != settings.stop_hook:
                self._end_hook()
            elif now_ns >= self.retry_at_ns:
                return [self._run(self.call.resource, self.call.attempt + 1)]
        if self.phase is not HookPhase.STARTING or self.call or state in (State.STARTING, State.STOPPING):
            return []
        self._fire(HookTrigger.COMPLETE)
        self._owes_stop_hook = True
        return [self._run(settings.start_hook)] if settings.start_hook else []

    def advance_shutdown(self, settings: Settings, state: State) -> list[Call | ShutdownComplete]:
        """Return the next step of a shutdown, if any. Call it only while the resources are at rest."""
        if self.phase not in (HookPhase.STOPPING, HookPhase.ABORTING) or self.call:
            return []
        if self.phase is HookPhase.STOPPING and self._owes_stop_hook and settings.stop_hook:
            self._owes_stop_hook = False
            return [self._run(settings.stop_hook)]
        self._fire(HookTrigger.COMPLETE)
        return [ShutdownComplete(state)]

    def _run(self, hook: Resource, attempt: int = 1) -> Call:
        self.call = Call(Op.START, hook, attempt=attempt)
        self.retry_at_ns = None
        return self.call

    def _end_hook(self) -> None:
        self.call = None
        self.retry_at_ns = None

    def _fire(self, trigger: HookTrigger) -> None:
        require((self.phase, trigger) in TRANSITIONS, "invalid transition", self.phase, trigger)
        self.phase = TRANSITIONS[self.phase, trigger]
