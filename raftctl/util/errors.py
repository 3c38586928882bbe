"""The two kinds of error: bugs, which end the process, and external problems, which are reported.

`require` raises `InvariantError`, which only the outermost handler of a process or thread catches (exit
status 70). Problems with input, files, users and peers raise a `RaftctlError`, which carries a one-line
message and the command's exit status.
"""

from __future__ import annotations

import errno

from raftctl.util.exit_status import DISK, FULL, NO, NO_LEADER, NOT_ALLOWED, UNKNOWN, UNREACHABLE, USAGE

# Importing `typing` would cost `raftctl state` 4 ms. Type checkers recognize this name.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import TypeVar

    _T = TypeVar("_T")

# The hint for an unusable data directory. Discarding it is safe only if the other members have a leader,
# which proves that they hold every acknowledged write.
REJOIN_HINT = (
    "if the other members have a leader (check with raftctl status), move the data aside (raftctl "
    "help aside) and restart to rejoin empty; otherwise keep it, as it may be the last copy"
)
# The safe way to move a data directory, or to change its owner, depends on what else uses it.
SEE_DATA_DIRECTORY = "(see: raftctl help data directory)"


class InvariantError(Exception):
    """A bug: internal state can no longer be trusted, so the process must exit."""


def require(condition: object, message: str, *details: object) -> None:
    """Raise `InvariantError` unless `condition` holds. Unlike `assert`, this survives `python -O`."""
    if not condition:
        raise InvariantError(": ".join([message, *map(repr, details)]))


def not_none(value: _T | None) -> _T:
    """Return `value`; raise `InvariantError` if it is None."""
    if value is None:
        raise InvariantError("a required value is missing")
    return value


def describe_limit(fault: BaseException | None) -> str:
    """If `fault` was caused by a resource limit, return a message naming the limit; otherwise ""."""
    number = getattr(fault, "errno", None)
    if isinstance(fault, MemoryError) or number == errno.ENOMEM:
        return "out of memory; raise the limit (ulimit -v, or MemoryMax= of a service) or free memory"
    if number in (errno.EMFILE, errno.ENFILE):
        return "too many open files; raise the limit (ulimit -n, or LimitNOFILE= of a service)"
    # CPython raises a plain RuntimeError here, so only the text identifies it.
    if isinstance(fault, RuntimeError) and str(fault) == "can't start new thread":
        return "cannot start a thread; raise the limit (ulimit -u, or TasksMax= of a service)"
    return ""


def describe_crash(fault: BaseException | None) -> str:
    """Return the log message for an unexpected exception that ends a process."""
    return describe_limit(fault) or f"internal error, please report it: {fault!r}"


def excerpt(value: object, limit: int = 60) -> str:
    """Return `value` as JSON, truncated to `limit` characters."""
    import json

    text = json.dumps(value)
    return text if len(text) <= limit else text[: limit - 3] + "..."


def join_clauses(*clauses: str) -> str:
    return "; ".join(filter(None, clauses))


class Malformed(ValueError):
    """Undecodable bytes. The caller knows whether they came from the disk or from a peer."""


class RaftctlError(Exception):
    """An external problem. `str(error)` is a one-line message without the `raftctl: ` prefix.

    `cause` states the fact, `hint` the next step, and `outcome` what has become of the command. They are
    joined only for display, so a caller can use or replace each of them.
    """

    exit_status = NO

    def __init__(self, cause: str = "", *, hint: str = "", outcome: str = "") -> None:
        super().__init__(cause)
        self.cause = cause
        self.hint = hint
        self.outcome = outcome

    def __str__(self) -> str:
        return full_text(self)

    def __reduce__(self) -> tuple[object, ...]:
        # By default, unpickling passes `args` to the constructor, but subclasses take other arguments.
        return Exception.__new__, (type(self), *self.args), self.__dict__


def full_text(error: RaftctlError) -> str:
    """Return the whole message. The errors of the Python client leave the hint out of `str`."""
    return join_clauses(error.cause, error.hint, error.outcome)


class UsageError(RaftctlError):
    """Invalid command line or configuration (P9). Nothing was changed."""

    exit_status = USAGE


class Unreachable(RaftctlError):
    """No daemon responded."""

    exit_status = UNREACHABLE


class TimedOut(RaftctlError):
    """A wait has ended without success: for a busy node, a quorum, the restart lock or a resource."""

    exit_status = NO_LEADER


class NoSpace(RaftctlError):
    """A command ran out of disk space. Nothing was changed."""

    exit_status = NO_LEADER


class OutcomeUnknown(RaftctlError):
    """The request was sent but no response arrived, so it may or may not have taken effect."""

    exit_status = UNKNOWN


class NotAllowed(RaftctlError):
    """Permission denied, or another daemon has locked the data directory."""

    exit_status = NOT_ALLOWED


class ProtocolError(RaftctlError):
    """A peer or client violated the protocol. Only its connection is affected (P8)."""


class KeyMismatch(ProtocolError):
    """One side of a TLS connection does not accept the other's certificate."""


class DiskError(RaftctlError):
    """An I/O error or corrupt data. The node exits and is not restarted (P3)."""

    exit_status = DISK


class DiskFull(DiskError):
    """No space for a new file. Nothing was changed, so the operation can be retried."""

    exit_status = FULL
