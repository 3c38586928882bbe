"""What `apply` and `svcrestart` must say or refuse when an edit adds or removes "replication".

The key takes effect at a restart, and no database is promoted until every server has it. So the standbys go
first: a server without the key would get the VIP and the units beside whatever its database holds.
"""

from __future__ import annotations

from raftctl.config.pending import PendingChanges
from raftctl.config.schema import NodeConfig
from raftctl.failover.database.findings import find_loss
from raftctl.failover.model import DATABASE, State
from raftctl.observe.problems import join_names
from raftctl.observe.report import MemberRow, StatusReply
from raftctl.util.errors import UsageError


def has_key(row: MemberRow) -> bool:
    return bool(row.report and row.report.configured and DATABASE in row.report.configured.services)


def find_obstacle(status: StatusReply) -> str:
    """Return why the host of `status`, whose file has the key, must not restart yet; or ""."""
    own = status.own_row
    if own is None or has_key(own) or status.resources.state is not State.RUNNING:
        return ""
    servers = (row for row in status.members if row != own and not row.is_witness)
    names = join_names(row.name for row in servers if not has_key(row))
    return names and (
        f'{own.name} runs the resources, so it must be the last server to get "replication"; first apply '
        f"the file on {names}, then repeat this command"
    )


def refuse_loss(edited: NodeConfig, changes: PendingChanges, status: StatusReply) -> None:
    """Raise `UsageError` if the restart for an edit would cost the primary what no replica has."""
    own = status.own_row
    if not (own and own.database and changes.restart) or (edited.priority and not edited.replication):
        return
    if loss := find_loss(own.database.findings, accepted=edited.accepted_losses):
        raise UsageError(f"the edit needs a restart, but {loss.describe()}", hint=loss.hint)


def describe(edited: NodeConfig, changes: PendingChanges, status: StatusReply) -> str:
    """Return what the operator must know before the restart, or ""."""
    own = status.own_row
    is_edited = DATABASE in changes.restart and edited.priority
    if not is_edited or own is None or (edited.replication and has_key(own)):
        return ""
    if not edited.replication:
        return (
            'warning: without "replication", the database is demoted when the resources next stop, and stays '
            "read-only until you make one copy writable; use the host that was the primary last"
        )
    if status.resources.state is not State.RUNNING:
        return f'{own.name} cannot take over until every server has "replication"'
    return find_obstacle(status) or (
        "the resources start again on the server whose database has all the data; if that is not certain, "
        "they stay down until you run: raftctl promote NAME"
    )
