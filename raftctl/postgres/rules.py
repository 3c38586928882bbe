"""PostgreSQL's histories, and how a standby gets its primary's data (P10). Pure.

A history is a timeline. Two promotions can choose the same number at the same offset, so each one adds a
comment to the timeline's history file, which PostgreSQL passes on to the replicas and to later timelines. A
timeline's *lineage* is that file without the comments at its end, which are meant for later timelines.

Servers of different releases compare their histories and offsets, so neither may ever change.
"""

from __future__ import annotations

import enum
import hashlib
import re
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from raftctl.failover.database.sync_state import SyncMode

_SEGMENT = re.compile(r"[0-9A-F]{24}")
# The transaction records that leave nothing for a client to miss; see xact_identify in PostgreSQL.
_HARMLESS_RECORD = re.compile(r"(ABORT|ASSIGNMENT|INVALIDATION)\b")
_TRUE = ("on", "true", "yes", "1", "t", "y")
# Besides these, PostgreSQL owns the directories that begin with "pg_".
_DATABASE_FILES = frozenset(
    (
        *("base", "global", "PG_VERSION", "backup_label", "backup_label.old", "backup_manifest"),
        *("tablespace_map", "tablespace_map.old", "current_logfiles", "postmaster.opts", "postmaster.pid"),
        *("standby.signal", "recovery.signal", "promote", "logrotate", "backup.manifest"),
        *("postgresql.auto.conf.new", "standby.signal.new"),  # left by an interrupted copy or rewind
    )
)


class PgTimeline(NamedTuple):
    number: int = 1
    lineage: bytes = b""  # empty until the first promotion

    def name(self, hostname: str) -> str:
        r"""Return the history. Hosts that were cloned from one image differ on the first timeline.

        >>> PgTimeline(2, b"1\t0/1500790\tno recovery target specified").name("h1")
        '2-f8b4b9c40344'
        """
        text = (self.lineage or hostname.encode()) + b"\n"
        return f"{self.number}-{hashlib.md5(text, usedforsecurity=False).hexdigest()[:12]}"


def parse_lsn(text: str) -> int:
    """Return the offset of a WAL location.

    >>> parse_lsn("1/A"), format_lsn(4294967306)
    (4294967306, '1/A')
    """
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(offset: int) -> str:
    return f"{offset >> 32:X}/{offset & 0xFFFFFFFF:X}"


def is_segment(name: str) -> bool:
    return bool(_SEGMENT.fullmatch(name))


def segment_offset(name: str, segment_bytes: int) -> int:
    """Return where the WAL file `name` begins."""
    return (int(name[-16:-8], 16) << 32) + int(name[-8:], 16) * segment_bytes


def find_timeline(names: Iterable[str]) -> int:
    """Return the latest timeline that has both a history file and a segment among the `names` in pg_wal."""
    present = set(names)
    used = {name[:8] for name in present if len(name) == 24}
    return max((int(each, 16) for each in used if f"{each}.history" in present), default=1)


def find_lineage(history: bytes) -> bytes:
    r"""Return the lineage in a history file.

    >>> find_lineage(b"# a\n\n1\t0/1\tpromoted\n# b\n\n# c\n")
    b'# a\n\n1\t0/1\tpromoted'
    """
    end = len(history)
    while end:
        start = history.rfind(b"\n", 0, end) + 1
        line = history[start:end]
        if line and not line.startswith(b"#"):
            return history[:start] + line.partition(b"#")[0]
        end = max(start - 1, 0)
    return b""


class PgSource(NamedTuple):
    """The primary. Its WAL reaches from `oldest` to `offset`, and `history` is its timeline's file."""

    system: int
    timeline: int
    history: bytes
    offset: int
    oldest: int
    wal_bytes: int
    data_bytes: int


class PgState(NamedTuple):
    """A running server. A standby has received `offset`, and has yet to replay `backlog` bytes of that."""

    pid: int
    is_primary: bool
    timeline: PgTimeline
    offset: int
    backlog: int = 0
    system: int = 0


