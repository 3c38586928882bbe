"""Binary encoding of messages and entries. Entries are encoded the same way on the wire and on disk.

Numbers are big-endian, and strings are length-prefixed ASCII. Decoders raise `Malformed` for anything that
the encoders cannot produce, and for numbers out of range (`messages.py`). Framing, checksums and TLS belong
to `net/` and `storage/`.
"""

from __future__ import annotations

import operator
import struct
from collections.abc import Sequence
from typing import Any, Callable

from raftctl.raft import configuration as configurations
from raftctl.raft.messages import (
    COMMAND,
    COMPARISON,
    CONFIGURATION,
    CONNECTION,
    COUNT,
    ELECTION_MIN,
    ENTRY_OVERHEAD,
    FLAG,
    IMAGE,
    INCARNATION,
    INDEX,
    LEVEL,
    NOOP,
    OFFSET,
    PENALTY,
    PRIORITY,
    ROOM,
    ROUND,
    STICKINESS,
    TAKEOVER,
    TERM,
    Append,
    AppendReply,
    Bound,
    EligibilityReport,
    Entry,
    HardState,
    Install,
    InstallReply,
    Instance,
    Message,
    Position,
    PreVote,
    PreVoteReply,
    Release,
    Removed,
    SnapshotMark,
    TimeoutNow,
    Vote,
    VoteReply,
    is_id,
)
from raftctl.util.errors import Malformed, require
from raftctl.util.limits import ID_LIMIT


class _Layout:
    """A struct whose fields are checked against a `Bound` each."""

    def __init__(self, form: str, *bounds: Bound) -> None:
        self._struct = struct.Struct(form)
        self.size = self._struct.size
        self.pack = self._struct.pack
        self._bounds = bounds
        self._values = tuple(bound.values for bound in bounds)

    def read(self, what: str, data: bytes, offset: int = 1) -> tuple[int, ...]:
        """Unpack the fields at `offset`. Raise `Malformed`, naming `what`, if truncated or out of range."""
        if len(data) < offset + self.size:
            raise Malformed(f"invalid {what} length: {len(data)} bytes")
        numbers = self._struct.unpack_from(data, offset)
        if not all(map(operator.contains, self._values, numbers)):
            wrong = [
                f"{name} {number}, expected {values[0]} to {values[-1]}"
                for number, (name, values) in zip(numbers, self._bounds)
                if number not in values
            ]
            raise Malformed(f"{what} has {wrong[0]}")
        return numbers


_TERM_INDEX = TERM, INDEX

_ENTRY = struct.Struct("!IBQQ")
require(_ENTRY.size == ENTRY_OVERHEAD, "ENTRY_OVERHEAD does not match the header", ENTRY_OVERHEAD)
_ENTRY_KINDS = (NOOP, COMMAND, CONFIGURATION, TAKEOVER, COMPARISON, LEVEL)
_APPEND = _Layout("!QQQQQQQI", TERM, INCARNATION, ELECTION_MIN, ROUND, *_TERM_INDEX, INDEX, COUNT)
_HARD_STATE = struct.Struct("!QQQQ")
_VOTE = _Layout("!QQQ", TERM, *_TERM_INDEX)
# 0 denies, 1 grants, and 2 grants with `has_waited_out`. Releases before 2.1 read any but 0 as a grant.
_VOTE_REPLY = _Layout("!QB", TERM, Bound("answer", range(3)))
_RELEASE = _Layout("!QQ", INCARNATION, TERM)
_POSITION = _Layout("!QQ", *_TERM_INDEX)

_INSTALL = _Layout("!QQQQQ", TERM, INCARNATION, ELECTION_MIN, ROUND, OFFSET)
_MARK = _Layout("!QQQQI", *_TERM_INDEX, INDEX, IMAGE, COUNT)

PRE_VOTE, PRE_VOTE_REPLY, VOTE, VOTE_REPLY, APPEND, APPEND_REPLY, RELEASE, TIMEOUT_NOW = range(1, 9)
INSTALL = 9
INSTALL_REPLY = 10
ELIGIBILITY = 11
REMOVED = 12


def encode_entries(entries: Sequence[Entry]) -> list[bytes]:
    """Return a header (body size u32, kind u8, term u64, index u64) and a body for each entry.

    The caller joins the parts, which avoids copying the bodies twice.
    """
    parts: list[bytes] = []
    for term, index, kind, body in entries:
        parts += (_ENTRY.pack(len(body), kind, term, index), body)
    require(not entries or entries[0].term and entries[0].index, "entry without a position", entries[:1])
    return parts


def decode_entries(data: bytes, offset: int = 0) -> tuple[Entry, ...]:
    """Decode the entries from `offset` to the end of `data`. Raise `Malformed` if they are invalid."""
    entries = []
    end = len(data)
    while offset < end:
        start = offset + _ENTRY.size
        if start > end:
            raise Malformed(f"truncated entry header ({end - offset} bytes)")
        size, kind, term, index = _ENTRY.unpack_from(data, offset)
        offset = start + size
        if offset > end or kind not in _ENTRY_KINDS or not term or not index:
            raise Malformed(
                f"invalid entry: kind {kind}, term {term}, index {index}, {size} bytes of {end - start}"
            )
        entries.append(Entry(term, index, kind, data[start:offset]))
    return tuple(entries)


