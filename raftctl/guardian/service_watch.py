"""Checks that the systemd units of the key `services` are active while this node leads, and only then.

systemd restarts a unit according to the unit's settings. If systemd has given up, or somebody has stopped the
unit, the finished `leader` hook counts as failed, and another host takes over (P5.5). A unit that is active
although no `leader` hook has started it is listed by `status`, and left alone. A host without one of the
units is not fit to lead. Each poll runs in a process, as systemd may hang; a poll without an answer changes
nothing.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence

from raftctl import ipc
from raftctl.base.quantities import SECOND
from raftctl.config.keys import NodeConfig
from raftctl.guardian.event_loop import Timer
from raftctl.guardian.hook_environment import passed_environment
from raftctl.guardian.hook_process import HookProcess, Outcome
from raftctl.guardian.node_hooks import LeaderHooks
from raftctl.guardian.node_reports import NodeContext
from raftctl.guardian.start_and_stop_services import SHOW, read_states

_EVERY_NS, _ELSEWHERE_EVERY_NS = 5 * SECOND, 60 * SECOND
# A unit that somebody restarts is inactive for a moment, so an ended unit is polled a second time.
_AGAIN_NS = SECOND
_LIMIT_NS = 4 * SECOND
# A unit that keeps restarting, or never finishes stopping, counts as ended after this time. systemd gives a
# unit 90 s to start, and as much to stop.
_LONG_NS = 200 * SECOND
# LoadState= of systemd → why a unit can't start.
_LACKS = {"not-found": "is not installed", "masked": "is masked"}
_BY_SHELL = ("/bin/sh", "-c", 'exec "$0" "$@"')


class ServiceWatch:
    """Polls the units of one node, for the guardian's thread."""

    process_type = HookProcess

    def __init__(self, context: NodeContext, node: NodeConfig, hooks: LeaderHooks) -> None:
        """`hooks`: the node's first queue, which knows which units should be active."""
        self._loop, self._log, self._reports, self._hooks = context.loop, context.log, context.reports, hooks
        self._process: HookProcess | None = None
        self._timer = Timer()
        self._elsewhere_at = 0          # when to poll next while no unit should be active
        self._away: dict[str, int] = {}         # unit that should be active → since when it is not
        self._has_ended = False         # whether the last poll found that such a unit has ended
        self._misplaced: dict[str, list[str]] = {"active": [], "enabled": []}
        context.reports.add(ipc.SERVICES, lambda: self._misplaced)
        self.reload(node)

    def reload(self, node: NodeConfig) -> None:
        """Poll the units of `node` from now on."""
        self._configured = node.services
        self._tell({"active": [], "enabled": []})
        # Poll at once: `svcrestart` asks whether this host is as fit to lead as before.
        self._elsewhere_at = 0
        self._look_after(0)

    def _look_after(self, span_ns: int) -> None:
        self._timer.cancel()
        self._timer = self._loop.after(span_ns, self._look)

    def _look(self) -> None:
        self._look_after(_EVERY_NS)
        expected = self._hooks.active_units
        if expected is None or self._process or not (expected or self._configured):
            return
        if not expected and self._loop.now() < self._elsewhere_at:
            return
        self._elsewhere_at = self._loop.now() + _ELSEWHERE_EVERY_NS
        units, lines = expected or self._configured, []
        self._process = self.process_type(self._loop, lines.append,
                                          lambda outcome: self._judge(units, lines, expected, outcome))
        self._process.start((*_BY_SHELL, *SHOW, *units), passed_environment(os.environ), {}, _LIMIT_NS)

    def _judge(self, units: tuple[str, ...], lines: Sequence[str], expected: tuple[str, ...],
               outcome: Outcome) -> None:
        """Handle systemd's answer about `units`. `expected`: the units that had to be active at the poll."""
        process, self._process = self._process, None
        if process.output:
            process.output.close()
        try:
            states = read_states(units, "\n".join(lines))
        except ValueError:
            self._log.log(logging.DEBUG if process.pid else logging.WARNING,
                          "systemd does not say whether the services are active: %s", outcome.full_text)
            return
        if self._hooks.active_units != expected:
            return
        self._tell({"active": [unit for unit, state in states.items() if state.is_active and not expected],
                    "enabled": [unit for unit, state in states.items() if state.starts_at_boot]})
        lacking = ", ".join(f"{unit} {_LACKS.get(state.load, 'can not be loaded')} here"
                            for unit, state in states.items() if state.load != "loaded")
        self._hooks.units_lack(lacking)
        if lacking:
            self._elsewhere_at = self._loop.now() + _EVERY_NS
        now = self._loop.now()
        self._away = {unit: self._away.get(unit, now) for unit, state in states.items()
                      if expected and not state.is_active}
        ended = ", ".join(f"{unit} is {states[unit].active}" for unit, since in self._away.items()
                          if states[unit].has_ended or now - since >= _LONG_NS)
        if ended and self._has_ended:
            self._log.error("[Event: leader] failed: a service is no longer active: %s", ended)
            self._hooks.units_ended(ended)
        elif ended:
            self._look_after(_AGAIN_NS)
        self._has_ended = bool(ended) and not self._has_ended

    def _tell(self, misplaced: dict[str, list[str]]) -> None:
        if misplaced != self._misplaced:
            self._misplaced = misplaced
            self._reports.send_soon(ipc.SERVICES)

    def reap(self) -> None:
        """After SIGCHLD: handle the answer, if the poll has ended."""
        if self._process:
            self._process.reap()

    def close(self) -> None:
        """Abandon a running poll, because the guardian ends."""
        if self._process:
            self._process.abandon()
