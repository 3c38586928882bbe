"""`drill`: prove that the standbys can take over, by moving the resources to each of them and back.

A drill is a series of ordinary transfers, and changes no setting. Wherever it is cut short, the cluster goes
on protecting the service, and nothing has to be undone. Its lock keeps a second drill out and suspends
preemption (`cluster/leadership/role.py`), and expires unless it is renewed.
"""

from __future__ import annotations

import argparse
import contextlib
import shlex
import signal
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Callable

from raftctl import actions, client
from raftctl.actions import Empty, HistoryRequest, StatusRequest, TransferRequest
from raftctl.cli import output
from raftctl.cli.cluster.maintenance import showing_pending_stops
from raftctl.cli.cluster.status import problem_notes
from raftctl.cli.commands import LONGEST_REPLY_S, REPLY_S
from raftctl.cli.jobs.common import JobError
from raftctl.cli.jobs.lock import Lock
from raftctl.cli.waiting import retry
from raftctl.failover.notify.history_entry import HistoryEntry, HistoryEvent
from raftctl.kv.locks import DRILL_LOCK, DRILL_TTL_MS
from raftctl.net.protocol import MAX_HISTORY_ENTRIES
from raftctl.observe import drill as rules
from raftctl.observe.problems import ProblemCode, ProblemReport
from raftctl.observe.report import PROOF_S, MemberRow, StatusReply
from raftctl.observe.summary import counted
from raftctl.util.errors import OutcomeUnknown, RaftctlError, TimedOut, full_text, not_none
from raftctl.util.exit_status import DONE, NO
from raftctl.util.quantities import render_age

# How long an obstacle may last while no host is starting, stopping or copying anything.
_PATIENCE_S = 60.0
# After this many failures in one wait, further starts and stops are a crash loop, not progress.
_FAILURES_LIMIT = 3


def run(options: argparse.Namespace) -> int:
    # The first switchover resets an ssh session through the VIP, and the resources should still come back.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    drill = _Drill(client.find_any(options), options.timeout)
    with drill.locked():
        return drill.run(options.name, stays=options.stay)


def _say(text: str) -> None:
    """Print a line, if anyone is still there to read it."""
    try:
        output.line(output.escape(text, keep="\\"))
    except (BrokenPipeError, OutcomeUnknown):
        output.silence(1)


def _show(problems: Sequence[ProblemReport]) -> None:
    for label, text in problem_notes(problems):
        _say(f"{label}: {text}")


def _refuse_beside(problems: Sequence[ProblemReport]) -> None:
    if problems:
        _show(problems)
        raise RaftctlError(f"no drill beside {counted(len(problems), 'problem')}; nothing was moved")


