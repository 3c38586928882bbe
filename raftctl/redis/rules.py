"""What the replies of Redis mean: its position, its limit for a promotion, and how servers differ. Pure."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Mapping, Sequence

Info = Mapping[str, str]
Users = Mapping[str, frozenset[str]]

USER = "raftctl"
_TOKEN = re.compile(r"([0-9A-Za-z]*)\.[0-9a-f]{64}")
# These depend on the role, on the host or on the hardware, or are other names of a setting.
_LOCAL = re.compile(
    r"replicaof|(master|primary)(auth|user)|requirepass|bind.*|unixsocket.*|dir|(pid|log|acl)file|.*slave.*"
    r"|.*announce.*|tls-.*(file|dir|pass)|.*cpulist|io-threads.*|replica-priority|cluster-.*|.*ziplist.*"
    r"|maxmemory(-clients)?|.*-(size|buffer-limit|bytes)|availability-zone|syslog-ident|lua-time-limit"
)
_NAMES = "include|requirepass|port|bind|unixsocket|user|loadmodule"
_CONF_LINE = re.compile(
    rf"""(?im)^[ \t]*({_NAMES})[ \t]+(?:"((?:[^"\\\n]|\\.)*)"|'((?:\\'|[^'\n])*)'|(\S+))"""
)
_ESCAPES = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"a": b"\a", b"b": b"\b"}
# A promotion needs memory of its own, for the backlog and for the clients.
_HEADROOM_BYTES = 4 << 20


def parse_info(text: str) -> dict[str, str]:
    return dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)


def parse_settings(reply: Sequence[str]) -> dict[str, str]:
    """Return the names and values in the reply to CONFIG GET."""
    return dict(zip(reply[::2], reply[1::2]))


def parse_users(lines: Iterable[str]) -> dict[str, frozenset[str]]:
    """Return the rules of each user in the reply to ACL LIST."""
    return {words[1]: frozenset(words[2:]) for words in map(str.split, lines)}


def parse_conf(text: str) -> list[tuple[str, str]]:
    r"""Return the name and the first argument of those lines of a configuration file that matter here.

    >>> parse_conf('# requirepass no\nRequirePass "a \\"b\\" \\x41"\ninclude /etc/more.conf')
    [('requirepass', 'a "b" A'), ('include', '/etc/more.conf')]
    """

    def unescape(found: re.Match[bytes]) -> bytes:
        return bytes([int(found[1], 16)]) if found[1] else _ESCAPES.get(found[2], found[2])

    def unquote(double: str) -> str:
        return os.fsdecode(re.sub(rb"\\(?:x([0-9a-fA-F]{2})|(.))", unescape, os.fsencode(double)))

    return [
        (name.lower(), bare or single.replace("\\'", "'") or unquote(double))
        for name, double, single, bare in _CONF_LINE.findall(text)
    ]


def digest(password: str) -> str:
    return hashlib.sha256(os.fsencode(password)).hexdigest()


def make_token(promotion: str, password: str) -> str:
    """Return the password with which the replicas of `promotion` log in. Other releases must agree on it."""
    return f"{promotion}.{digest(password)}"


def find_promotion(token: str) -> str | None:
    found = _TOKEN.fullmatch(token)
    return found[1] if found else None


def has_keys(info: Info) -> bool:
    return any(name.startswith("db") and name[2:].isdigit() for name in info)


def describe(info: Info, *, is_marked: bool, is_log_outdated: bool) -> str:
    """Return the line of `position`.

    `is_marked`: the server has had the cluster's data, even if that has no keys. `is_log_outdated`: after a
    full synchronization, the disk holds the old data until the log is rewritten.
    """
    known = f"{info['master_replid']} {info['master_repl_offset']}"
    if info["role"] == "master":
        line = f"primary {known}"
    elif info["aof_rewrite_scheduled"] != "0" or is_log_outdated:
        line = "replica unknown"
    elif info["repl_backlog_active"] != "0":
        line = f"replica {known}"
    else:
        line = "replica unknown" if is_marked or has_keys(info) else "replica empty"
    return f"{line} pid={info['process_id']}"


def describe_copy(info: Info) -> str:
    """Return what a replica has yet to do before it follows, or ""."""
    if info["loading"] != "0":
        return f"loading, {float(info.get('loading_loaded_perc', 0)):.0f}%"
    if info.get("master_sync_in_progress") == "1":
        return f"copying, {int(info.get('master_sync_read_bytes', 0)) // 10**6} MB"
    if info.get("master_link_status") != "up":
        return "connecting"
    return (
        "writing to disk" if "1" in (info["aof_rewrite_scheduled"], info["aof_rewrite_in_progress"]) else ""
    )


def is_receiving(info: Info) -> bool:
    """Return True if a replica is in the middle of a large value, during which its offset stands still."""
    unapplied = int(info.get("slave_read_repl_offset", 0)) - int(info["master_repl_offset"])
    return unapplied > 1 << 16 and info.get("master_last_io_seconds_ago") in ("0", "1")


def is_lower(limit: int, other: int) -> bool:
    """Compare two values of maxmemory, of which 0 is the highest."""
    return limit > 0 and (other == 0 or limit < other)


def choose_limit(limit: int, used: int, primary_limit: int | None) -> int:
    """Return the maxmemory with which a replica that holds `used` bytes can be promoted.

    A cache is always full, so it keeps the primary's limit. Otherwise each switchover would raise that.

    >>> [choose_limit(800 << 20, mib << 20, 900 << 20) >> 20 for mib in (100, 790, 905, 2000)]
    [800, 900, 900, 2204]
    """
    needed = used + used // 10 + _HEADROOM_BYTES
    if not is_lower(limit, needed):
        return limit
    if primary_limit is None:
        return needed
    higher = primary_limit if is_lower(limit, primary_limit) else limit
    return needed if is_lower(higher, used - used // 20) else higher


def list_shared(names: Iterable[str]) -> list[str]:
    """Return the settings that are compared, which include no password."""
    return ["maxmemory", *(name for name in names if not _LOCAL.fullmatch(name))]


def find_differences(own: Info, theirs: Info) -> list[str]:
    """Return the settings in which a replica differs from its primary. Another version may lack some."""
    names = [name for name in own if theirs.get(name, own[name]) != own[name] and not _LOCAL.fullmatch(name)]
    return sorted(names + ["maxmemory"] * is_lower(int(own["maxmemory"]), int(theirs["maxmemory"])))


def compare_users(own: Users, theirs: Users, *, is_same_version: bool) -> tuple[list[str], list[str]]:
    """Return the primary's users that a replica would lock out, and those that differ in another way.

    Each version spells permissions in its own way, so only the logins of different ones are compared.
    """

    def read(users: Users, name: str) -> set[str]:
        rules = users.get(name, frozenset())
        logins = {each for each in rules if each in ("on", "nopass") or each.startswith("#")}
        permissions = {each for each in rules if is_same_version and "sanitize" not in each}
        return logins | permissions if "on" in rules else set()

    locked = []
    other = []
    for name in sorted({*own, *theirs} - {USER}):
        here = read(own, name)
        there = read(theirs, name)
        if there - here or (there and any(each.startswith("-") for each in here - there)):
            locked.append(name)
        elif here != there:
            other.append(name)
    return locked, other
