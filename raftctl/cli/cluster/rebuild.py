"""`rebuild`: make a replica copy the primary afresh, and show its progress (P10)."""

from __future__ import annotations

import argparse
import time

from raftctl import actions, client
from raftctl.actions import RebuildRequest, StatusRequest
from raftctl.cli import output
from raftctl.cli.commands import REPLY_S
from raftctl.cli.waiting import poll
from raftctl.failover.database.rules import UnfitReason, Verb, VerbError
from raftctl.observe import databases
from raftctl.observe.report import DatabaseRow, find_member
from raftctl.util.errors import RaftctlError, TimedOut
from raftctl.util.exit_status import DONE

_NEWS_S = 5.0  # for the request to show in the status


def _find_failure(database: DatabaseRow) -> str:
    error = database.error or ""
    return error if VerbError.decode(error).verb in (Verb.SAVE.value, Verb.FOLLOW.value) else ""


def run(options: argparse.Namespace) -> int:
    daemon = client.find_any(options)
    name = options.name
    shown = ""

    def read() -> DatabaseRow:
        row = find_member(daemon.call(actions.STATUS, StatusRequest(), REPLY_S).members, name)
        # A host that reboots resumes its rebuild.
        return row.database if row and row.database else DatabaseRow(is_rebuilding=True)

    def is_rebuilt(database: DatabaseRow) -> bool:
        return database.rebuilt_at not in (None, before.rebuilt_at)

    def has_begun(database: DatabaseRow) -> bool:
        has_failed = _find_failure(database) not in ("", _find_failure(before))
        return database.is_rebuilding or is_rebuilt(database) or has_failed

    def is_over(database: DatabaseRow) -> bool:
        nonlocal shown
        # It is only natural that commits do not wait for it meanwhile.
        unfit = None if database.unfit is UnfitReason.NOT_SYNCED else database.unfit
        line = database.last_line or (unfit and f"the database {unfit.describe()}")
        if line and line != shown:
            output.report(f"{name}: {(shown := line)}")
        return not (database.is_rebuilding or (is_rebuilt(database) and database.unfit))

    before = read()
    daemon.call(actions.REBUILD, RebuildRequest(name), REPLY_S)
    poll(read, has_begun, time.monotonic() + _NEWS_S)
    after = poll(read, is_over, time.monotonic() + options.timeout)
    for path in (each for each in after.saved if each not in before.saved):
        output.report(f"{name}: writes that the primary may lack are saved in {path}")
    if not (after.is_rebuilding or is_rebuilt(after)):
        why = _find_failure(after) or "it has been promoted, or raftctl has restarted"
        raise RaftctlError(f"the database on {name} is not rebuilt: {why}", hint="see: raftctl status")
    if after.is_rebuilding or after.unfit:
        raise TimedOut(
            f"the database on {name} is not a fit replica yet",
            hint="the rebuild goes on; see: raftctl status",
        )
    output.show(after, f"{name}: {databases.describe(after)}", as_json=options.json)
    return DONE
