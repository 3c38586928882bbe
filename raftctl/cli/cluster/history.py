"""`history`: show leader changes and other events as one node saw them. Also works without a daemon."""

from __future__ import annotations

import argparse
import os
import re
import time
from collections.abc import Sequence
from typing import Callable

from raftctl import actions, client
from raftctl.actions import HistoryRequest
from raftctl.cli import output
from raftctl.cli.cluster import names
from raftctl.failover.notify.history_entry import BY_SUPERVISOR, HistoryEntry
from raftctl.net.protocol import DEFAULT_ENTRIES, MAX_HISTORY_ENTRIES
from raftctl.observe.leaderships import read_time
from raftctl.storage import history_file
from raftctl.util import clock, codec, quantities
from raftctl.util.errors import Unreachable, UsageError
from raftctl.util.exit_status import DONE
from raftctl.util.fs import reason

_HEADINGS = ("TIME", "TERM", "LEADER", "EVENT", "CAUSE")
_DAYS = ("today", "yesterday")
_TIMESTAMP = re.compile(
    r"(\d{4}-\d\d-\d\d)?[T ]?(\d\d:\d\d(?::\d\d(?:\.\d{3})?)?)? ?(?:UTC|Z|([+-]\d\d:\d\d))?"
)


def run(options: argparse.Namespace) -> int:
    """Print the newest entries, oldest first, and say on standard error if older ones were left out."""
    since = clock.wall_text(parse_since(options.since, time.time())) if options.since else ""
    limit = options.limit or (MAX_HISTORY_ENTRIES if since else DEFAULT_ENTRIES)
    # Selecting here works alike for the file and for a daemon of any release.
    known = find(options, MAX_HISTORY_ENTRIES)
    matching = [entry for entry in known if entry.time >= since]
    entries = matching[-limit:]
    if options.json:
        output.show_json({"entries": codec.encode(entries)})
    elif entries:
        output.line("\n".join(describe(entries, names.look_up(client.find_any(options), options))))
    if len(matching) > limit:
        output.report(f"older entries were left out; use --since or a --limit above {limit} to see more")
    elif len(matching) == MAX_HISTORY_ENTRIES:
        output.report(
            f"only the newest {MAX_HISTORY_ENTRIES} entries can be shown; "
            'older ones are in the file "history" in the data directory'
        )
    elif since and not matching:
        output.report(f"no entries since {clock.readable(since)}")
    elif since and len(matching) == len(known):
        output.report(f"this node's history begins at {output.escape(clock.readable(known[0].time))}")
    return DONE


def parse_since(text: str, now_s: float) -> float:
    """Return the Unix time that the value of `--since` means at `now_s`; raise `UsageError` if there is none.

    Times are in UTC, like those in the output, unless they have an offset.
    """
    day_s = quantities.DAY // quantities.SECOND
    if text in _DAYS:
        return (now_s // day_s - _DAYS.index(text)) * day_s
    invalid = UsageError(
        f'--since "{text}" is not a time; use "12h", "yesterday", or a time in UTC such as "2026-12-01 22:00"'
    )
    if found := _TIMESTAMP.fullmatch(text):
        date, time_of_day, offset = found.groups()
        today = clock.wall_text(now_s)[:10]
        at_s = read_time(f"{date or today}T{time_of_day or '00:00'}{offset or 'Z'}")
        if at_s is None or at_s < 0 or not (date or time_of_day):
            raise invalid
        if at_s > now_s:
            raise UsageError(f'--since "{text}" is in the future; it is now {clock.readable_time(now_s)}')
        return at_s
    duration = text.removeprefix("-").removesuffix(" ago")
    if not duration[-1:].isalpha():  # a bare number would mean milliseconds
        raise invalid
    try:
        return now_s - quantities.parse_duration(duration) / quantities.SECOND
    except UsageError:
        raise invalid from None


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
    if entry.cause_time:
        cause += f", at {clock.readable(entry.cause_time)}"
    if entry.by and entry.by != BY_SUPERVISOR:
        cause += f", by {entry.by}"
    if entry.time_unknown:
        cause += " (happened earlier; the time is unknown)"
    if entry.dropped:
        cause += f" ({entry.dropped} earlier entries were dropped)"
    leader = name(entry.leader) if entry.leader else "-"
    return clock.readable(entry.time), str(entry.term), leader, entry.event.value, cause
