"""Runs the `check` and `monitor` scripts of one node and reports their verdicts to the resource controller.

Checks run on every host, also while the node process restarts, and affect the host's eligibility. Monitors
run only while the resources do, and their failure is a resource failure. `failover.checks`,
`failover.monitors` and `failover.trials` have the rules.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from typing import Callable

from raftctl.config.schema import Check
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.checks import monitors
from raftctl.failover.checks.trials import Trials
from raftctl.failover.checks.verdict import CheckReport, CheckStatus, Result, Verdict
from raftctl.failover.model import (
    Change,
    ChangeState,
    Fault,
    HealthChanged,
    PortsRead,
    ProbeOutcome,
    Report,
    State,
    TrialsChanged,
)
from raftctl.failover.notify.event_names import CHECK, MONITOR
from raftctl.ipc import MonitorVerdict
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Post, read_ports
from raftctl.resources.environment import hook_environment, hook_input
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.process import HookProcess, Outcome
from raftctl.util.event_loop import Timer
from raftctl.util.process_id import Group
from raftctl.util.quantities import SECOND, render_duration

# How long a process may take to exit after SIGKILL before that counts as another failure.
_KILL_WAIT_NS = 2 * SECOND


class Probe:
    """Runs one script at its interval and keeps its `status`. `on_result` is called after each run.

    Runs never overlap. One that survives SIGKILL, on a dead file system, fails again at every interval.
    """

    process_type = HookProcess

    def __init__(
        self,
        context: NodeContext,
        lease: LeaseWatch,
        trials: Trials,
        number: int,
        on_result: Callable[[Probe], None],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._lease = lease
        self._trials = trials
        self._event = trials.key
        self._on_result = on_result
        self.label = f"{trials.key} {number}"
        self.check: Check | None = None
        self.status = CheckStatus("")
        self.has_passed = False  # since the last `configure`
        self.ports_at_start: PortsRead | None = None  # of the latest run
        self._process: HookProcess | None = None
        self._is_started = False
        self._awaits_result = False  # False once the process has been killed
        self._next_ns = 0  # 0 until the start period begins
        # During a run its timeout; after SIGKILL the next failure; otherwise the next run.
        self._timer = Timer()

    def configure(self, check: Check | None, status: CheckStatus) -> None:
        """Stop, and use `check` from the next `start`. The verdict of `status` holds until runs change it."""
        self.stop()
        self.check = check
        self.has_passed = False
        self._next_ns = 0
        if check:
            # The name is public. Until the script has run, its path may be a misplaced command line.
            program = check.argv[0].removeprefix(os.path.dirname(self._context.config.path)).partition(" ")[0]
            self.status = status._replace(
                name=os.path.basename(program), required=check.required, last=None, streak=0
            )

    def start(self) -> None:
        """Run the script at every interval, after one start period per `configure`. Idempotent."""
        if self.check and not self._is_started:
            self._is_started = True
            self._next_ns = self._next_ns or self._loop.now() + self.check.start_period_ns
            self._schedule()

    def stop(self) -> None:
        """Kill the current run, ignore its result, and start no other."""
        self._is_started = self._awaits_result = False
        self._timer.cancel()
        if self._process:
            self._process.kill("canceled")

    def reap(self) -> None:
        if self._process:
            self._process.reap()

    def close(self) -> None:
        self.stop()
        if self._process:
            self._process.abandon()

    def _schedule(self) -> None:
        self._timer.cancel()
        check = self.check
        now_ns = self._loop.now()
        if not (check and self._is_started):
            return
        if self._process:
            due_ns = max(self._next_ns, now_ns + max(check.interval_ns, _KILL_WAIT_NS))
            self._timer = self._loop.at(
                due_ns,
                lambda: self._fail(
                    check, "survived SIGKILL (is it waiting for a disk or a network file system?)"
                ),
            )
        else:
            self._timer = self._loop.at(max(self._next_ns, now_ns), lambda: self._run(check))

    def _run(self, check: Check) -> None:
        def spawned(group: Group) -> None:
            self.status = self.status._replace(name=os.path.basename(check.argv[0]))
            self._context.groups.register(self.label, group.number)
            process.proceed()

        def log_output(line: str) -> None:
            self._context.log.debug("[%s] %s", self._event.title(), line)

        self._next_ns = self._loop.now() + check.interval_ns
        self._awaits_result = True
        self.ports_at_start = read_ports(self._context)
        self._timer = self._loop.after(check.timeout_ns, lambda: self._time_out(check, process))
        process = self._process = self.process_type(
            self._loop, log_output, lambda outcome: self._exited(check, process, outcome)
        )
        config = self._context.config
        facts = hook_input(self._event, str(config.address), config.path, self._lease.facts)
        process.start(check.argv, hook_environment(os.environ, facts), facts, None, spawned)

    def _time_out(self, check: Check, process: HookProcess) -> None:
        process.reap()  # it may have exited, with SIGCHLD still pending
        if process is not self._process:
            return
        if process.output:
            process.output.drain()
        self._awaits_result = False
        process.kill("timed out")
        # Count the failure now, because the process may never exit.
        self._fail(check, f"timed out after {render_duration(check.timeout_ns)}")

    def _fail(self, check: Check, status: str) -> None:
        line = self._process.line if self._process else ""
        self._record(check, Result(False, status, line, has_exited=False))
        self._schedule()

    def _exited(self, check: Check, process: HookProcess, outcome: Outcome) -> None:
        self._process = None
        self._context.groups.register(self.label, None)
        if process.output:
            process.output.close()  # a background process may still hold the pipe
        if self._awaits_result:
            self._record(check, Result(outcome.succeeded, outcome.text, outcome.line, outcome.was_spawned))
        self._schedule()

    def _record(self, check: Check, result: Result) -> None:
        self.has_passed |= result.passed
        before = self.status
        # The pass that ends a trial must not leave a failing verdict behind, which would then count.
        rise = 1 if self.label in self._trials else check.rise
        status = self.status = before.after(result, fall=check.fall, rise=rise, unix_time=time.time())
        log = self._context.log
        tag = self._event.title()
        text = ": ".join(filter(None, (result.status, "" if result.passed else result.output)))
        if status.verdict is not before.verdict:
            log.log(
                logging.INFO if result.passed else logging.ERROR,
                "[%s] %s is %s, %s",
                tag,
                status.name,
                status.verdict.value,
                text,
            )
        elif status.verdict is Verdict.PASSING and not result.passed:
            log.warning("[%s] %s failed (%d of %d), %s", tag, status.name, status.streak, check.fall, text)
        self._on_result(self)


class _ProbeSet:
    """The probes for one configuration key. A probe without a script is kept for reuse, and to be reaped."""

    def __init__(self, key: str, post: Post, make_probe: Callable[[int], Probe]) -> None:
        self._post = post
        self._make_probe = make_probe
        self._report = Report()
        self._trials = Trials(key)
        self._published: tuple[Change, ...] = ()
        self._probes: list[Probe] = []
        self._is_started = False

    def start(self) -> None:
        """Start running the scripts. Idempotent."""
        self._is_started = True
        for probe in self._probes:
            probe.start()

    def stop(self) -> None:
        """Kill the current runs and start no others."""
        self._is_started = False
        for probe in self._probes:
            probe.stop()

    def reap(self) -> None:
        """Collect child processes after SIGCHLD."""
        for probe in self._probes:
            probe.reap()

    def close(self) -> None:
        """Kill the current runs, because this process is exiting."""
        for probe in self._probes:
            probe.close()

    def _configure(self, checks: Sequence[Check], initial: Verdict) -> list[Probe]:
        """Leave unchanged scripts running, and return the probes of the others, which go on trial.

        A changed script keeps its verdict, and a new one gets `initial`.
        """
        changed = list(checks)
        free = []
        for probe in self._probes:
            if probe.check and probe.check in changed:
                changed.remove(probe.check)
            else:
                free.append(probe)
        while len(free) < len(changed):
            self._probes.append(self._make_probe(len(self._probes) + 1))
            free.append(self._probes[-1])
        reconfigured = list(free)
        for check in changed:
            probe = max(
                free, key=lambda each: (bool(each.check and each.check.argv == check.argv), bool(each.check))
            )
            free.remove(probe)
            probe.configure(check, probe.status if probe.check else CheckStatus("", initial, time.time()))
        for probe in free:
            probe.configure(None, probe.status)
        self._trials.on_reload(
            {each.label: each.status.name if each.check else None for each in reconfigured}
        )
        if self._is_started:
            self.start()
        return reconfigured

    def _post_outcome(self, context: NodeContext, probe: Probe) -> None:
        status = probe.status
        if not status.last or probe.label in self._trials:
            return
        # A service can die between its answer and the end of a run that passes.
        ports = probe.ports_at_start if status.last.passed else read_ports(context)
        if ports:
            self._post(ports)
            is_failing = status.verdict is Verdict.FAILING
            self._post(ProbeOutcome(probe.label, status.last.passed, is_failing, status.required))

    def _advance_trials(self, waiting: ChangeState) -> bool:
        """Tell the controller if the trials have changed, and return whether they have."""
        trials = self._trials.advance(self._report, waiting)
        if trials == self._published:
            return False
        self._published = trials
        self._post(TrialsChanged(self._trials.key, trials))
        return True


class HealthChecks(_ProbeSet):
    """The `check` scripts. Runs on the event loop."""

    def __init__(self, context: NodeContext, lease: LeaseWatch, post: Post) -> None:
        super().__init__(
            CHECK, post, lambda number: Probe(context, lease, self._trials, number, self._on_result)
        )
        self._context = context
        context.reports.add(CheckReport, lambda: self.report)
        self._configure(context.config.checks, Verdict.UNKNOWN)
        self._publish(*self._probes)

    @property
    def report(self) -> CheckReport:
        return CheckReport(tuple(probe.status for probe in self._probes if probe.check))

    def reload(self) -> None:
        """Use the configured checks. A new one starts out as passing, so that a reload alone moves nothing.

        On the active host, a new or changed one does not count until it has passed (P6.12).
        """
        for probe in self._probes:
            if probe.label in self._trials:
                probe.configure(probe.check, probe.status)  # retry now, because its interval may be long
        self._configure(self._context.config.checks, Verdict.PASSING)
        self._publish(*self._probes)

    def follow(self, report: Report) -> None:
        """End the trials once the controller's `report` says that this is not the active host."""
        self._report = report
        if self._advance_trials(ChangeState.IN_PROGRESS):
            self._publish(*self._probes)

    def _on_result(self, probe: Probe) -> None:
        self._trials.on_result(probe.label, probe.status.last_problem(), has_passed=probe.has_passed)
        self._post_outcome(self._context, probe)
        self._publish(probe)

    def _publish(self, *probes: Probe) -> None:
        self._advance_trials(ChangeState.IN_PROGRESS)  # checks also run during a pause
        for probe in probes:
            counts = probe.check and probe.label not in self._trials
            status = probe.status if counts else CheckStatus("", Verdict.PASSING)
            self._post(HealthChanged(probe.label, status.problem(), status.required, status.is_changing))
        self._context.reports.send(CheckReport)