def encode_hard_state(state: HardState) -> bytes:
    head = _HARD_STATE.pack(state.term, state.sticky_ns, *state.removed)
    return head + _encode_instance(state.vote or "")


def decode_hard_state(data: bytes) -> HardState:
    try:
        term, sticky_ns, *removed = _HARD_STATE.unpack_from(data)
    except struct.error as error:
        raise Malformed(f"invalid hard state length: {len(data)} bytes") from error
    vote, end = _decode_instance(data, _HARD_STATE.size)
    if end != len(data):
        raise Malformed(f"hard state has {len(data) - end} trailing bytes")
    return HardState(term, vote or None, sticky_ns, Position(*removed))


def _encode_instance(instance: Instance) -> bytes:
    raw = instance.encode("ascii")
    require(len(raw) <= ID_LIMIT, "instance ID too long", instance)
    return bytes([len(raw)]) + raw


def _decode_instance(data: bytes, offset: int) -> tuple[Instance, int]:
    size = data[offset] if offset < len(data) else ID_LIMIT + 1
    end = offset + 1 + size
    if size > ID_LIMIT or end > len(data):
        raise Malformed(f"truncated instance ID at byte {offset}")
    instance = data[offset + 1 : end].decode("ascii", "replace")
    if instance and not is_id(instance):
        raise Malformed(f"instance ID at byte {offset} is invalid")
    return instance, end


# Fixed-size messages: kind -> (type, layout after the kind byte, index of the `Position` field or None).
_FIXED: dict[int, tuple[Callable[..., Message], _Layout, int | None]] = {
    PRE_VOTE: (PreVote, _Layout("!QQQ", TERM, *_TERM_INDEX), 1),
    PRE_VOTE_REPLY: (PreVoteReply, _Layout("!Q?Q", TERM, FLAG, STICKINESS), None),
    APPEND_REPLY: (
        AppendReply,
        _Layout("!QQQ?QQQQ", TERM, CONNECTION, ROUND, FLAG, INDEX, *_TERM_INDEX, ROOM),
        5,
    ),
    INSTALL_REPLY: (InstallReply, _Layout("!QQQQQQ", TERM, CONNECTION, ROUND, *_TERM_INDEX, OFFSET), 3),
    ELIGIBILITY: (
        EligibilityReport,
        _Layout("!B???Q?BB", PRIORITY, FLAG, FLAG, FLAG, INCARNATION, FLAG, PENALTY, PENALTY),
        None,
    ),
}
_KIND: dict[object, int] = {message: kind for kind, (message, _, _) in _FIXED.items()}


def encode_message(message: Message) -> bytes:
    """Encode the body of a RAFT frame: a kind byte followed by the fields."""
    return _ENCODERS.get(type(message), _encode_fixed)(message)


def _encode_fixed(message: Any) -> bytes:
    kind = _KIND[type(message)]
    _, layout, at = _FIXED[kind]
    fields = message if at is None else (*message[:at], *message[at], *message[at + 1 :])
    return bytes([kind]) + layout.pack(*fields)


def _encode_vote(message: Vote) -> bytes:
    token = _encode_release(message.token) if message.token else b""
    return bytes([VOTE]) + _VOTE.pack(message.term, *message.last) + token


def _encode_vote_reply(message: VoteReply) -> bytes:
    return bytes([VOTE_REPLY]) + _VOTE_REPLY.pack(message.term, message.granted << message.has_waited_out)


def _encode_timeout_now(message: TimeoutNow) -> bytes:
    return bytes([TIMEOUT_NOW]) + _POSITION.pack(*message.last) + _encode_release(message.token)


def _encode_removed(message: Removed) -> bytes:
    return bytes([REMOVED]) + _POSITION.pack(*message.position) + message.configuration


def _encode_append(message: Append) -> bytes:
    head = _APPEND.pack(
        message.term,
        message.incarnation,
        message.election_min,
        message.round,
        *message.previous,
        message.commit,
        len(message.entries),
    )
    return b"".join((bytes([APPEND]), head, *encode_entries(message.entries)))


def _encode_install(message: Install) -> bytes:
    require(message.data, "empty chunk", message.mark.position, message.offset)
    head = _INSTALL.pack(
        message.term, message.incarnation, message.election_min, message.round, message.offset
    )
    return bytes([INSTALL]) + head + encode_mark(message.mark) + message.data


def encode_mark(mark: SnapshotMark) -> bytes:
    """Encode position, configuration index, size and the length-prefixed configuration."""
    require(0 < mark.configuration_index <= mark.position.index, "snapshot without a configuration", mark)
    head = _MARK.pack(*mark.position, mark.configuration_index, mark.size, len(mark.configuration))
    return head + mark.configuration


