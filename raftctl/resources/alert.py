"""Runs the `alert` command of one node. `failover/notify/alerts.py` decides when, and with what report.

The supervisor asks its node for observations, and keeps the state, so that it outlives a node process.
Resources, hooks and the shutdown never wait for the command.
"""

from __future__ import annotations

import os

from raftctl import ipc
from raftctl.failover.notify.alerts import Alerts, StatusObservation
from raftctl.failover.notify.event_names import ALERT
from raftctl.resources.context import NodeContext
from raftctl.resources.environment import alert_environment, indent_tildes
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.process import HookRunner, Outcome
from raftctl.util.event_loop import Timer


class AlertCommand:
    """Sends one report at a time; changes in the meantime go into the next. Runs on the event loop."""

    def __init__(self, context: NodeContext, lease: LeaseWatch) -> None:
        self._context = context
        self._loop = context.loop
        self._reports = context.reports
        self._lease = lease
        self._had_command = bool(context.config.alert)  # for the next reload to compare with
        self.runner = HookRunner(context, ALERT, self._finished)
        self._alerts = Alerts()
        self._is_sending = False
        self._poll_timer = Timer()
        self._reports.add(ipc.AlertPoll, lambda: ipc.AlertPoll() if context.config.alert else None)
        self._reports.publish(ipc.AlertStatus())

    def reload(self) -> None:
        """Use the configured command from now on, and clear its failure."""
        if not self._had_command:
            self._alerts = Alerts(self._lease.facts.term if self._lease.is_leader else 0)
        self._had_command = bool(self._context.config.alert)
        self._alerts.reset_backoff()
        self._reports.publish(ipc.AlertStatus())
        self.poll()

    def poll(self) -> None:
        """Ask the node for an observation, now and periodically. Does nothing without a command."""
        self._poll_timer.cancel()
        if self._context.config.alert:
            self._reports.send(ipc.AlertPoll)
            self._poll_timer = self._loop.after(self._alerts.poll_ns, self.poll)

    def observe(self, seen: StatusObservation) -> None:
        """Handle the node's reply to a poll."""
        config = self._context.config
        if not config.alert:
            return  # removed by a reload
        poll_ns = self._alerts.poll_ns
        self._alerts.observe(seen, self._loop.now())
        message = None if self._is_sending else self._alerts.take(self._loop.now())
        if message:
            self._is_sending = True
            environment = alert_environment(os.environ, str(config.address), config.path, message)
            report = indent_tildes(message.text)
            self.runner.start(ALERT, config.alert, environment, report, message.summary)
        if self._alerts.poll_ns < poll_ns:
            self.poll()

    def _finished(self, outcome: Outcome) -> None:
        self._is_sending = False
        self._alerts.finish(self._loop.now(), succeeded=outcome.succeeded)
        if outcome.succeeded:
            self._reports.publish(ipc.AlertStatus())
            return
        self.runner.count_failure()
        if self._alerts.is_failing:
            self._context.log.error("[Event: %s] the command keeps failing; retrying in a minute", ALERT)
            # The output is left out, because it may repeat the arguments, which may hold a token.
            self._reports.publish(ipc.AlertStatus(outcome._replace(line="").as_result(ALERT)))

    def close(self) -> None:
        """Kill the command, because the supervisor is exiting."""
        self._poll_timer.cancel()
        self.runner.close()
