"""Encodes typed records as the JSON bodies of frames between members."""

from __future__ import annotations

import json
from typing import TypeVar

from raftctl.raft.messages import sanitize_text
from raftctl.util import codec
from raftctl.util.errors import ProtocolError
from raftctl.util.refusals import Refusal
from raftctl.util.strict_json import parse_object

T = TypeVar("T")

_MAX_RECORD_BYTES = 64 * 1024
_MAX_TEXT_LENGTH = 1000
_MAX_NUMBER = 2**63


def encode_record(record: object) -> bytes:
    return json.dumps(codec.encode(record), separators=(",", ":")).encode("ascii")


def decode_record(
    record_type: type[T], body: bytes, *, lenient: bool = False, max_bytes: int = _MAX_RECORD_BYTES
) -> T:
    """Return the record in `body`; raise `ProtocolError` if it is malformed. `lenient`: as in the codec."""
    if len(body) > max_bytes:
        raise ProtocolError(f"invalid {record_type.__name__} length: {len(body)} bytes")
    try:
        return codec.decode(record_type, parse_object(body), lenient=lenient)
    except ValueError as error:
        raise ProtocolError(f"malformed {record_type.__name__}: {error}") from error


def sanitize(refusal: Refusal) -> Refusal:
    """Make a peer's refusal safe to render, log and pass to hooks."""
    subject, detail = (sanitize_text(text[:_MAX_TEXT_LENGTH]) for text in (refusal.subject, refusal.detail))
    actual, limit = (min(max(number, 0), _MAX_NUMBER) for number in (refusal.actual, refusal.limit))
    return Refusal(refusal.reason, subject, detail, actual, limit)
