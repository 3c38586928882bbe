"""The replicated failover state: the latest takeover record (P6) and the latest pause.

The record says which host's resources may be running, and how long they may take to stop. The pause says
whether the cluster is in maintenance mode. cluster/leadership/takeover.py and
cluster/leadership/maintenance.py propose these entries.

A record can also say that no time is enough, so that its successor *needs proof* (P6.9). Format level 1 has
no field for that, and limits both durations. So such a record has the longest delay, and `_NO_LIMIT_NS` is
added to its stop limit. Every release stores and merges these numbers alike.

For the same reason, a *promise* (P6.20) is in the stop limit's digits below a millisecond: three for its
term, counted from that of the record, and three for its length. Limits merge by their maximum, so each change
rounds the stop limit up to the next millisecond. A release that knows no promises waits as long as ever.
"""

from __future__ import annotations

import struct
from typing import NamedTuple, Union

from raftctl.util.errors import Malformed, require
from raftctl.util.limits import ID_LIMIT, LONGEST_TAKEOVER_DELAY
from raftctl.util.quantities import DAY, MILLISECOND

OPEN = 1
DONE = 2
PAUSE = 3
MANAGED = 4
STOP_FAILED = 5

_OPEN = struct.Struct("!BQQ")
_DONE = struct.Struct("!BQ")
_PAUSE = struct.Struct("!B?Q")
_MANAGED = struct.Struct("!BQQ")
_STOP_FAILED = struct.Struct("!BQB")
_RECORD = struct.Struct("!??QQQQB")
_PAUSED = struct.Struct("!Q?QB")

# Maximum length of an operator's name, in bytes.
BY_LIMIT = 64
# Upper bound on Unix times. Every host can format earlier times, and the Linux clock overflows sooner.
_END_OF_TIME = 1 << 40
# Half of what an entry may hold. The largest timeouts that a configuration can have add up to 104 days.
_NO_LIMIT_NS = 500 * DAY
_PROMISE_UNIT_NS = 10 * MILLISECOND
# As a term, this stands for all later ones too, and has only the longest promise, which binds nobody.
_LAST_DIGITS = 999


def allows_processes(stop_limit_ns: int) -> bool:
    """Return True if a record with this stop limit covers processes.

    The entry has no field for that. A host that needs no time to stop can only have VIPs, which the kernel
    removes within the record's `delay_ns`.
    """
    return stop_limit_ns > 0


