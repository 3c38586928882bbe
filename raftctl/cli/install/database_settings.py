"""Puts the settings of this host's database into effect, for `apply` and for `deploy`.

A replica restarts, and is then waited for. A primary switches over first. The agent's steps are in
`postgres/reconfiguration.py`.
"""

from __future__ import annotations

import time
from typing import Callable

from raftctl import actions
from raftctl.actions import StatusRequest, TransferRequest
from raftctl.cli.commands import REPLY_S
from raftctl.cli.waiting import poll
from raftctl.client import Daemon
from raftctl.config.schema import NodeConfig
from raftctl.failover.database.agent_protocol import SettingsPlan
from raftctl.failover.database.findings import find_loss
from raftctl.failover.database.rules import DatabaseRole
from raftctl.observe.problems import join_names
from raftctl.observe.report import StatusReply
from raftctl.observe.restart_recovery import can_take_over
from raftctl.resources.database import builtin
from raftctl.util.errors import TimedOut, UsageError

# For a replica to catch up and become synchronous, unless it is copying.
_RECOVERY_S = 60.0
_COPY_S = 3600.0
# A status can be this much older than the database's state.
_POLL_S = 1.1


def _find_obstacle(plan: SettingsPlan, node: NodeConfig, status: StatusReply | None) -> str:
    if status and status.pause:
        return "the cluster is paused; first run: raftctl resume"
    own = status.own_row if status else None
    if not plan.is_primary:
        return ""
    if not (status and own and own.database):
        return "raftctl does not manage the primary now; first start it"
    if loss := find_loss(own.database.findings, accepted=node.accepted_losses):
        return f"{loss.describe()}; {loss.hint}"
    others = (row for row in status.members if row != own and row.database)
    has_successor = any(can_take_over(row) for row in others)
    return "" if has_successor else "no replica can take over; see: raftctl status"


def plan(node: NodeConfig, status: StatusReply | None) -> SettingsPlan:
    """Return what `apply` would do. Raises `UsageError` for a mistake, or an edit that cannot take effect.

    A restart that was due before has to wait, if it is not possible now.
    """
    found = builtin.review_settings(node)
    obstacle = _find_obstacle(found, node, status) if found.restarts else ""
    if obstacle and found.is_restart_new:
        raise UsageError(f"a restart is needed for {join_names(list(found.restarts))}, but {obstacle}")
    return found._replace(restarts={}) if obstacle else found


def describe(found: SettingsPlan) -> str:
    """Return the words that follow "would"."""
    if not found.restarts:
        return "reload the database's settings"
    first = "switch over, and then " if found.is_primary else ""
    return f"{first}restart the database for {join_names(list(found.restarts))}"


def apply(node: NodeConfig, found: SettingsPlan, daemon: Daemon | None) -> None:
    """Raises `RaftctlError`."""

    def read_status() -> StatusReply | None:
        return daemon and daemon.call(actions.STATUS, StatusRequest(), REPLY_S)

    if found.restarts and found.is_primary and daemon:
        stop_ms = max(
            row.resources.stop_limit_ms
            for row in daemon.call(actions.STATUS, StatusRequest(), REPLY_S).members
        )
        builtin.hand_over(node)
        daemon.call(actions.TRANSFER, TransferRequest(), _RECOVERY_S + stop_ms / 1000)
        _await_replica(read_status)  # it can lower a limit only once it has followed its successor
    was_fit = _is_fit(read_status()) if found.restarts else False
    builtin.configure(node, found.restarts)
    if found.restarts and not _await_replica(read_status) and was_fit:
        raise TimedOut(
            "the database has restarted, but is not a fit replica again", hint="see: raftctl status"
        )


def _is_fit(status: StatusReply | None) -> bool:
    """Without a daemon or a primary, there is nothing to wait for."""
    if not (status and status.replication and status.replication.serving):
        return True
    database = status.own_row and status.own_row.database
    return bool(database and database.role is DatabaseRole.REPLICA and not database.unfit)


def _await_replica(read_status: Callable[[], StatusReply | None]) -> bool:
    """Return whether the database is fit, which includes being synchronous if commits are to wait for it."""
    busy_s = time.monotonic()

    def is_over(status: StatusReply | None) -> bool:
        nonlocal busy_s
        database = status and status.own_row and status.own_row.database
        busy_s = time.monotonic() if database and database.activity_ms and not database.error else busy_s
        is_fresh = time.monotonic() > busy_s + _POLL_S
        return (is_fresh and _is_fit(status)) or time.monotonic() > busy_s + _RECOVERY_S

    return _is_fit(poll(read_status, is_over, time.monotonic() + _COPY_S))
