"""`inspect`: show a data directory without changing it, whether or not its node is running or can start.

Values are never shown because they may be secret. Keys are shown only with --log.
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Iterator, Sequence
from typing import Any

from raftctl import client
from raftctl.cli import output
from raftctl.cli.commands import reject_options
from raftctl.cli.data import backup
from raftctl.cluster.peers.admission import SeenPeers
from raftctl.kv import command_format, takeover_record
from raftctl.kv.format_level import decode_level
from raftctl.raft.configuration import decode
from raftctl.raft.messages import COMMAND, COMPARISON, CONFIGURATION, LEVEL, NOOP, ORIGIN, TAKEOVER, Entry
from raftctl.storage.disk_io import DataFileError
from raftctl.storage.reader import FileState, Survey, survey
from raftctl.util import clock, quantities
from raftctl.util.errors import REJOIN_HINT, Malformed
from raftctl.util.exit_status import DONE, NO

_KINDS = {
    NOOP: "noop",
    COMMAND: "command",
    CONFIGURATION: "configuration",
    TAKEOVER: "takeover",
    COMPARISON: "comparison",
    LEVEL: "level",
}
_OPERATIONS = {command_format.PUT: "put", command_format.DELETE: "delete"}


def run(options: argparse.Namespace) -> int:
    """Print the contents of the data directory; return NO if anything is damaged."""
    if options.dir is not None:
        reject_options(options, ["node"], "inspect DIR", "DIR already selects the node")
    path = client.locate_daemon(options).data_dir if options.dir is None else options.dir
    if options.dir is not None and (os.path.isfile(path) or backup.is_stream(path)):
        return backup.inspect(options)
    found = _check_member_records(survey(path))
    for line in _lines(found, with_log=options.log, as_json=options.json):
        output.line(line)
    return NO if found.damage else DONE


def _lines(found: Survey, *, with_log: bool, as_json: bool) -> Iterator[str]:
    """Yield the output line by line, because the full text is many times larger than the log."""
    entries = found.log.entries if with_log else []
    last = found.log.last
    if as_json:
        text = output.json_text(_to_json(found))
        yield text[:-1] + ', "entries": [' if with_log else text
        for entry in entries:
            yield output.json_text(_describe_entry(entry)[0]) + ("," if entry.index < last.index else "")
        if with_log:
            yield "]}"
        return
    yield from describe(found)
    if entries:
        index = max(len(str(last.index)), 5)
        term = max(len(str(last.term)), 4)
        row = f"{{:<{index}}}  {{:<{term}}}  {{:13}}  {{:<6}}  {{}}"
        yield from ("", row.format("INDEX", "TERM", "KIND", "BYTES", "DETAILS"))
        for entry in entries:
            fields, text = _describe_entry(entry)
            yield row.format(entry.index, entry.term, fields["kind"], fields["size"], text).rstrip()


def _check_member_records(found: Survey) -> Survey:
    """Add any damage in the node's records of other members (P7), which `storage` does not decode."""
    try:
        SeenPeers(found.log.seen_peers)
    except Malformed as error:
        fault = DataFileError(os.path.join(found.path, "log"), str(error), REJOIN_HINT)
        return found._replace(damage=(*found.damage, fault))
    return found


# --- JSON output