class Record(NamedTuple):
    """A takeover record: resources may be running on `instance`. It is identified by its log `index`.

    - `delay_ns`: how long a new leader waits if that host is unreachable, unless the record `needs_proof`.
    - `stop_limit_ns`: as it is stored; read it through `stop_time_ns`, `allows_processes` and `needs_proof`.
    - `done`: the resources have stopped.
    - `is_managed`: the resources stop when the host's lease expires. A pause clears this until the host
      confirms the resume. Until then, silence from the host proves nothing.
    - `stop_failures`: how many times the host has failed to stop its resources. After the first failure, only
      proof closes the record (P6.11).
    """

    index: int  # type: ignore[assignment]  # shadows tuple.index
    term: int
    instance: str
    delay_ns: int
    stop_limit_ns: int
    done: bool = False
    is_managed: bool = True
    stop_failures: int = 0

    @property
    def allows_processes(self) -> bool:
        """True if this record covers hooks and `lead` commands, and not only VIPs."""
        return allows_processes(self.stop_time_ns)

    @property
    def stop_time_ns(self) -> int:
        """How long the host may take to stop its resources."""
        return self.stop_limit_ns - _NO_LIMIT_NS * self.needs_proof

    @property
    def needs_proof(self) -> bool:
        """True if the host's silence never ends the wait. Like the limits, this stays until it is closed."""
        return self.stop_limit_ns >= _NO_LIMIT_NS

    def promise_ns(self, term: int) -> int:
        """Return the promise that the host has made as the leader of `term`, or 0."""
        terms, units = divmod(self.stop_limit_ns % MILLISECOND, 1000)
        return units * _PROMISE_UNIT_NS if terms == min(term - self.term, _LAST_DIGITS) else 0

    def with_promise(self, stop_limit_ns: int, term: int, promise_ns: int) -> int:
        """Return the stop limit of an extension that covers `stop_limit_ns`, and has this promise or none."""
        terms = term - self.term
        digits = terms * 1000 - (-promise_ns // _PROMISE_UNIT_NS) if terms < _LAST_DIGITS else MILLISECOND - 1
        limit_ns = max(stop_limit_ns, self.stop_time_ns)
        return limit_ns + -limit_ns % MILLISECOND + (digits if promise_ns else 0)


class Pause(NamedTuple):
    """The latest pause or resume. While `is_on`, raftctl neither starts nor stops resources on any host.

    `index` is its log index, or 0 if there has been none. `at` is the Unix time of the request in seconds,
    and `by` is the operator's name in ASCII.
    """

    index: int = 0  # type: ignore[assignment]  # shadows tuple.index
    is_on: bool = False
    at: int = 0
    by: str = ""


def encode_open(instance: str, delay_ns: int, stop_limit_ns: int, *, needs_proof: bool = False) -> bytes:
    """Encode an entry that opens a record for `instance`, or extends its open record."""
    require(0 < len(instance) <= ID_LIMIT, "instance ID too long", instance)
    if needs_proof:
        delay_ns = LONGEST_TAKEOVER_DELAY
        stop_limit_ns += _NO_LIMIT_NS
    return _OPEN.pack(OPEN, delay_ns, stop_limit_ns) + instance.encode("ascii")


def encode_done(index: int) -> bytes:
    """Encode an entry that closes record `index` because its resources stopped successfully."""
    return _DONE.pack(DONE, index)


def encode_pause(at: int, by: str = "", *, is_on: bool) -> bytes:
    """Encode a pause or resume (see `Pause`). `by` is truncated to `BY_LIMIT` bytes."""
    return _PAUSE.pack(PAUSE, is_on, at) + by.encode("ascii", "backslashreplace")[:BY_LIMIT]


def encode_managed(index: int, pause: int) -> bytes:
    """Encode an entry confirming that the host of record `index` has applied the resume in entry `pause`."""
    return _MANAGED.pack(MANAGED, index, pause)


def encode_stop_failed(index: int, failures: int) -> bytes:
    """Encode an entry that raises `stop_failures` of record `index` to `failures`."""
    return _STOP_FAILED.pack(STOP_FAILED, index, failures)


class StopFailed(NamedTuple):
    """The host of `record` has failed to stop its resources `failures` times."""

    record: int
    failures: int


class Done(NamedTuple):
    """The resources of `record` have stopped."""

    record: int


class Managed(NamedTuple):
    """The host of `record` has applied the resume in entry `pause`, and is bound by its lease again."""

    record: int
    pause: int


Content = Union[Record, Done, Pause, Managed, StopFailed]


def decode(index: int, term: int, body: bytes) -> Content:
    """Decode a TAKEOVER entry. Raise `Malformed` if it is invalid."""
    kind = body[:1]
    size = len(body)
    if kind == bytes([OPEN]) and size > _OPEN.size:
        _, delay_ns, stop_limit_ns = _OPEN.unpack_from(body)
        return Record(index, term, _text(body[_OPEN.size :]), delay_ns, stop_limit_ns)
    if kind == bytes([DONE]) and size == _DONE.size:
        return Done(_DONE.unpack(body)[1])
    if kind == bytes([PAUSE]) and size >= _PAUSE.size:
        _, is_on, at = _PAUSE.unpack_from(body)
        return _pause(index, is_on, at, body[_PAUSE.size :])
    if kind == bytes([MANAGED]) and size == _MANAGED.size:
        return Managed(*_MANAGED.unpack(body)[1:])
    if kind == bytes([STOP_FAILED]) and size == _STOP_FAILED.size:
        return StopFailed(*_STOP_FAILED.unpack(body)[1:])
    raise Malformed(f"invalid takeover entry length: {size} bytes")


def apply(record: Record | None, pause: Pause, found: Content) -> tuple[Record | None, Pause]:
    """Return the record and pause that result from applying `found`."""
    if isinstance(found, Pause):
        if found.is_on == pause.is_on:
            return record, pause  # a repeated pause or resume changes nothing
        return record and record._replace(is_managed=record.is_managed and not found.is_on), found
    if isinstance(found, Record):
        if record and not record.done and record.instance == found.instance:
            # The same host is only extending its limits. Keep the index, by which it knows the record. They
            # never shrink, because a resource may have started on the strength of an earlier entry.
            return record._replace(
                delay_ns=max(record.delay_ns, found.delay_ns),
                stop_limit_ns=max(record.stop_limit_ns, found.stop_limit_ns),
            ), pause
        # Ignore a record that was proposed before a pause but committed after it.
        return (record if pause.is_on else found), pause
    # Ignore entries about a record that has been superseded.
    if record is None or record.index != found.record:
        return record, pause
    if isinstance(found, Done):
        return record._replace(done=True), pause
    if isinstance(found, StopFailed):
        return record._replace(stop_failures=max(record.stop_failures, found.failures)), pause
    return record._replace(is_managed=record.is_managed or found.pause == pause.index), pause


def encode_state(record: Record | None, pause: Pause) -> bytes:
    """Encode the record and pause for a snapshot. The result is empty if there is neither."""
    if record is None and pause == Pause():
        return b""
    data = _PAUSED.pack(pause.index, pause.is_on, pause.at, len(pause.by)) + pause.by.encode("ascii")
    if record:
        data += _RECORD.pack(
            record.done,
            record.is_managed,
            record.index,
            record.term,
            record.delay_ns,
            record.stop_limit_ns,
            record.stop_failures,
        ) + record.instance.encode("ascii")
    return data


def decode_state(data: bytes) -> tuple[Record | None, Pause]:
    """Decode the output of `encode_state`. Raise `Malformed` if it is invalid."""
    if not data:
        return None, Pause()
    size = len(data)
    if size < _PAUSED.size:
        raise Malformed(f"invalid takeover record length: {size} bytes")
    index, is_on, at, length = _PAUSED.unpack_from(data)
    by = data[_PAUSED.size : _PAUSED.size + length]
    data = data[_PAUSED.size + length :]
    if len(by) < length or 0 < len(data) <= _RECORD.size:
        raise Malformed(f"invalid takeover record length: {size} bytes")
    pause = _pause(index, is_on, at, by)
    if not data:
        return None, pause
    done, is_managed, index, term, delay_ns, stop_limit_ns, failures = _RECORD.unpack_from(data)
    return Record(
        index=index,
        term=term,
        instance=_text(data[_RECORD.size :]),
        delay_ns=delay_ns,
        stop_limit_ns=stop_limit_ns,
        done=done,
        is_managed=is_managed,
        stop_failures=failures,
    ), pause


def _pause(index: int, is_on: bool, at: int, by: bytes) -> Pause:
    """Build a `Pause`. Reject a time or name that cannot be printed, as it would crash every node."""
    name = _text(by, BY_LIMIT)
    if at >= _END_OF_TIME or not name.isprintable():
        raise Malformed(f"pause at Unix time {at} by {name!r}")
    return Pause(index, is_on, at, name)


def _text(data: bytes, limit: int = ID_LIMIT) -> str:
    if len(data) > limit or not data.isascii():
        raise Malformed(f"takeover record has an invalid name ({len(data)} bytes)")
    return data.decode("ascii")
