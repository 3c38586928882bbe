"""Runs the fence's `test` command for each server that this host may have to power off.

The node names those servers (`ipc.TestFence`), when this module asks for them or an operator wants a test.
The results appear in `status`, and never affect who may lead.
"""

from __future__ import annotations

import time

from raftctl import ipc
from raftctl.failover.notify.event_names import FENCE_TEST
from raftctl.resources.context import NodeContext
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.process import HookRunner, Outcome
from raftctl.util.event_loop import Timer
from raftctl.util.quantities import HOUR, SECOND

# The wait for the other members to connect, and to say whether they are witnesses.
ALONE_NS = 60 * SECOND
# The waits after the first failures, which end before an alert is due. A device may lock the account after
# many wrong passwords, so later attempts are hourly.
RETRIES_NS = (60 * SECOND, 300 * SECOND)


class FenceTester:
    """Tests one server at a time. Runs on the event loop."""

    def __init__(self, context: NodeContext, lease: LeaseWatch) -> None:
        self._context = context
        self._lease = lease
        self.runner = HookRunner(context, FENCE_TEST, self._finished)
        self._report = ipc.FenceTests()
        self._round = ipc.FenceTests()  # the results so far
        self._left: list[str] = []  # of the current round; the first is being tested
        self._next: ipc.TestFence | None = None  # arrived during the round
        self._absent: tuple[str, ...] = ()
        self._failed_rounds = 0
        self._is_due = False
        self._timer = Timer()
        context.reports.add(ipc.FenceTests, lambda: self._report)
        context.reports.add(ipc.FenceTestDue, lambda: ipc.FenceTestDue() if self._is_due else None)
        self._ask_after(ALONE_NS)

    def reload(self) -> None:
        """Test at once, because the command or its password may have changed."""
        self._failed_rounds = 0
        self._ask_after(0)
        if not self._context.config.fence_test:
            self._publish(ipc.FenceTests())

    def test(self, request: ipc.TestFence) -> None:
        """Test the servers in `request`, after any round that is in progress."""
        if self._left:
            self._next = request
            return
        self._round = ipc.FenceTests(time.monotonic_ns())
        self._left = list(request.servers)
        self._absent = request.absent
        self._is_due = False
        self._continue()

    def _ask_after(self, wait_ns: int) -> None:
        def ask() -> None:
            self._ask_after(ALONE_NS)  # in case there is no node to answer
            self._is_due = True
            self._context.reports.send(ipc.FenceTestDue)

        self._timer.cancel()
        if self._context.config.fence_test:
            self._timer = self._context.loop.after(wait_ns, ask)

    def _continue(self) -> None:
        script = self._context.config.fence_test
        if script and self._left:
            self._timer.cancel()
            facts = self._lease.reported._replace(member=self._left[0], reason=f"test for {self._left[0]}")
            self.runner.run(FENCE_TEST, facts, script, 1)
            return
        self._left = []
        tested = self._round.results if script else ()
        # A server that is down is not tested, so its last result stands.
        kept = [each for each in self._report.results if script and each.server in self._absent]
        self._publish(self._round._replace(results=(*tested, *kept)))
        self._failed_rounds = self._failed_rounds + 1 if any(each.failure for each in tested) else 0
        waits_ns = RETRIES_NS[self._failed_rounds - 1 :] if self._failed_rounds else ()
        self._ask_after(ALONE_NS if not tested else waits_ns[0] if waits_ns else HOUR)
        if request := self._next:
            self._next = None
            self.test(request)

    def _finished(self, outcome: Outcome) -> None:
        failure = None if outcome.succeeded else outcome.as_result(FENCE_TEST)
        result = ipc.FenceTestResult(self._left.pop(0), failure)
        self._round = self._round._replace(results=(*self._round.results, result))
        self._continue()

    def _publish(self, report: ipc.FenceTests) -> None:
        self._report = report
        self._context.reports.send(ipc.FenceTests)

    def close(self) -> None:
        """Kill the command, because the supervisor is exiting."""
        self._timer.cancel()
        self.runner.close()
