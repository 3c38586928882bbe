"""Prepares this host's database for a built-in agent, and releases it once "replication" is removed.

Removing the key leaves one database writable, so the order matters. The other servers go first: each is
drained, and its copy is stopped. The last primary goes last, and is neither demoted nor restarted.
"""

from __future__ import annotations

import functools

from raftctl.agent.files import read_bytes
from raftctl.cli import output
from raftctl.cli.install import database_edit
from raftctl.cli.install.systemd_host import HostStep
from raftctl.config import builtin_agents
from raftctl.config.pending import PendingChanges
from raftctl.config.schema import NodeConfig
from raftctl.failover.database.agent_protocol import Farewell
from raftctl.failover.database.rules import AgentKind
from raftctl.failover.model import DATABASE
from raftctl.observe.problems import join_names
from raftctl.observe.report import StatusReply
from raftctl.resources.database import builtin, local_data
from raftctl.util.errors import RaftctlError, UsageError

_OUTCOMES = {
    Farewell.KEEP: "the database {} writable here, and wait for no replica",
    Farewell.STOP: "the database {} stopped here, because this copy gets no more writes; the host is drained",
    Farewell.AS_BEFORE: "the database {} as it was before replication",
}


def plan(node: NodeConfig, status: StatusReply | None = None) -> HostStep | None:
    """Return what the file calls for, apart from `is_removed`. Needs root; raises `RaftctlError`."""
    if is_abandoned(node) and not (status and is_running_builtin(status)):
        return HostStep((describe(Farewell.AS_BEFORE),), functools.partial(release, node, Farewell.AS_BEFORE))
    if not node.agent_layout:
        return None
    found = builtin.examine(node)

    def prepare() -> None:
        if not found.is_prepared:
            output.report(f"preparing {found.name} for replication, which restarts it")
        builtin.prepare(node)
        output.line(f"{'updated' if found.is_prepared else 'prepared'} {found.name}")

    if not found.is_prepared:
        return HostStep((f"would prepare {found.name} for replication, and restart it",), prepare)
    preview = (*(f"would write {path}" for path in found.writes), f"would reload {found.name}")
    return HostStep(preview, prepare) if found.writes else None


def has_followed(node: NodeConfig) -> bool:
    """Return True if this host has ever had a primary, or been one."""
    data = local_data.read(node.data_dir)
    return bool(data.follows or data.saved_for or data.is_diverged)


def is_abandoned(node: NodeConfig) -> bool:
    """Return True if this service has prepared the database for a key that it has lost again, unused."""
    layout = (
        None if node.replication or not node.priority else builtin_agents.find_prepared(node.service_name)
    )
    return bool(layout and not (read_bytes(layout.RECIPE_AGENT) or has_followed(node)))


def is_running_builtin(status: StatusReply) -> bool:
    own = status.own_row
    return bool(own and own.database and own.database.agent is AgentKind.BUILTIN)


def is_removed(edited: NodeConfig, status: StatusReply) -> bool:
    """Return True if the daemon runs a built-in agent that this server's file no longer has."""
    return bool(
        edited.priority and not edited.replication and is_running_builtin(status) and builtin.find_installed()
    )


def choose_farewell(status: StatusReply) -> Farewell:
    """Return what becomes of this host's database. Raises `UsageError` if that is not certain."""
    summary = status.replication
    silent = [row.name for row in status.members if row.is_server and row.is_down]
    if silent or summary is None:
        raise UsageError(
            f'removing "replication" needs every server, but {join_names(silent) or "one"} is unreachable',
            hint="bring it back, or remove it from the cluster",
        )
    if status.pause:
        raise UsageError('"replication" cannot be removed in a pause', hint="run: raftctl resume")
    if not summary.has_had_primary:
        return Farewell.AS_BEFORE
    if summary.primary == status.state.address:
        return Farewell.KEEP
    if not summary.serving:
        raise UsageError(
            '"replication" cannot be removed while no database is the primary', hint="see: raftctl status"
        )
    return Farewell.STOP


def require_turn(status: StatusReply) -> Farewell:
    """Like `choose_farewell`, for the moment of the removal."""
    farewell = choose_farewell(status)
    others = [row.name for row in status.members if row != status.own_row and database_edit.has_key(row)]
    if farewell is Farewell.KEEP and others:
        raise UsageError(
            'this host has the primary, so it must be the last to lose "replication"',
            hint=f"first apply the file on {join_names(others)}, then repeat this command",
        )
    return farewell


def describe(farewell: Farewell, *, is_done: bool = False) -> str:
    text = _OUTCOMES[farewell]
    return text.format("stays").replace("wait for", "waits for") if is_done else text.format("would stay")


def release(node: NodeConfig, farewell: Farewell) -> None:
    builtin.release(node, farewell)
    output.line(describe(farewell, is_done=True))


def refuse_restart(node: NodeConfig, changes: PendingChanges, status: StatusReply) -> None:
    """Raise `RaftctlError` if only `apply` can do what a restart with the edited file needs."""
    is_unprepared = node.agent_layout and not node.agent_layout.read_site()
    if DATABASE in changes.restart and (is_unprepared or is_removed(node, status)):
        raise RaftctlError('the edit of "replication" also changes the database', hint="run: raftctl apply")
