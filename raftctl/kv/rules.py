"""Validation of keys and values, shared by clients and the daemon. See `quota.py` for the total size."""

from __future__ import annotations

from raftctl.util.errors import UsageError

# The keys of `once`, `lock`, `svcrestart` and `deploy`, the runs of the `follower` hook, and the primary.
OWN_PREFIX = "raftctl/"
_OWN_PREFIX_BYTES = OWN_PREFIX.encode()
RESTART_LOCK_KEY = _OWN_PREFIX_BYTES + b"restart"
# Says which pause belongs to an upgrade, one `name_pause` on each line (P6.10).
UPGRADE_PAUSE_KEY = _OWN_PREFIX_BYTES + b"upgrade-pause"
FOLLOWER_KEY = _OWN_PREFIX_BYTES + b"follower"
REPLICATION_KEY = _OWN_PREFIX_BYTES + b"replication"
# Followed by the host of a server that `deploy` has skipped (P5.10). The value identifies its files.
OUTDATED_PREFIX = OWN_PREFIX + "outdated/"
KEY_LIMIT = 1024
VALUE_LIMIT = 256 * 1024


class TooLarge(UsageError):
    """A key or value over its limit; nothing was changed."""


def check_key(key: bytes) -> None:
    """Raise `UsageError` or `TooLarge` unless `key` is 1 to 1024 bytes of UTF-8 without NUL.

    NUL is excluded because it separates keys in the output of `raftctl keys -0`.
    """
    if not key:
        raise UsageError("the key is empty")
    if len(key) > KEY_LIMIT:
        raise TooLarge(f"the key has {len(key)} bytes; the limit is {KEY_LIMIT}")
    if not is_text(key):
        raise UsageError(f"the key {key[:40]!r} must be valid UTF-8 without NUL")


def check_value(value: bytes) -> None:
    """Raise `TooLarge` if `value` exceeds 256 KiB. Values may contain any bytes."""
    if len(value) > VALUE_LIMIT:
        raise TooLarge(f"the value has {len(value)} bytes; the limit is {VALUE_LIMIT}")


def is_own_key(key: bytes) -> bool:
    return key.startswith(_OWN_PREFIX_BYTES)


def is_text(key: bytes) -> bool:
    """Return True if `key` is valid UTF-8 without NUL."""
    try:
        return "\0" not in key.decode()
    except UnicodeDecodeError:
        return False
