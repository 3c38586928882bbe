"""`get`, `put`, `del`, `keys`: access the store from the shell. Keys are UTF-8; values are arbitrary bytes.

If the configuration file has several nodes, any of them will do, since nodes forward requests to the leader.
"""

from __future__ import annotations

import argparse
import codecs
import contextlib
import json
import os
import sys
from collections.abc import Sequence

from raftctl import actions, client
from raftctl.actions import (
    DeleteRequest,
    GetRequest,
    KeysRequest,
    PutRequest,
    ReadRequest,
    WriteReply,
    encode_value,
    without_nulls,
)
from raftctl.cli import output
from raftctl.cli.commands import reject_options
from raftctl.kv.rules import VALUE_LIMIT, check_key, check_value
from raftctl.net.protocol import LINE_LIMIT, CommandError
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.exit_status import DONE, NO_LEADER
from raftctl.util.fs import reason

# The space available for the list of keys in one request, in bytes of JSON.
_KEYS_LIMIT = LINE_LIMIT - 1024


def get(options: argparse.Namespace) -> int:
    """Print the raw value, or the full reply with --json. With several keys, print one line per key.

    On a terminal, control characters are escaped and a newline is added.
    """
    if options.prefix or options.null or len(options.key) > 1:
        return _get_several(options)
    request = GetRequest(_key(options.key[0]), options.stale)
    entry = client.find_any(options).call(actions.GET, request, options.timeout)
    if options.json:
        output.show_json(without_nulls(entry))
    else:
        output.write(entry.data + (b"\n" if output.is_terminal() else b""))
    return DONE


def _common_prefix(keys: list[str]) -> str:
    first = min(keys, default="")
    last = max(keys, default="")
    return next((first[:index] for index, (a, b) in enumerate(zip(first, last)) if a != b), first)


def _get_several(options: argparse.Namespace) -> int:
    """Print key, tab and value for each key, sorted; with -0, a NUL follows each key and each value."""
    if options.prefix and len(options.key) > 1:
        raise UsageError("--prefix takes exactly one KEY")
    wanted = [_key(key) for key in options.key if key or not options.prefix]
    # If the keys do not fit in one request, read their common prefix and filter, to keep the read atomic.
    by_prefix = options.prefix or len(json.dumps(wanted)) > _KEYS_LIMIT
    request = ReadRequest(
        None if by_prefix else tuple(wanted),
        _common_prefix(wanted) if by_prefix else "",
        stale=options.stale,
        stream=True,
        packed=not options.json,
    )
    _check_separator(options)
    reply = client.find_any(options).call(actions.READ, request, options.timeout)
    named = set(wanted)
    found = [entry for entry in reply.entries if options.prefix or entry.key in named]
    undecided = [key for key in reply.undecided if options.prefix or key in named]
    _report_undecided(undecided)
    missing = [] if options.prefix else sorted(named - {*undecided, *(entry.key for entry in found)})
    if options.json:
        output.show_json({"entries": [without_nulls(entry) for entry in found]})
    elif options.null:
        output.write_all(b"%b\0%b\0" % (entry.key.encode(), entry.data) for entry in found)
    elif found:
        output.write_all(
            b"%b\t%b\n" % (_on_one_line(entry.key.encode()), _on_one_line(entry.data)) for entry in found
        )
    if missing:
        raise RaftctlError("no such key " + ", ".join(f'"{key}"' for key in missing))
    return NO_LEADER if undecided and not options.prefix else DONE


def _on_one_line(value: bytes) -> bytes:
    """Return `value` escaped by `output.escape`; if it is not UTF-8, each non-ASCII byte appears as \\xff."""
    if not value.isascii():
        with contextlib.suppress(UnicodeDecodeError):
            return output.escape(value.decode()).encode()
    return codecs.unicode_escape_encode(value.decode("latin-1"))[0]


def _check_separator(options: argparse.Namespace) -> None:
    if options.json:
        reject_options(options, ["null"], "--json", "JSON output needs no separator")


def _report_undecided(undecided: Sequence[str]) -> None:
    if undecided:
        output.report(
            "omitted keys whose last write cannot be confirmed without a leader: "
            + " ".join(map(output.escape, undecided))
        )


def keys(options: argparse.Namespace) -> int:
    """Print the keys that start with PREFIX in byte order, one per line, or NUL-terminated with -0."""
    prefix = _key(options.prefix) if options.prefix else ""
    _check_separator(options)
    request = KeysRequest(prefix, stale=options.stale, stream=True)
    found, _, undecided = client.find_any(options).call(actions.KEYS, request, options.timeout)
    _report_undecided(undecided)
    if options.json:
        output.show_json({"keys": found})
    elif options.null:
        output.write("".join(f"{key}\0" for key in found).encode())
    elif found:
        output.line("\n".join(map(output.escape, found)))
    return DONE


def put(options: argparse.Namespace) -> int:
    """Store VALUE, or standard input for "-", and print the revision."""
    if options.if_absent and options.if_rev is not None:
        raise UsageError("--if-absent and --if-rev are mutually exclusive; --if-absent means --if-rev 0")
    request = PutRequest(
        _key(options.key), *encode_value(_value(options.value)), options.if_rev, options.if_absent
    )
    try:
        reply = client.find_any(options).call(actions.PUT, request, options.timeout)
    except CommandError as error:
        if options.if_absent and error.code is ErrorCode.COMPARE_FAILED:
            raise CommandError(
                error.code,
                f"the key already exists, with revision {error.revision}; nothing was changed",
                revision=error.revision,
            ) from error
        raise
    return _show_revision(options, reply)


def delete(options: argparse.Namespace) -> int:
    """Remove the key and print the revision of the change."""
    request = DeleteRequest(_key(options.key), options.if_rev)
    return _show_revision(options, client.find_any(options).call(actions.DELETE, request, options.timeout))


def _show_revision(options: argparse.Namespace, reply: WriteReply) -> int:
    output.show(reply, f"revision {reply.revision}", as_json=options.json)
    return DONE


def _key(text: str) -> str:
    check_key(os.fsencode(text))
    return os.fsencode(text).decode()


def _value(text: str) -> bytes:
    if text != "-":
        value = os.fsencode(text)
    elif sys.stdin is None:
        raise UsageError("standard input is closed; pass the value as an argument")
    else:
        # One extra byte is enough to detect an oversized value.
        value = _read_input(VALUE_LIMIT + 1)
    if text == "-" and len(value) > VALUE_LIMIT:
        raise UsageError(f"standard input exceeds the maximum value size of {VALUE_LIMIT} bytes")
    check_value(value)
    return value


def _read_input(limit: int) -> bytes:
    try:
        return output.read_up_to(sys.stdin.buffer, limit)
    except OSError as error:
        raise UsageError(f"cannot read standard input: {reason(error)}") from None
