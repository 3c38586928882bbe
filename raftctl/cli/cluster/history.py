"""`history`: show leader changes and other events as one node saw them. Also works without a daemon."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from typing import Callable

from raftctl import actions, client
from raftctl.actions import HistoryRequest
from raftctl.cli import output
from raftctl.cli.cluster import names
from raftctl.failover.history_entry import BY_SUPERVISOR, HistoryEntry
from raftctl.net.protocol import DEFAULT_ENTRIES
from raftctl.storage import history_file
from raftctl.util import clock, codec
from raftctl.util.errors import Unreachable
from raftctl.util.exit_status import DONE
from raftctl.util.fs import reason

_HEADINGS = ("TIME", "TERM", "LEADER", "EVENT", "CAUSE")


def run(options: argparse.Namespace) -> int:
    """Print the newest entries, oldest first."""
    entries = find(options, options.limit or DEFAULT_ENTRIES)
    if options.json:
        output.show_json({"entries": codec.encode(entries)})
    elif entries:
        output.line("\n".join(describe(entries, names.look_up(client.find_any(options), options))))
    return DONE


def find(options: argparse.Namespace, limit: int) -> Sequence[HistoryEntry]:
    """Return the newest `limit` entries from the daemon, or from its history file if it is down."""
    try:
        return request(options, limit)
    except Unreachable as unreachable:
        if len(client.find_all(options)) > 1:
            raise  # each node has its own file, so --node is required
        path = os.path.join(client.locate_daemon(options).data_dir, "history")
        try:
            entries = history_file.read(path, limit)
        except OSError as error:
            output.report(f"{path}: {reason(error)}")
            raise unreachable from None
        if not entries:
            raise
        output.report(f"the daemon is not responding; showing {path}")
        return entries


def request(options: argparse.Namespace, limit: int) -> Sequence[HistoryEntry]:
    """Return the newest `limit` entries from the daemon."""
    return client.find_any(options).call(actions.HISTORY, HistoryRequest(limit), options.timeout).entries


def describe(entries: Sequence[HistoryEntry], name: Callable[[str], str]) -> list[str]:
    """Format the entries as the lines of a table. `name(address)` returns a host's name."""
    return output.columns([_HEADINGS, *(_row(entry, name) for entry in entries)])


def _row(entry: HistoryEntry, name: Callable[[str], str]) -> tuple[str, ...]:
    cause = entry.cause
    if entry.by and entry.by != BY_SUPERVISOR:
        cause += f", by {entry.by}"
    if entry.time_unknown:
        cause += " (happened earlier; the time is unknown)"
    if entry.dropped:
        cause += f" ({entry.dropped} earlier entries were dropped)"
    leader = name(entry.leader) if entry.leader else "-"
    cells = clock.readable(entry.time), entry.term, leader, entry.event.value, cause
    return tuple(output.escape(str(cell)) for cell in cells)
