"""The part of `emergency start` and `emergency stop` that runs the `replication` agent (P6.14, P10)."""

from __future__ import annotations

import os

from raftctl.config.schema import NodeConfig
from raftctl.failover.database.rules import EMPTY, DatabaseRole, DataPosition, Verb, parse_position
from raftctl.failover.database.scheduler import VerbRun
from raftctl.failover.model import Resource
from raftctl.failover.notify.events import Facts
from raftctl.resources.database import local_data
from raftctl.resources.database.driver import prepare_verb
from raftctl.resources.process import Outcome, run_to_end
from raftctl.util.errors import RaftctlError, not_none


def require_data(node: NodeConfig, database: Resource) -> None:
    """Raise `RaftctlError` if the database has nothing to serve."""
    position, outcome = _position(node, database)
    if position.role is DatabaseRole.DOWN:
        raise RaftctlError(f"the database does not answer (position: {outcome.full_text}); start it first")
    if position.history == EMPTY:
        raise RaftctlError("this host's database is empty; use a host that has the data")


def promote(node: NodeConfig, database: Resource) -> None:
    """Mark the database, so that its writes are not discarded, and promote it. Raises `RaftctlError`."""
    if error := local_data.write(node.data_dir, local_data.read(node.data_dir).after_emergency()):
        raise RaftctlError(error)
    outcome = _run(node, database, VerbRun(Verb.PROMOTE, f"emergency{os.urandom(8).hex()}"))
    if not outcome.succeeded:
        raise RaftctlError(f"promote: {outcome.full_text}")
    if _position(node, database)[0].role is not DatabaseRole.PRIMARY:
        raise RaftctlError("the database is not a primary after promote")


def was_emergency_primary(node: NodeConfig) -> bool:
    return local_data.read(node.data_dir).was_emergency_primary


def unmark(node: NodeConfig) -> str:
    """Keep the cluster from preferring a database that has not served. Return an error message, or ""."""
    if not was_emergency_primary(node):
        return ""
    return local_data.write(
        node.data_dir, local_data.read(node.data_dir)._replace(was_emergency_primary=False)
    )


def demote(node: NodeConfig, database: Resource) -> str:
    """Demote the database. Return an error message, or ""."""
    outcome = _run(node, database, VerbRun(Verb.DEMOTE, is_planned=True))
    if not outcome.succeeded:
        return f"demote: {outcome.full_text}"
    is_primary = _position(node, database)[0].role is DatabaseRole.PRIMARY
    return "the database is still a primary after demote" if is_primary else ""


def _position(node: NodeConfig, database: Resource) -> tuple[DataPosition, Outcome]:
    outcome = _run(node, database, VerbRun(Verb.POSITION))
    return parse_position(outcome.line if outcome.succeeded else "")[0], outcome


def _run(node: NodeConfig, database: Resource, run: VerbRun) -> Outcome:
    return run_to_end(*prepare_verb(node, not_none(database.start), Facts(), run))