class Monitors(_ProbeSet):
    """The `monitor` scripts. Runs on the event loop. See `FailedStarts.on_monitors` for `on_start`."""

    def __init__(
        self,
        context: NodeContext,
        lease: LeaseWatch,
        post: Post,
        on_start: Callable[[Cause | None], None] = lambda cause: None,
    ) -> None:
        super().__init__(
            MONITOR, post, lambda number: Probe(context, lease, self._trials, number, self._on_result)
        )
        self._lease = lease
        self._context = context
        self._on_start = on_start
        context.reports.publish(MonitorVerdict())
        self.reload()

    def reload(self) -> None:
        """Use the configured monitors. A new or changed one moves nothing until it has passed (P6.12)."""
        for probe in self._configure(self._context.config.monitors, Verdict.PASSING):
            probe.status = CheckStatus(probe.status.name, Verdict.PASSING)  # not its predecessor's verdict
        self._publish()

    def follow(self, report: Report) -> None:
        """Run the monitors while the controller's `report` says that all resources are running."""
        for probe in self._probes:
            if monitors.starts_over(self._report, report, has_passed=probe.has_passed):
                probe.configure(probe.check, CheckStatus("", Verdict.PASSING))
        self._report = report
        if not monitors.is_up(report):
            self.stop()
        elif report.state is State.RUNNING:
            self.start()
        self._publish()

    def _on_result(self, probe: Probe) -> None:
        cause = probe.status.problem(Reason.MONITOR_FAILED)
        self._trials.on_result(probe.label, cause, has_passed=probe.has_passed)
        self._post_outcome(self._context, probe)
        if cause and probe.label not in self._trials:
            self._set_verdict(passed=False)
            if not probe.has_passed:
                self._on_start(cause)
            self._post(Fault(cause))
        self._publish()

    def _publish(self) -> None:
        self._advance_trials(monitors.waiting_state(self._report))
        probes = (probe for probe in self._probes if probe.check)
        if self._report.state is State.RUNNING and all(probe.has_passed for probe in probes):
            self._set_verdict(passed=True)

    def _set_verdict(self, *, passed: bool) -> None:
        is_new = self._context.reports.publish(MonitorVerdict(self._lease.facts.term, passed))
        if is_new and passed:
            self._on_start(None)
