"""`rebuild`: make a replica copy the primary afresh, and show its progress (P10)."""

from __future__ import annotations

import argparse
import time

from raftctl import actions, client
from raftctl.actions import RebuildRequest, StatusRequest
from raftctl.cli import output
from raftctl.cli.commands import REPLY_S
from raftctl.cli.waiting import poll
from raftctl.failover.database.rules import DatabaseActivity, Verb, VerbError
from raftctl.observe import databases
from raftctl.observe.report import DatabaseRow, find_member
from raftctl.util.errors import RaftctlError, TimedOut
from raftctl.util.exit_status import DONE

_NEWS_S = 3.0
_COPYING = (Verb.SAVE.value, Verb.FOLLOW.value)
_GOES_ON = "raftctl keeps trying; see: raftctl status"


def run(options: argparse.Namespace) -> int:
    daemon = client.find_any(options)
    name = options.name
    shown = ""

    def read() -> DatabaseRow:
        row = find_member(daemon.call(actions.STATUS, StatusRequest(), REPLY_S).members, name)
        return row.database if row and row.database else DatabaseRow(is_rebuilding=True)

    def is_over(database: DatabaseRow) -> bool:
        nonlocal shown
        if database.last_line and database.last_line != shown:
            shown = database.last_line
            output.report(f"{name}: {database.activity.value}: {shown}")
        verb = VerbError.decode(database.error or "").verb
        if database.is_rebuilding and database.activity is DatabaseActivity.NONE and verb in _COPYING:
            raise RaftctlError(f"{name}: {database.error}", hint=_GOES_ON)
        return not (database.is_rebuilding or database.unfit)

    before = read()
    daemon.call(actions.REBUILD, RebuildRequest(name), REPLY_S)
    # The news takes a moment to reach this node. A small copy may be over by then.
    poll(read, lambda database: database.is_rebuilding, time.monotonic() + _NEWS_S)
    after = poll(read, is_over, time.monotonic() + options.timeout)
    for path in (each for each in after.saved if each not in before.saved):
        output.report(f"{name}: writes that the primary may lack are saved in {path}")
    if after.is_rebuilding or after.unfit:
        raise TimedOut(f"the database on {name} is not a fit replica yet", hint=_GOES_ON)
    output.show(after, f"{name}: {databases.describe(after)}", as_json=options.json)
    return DONE
