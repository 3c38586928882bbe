"""The error codes of the client protocol. Scripts rely on them; raftctl-protocol(7) documents each."""

from __future__ import annotations

import enum
from typing import NamedTuple

from raftctl.util.exit_status import FAULT, NO, NO_LEADER, NOT_ALLOWED, UNKNOWN, USAGE


class ErrorCode(str, enum.Enum):
    """Why a request failed. Only after `UNKNOWN_OUTCOME` may the request still take effect."""

    NOT_FOUND = "not_found"
    COMPARE_FAILED = "compare_failed"
    REFUSED = "refused"
    BAD_REQUEST = "bad_request"
    UNKNOWN_ACTION = "unknown_action"
    TOO_LARGE = "too_large"
    NO_LEADER = "no_leader"
    NOT_INITIALIZED = "not_initialized"
    CLUSTER_CONFLICT = "cluster_conflict"
    TIMEOUT = "timeout"
    BUSY = "busy"
    STORE_FULL = "store_full"
    STOPPING = "stopping"
    UNKNOWN_OUTCOME = "unknown_outcome"
    NOT_ALLOWED = "not_allowed"
    INTERNAL = "internal"


class ErrorDefaults(NamedTuple):
    """The CLI's exit status for a code, and the hint for an error that has none of its own."""

    exit_status: int
    hint: str = ""


ERROR_CODES = {
    ErrorCode.NOT_FOUND: ErrorDefaults(NO),
    ErrorCode.COMPARE_FAILED: ErrorDefaults(NO, "read the key again before you retry"),
    ErrorCode.REFUSED: ErrorDefaults(NO),
    ErrorCode.BAD_REQUEST: ErrorDefaults(USAGE, "see raftctl-protocol(7)"),
    ErrorCode.UNKNOWN_ACTION: ErrorDefaults(
        USAGE, "see raftctl-protocol(7); the daemon may be older than this command"
    ),
    ErrorCode.TOO_LARGE: ErrorDefaults(
        USAGE, "the limits are 1 KiB per key, 256 KiB per value, 1 MiB per line"
    ),
    ErrorCode.NO_LEADER: ErrorDefaults(NO_LEADER, "raftctl status shows which members are missing"),
    ErrorCode.NOT_INITIALIZED: ErrorDefaults(NO_LEADER, "raftctl status shows what the node is waiting for"),
    ErrorCode.CLUSTER_CONFLICT: ErrorDefaults(
        NO_LEADER, "raftctl status shows how to resolve the conflict; to read the local copy, use --stale"
    ),
    ErrorCode.TIMEOUT: ErrorDefaults(
        NO_LEADER, "nothing was changed; raftctl status shows which member is missing or slow"
    ),
    ErrorCode.BUSY: ErrorDefaults(NO_LEADER, "nothing was changed; try again"),
    ErrorCode.STORE_FULL: ErrorDefaults(NO_LEADER),
    ErrorCode.STOPPING: ErrorDefaults(NO_LEADER, "use another node"),
    ErrorCode.UNKNOWN_OUTCOME: ErrorDefaults(
        UNKNOWN, "it may or may not have taken effect; check before you retry"
    ),
    ErrorCode.NOT_ALLOWED: ErrorDefaults(
        NOT_ALLOWED,
        "use sudo; or, to administer the whole cluster as this user, join the group and log in again: "
        "sudo groupadd -f --system raftctl && sudo usermod -aG raftctl $USER",
    ),
    ErrorCode.INTERNAL: ErrorDefaults(FAULT, "this is a bug in raftctl; see the node's log"),
}