def find_fork(local: PgState, source: PgSource) -> int | None:
    """Return the offset up to which `source` shares the timeline of `local`; None if it never had that."""
    if local.system != source.system or not source.history.startswith(local.timeline.lineage):
        return None
    if source.timeline == local.timeline.number:
        return source.offset
    found = re.search(rb"(?m)^%d\t([0-9A-F/]+)\t" % local.timeline.number, source.history)
    return parse_lsn(found[1].decode()) if found else None


class FollowMethod(enum.Enum):
    STREAM = enum.auto()
    REWIND = enum.auto()
    COPY = enum.auto()
    REFUSE = enum.auto()


def choose_method(local: PgState, source: PgSource, *, may_discard: bool) -> FollowMethod:
    """Return what a running standby must do first to follow `source`."""
    fork = find_fork(local, source)
    has_lineage = bool(local.timeline.lineage)
    if not may_discard:
        return FollowMethod.REFUSE if fork is None else FollowMethod.STREAM
    if fork is None or not has_lineage:
        return FollowMethod.COPY
    if local.offset <= fork:
        return FollowMethod.STREAM
    # pg_rewind fetches all of the source's WAL.
    is_cheaper = fork >= source.oldest and source.wal_bytes < source.data_bytes
    return FollowMethod.REWIND if is_cheaper else FollowMethod.COPY


def may_copy_instead(local: PgState, source: PgSource) -> bool:
    """Return True if a standby receives nothing because its WAL is gone, and a copy would lose nothing."""
    fork = find_fork(local, source)
    return fork is not None and local.offset <= fork and local.offset < source.oldest


def is_write(record: str) -> bool:
    """Return True unless a transaction record from pg_waldump is known to commit or prepare nothing.

    >>> is_write("rmgr: Transaction len: 34, desc: ABORT 2026"), is_write("desc: ABORT_PREPARED 7")
    (False, True)
    """
    return not _HARMLESS_RECORD.match(record.partition("desc: ")[2])


def is_host_file(name: str) -> bool:
    """Return True if an entry of the data directory is not part of the database, such as a TLS key."""
    is_directory = name.startswith("pg_") and "." not in name and name != "pg_log"
    return not (is_directory or name in _DATABASE_FILES or name.startswith("raftctl."))


def is_restore(names: Collection[str], *, has_control_file: bool) -> bool:
    """Return True if a data directory with these entries is being restored, or has been.

    pgBackRest removes the control file first, and writes it last.

    >>> is_restore(["base"], has_control_file=False), is_restore([], has_control_file=False)
    (True, False)
    """
    is_backup = "backup_label" in names and "standby.signal" not in names
    return is_backup or "raftctl.restored" in names or (bool(names) and not has_control_file)


def merge_settings(*texts: str) -> str:
    r"""Merge versions of postgresql.auto.conf. A later one wins.

    >>> merge_settings("# note\nwork_mem = '1MB'\nport = 1\n", "WORK_MEM='2MB'\n")
    "WORK_MEM='2MB'\nport = 1\n"
    """
    found = (re.match(r"\s*([\w.$]+).*", line) for text in texts for line in text.split("\n"))
    return "".join({each[1].lower(): f"{each[0]}\n" for each in found if each}.values())


def judge_waiting(entries: Iterable[Sequence[str]], own_conf: str, waits_file: str) -> tuple[SyncMode, bool]:
    """Return whether raftctl can make commits wait, and whether they then wait for the replay too.

    `entries` has the name, the value and the file of settings, in the order in which the server reads them.
    `own_conf` includes `waits_file`.
    """
    values = {}
    is_last = False
    for name, value, file in entries:
        if file != waits_file:
            values[name] = value.lower()
            is_last = file == own_conf or (is_last and name != "synchronous_standby_names")
    level = values.get("synchronous_commit", "on")
    if values.get("synchronous_standby_names"):
        return SyncMode.OWN, False
    if level not in (*_TRUE, "remote_apply") or values.get("fsync", "on") not in _TRUE:
        return SyncMode.LOWERED, False
    return SyncMode.SYNCHRONOUS if is_last else SyncMode.OVERRIDDEN, level == "remote_apply"