class _Drill:
    """`timeout_s` applies to each transfer and to each wait."""

    def __init__(self, daemon: client.Daemon, timeout_s: float) -> None:
        self._daemon = daemon
        self._timeout_s = timeout_s
        self._earlier = self._read_outages()  # this also refuses a caller without permission
        self._moves = 0
        self._passed_term = 0  # the latest in which the resources are known to have worked
        self._has_lock = True

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        lock = Lock(client.Client(self._daemon), DRILL_LOCK, DRILL_TTL_MS)
        is_over = threading.Event()

        def renew() -> None:
            while self._has_lock and not is_over.wait(lock.record.renew_ns / 1e9):
                self._has_lock = lock.renew()

        with contextlib.ExitStack() as cleanup:
            try:
                is_acquired = lock.acquire(0)
            except JobError as error:
                _refuse_beside(self._status().problems)
                raise RaftctlError(f"{error}; nothing was moved") from None
            if not is_acquired:
                raise RaftctlError(
                    f"another drill is running, or was killed in the last {DRILL_TTL_MS // 1000} s; for its "
                    "host and process, run: raftctl lock --list"
                )
            cleanup.callback(lock.release)
            thread = threading.Thread(target=renew, name="lock", daemon=True)
            thread.start()
            cleanup.callback(thread.join)
            cleanup.callback(is_over.set)
            yield

    def run(self, name: str | None, *, stays: bool) -> int:
        status = self._status()
        standbys = rules.choose_standbys(status, name)
        problems = rules.find_problems(status, standbys, standbys)
        _refuse_beside([each for each in problems if each.code is not ProblemCode.FENCE_TEST_FAILED])
        home = rules.find_home(status, standbys)
        for row in status.members:
            if name is None and row.is_server and row not in (home, *standbys):
                _say(f"{row.name}: skipped, because it is drained")
        self._test_fences(standbys)
        self._passed_term = status.state.term
        route = standbys if stays else [*standbys, home]
        failure = ""
        try:
            for number, row in enumerate(route, 1):
                try:
                    before = self._status()
                    self._transfer(row)
                    self._verify(row, before)
                    self._await_standbys(row, standbys, route[number:])
                except RaftctlError as error:
                    failure = full_text(error)
                    _say(f"failed: {failure}")
                    self._recover(None if row is home else home)
                    break
        except KeyboardInterrupt:
            output.report(
                "the drill was interrupted, and a switchover that has begun will finish; if the resources do "
                f"not stay on {home.name}, move them back with: raftctl transfer {shlex.quote(home.name)}"
            )
            raise
        return self._conclude(failure, route[-1])

    def _test_fences(self, standbys: Sequence[MemberRow]) -> None:
        reply = self._daemon.call(actions.FENCE_TEST, Empty(), min(self._timeout_s, LONGEST_REPLY_S))
        status = self._status()
        _refuse_beside(rules.find_problems(status, standbys, standbys))
        for line in _describe_fences(status, reply.servers):
            _say(line)

    def _transfer(self, row: MemberRow) -> None:
        if not self._has_lock:
            raise RaftctlError("this drill has lost its lock, so another may be running")
        _say(f"{row.name}: moving the resources there")
        with showing_pending_stops(self._daemon):
            self._daemon.call(actions.TRANSFER, TransferRequest(row.address), self._timeout_s)
        self._moves += 1

    def _verify(self, row: MemberRow, before: StatusReply) -> None:
        """Wait until the resources, which have just started on `row`, have proved that they work."""
        _say(f"{row.name}: started")
        started_s = time.monotonic()
        status = self._wait(
            lambda status: rules.check_run(
                status, before, row.address, has_lasted=time.monotonic() >= started_s + PROOF_S
            )
        )
        self._passed_term = status.state.term
        _say(f"{row.name}: passed after {time.monotonic() - started_s:.1f} s")

    def _await_standbys(
        self, row: MemberRow, standbys: Sequence[MemberRow], ahead: Sequence[MemberRow]
    ) -> None:
        """Wait until the last switchover has left no problem, and the former host could take over again."""

        def find_obstacle(status: StatusReply) -> str:
            if absence := rules.why_not_running(status, row.address):
                if rules.find_active(status):
                    raise RaftctlError(absence)
                return absence
            problems = (each.problem for each in rules.find_problems(status, standbys, ahead))
            return next(problems, "") or (rules.why_unready(status, ahead[0].address) if ahead else "")

        self._wait(find_obstacle)

    def _recover(self, home: MemberRow | None) -> None:
        """Let any failover finish, and then return the resources to `home`, unless that is None."""
        try:
            for is_last in (False, True):
                status = self._wait(lambda status: "" if rules.find_active(status) else rules.NOT_RUNNING)
                active = not_none(rules.find_active(status))
                if home is None or active.address == home.address:
                    if status.state.term != self._passed_term:
                        self._verify(active, status)
                    return
                self._wait(lambda status: rules.why_unready(status, not_none(home).address))
                try:
                    self._transfer(home)
                except RaftctlError as error:
                    # A failover may have begun just now. After a refusal, another attempt would only do harm.
                    if is_last or error.exit_status == NO:
                        raise
                else:
                    self._verify(home, status)
                    return
        except RaftctlError as error:
            _say(f"failed again: {full_text(error)}")

    def _conclude(self, failure: str, last: MemberRow) -> int:
        """Print the verdict, and return the exit status. The resources should still run on `last`."""
        try:
            status = self._status()
            outages = [each for each in self._read_outages() if each not in self._earlier]
        except RaftctlError as error:
            verdict = f"failed: {failure}" if failure else "has ended"
            raise RaftctlError(f"the drill {verdict}, but this node no longer replies: {error}") from None
        if not failure and (failure := rules.why_not_running(status, last.address)):
            _say(f"failed: {failure}")
        _show(status.problems if failure else ())
        for number, outage in enumerate(outages, 1):
            _say(
                f"interruption {number}: {render_age(outage.outage_ms or 0)}, from the first stop until all "
                f"resources had started on {status.name(outage.leader or '')}"
            )
        count = max(len(outages), self._moves)
        total = render_age(sum(each.outage_ms or 0 for each in outages))
        # A service that has started, but fails its monitor, is not counted as interrupted.
        bound = "at least " if failure or count > len(outages) else ""
        active = rules.find_active(status)
        _say(
            f"drill {'failed' if failure else 'passed'}; "
            + (f"{counted(count, 'interruption')}, {bound}{total} in total; " if count else "")
            + (f"the resources run on {active.name}" if active else rules.NOT_RUNNING)
        )
        return NO if failure else DONE

    def _wait(self, find_obstacle: Callable[[StatusReply], str]) -> StatusReply:
        """Return the first status in which `find_obstacle` finds nothing. Raises `RaftctlError`."""
        progress_s = time.monotonic()
        known = rules.find_failures(self._status())
        failures: set[rules.FailureKey] = set()

        def attempt() -> StatusReply:
            nonlocal progress_s
            status = self._status()
            obstacle = find_obstacle(status)
            if not obstacle:
                return status
            failures.update(rules.find_failures(status).keys() - known)
            if rules.is_busy(status) and len(failures) < _FAILURES_LIMIT:
                progress_s = time.monotonic()
            raise (TimedOut if time.monotonic() < progress_s + _PATIENCE_S else RaftctlError)(obstacle)

        return retry(attempt, time.monotonic() + self._timeout_s, "")

    def _status(self) -> StatusReply:
        """Wait out a restart of the local node, but not for long. Raises `RaftctlError`."""
        end_s = time.monotonic() + min(self._timeout_s, _PATIENCE_S)
        try:
            return retry(lambda: self._daemon.call(actions.STATUS, StatusRequest(), REPLY_S), end_s, "")
        except TimedOut as error:
            raise RaftctlError(str(error)) from None

    def _read_outages(self) -> list[HistoryEntry]:
        """Return the outages that leaders have measured (`cluster/leader_changes.py`)."""
        reply = self._daemon.call(actions.HISTORY, HistoryRequest(MAX_HISTORY_ENTRIES), REPLY_S)
        return [entry for entry in reply.entries if entry.event is HistoryEvent.OUTAGE_ENDED]


def _describe_fences(status: StatusReply, fences: Sequence[actions.ServerFence]) -> Iterator[str]:
    """Yield a line for each server, if any has a fence script. No test has failed."""
    found = {fence.address: fence for fence in fences}
    has_fence = any(fence.has_fence for fence in fences)
    for row in (row for row in status.members if row.is_server and has_fence):
        fence = found.get(row.address)
        if fence is None:
            yield f"{row.name}: its fence was not tested, because that host did not answer"
        elif fence.has_test:
            yield f"{row.name}: its fence test passed"
        elif fence.has_fence:
            yield f'{row.name}: its fence was not tested, because "fence" has no "test"'
