"""Decides from the controller's steps whether the start of a resource has succeeded or failed (P5.9).

Only a failure that the controller has accepted counts, so a start that is interrupted has no verdict.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftctl.failover import model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.database.scheduler import NOT_PROMOTED
from raftctl.failover.model import Call, Now, Op
from raftctl.util.quantities import SECOND

# systemd considers most services started once it has forked them. So a unit's start lasts until it has stayed
# up this long.
STARTUP_NS = 10 * SECOND
_FAILURES = (Reason.RESOURCE_FAILED, Reason.SCRIPT_FAILED, Reason.RESTARTED)


class StartVerdict(NamedTuple):
    """The resource `name` has started, or has failed to with `cause`. It `began_at` this Unix time."""

    name: str
    cause: Cause | None = None
    began_at: float = 0.0


class _Start(NamedTuple):
    verdict: StartVerdict
    up_since_ns: int
    restarts: int = 0


class StartTracker:
    """The starts that are in progress. A failure overrules the success of the same start."""

    def __init__(self) -> None:
        self._starts: dict[str, _Start] = {}

    def observe(self, now: Now, event: model.Event, actions: Sequence[model.Action]) -> list[StartVerdict]:
        """Return the verdicts of the step in which `event` has led to `actions`."""
        verdicts = []
        failures = [each.cause for each in actions if isinstance(each, model.LogFailure)]
        if isinstance(event, model.Fault):
            self._on_failures(event.source, failures)
        elif isinstance(event, model.Restarting) and event.name in self._starts:
            self._on_poll(now, event)
        elif isinstance(event, model.Completed) and event.op is Op.START:
            name = event.resource.name
            self._on_failures(name, failures)
            if name in self._starts and not event.error:
                verdicts.append(StartVerdict(name))
                start = self._starts.pop(name)
                if event.resource.traits.is_systemd_unit:
                    self._starts[name] = start._replace(up_since_ns=now.ns)
        for call in actions:
            if isinstance(call, Call) and call.resource.traits.is_workload:
                verdicts += self._on_call(now, call)
        return verdicts

    def _on_failures(self, name: str, causes: Sequence[Cause]) -> None:
        for cause in causes if name in self._starts else ():
            # A kill is more likely a test of the failover than a fault of the host.
            if cause.reason in _FAILURES and not cause.was_killed and cause not in NOT_PROMOTED:
                start = self._starts[name]
                self._starts[name] = start._replace(verdict=start.verdict._replace(cause=cause))

    def _on_poll(self, now: Now, poll: model.Restarting) -> None:
        start = self._starts[poll.name]
        if poll.in_progress or poll.restarts != start.restarts:
            self._starts[poll.name] = start._replace(up_since_ns=now.ns, restarts=poll.restarts)
        elif now.ns - start.up_since_ns >= STARTUP_NS:
            del self._starts[poll.name]

    def _on_call(self, now: Now, call: Call) -> Iterator[StartVerdict]:
        name = call.resource.name
        if call.op is Op.START:
            self._starts[name] = _Start(StartVerdict(name, None, now.unix_time), now.ns)
        elif call.op in (Op.STOP, Op.DETACH) and name in self._starts:
            verdict = self._starts.pop(name).verdict
            # A restart is tolerated, unless it has caused this stop or the failure of an addition.
            is_the_cause = call.cause in (verdict.cause, Cause(Reason.RECONFIGURED))
            if verdict.cause and (verdict.cause.reason is not Reason.RESTARTED or is_the_cause):
                yield verdict
