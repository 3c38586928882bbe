"""Runs the notification hooks of one node, one at a time. Resources never wait for them (P5.1)."""

from __future__ import annotations

from collections.abc import Sequence

from raftctl.failover.model import RETRY_DELAY_NS, Report, Script
from raftctl.failover.notify.events import SECOND_QUEUE, Changes, EventQueue, Facts, HookEvent
from raftctl.resources.context import NodeContext
from raftctl.resources.process import GRACE_NS, HookRunner, Outcome
from raftctl.util.errors import not_none
from raftctl.util.event_loop import Timer

# How long the queue may keep running after the node has exited. Events still queued then are dropped.
DRAIN_TIMEOUT_NS = 5_000_000_000
_KILL_WAIT_NS = 1_000_000_000


class EventHooks:
    """The queue of notification hooks. Runs on the event loop. Only the supervisor's exit waits for it."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._loop = context.loop
        self._log = context.log
        self.runner = HookRunner(context, "events", self._finished)
        self._changes = Changes(str(context.config.address))
        self._queue = EventQueue()
        self._current: HookEvent | None = None  # the event whose hook is running or will be retried
        self._attempt = 1
        self._retry = Timer()
        # Whether `drain` has been called, and whether the last hook has finished since.
        self._is_draining = self.is_finished = False
        self._may_run = False

    @property
    def _hooks(self) -> dict[str, Script]:
        return {event: hook for event, hook in self._context.config.events if event in SECOND_QUEUE}

    # --- input

    def set_ready(self) -> None:
        """Allow hooks to run, because a node process has become ready."""
        self._may_run = True
        self._advance()

    def observe_state(self, facts: Facts) -> None:
        """Queue events for changes to the node's state and leader."""
        self._enqueue(self._changes.observe_state(facts))

    def observe_cluster(self, members: Sequence[str], has_quorum: bool | None, reason: str) -> None:
        """Queue events for changes to `members` and `has_quorum`, which is None while unknown."""
        self._enqueue(self._changes.observe_members(tuple(members)))
        self._enqueue(self._changes.observe_quorum(has_quorum, reason))

    def observe_health(self, report: Report) -> None:
        """Queue `unhealthy` or `healthy` if the controller's report changes this host's health."""
        self._enqueue(self._changes.observe_health(report))

    def _enqueue(self, events: Sequence[HookEvent]) -> None:
        for each in events:
            dropped = self._queue.put(each) if each.event in self._hooks and not self.is_finished else None
            if dropped:
                self._log.warning(
                    "[Event: %s] dropped: the queue is full, %d events are waiting",
                    dropped.event,
                    len(self._queue),
                )
        if self._current and self._retry.is_set and self._queue.is_superseded(self._current):
            self._log.info("[Event: %s] not retrying: a newer event is queued", self._current.event)
            self._cancel_retry()
        self._advance()

    def _cancel_retry(self) -> None:
        if self._retry.is_set:
            self._retry.cancel()
            self._current = None

    # --- running

    def _advance(self) -> None:
        """Start the next hook, unless one is running or waiting for a retry."""
        if self._may_run and self._current is None and len(self._queue):
            self._current = self._queue.take()
            self._attempt = 1
            self._run_current()
        elif self._is_draining and self._current is None:
            self.is_finished = True

    def _run_current(self) -> None:
        event, facts = not_none(self._current)
        hook = self._hooks.get(event)
        if hook:
            self.runner.run(event, facts, hook, self._attempt)
        else:
            self._log.info("[Event: %s] dropped: its hook is no longer configured", event)
            self._current = None
            self._advance()

    def _finished(self, outcome: Outcome) -> None:
        if not outcome.succeeded:
            self.runner.count_failure()
        current = not_none(self._current)
        hook = self._hooks.get(current.event)
        may_retry = hook and self._attempt <= hook.retry and not self._is_draining
        if outcome.succeeded or not may_retry or self._queue.is_superseded(current):
            self._current = None
        else:
            self._attempt += 1
            self._retry = self._loop.after(RETRY_DELAY_NS, self._run_current)
        self._advance()

    # --- shutdown

    def drain(self) -> None:
        """Give the queue `DRAIN_TIMEOUT_NS` to finish, because the node will not be restarted. Idempotent."""
        if self._is_draining:
            return
        self._is_draining = self._may_run = True
        self._loop.after(DRAIN_TIMEOUT_NS, self._abort)
        self._cancel_retry()
        self._advance()

    def force_stop(self) -> None:
        """Drop all waiting events and kill the running hook, because of a second stop signal."""
        self._drop_all()
        self.runner.kill("killed after a second stop signal")
        self._advance()

    def _drop_all(self) -> None:
        self._cancel_retry()
        while dropped := self._queue.take():
            self._log.warning("[Event: %s] dropped: the node is shutting down", dropped.event)

    def _abort(self) -> None:
        if not self.is_finished:
            self._drop_all()
            self.runner.terminate("the node has exited")
            self._loop.after(GRACE_NS + _KILL_WAIT_NS, self.close)

    def close(self) -> None:
        """Kill the running hook and drop the queue, because the supervisor is exiting."""
        self._drop_all()
        self.is_finished = True
        self.runner.close()