def _to_json(found: Survey) -> dict[str, Any]:
    """Return the JSON object, without the log entries. A field is None if it is absent or unknown."""
    identity = found.identity
    hard = found.log.hard_state
    members = found.members and {
        "index": found.members.entry_index,
        "committed": found.members.is_committed,
        "clusterId": found.members.value.cluster_id,
        "members": [member._asdict() for member in found.members.value.members],
    }
    return {
        "path": found.path,
        "intact": not found.damage,
        "identity": identity
        and {
            "clusterId": identity.cluster_id or None,
            "instance": identity.instance,
            "incarnation": identity.incarnation,
            "bootId": identity.boot_id,
        },
        "beingRemoved": found.is_being_removed,
        "lock": found.holder._asdict(),
        "hardState": {
            "term": hard.term,
            "vote": hard.vote,
            "stickyMs": hard.sticky_ns / quantities.MILLISECOND,
            "removed": None if hard.removed == ORIGIN else hard.removed._asdict(),
        },
        "configuration": members,
        "log": {
            "after": found.log.base._asdict(),
            "last": found.log.last._asdict(),
            "committed": found.committed,
        },
        "segments": [{**segment._asdict(), "state": segment.state.value} for segment in found.segments],
        "snapshots": [
            {
                "name": item.name,
                "state": item.state.value,
                "size": item.size,
                "term": item.mark.position.term if item.mark else None,
                "index": item.mark.position.index if item.mark else None,
                "storeSize": item.mark.size if item.mark else None,
            }
            for item in found.snapshots
        ],
        "damage": [
            {"file": fault.path, "offset": fault.offset, "problem": fault.problem, "hint": fault.hint}
            for fault in found.damage
        ],
    }


def _describe_entry(entry: Entry) -> tuple[dict[str, Any], str]:
    """Return an entry's JSON fields (`size` is in bytes) and a one-line description."""
    try:
        more, text = _describe_body(entry)
    except Malformed as error:
        more = {"problem": str(error)}
        text = str(error)
    return {**entry.position._asdict(), "kind": _KINDS[entry.kind], "size": len(entry.body), **more}, text


def _describe_body(entry: Entry) -> tuple[dict[str, Any], str]:
    if entry.kind == COMMAND:
        found = command_format.decode(entry.body)
        operation = _OPERATIONS[found.operation]
        key = found.key.decode()
        size = len(found.value)
        text = f"{operation} {_quoted(key)}"
        if operation == "put":
            text += f", value of {size} byte{'' if size == 1 else 's'}"
        if found.if_revision is not None:
            text += f", if its revision is {found.if_revision}"
        return {"operation": operation, "key": key, "valueSize": size, "ifRevision": found.if_revision}, text
    if entry.kind == TAKEOVER:
        return _describe_takeover(takeover_record.decode(entry.index, entry.term, entry.body))
    if entry.kind == CONFIGURATION:
        members = decode(entry.body).members
        return (
            {"members": [member._asdict() for member in members]},
            ", ".join(member.address + ("" if member.voter else " (learner)") for member in members),
        )
    if entry.kind == LEVEL:
        level = decode_level(entry.body)
        return {"level": level}, f"format level raised to {level}"
    return {}, ""


def _describe_takeover(found: takeover_record.Content) -> tuple[dict[str, Any], str]:
    if isinstance(found, takeover_record.Done):
        return (
            {"operation": "done", "record": found.record},
            f"the resources of record {found.record} have stopped",
        )
    if isinstance(found, takeover_record.Managed):
        return (
            {"operation": "managed", "record": found.record, "pause": found.pause},
            f"record {found.record} is managed again after the resume in entry {found.pause}",
        )
    if isinstance(found, takeover_record.StopFailed):
        return (
            {"operation": "stop_failed", "record": found.record, "failures": found.failures},
            f"the resources of record {found.record} failed to stop (attempt {found.failures})",
        )
    if isinstance(found, takeover_record.Pause):
        operation = "pause" if found.is_on else "resume"
        at = clock.readable_time(found.at)
        return (
            {"operation": operation, "at": at, "by": found.by or None},
            f"{operation} at {at}" + (f" by {found.by}" if found.by else ""),
        )
    limit_ns = found.stop_time_ns - found.stop_time_ns % quantities.MILLISECOND  # the rest is a promise
    delay = "needs proof" if found.needs_proof else f"delay {quantities.render_duration(found.delay_ns)}"
    return (
        {
            "operation": "open",
            "instance": found.instance,
            "delayMs": found.delay_ns / quantities.MILLISECOND,
            "limitMs": limit_ns / quantities.MILLISECOND,
            "needsProof": found.needs_proof,
        },
        f"record for instance {found.instance}, {delay}, stop limit {quantities.render_duration(limit_ns)}",
    )


