"""The parts of the client protocol that all requests share: limits, line framing and errors.

Each request and each reply is one JSON object on one line (raftctl-protocol(7)). The individual requests are
defined in `raftctl/actions.py`.
"""

from __future__ import annotations

from typing import NamedTuple, Optional

from raftctl.kv.rules import TooLarge
from raftctl.util import codec, errors, exit_status
from raftctl.util.error_codes import ERROR_CODES, ErrorCode

LINE_LIMIT = 1024 * 1024
# A client rejects a longer reply. The daemon never sends one.
REPLY_LIMIT = 8 * LINE_LIMIT
# The maximum length of a line from a client without write access, and of a first line without a newline.
PUBLIC_LINE_LIMIT = 4096
# The default and maximum time before the daemon replies "timeout".
DEFAULT_TIMEOUT_MS = 5_000
MAX_TIMEOUT_MS = 600_000
# The limit for `transfer` and `drain`, which wait for resources to stop.
MAX_SWITCHOVER_MS = 86_400_000
# The default and the maximum number of entries in a reply to `history`.
DEFAULT_ENTRIES = 20
MAX_HISTORY_ENTRIES = 1000


class LineReader:
    """Splits a stream into lines. Call `receive`, then `next_line` until None."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._buffer = bytearray()
        self._scanned = 0
        self.at_eof = False

    def receive(self, data: bytes) -> None:
        """Buffer bytes from the socket; b"" means end of stream."""
        self._buffer += data
        self.at_eof = not data

    def next_line(self) -> bytes | None:
        """Return the next line without its newline, or None if it is incomplete.

        The last line of a stream needs no newline. Raises `ProtocolError` for a line over the limit.
        """
        end = self._buffer.find(b"\n", self._scanned)
        self._scanned = len(self._buffer) if end < 0 else end
        if self._scanned > self._limit:
            raise errors.ProtocolError(f"line exceeds {self._limit} bytes")
        if end < 0 and not (self.at_eof and self._buffer):
            return None
        line = bytes(memoryview(self._buffer)[: self._scanned])
        del self._buffer[: self._scanned + 1]
        self._scanned = 0
        return line

    def take(self, size: int) -> bytes:
        """Remove and return up to `size` buffered bytes, which are not a line."""
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    @property
    def buffered(self) -> int:
        """The number of buffered bytes."""
        return len(self._buffer)

    @property
    def contents(self) -> bytes:
        """A copy of the buffered bytes."""
        return bytes(self._buffer)


class _ErrorObject(NamedTuple):
    """The "error" member of a reply. The defaults cover values that a later release may send."""

    code: ErrorCode = ErrorCode.REFUSED
    message: str = "the daemon refused the request without giving a reason"
    hint: str = ""
    reason: Optional[str] = None
    revision: Optional[int] = None
    is_member: Optional[bool] = None


class CommandError(errors.RaftctlError):
    """An error reply, raised by the request handler and again by the client that receives it.

    `message` and `hint` are for humans; `hint` defaults to the one in `ERROR_CODES`. Programs use `code` and:

    - `reason`: a more specific code for a refusal. It is a string, because later releases may add more.
    - `revision`: the key's current revision, with `COMPARE_FAILED`.
    - `is_member`: True if `join` was refused because the node is already in that cluster.
    """

    def __init__(
        self,
        code: ErrorCode,
        message: str,
        hint: str = "",
        *,
        reason: str | None = None,
        revision: int | None = None,
        is_member: bool | None = None,
    ) -> None:
        super().__init__(message)
        self.exit_status, default_hint = ERROR_CODES[code]
        self.code = code
        self.message = message
        self.hint = hint or default_hint
        self.reason = reason
        self.revision = revision
        self.is_member = is_member

    def __str__(self) -> str:
        return errors.join_clauses(self.cause, self.outcome)

    def as_object(self) -> dict[str, object]:
        """Return the "error" member of the reply."""
        record = _ErrorObject(self.code, self.message, self.hint, self.reason, self.revision, self.is_member)
        return {name: value for name, value in codec.encode(record).items() if value is not None}


def from_reply(reply: dict[str, object]) -> CommandError:
    """Return the error of a reply whose "ok" is false. An unknown code is treated as `REFUSED`."""
    members = reply.get("error")
    error = codec.decode(_ErrorObject, members if isinstance(members, dict) else {}, lenient=True)
    return CommandError(
        error.code,
        error.message,
        error.hint,
        reason=error.reason,
        revision=error.revision,
        is_member=error.is_member,
    )


# For the errors of other layers that a request handler may raise.
_CODE_BY_EXIT_STATUS = {
    exit_status.USAGE: ErrorCode.BAD_REQUEST,
    exit_status.NO_LEADER: ErrorCode.NO_LEADER,
    exit_status.UNKNOWN: ErrorCode.UNKNOWN_OUTCOME,
    exit_status.NOT_ALLOWED: ErrorCode.NOT_ALLOWED,
}


def from_error(error: errors.RaftctlError) -> CommandError:
    """Convert `error` to an error reply."""
    if isinstance(error, CommandError):
        return error
    if isinstance(error, TooLarge):
        return CommandError(ErrorCode.TOO_LARGE, str(error))
    return CommandError(_CODE_BY_EXIT_STATUS.get(error.exit_status, ErrorCode.REFUSED), str(error))
