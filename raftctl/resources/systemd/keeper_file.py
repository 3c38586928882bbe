"""The file in which the node and the supervisor publish the `Terms` of `raftctl.failover.units.keeper_terms`.

It is on tmpfs, so nothing here blocks, and it is changed in place, which needs no space on a full /run. The
first line has fixed columns, so that each process can write its own. A line for each group follows, and then
an empty one:

    EXPIRED LEASE_END SILENT_AT KILL_AFTER PATIENCE
    promise HALT_AFTER 10.0.0.50
    app.service
    postgresql.service postgresql@15-main.service
    replication
    hooks PID GRACE KILL_AFTER feeds.service

The last two stand for the primary role of a database, and for the `HookTerms`. The `PromiseTerms` come
first, and only for a keeper that holds the named pipe `promise` open; that of 2.0 would take them for units.
Times are in hundredths of a second, as in /proc/PID/stat. A keeper can outlive a rollback, so it must
understand the terms of the previous release.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os

from raftctl.config.schema import NodeConfig
from raftctl.failover.units.keeper_terms import HookTerms, PromiseTerms, Terms, lease_end_ns
from raftctl.resources.systemd import guards
from raftctl.util.fs import reason
from raftctl.util.quantities import MILLISECOND

_TICK_NS = 10 * MILLISECOND
_HOOKS = "hooks"
PROMISE = "promise"
DEMOTE = "demote.sh"
_WIDTH = 15
_LEASE_END_AT = 2
_TIMES_AT = _LEASE_END_AT + _WIDTH + 1
_GROUPS_AT = _TIMES_AT + 3 * (_WIDTH + 1)


def _columns(*times_ns: int) -> bytes:
    return " ".join(f"{-(-each // _TICK_NS):{_WIDTH}d}" for each in times_ns).encode()


def _times(terms: Terms) -> bytes:
    return _columns(terms.silent_at_ns, terms.kill_after_ns, terms.patience_ns)


def _rows(terms: Terms) -> bytes:
    rows = [" ".join(group) for group in terms.groups]
    if promise := terms.promise:
        rows.insert(0, " ".join((PROMISE, str(promise.halt_after_ns // _TICK_NS), *promise.vips)))
    if hooks := terms.hooks:
        times = _columns(hooks.grace_ns, hooks.kill_after_ns).decode().split()
        rows.append(" ".join((_HOOKS, str(hooks.pid), *times, *hooks.units)))
    return "".join(f"{row}\n" for row in (*rows, "")).encode()


def _parse_hooks(row: tuple[str, ...]) -> HookTerms:
    pid, grace, kill_after = map(int, row[1:4])
    return HookTerms(grace * _TICK_NS, kill_after * _TICK_NS, row[4:], pid)


class LeaseFile:
    """The terms of one node. Only the supervisor that starts the keeper creates the file."""

    def __init__(self, node: NodeConfig) -> None:
        # With the port, another cluster that runs in the foreground cannot write to the service's file.
        parent = os.path.dirname(guards.flag_path(node.service_name))
        self.directory = os.path.join(parent, f"lease-{node.address.port}")
        self.path = os.path.join(self.directory, "terms")

    def create(self, kill_after_ns: int) -> None:
        """Write empty terms. Raises `OSError`."""
        os.makedirs(self.directory, exist_ok=True)
        with open(f"{self.path}.new", "wb") as file:
            file.write(b"0 %b %b\n\n" % (_columns(0), _times(Terms(kill_after_ns=kill_after_ns))))
        os.rename(f"{self.path}.new", self.path)

    def read(self) -> Terms | None:
        """Return the terms, or None if there are none that can be read."""
        try:
            with open(self.path, encoding="utf-8") as file:
                first, *lines = file.read().split("\n")
            expired, lease_end, silent_at, kill_after, _ = map(int, first.split())
            rows = tuple(itertools.takewhile(bool, (tuple(line.split()) for line in lines)))
            groups = tuple(row for row in rows if row[0] not in (_HOOKS, PROMISE))
            promises = (PromiseTerms(int(row[1]) * _TICK_NS, row[2:]) for row in rows if row[0] == PROMISE)
            promise = next(promises, None)
            hooks = next((_parse_hooks(row) for row in rows if row[0] == _HOOKS), None)
        except (OSError, ValueError, IndexError):
            return None  # `KeeperUnit` replaces the file, or reports why it cannot
        times_ns = lease_end * _TICK_NS, silent_at * _TICK_NS, kill_after * _TICK_NS
        return Terms(*times_ns, groups, bool(expired), hooks, promise)

    def update(self, before: Terms, terms: Terms) -> None:
        """Write what differs from `before`; the node or the keeper may change the rest. Raises `OSError`."""
        with open(self.path, "r+b", buffering=0) as file:
            if terms.has_expired != before.has_expired:
                os.pwrite(file.fileno(), b"%d" % terms.has_expired, 0)
            if terms.lease_end_ns != before.lease_end_ns:
                os.pwrite(file.fileno(), _columns(terms.lease_end_ns), _LEASE_END_AT)
            # The times go first. They cannot fail, and old times must never apply to new groups.
            os.pwrite(file.fileno(), _times(terms), _TIMES_AT)
            if (text := _rows(terms)) != _rows(before):
                os.posix_fallocate(file.fileno(), _GROUPS_AT, len(text))
                os.pwrite(file.fileno(), text, _GROUPS_AT)
        if terms.promise != before.promise:
            self._tell_keeper(b"\n")

    def can_keep_promise(self, *, has_database: bool) -> bool:
        """Return True if a keeper is running that can remove VIPs, and demote the database, if any."""
        return self._tell_keeper(b"") and (not has_database or os.path.exists(f"{self.directory}/{DEMOTE}"))

    def _tell_keeper(self, text: bytes) -> bool:
        """Return False if no keeper reads the pipe. One that starts later reads the terms first."""
        try:
            pipe = os.open(f"{self.directory}/{PROMISE}", os.O_WRONLY | os.O_NONBLOCK)
            with open(pipe, "wb", buffering=0) as file:
                return file.write(text) is not None
        except OSError:
            return False

    def write_lease_end(self, end_ns: int) -> None:
        """Write only the end of the lease, if there is a file. Raises `OSError`."""
        with contextlib.suppress(FileNotFoundError), open(self.path, "r+b", buffering=0) as file:
            os.pwrite(file.fileno(), _columns(end_ns), _LEASE_END_AT)

    def remove(self) -> None:
        """Remove the file, which makes the keeper exit. Raises `OSError`."""
        os.unlink(self.path)


class LeaseEndWriter:
    """Keeps the end of the node's lease in `file`. Runs on the node's event loop."""

    def __init__(self, file: LeaseFile) -> None:
        self._file = file
        self._written_ns = 0

    def publish(self, now_ns: int, lease_ns: int) -> None:
        """Note that `lease_ns` is left on the lease at `now_ns` of CLOCK_BOOTTIME."""
        end_ns = lease_end_ns(now_ns, lease_ns, self._written_ns, lag_ns=_TICK_NS)
        if end_ns == self._written_ns:
            return
        self._written_ns = end_ns
        try:
            self._file.write_lease_end(end_ns)
        except OSError as error:  # the supervisor writes it too, and reports what keeps it from that
            logging.getLogger(__name__).debug("cannot write %s: %s", self._file.path, reason(error))