# --- text output


def _quoted(key: str) -> str:
    """Quote `key`, escaping unprintable characters."""
    return json.dumps(key, ensure_ascii=not key.isprintable())


def describe(found: Survey) -> list[str]:
    """Return the text report, without the log entries."""
    blocks = [
        [f"{found.path}: {_verdict(found)}", *_labeled(_identity_rows(found)), *_labeled(_state_rows(found))]
    ]
    members = found.members.value.members if found.members else ()
    tables = (
        (
            ("MEMBER", "ROLE", "INSTANCE"),
            [(item.address, "voter" if item.voter else "learner", item.instance) for item in members],
        ),
        (
            ("SEGMENT", "STATE", "FIRST", "LAST", "USED", "SIZE"),
            [
                (
                    item.name,
                    _segment_state(item.state.value, item.torn),
                    str(item.first or "-"),
                    str(item.last or "-"),
                    str(item.used),
                    str(item.size),
                )
                for item in found.segments
            ],
        ),
        (
            ("SNAPSHOT", "STATE", "INDEX", "TERM", "SIZE"),
            [
                (
                    item.name,
                    item.state.value,
                    str(item.mark.position.index) if item.mark else "-",
                    str(item.mark.position.term) if item.mark else "-",
                    str(item.size),
                )
                for item in found.snapshots
            ],
        ),
    )
    blocks += [output.columns([headings, *rows]) for headings, rows in tables if rows]
    if found.damage:
        blocks.append([f"damage: {fault}" for fault in found.damage])
    return "\n\n".join("\n".join(block) for block in blocks).split("\n")


def _verdict(found: Survey) -> str:
    if found.damage:
        return "damaged"
    if found.is_being_removed:
        return "ok; the data is marked for removal at the next start"
    return "ok"


def _identity_rows(found: Survey) -> list[tuple[str, str]]:
    identity = found.identity
    holder = found.holder
    by = f"pid {holder.pid}" if holder.pid else "a process in another namespace"
    lock = {
        True: f"held by {by}: the node is running, so its last record may be incomplete",
        False: "not held by any visible process",
        None: "unknown: cannot read /proc/locks",
    }[holder.held]
    rows = [("lock", lock)]
    if identity is None:
        return [("instance", "none"), *rows]
    return [
        ("cluster", identity.cluster_id or "none yet"),
        ("instance", identity.instance),
        ("incarnation", str(identity.incarnation)),
        ("boot id", identity.boot_id),
        *rows,
    ]


def _state_rows(found: Survey) -> list[tuple[str, str]]:
    hard = found.log.hard_state
    base = found.log.base
    last = found.log.last
    members = found.members
    is_damaged = any(item.state is FileState.DAMAGED for item in found.segments)
    caveat = " (before the damage)" if is_damaged else ""
    log = (
        f"no entries after {base.index}"
        if last == base
        else f"entries {base.index + 1} to {last.index}, last term {last.term}"
    )
    rows = [
        ("term", f"{hard.term}{caveat}"),
        ("vote", hard.vote or "none"),
        ("stickiness", quantities.render_duration(hard.sticky_ns) if hard.sticky_ns else "none"),
        ("removed", "no" if hard.removed == ORIGIN else f"yes, at log index {hard.removed.index}"),
        ("log", f"{log}{caveat}"),
    ]
    if found.committed:
        rows.append(("committed", f"at least through entry {found.committed}"))
    if members:
        known = "committed" if members.is_committed else "not known to be committed"
        rows.append(("members", f"{len(members.value.members)} as of entry {members.entry_index}, {known}"))
    return rows


def _labeled(rows: Sequence[tuple[str, str]]) -> list[str]:
    return [f"{label:<12} {text}" for label, text in rows]


def _segment_state(state: str, torn_bytes: int) -> str:
    return f"torn tail of {torn_bytes} bytes, truncated at the next start" if torn_bytes else state
