"""Runs the fence hook, which powers off a host whose resources are not known to have stopped (P6).

The node names that host (`FenceTarget`); see cluster/leadership/takeover.py. Exit status 0 means that
the host is definitely off (`ipc.FenceResult`). A script that fails is retried with backoff.

Fencing cannot be undone, and the target may soon lead again. So the script starts only under this node's
lease, and is killed when the lease ends or the node withdraws the target: a deposed leader must not power off
its successor.
"""

from __future__ import annotations

from raftctl import ipc
from raftctl.failover.health import backoff_ns
from raftctl.failover.model import Script
from raftctl.failover.notify.event_names import FENCE
from raftctl.failover.notify.events import FenceTarget
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.resources.context import NodeContext
from raftctl.resources.lease import LEASE_EXPIRED_TEXT, LeaseWatch
from raftctl.resources.process import HookRunner, Outcome
from raftctl.util.errors import not_none
from raftctl.util.event_loop import Timer

# The polling interval while the lease state does not show the lease yet.
_POLL_NS = 50_000_000


class Fence:
    """The fence hook of one node, across its restarts. Runs on the event loop."""

    def __init__(self, context: NodeContext, lease: LeaseWatch) -> None:
        self._context = context
        self._loop = context.loop
        self._reports = context.reports
        self._lease = lease
        self.runner = HookRunner(context, FENCE, self._finished)
        self._target = FenceTarget()
        self._running: FenceTarget | None = None  # the target of the running script
        self._is_interrupted = False  # the running script has been killed, so its failure says nothing
        self._attempts = self._not_before_ns = 0
        self._timer = Timer()
        self._last = ipc.FenceResult()
        self._reports.add(ipc.FenceResult, lambda: self._last if self._last.record else None)

    def set_target(self, target: FenceTarget) -> None:
        """Fence `target`, and give up on any previous one."""
        if target != self._target:
            self._target = target
            self._attempts = 0
            self._not_before_ns = 0
            self._reconcile()

    def cancel(self) -> None:
        """Kill the script, because the node process has exited. Call this before notifying the peers."""
        self.set_target(FenceTarget())

    def reload(self) -> None:
        """Run a pending retry at once, because the reload may have fixed the hook."""
        self._attempts = 0
        self._not_before_ns = 0
        self._reconcile()

    def _left_ns(self) -> int:
        return self._lease.reader(self._target.term)() if self._target.record else 0

    def _reconcile(self) -> None:
        """Start, keep or kill the script, depending on the lease and the target."""
        self._timer.cancel()
        left_ns = self._left_ns()
        if self._running:
            if left_ns and self._running == self._target:
                self._timer = self._loop.after(left_ns, self._reconcile)
            else:
                self._is_interrupted = True
                self.runner.kill(
                    LEASE_EXPIRED_TEXT
                    if self._running == self._target
                    else "this fence attempt is no longer needed"
                )
        elif (hook := self._context.config.fence) and self._target.record and not self._is_off:
            wait_ns = max(self._not_before_ns - self._loop.now(), 0 if left_ns else _POLL_NS)
            if wait_ns:
                self._timer = self._loop.after(wait_ns, self._reconcile)
            else:
                self._run(hook)

    @property
    def _is_off(self) -> bool:
        last = self._last
        target = self._target
        return last.is_off and (last.term, last.record) == (target.term, target.record)

    def _run(self, hook: Script) -> None:
        target = self._running = self._target
        self._is_interrupted = False
        facts = self._lease.reported._replace(
            member=target.member, reason=f"resources may still be running on {target.member}"
        )
        self.runner.run(FENCE, facts, hook, 1, lambda group: self._proceed())
        self._timer = self._loop.after(self._left_ns(), self._reconcile)

    def _proceed(self) -> None:
        """Check the lease again, because preparing the script may have waited for a disk."""
        if self._left_ns() and self._running == self._target:
            self.runner.proceed()
        else:
            self._reconcile()

    def _finished(self, outcome: Outcome) -> None:
        target = not_none(self._running)
        self._running = None
        self._reports.add_to_history(
            HistoryEvent.FENCED if outcome.succeeded else HistoryEvent.FENCE_FAILED,
            f"{target.name or target.member}: {outcome.full_text}",
        )
        if target == self._target and (outcome.succeeded or not self._is_interrupted):
            self._last = ipc.FenceResult(
                target.term, target.record, outcome.succeeded, outcome.as_result(FENCE)
            )
            self._reports.send(ipc.FenceResult)
        self._attempts += 1
        self._not_before_ns = self._loop.now() + backoff_ns(self._attempts)
        self._reconcile()

    def close(self) -> None:
        """Kill the script, because the supervisor is exiting."""
        self._target = FenceTarget()
        self.runner.close()
