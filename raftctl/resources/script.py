"""The driver for the `leader`, `follower`, `start` and `stop` hooks, which run one at a time (P5)."""

from __future__ import annotations

from raftctl import ipc
from raftctl.failover.causes import Cause, Reason, summarize
from raftctl.failover.model import Call, Completed, Exited, HealthChanged, Kind, Op, Spawned
from raftctl.failover.notify.event_names import FOLLOWER_HOOK, LEADER_HOOK
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Driver, Post, read_ports, stop_facts
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.process import HookRunner, Outcome, exit_text
from raftctl.util.process_id import Group


def _hook_name(call: Call) -> str:
    if call.resource.kind is Kind.HOOK:
        return call.resource.name
    return LEADER_HOOK if call.op is Op.START else FOLLOWER_HOOK


class ScriptDriver(Driver):
    """Runs one hook at a time. A stop terminates a `leader` hook that is still running."""

    def __init__(self, context: NodeContext, lease: LeaseWatch, post: Post) -> None:
        self._context = context
        self._lease = lease
        self._post = post
        self._runner = HookRunner(context, "leader", self._finished, self._stuck, is_resource=True)
        self._running: Call | None = None
        self._next: Call | None = None
        self._group: Group | None = None
        self._last: ipc.HookResult | None = None
        self._failed_follower: ipc.HookResult | None = None
        context.reports.add(
            ipc.HookReport,
            lambda: ipc.HookReport(dict(context.hook_failures), self._last, self._failed_follower),
        )

    def start(self, call: Call) -> None:
        self._next = call
        self._run_next()

    def proceed(self, call: Call) -> None:
        if self._group in call.groups:
            self._runner.proceed()

    def stop(self, call: Call) -> None:
        if self._running and _hook_name(self._running) == LEADER_HOOK:
            self._runner.terminate(summarize(call.cause or Cause(Reason.DEMOTED)))
        self._next = call
        self._run_next()

    def kill(self, call: Call) -> None:
        self._runner.kill("killed without a grace period")

    def detach(self, call: Call) -> None:
        if call.since and call.resource.start and not self._last:
            self._last = ipc.HookResult(LEADER_HOOK, call.since, exit_text(0))
        super().detach(call)

    def reload(self) -> None:
        self._failed_follower = None
        self._context.reports.send_soon(ipc.HookReport)

    def reap(self) -> None:
        self._runner.reap()

    def close(self) -> None:
        self._runner.close()

    def _run_next(self) -> None:
        call = self._next
        if call is None or self._running:
            return
        self._next = None
        name = _hook_name(call)
        script = call.resource.start if call.op is Op.START else call.resource.stop
        if script is None:
            self._post(Completed(call.resource, call.op))
            return
        self._running = call
        facts = stop_facts(self._lease, call) if call.op is Op.STOP else self._lease.facts
        self._runner.run(name, facts, script, call.attempt, self._spawned if name == LEADER_HOOK else None)

    def _spawned(self, group: Group) -> None:
        if self._running:
            self._group = group
            self._post(Spawned(self._running.resource, group))

    def _stuck(self) -> None:
        name = _hook_name(self._running) if self._running else ""
        self._post(HealthChanged("hooks", Cause(Reason.STOP_FAILED, f"{name} hook", "it survived SIGKILL")))

    def _finished(self, outcome: Outcome) -> None:
        call = self._running
        group = self._group
        superseded = self._next is not None
        self._running = self._group = None
        self._run_next()
        self._post(HealthChanged("hooks", None))
        if group:
            self._post(Exited(group))
        if call is None or superseded:
            return
        name = _hook_name(call)
        self._record(name, outcome)
        # A `follower` hook that could not even be started has stopped nothing, required or not.
        stopped_nothing = call.op is Op.STOP and not outcome.was_spawned
        reason = Reason.STOP_FAILED if stopped_nothing else Reason.SCRIPT_FAILED
        error = None if outcome.succeeded else Cause(reason, name, outcome.text, outcome.line)
        if error and name == FOLLOWER_HOOK and (ports := read_ports(self._context)):
            self._post(ports)
        self._post(Completed(call.resource, call.op, error, outcome.was_killed))

    def _record(self, name: str, outcome: Outcome) -> None:
        if name in (LEADER_HOOK, FOLLOWER_HOOK):
            self._last = outcome.as_result(name)
        if not outcome.succeeded:
            self._runner.count_failure()
            self._context.reports.add_to_history(HistoryEvent.HOOK_FAILED, f"{name}: {outcome.full_text}")
        # The controller counts the failures of `leader`. Those of an optional `follower` show only here.
        if name == FOLLOWER_HOOK and not outcome.succeeded:
            self._failed_follower = self._last
        elif name in (LEADER_HOOK, FOLLOWER_HOOK) and outcome.succeeded:
            self._failed_follower = None
        self._context.reports.send_soon(ipc.HookReport)
