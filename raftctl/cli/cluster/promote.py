"""`promote`: choose the database that becomes the primary, after seeing what it lacks (P10)."""

from __future__ import annotations

import argparse

from raftctl import actions, client
from raftctl.actions import LeaderReply, PromoteRequest, StatusRequest, TransferRequest
from raftctl.cli import output
from raftctl.failover.database.rules import DatabaseRole
from raftctl.failover.model import State
from raftctl.observe import databases, summary
from raftctl.observe.report import MemberRow, StatusReply, find_member
from raftctl.util.exit_status import DONE


def run(options: argparse.Namespace) -> int:
    daemon = client.find_any(options)
    status = daemon.call(actions.STATUS, StatusRequest(), options.timeout)
    row = find_member(status.members, options.name)
    is_chosen = row and row.database and _is_active(row)
    if row and is_chosen and row.resources.state in (State.RUNNING, State.UNMANAGED):
        reply = LeaderReply(row.address)
    elif is_chosen:  # this only waits until its resources have started
        reply = daemon.call(actions.TRANSFER, TransferRequest(options.name), options.timeout)
    else:
        request = PromoteRequest(options.name, _confirm(status, options))
        reply = daemon.call(actions.PROMOTE, request, options.timeout)
    output.show(reply, f"{status.name(reply.leader)} is the primary", as_json=options.json)
    return DONE


def _is_active(row: MemberRow) -> bool:
    return row.report is not None and summary.has_taken_over(row)


def _confirm(status: StatusReply, options: argparse.Namespace) -> str:
    """Return the offer that the operator accepts, or "" to have the leader say why there is no choice."""
    row = find_member(status.members, options.name)
    if not (row and row.database and status.replication) or row.database.role is DatabaseRole.DOWN:
        return ""
    if status.pause or (any(map(_is_active, status.members)) and not row.database.is_restored):
        return ""
    for label, text in summary.database_notes(status.members):
        output.report(f"{label}: {text}")
    warning = databases.describe_loss(row.name, row.database, status.members, status.replication)
    if options.yes:
        output.report(warning)
    output.confirm(warning, options.name, is_given=options.yes)
    return row.database.offer