def decode_mark(data: bytes, offset: int = 0) -> tuple[SnapshotMark, int]:
    """Decode the mark at `offset`, and return it with its end offset. Raise `Malformed` if invalid."""
    term, index, configuration_index, size, length = _MARK.read("snapshot mark", data, offset)
    start = offset + _MARK.size
    if not term or not 0 < configuration_index <= index or start + length > len(data):
        raise Malformed(
            f"snapshot mark {term}:{index} of {size} bytes with configuration "
            f"{configuration_index} of {length} bytes"
        )
    configurations.check(data[start : start + length])
    mark = SnapshotMark(Position(term, index), configuration_index, data[start : start + length], size)
    return mark, start + length


def decode_message(data: bytes) -> Message:
    """Decode the body of a RAFT frame. Raise `Malformed` if it is invalid."""
    kind = data[0] if data else 0
    if kind in _VARIABLE:
        return _VARIABLE[kind](data)
    if kind not in _FIXED:
        raise Malformed(f"unknown message kind {kind}")
    message, layout, at = _FIXED[kind]
    if len(data) != 1 + layout.size:
        raise Malformed(f"{message.__name__} has {len(data)} bytes instead of {1 + layout.size}")
    fields = layout.read(message.__name__, data)
    if at is None:
        return message(*fields)
    return message(*fields[:at], Position(*fields[at : at + 2]), *fields[at + 2 :])


def _decode_append(data: bytes) -> Append:
    fields = _APPEND.read("Append", data)
    term, incarnation, election_min, round_, prev_term, prev_index, commit, count = fields
    if prev_term > term:
        raise Malformed(f"Append in term {term} follows an entry from term {prev_term}")
    entries = decode_entries(data, 1 + _APPEND.size)
    if len(entries) != count:
        raise Malformed(f"Append has {len(entries)} entries instead of {count}")
    expected = prev_index
    newest = prev_term
    for entry in entries:
        expected += 1
        if entry.index != expected or not newest <= entry.term <= term:
            raise Malformed(
                f"Append in term {term} has entry {entry.position} instead of index "
                f"{expected} in term {newest} or later"
            )
        newest = entry.term
        if entry.kind == CONFIGURATION:
            configurations.check(entry.body)
    return Append(term, incarnation, election_min, round_, Position(prev_term, prev_index), commit, entries)


def _decode_install(data: bytes) -> Install:
    term, incarnation, election_min, round_, offset = _INSTALL.read("Install", data)
    mark, start = decode_mark(data, 1 + _INSTALL.size)
    if mark.position.term > term:
        raise Malformed(f"Install in term {term} has a snapshot at {mark.position}")
    if not start < len(data) <= start + mark.size - offset:
        raise Malformed(f"Install has {len(data) - start} bytes at offset {offset} of {mark.size}")
    return Install(term, incarnation, election_min, round_, mark, offset, data[start:])


def _encode_release(release: Release) -> bytes:
    head = _RELEASE.pack(release.incarnation, release.term)
    return head + _encode_instance(release.instance) + _encode_instance(release.successor)


def _decode_release(data: bytes, offset: int) -> Release:
    """Decode a RELEASE that extends from `offset` to the end of `data`."""
    incarnation, term = _RELEASE.read("Release", data, offset)
    instance, offset = _decode_instance(data, offset + _RELEASE.size)
    successor, offset = _decode_instance(data, offset)
    if offset != len(data) or not instance:
        raise Malformed(f"Release has no instance ID, or has {len(data) - offset} trailing bytes")
    return Release(instance, incarnation, term, successor)


def _decode_vote(data: bytes) -> Vote:
    term, last_term, last_index = _VOTE.read("Vote", data)
    end = 1 + _VOTE.size
    token = _decode_release(data, end) if len(data) > end else None
    return Vote(term, Position(last_term, last_index), token)


def _decode_vote_reply(data: bytes) -> VoteReply:
    if len(data) != 1 + _VOTE_REPLY.size:
        raise Malformed(f"VoteReply has {len(data)} bytes instead of {1 + _VOTE_REPLY.size}")
    term, answer = _VOTE_REPLY.read("VoteReply", data)
    return VoteReply(term, answer > 0, answer > 1)


def _decode_timeout_now(data: bytes) -> TimeoutNow:
    last = Position(*_POSITION.read("TimeoutNow", data))
    return TimeoutNow(_decode_release(data, 1 + _POSITION.size), last)


def _decode_removed(data: bytes) -> Removed:
    position = Position(*_POSITION.read("Removed", data))
    body = data[1 + _POSITION.size :]
    configurations.check(body)
    return Removed(position, body)


_ENCODERS: dict[type, Callable[[Any], bytes]] = {
    Append: _encode_append,
    Install: _encode_install,
    Vote: _encode_vote,
    VoteReply: _encode_vote_reply,
    TimeoutNow: _encode_timeout_now,
    Release: lambda message: bytes([RELEASE]) + _encode_release(message),
    Removed: _encode_removed,
}
_VARIABLE: dict[int, Callable[[bytes], Message]] = {
    VOTE: _decode_vote,
    VOTE_REPLY: _decode_vote_reply,
    APPEND: _decode_append,
    RELEASE: lambda data: _decode_release(data, 1),
    TIMEOUT_NOW: _decode_timeout_now,
    REMOVED: _decode_removed,
    INSTALL: _decode_install,
}
