"""The local Redis, and the verbs. Runs as its user, who chooses the paths of its socket and its files.

The socket, unlike the port, cannot be taken by another user while the server restarts.
"""

from __future__ import annotations

import contextlib
import glob
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any

from raftctl.agent.files import read_text, update
from raftctl.redis import layout, rules
from raftctl.redis.connection import RedisConnection, ReplyError
from raftctl.redis.layout import RedisSite
from raftctl.redis.rules import USER, Info
from raftctl.util import cgroups
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import sync_directory

READ_ONLY = ("REPLICAOF", "127.0.0.1", "0")
INFO = ("INFO", "server", "persistence", "replication", "keyspace")
TIMEOUT_S = 4.0
# The time for a `demote`, after which the server is killed.
PLANNED_S = 10.0
UNPLANNED_S = 0.4
# A snapshot or a restart takes as long as the data needs.
LONG_S = 86400.0
START_S = 5.0
_FLUSH_S = 2.0
_LOGIN_AFTER_S = 1.0
_INCLUDE_DEPTH = 4
# This file tells a copy of the cluster's data that has no keys from a server that has lost its files.
_MARK = "replicated"
# The last maxmemory of a primary, which must outlast both that primary and this process.
_LIMIT_FILE = "primary-maxmemory"
_NEEDED = (
    READ_ONLY,
    ("CONFIG", "GET", "dir"),
    ("CONFIG", "SET", "hz", "10"),
    ("CONFIG", "REWRITE"),
    ("ACL", "LIST"),
    ("ACL", "SETUSER", USER),
    ("ACL", "DELUSER", USER),
    ("INFO",),
    ("PING",),
    ("SAVE",),
    ("PSYNC", "?", "-1"),
    ("REPLCONF",),
)


def read_conf(path: str, depth: int = _INCLUDE_DEPTH) -> Iterator[tuple[str, str, str]]:
    """Yield a name, a value and a path for the lines of a configuration file and those that it includes."""
    for name, value in rules.parse_conf(read_text(path)):
        yield name, value, path
        for included in sorted(glob.glob(value)) if name == "include" and depth else ():
            yield from read_conf(included, depth - 1)


def read_conf_values(path: str) -> dict[str, str]:
    return {name: value for name, value, _ in read_conf(path)}


def read_conf_password(path: str) -> str:
    return read_conf_values(path).get("requirepass", "")


def find_processes(unit: str) -> list[int]:
    """Return the processes of this user in `unit`."""
    found = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
            if os.stat(f"/proc/{pid}").st_uid == os.geteuid() and cgroups.find_system_unit(pid) == unit:
                found.append(pid)
    return found


class RedisServer:
    """`password` is tried besides the one in the server's file. Thread-safe.

    Raises `RaftctlError` or `OSError`.
    """

    def __init__(self, site: RedisSite, address: str | tuple[str, int], password: str) -> None:
        self.site = site
        self.password = password
        self._address = address
        self._idle: list[RedisConnection] = []  # clients may take every other connection

    def connect(self, timeout_s: float = TIMEOUT_S) -> RedisConnection:
        connection = RedisConnection(self._address, timeout_s)
        with contextlib.ExitStack() as undo:
            undo.callback(connection.close)
            for password in self._list_passwords():
                try:
                    connection.ask("AUTH", "default", password)
                except ReplyError as error:
                    if error.code != "WRONGPASS":
                        raise
                else:
                    self.password = password
                    undo.pop_all()
                    return connection
        raise RaftctlError(
            f"cannot log in to {self.site.title} as the user default",
            hint="put its present password in redis.password",
        )

    def _list_passwords(self) -> Iterator[str]:
        yield self.password
        yield read_conf_password(self.site.conf)

    def ask_all(self, *commands: Sequence[str], timeout_s: float = TIMEOUT_S) -> list[Any]:
        """Send commands that can be repeated, and return the replies."""
        while True:
            kept = None
            with contextlib.suppress(IndexError):
                kept = self._idle.pop()
            connection = kept or self.connect(timeout_s)
            try:
                connection.set_timeout(timeout_s)
                replies = connection.ask_all(*commands)
            except (ReplyError, OSError) as error:
                if isinstance(error, ReplyError) and error.code != "NOAUTH":
                    self._idle.append(connection)
                    raise
                connection.close()
                # A restart, `timeout` or a new password has ended an earlier connection.
                if not (kept and isinstance(error, (ConnectionError, ReplyError))):
                    raise
            else:
                self._idle.append(connection)
                return replies

    def ask(self, *words: str, timeout_s: float = TIMEOUT_S) -> Any:
        return self.ask_all(words, timeout_s=timeout_s)[0]

    def read_info(self, timeout_s: float = TIMEOUT_S) -> Info:
        return rules.parse_info(self.ask(*INFO, timeout_s=timeout_s))

    def read_settings(self, *names: str) -> dict[str, str]:
        return rules.parse_settings(self.ask("CONFIG", "GET", *names))

    def read_setting(self, name: str) -> str:
        return self.read_settings(name)[name]

    def find_log(self) -> str:
        """Return the directory of the append-only files."""
        return "{dir}/{appenddirname}".format_map(self.read_settings("dir", "appenddirname"))

    def find_missing_commands(self) -> list[str]:
        missing = []
        for words in _NEEDED:
            try:
                is_allowed = self.ask("ACL", "DRYRUN", "default", *words) == "OK"
            except ReplyError as error:
                if error.code in ("BUSY", "LOADING"):
                    raise
                if "not found" not in str(error):
                    return ["ACL"]
                is_allowed = False
            missing += [] if is_allowed else [words[0]]
        return list(dict.fromkeys(missing))

    # --- the verbs

    def describe(self, info: Info) -> str:
        if info["loading"] != "0":
            raise RaftctlError(f"{self.site.title} is loading its data")
        names = []
        is_rewriting = info["aof_rewrite_in_progress"] != "0"
        if info["role"] != "master" and (is_rewriting or info["repl_backlog_active"] == "0"):
            try:
                names = os.listdir(self.find_log())
            except FileNotFoundError:
                names = []
            except ReplyError:  # CONFIG is renamed, which is a finding
                return rules.describe(info, is_marked=True, is_log_outdated=True)
        has_new_log = any(name.startswith("temp-") and name.endswith(".incr") for name in names)
        return rules.describe(info, is_marked=_MARK in names, is_log_outdated=is_rewriting and has_new_log)

    def poll(self) -> tuple[Info, rules.Users]:
        """Return the state and the users, after repairing those that ACL LOAD has replaced."""
        try:
            return self._repair_users()
        except ReplyError as error:
            if error.code not in ("NOPERM", "ERR"):  # a command is forbidden or renamed
                raise
            return self.read_info(), {}  # a finding, but no reason for a failover

    def _repair_users(self) -> tuple[Info, rules.Users]:
        text, lines, reply = self.ask_all(
            INFO, ("ACL", "LIST"), ("CONFIG", "GET", "requirepass", "masterauth")
        )
        info = rules.parse_info(text)
        users = rules.parse_users(lines)
        settings = rules.parse_settings(reply)
        default = users.get("default", frozenset())
        password = settings["requirepass"]
        if password and {"nopass", f"#{rules.digest(password)}"} & default:
            self.password = password
        if "nopass" in default and self.password:
            self.ask("ACL", "SETUSER", "default", f">{self.password}")
        token = settings["masterauth"]
        if not {"on", f"#{rules.digest(token)}"} <= users.get(USER, frozenset()):
            if info["role"] == "master" and rules.find_promotion(token) is not None:
                self.admit(token)
            elif USER in users and info.get("master_port", "0") != "0":
                self.ask("ACL", "DELUSER", USER)  # see `follow`
        return info, users

    def admit(self, token: str) -> None:
        self.ask("ACL", "SETUSER", USER, "reset", "on", f">{token}", "+psync", "+replconf", "+ping")

    def note_limit(self, limit: str) -> None:
        update(f"{self.find_log()}/{_LIMIT_FILE}", limit, 0o600)

    def promote(self, promotion: str) -> Info:
        noted = read_text(f"{self.find_log()}/{_LIMIT_FILE}")
        primary_limit = int(noted) if noted.isdecimal() else None
        memory = rules.parse_info(self.ask("INFO", "memory"))
        limit = int(memory["maxmemory"])
        used = int(memory["used_memory"]) - int(memory["mem_not_counted_for_evict"])
        is_replica = self.poll()[0]["role"] != "master"  # which also finds the password in effect
        if is_replica and (wanted := rules.choose_limit(limit, used, primary_limit)) != limit:
            self.ask("CONFIG", "SET", "maxmemory", str(wanted))
            print(f"raised maxmemory from {limit} to {wanted}, so that no key is evicted", file=sys.stderr)
        token = rules.make_token(promotion, self.password)
        # In this order, a poll cannot bring back the previous token.
        self.ask("CONFIG", "SET", "masterauth", token)
        self.admit(token)
        self.ask("REPLICAOF", "NO", "ONE")
        info = self.read_info()
        return info if info["repl_backlog_active"] != "0" else self._begin_counting()

    def _begin_counting(self) -> Info:
        """Redis counts offsets from its first replica on, in a new history. Be one that copies no keys."""
        self._set_mark()
        with contextlib.closing(self.connect()) as replica:
            replica.ask("REPLCONF", "capa", "eof", "rdb-only", "1", "rdb-filter-only", "functions")
            replica.send(("PSYNC", "?", "-1"))
            end_s = time.monotonic() + TIMEOUT_S
            while (info := self.read_info())["repl_backlog_active"] == "0" and time.monotonic() < end_s:
                time.sleep(0.002)
        return info

    def _set_mark(self) -> None:
        log = self.find_log()
        os.close(os.open(f"{log}/{_MARK}", os.O_WRONLY | os.O_CREAT, 0o600))
        sync_directory(log)

    def demote(self, *, is_planned: bool) -> str:
        """Return the final position, or "" if there is none. The replicas receive the remaining writes."""
        end_s = time.monotonic() + (PLANNED_S if is_planned else UNPLANNED_S)

        def left_s() -> float:
            return max(end_s - time.monotonic(), 0.001)

        while time.monotonic() < end_s:
            try:
                # An interrupted `promote` may have left a command, which runs before the second of these.
                info = self.read_info(left_s()) and self.read_info(left_s())
                if info["role"] != "master":
                    return self.describe(info) if info["loading"] == "0" else ""
                self.ask(*READ_ONLY, timeout_s=left_s())
            except (RaftctlError, OSError) as error:
                is_gone = isinstance(error, (FileNotFoundError, ConnectionError))
                if is_gone and not find_processes(self.site.unit):
                    return ""
                time.sleep(0.01)
            else:
                return self._flush(is_planned=is_planned)
        pids = find_processes(self.site.unit)
        if not pids:
            raise RaftctlError(f"{self.site.title} does not answer, and is not in {self.site.unit}")
        for pid in pids:  # it returns as a replica
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return ""

    def _flush(self, *, is_planned: bool) -> str:
        """raftctl trusts this host to have its final position even after a power loss."""
        try:
            end_s = time.monotonic() + _FLUSH_S * is_planned
            while int((info := self.read_info()).get("aof_buffer_length", 0)) and time.monotonic() < end_s:
                time.sleep(0.005)
            for path in glob.glob(f"{glob.escape(self.find_log())}/*.aof"):
                with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:  # a rewrite has ended
                    os.fdatasync(file.fileno())
            return self.describe(info)
        except (RaftctlError, OSError) as error:
            print(f"the writes have ended, but may not be on the disk: {error}", file=sys.stderr, flush=True)
            return ""

    def revive(self) -> str:
        """Move aside a log with which the server does not start, and return its new path; or return ""."""
        log = layout.find_log(self.site)
        if self._await_start() or not os.path.isdir(log):
            return ""
        aside = f"{log}.saved-{time.strftime('%Y%m%dT%H%M%S')}"
        os.rename(log, aside)
        sync_directory(os.path.dirname(log))
        if not self._await_start():  # systemd restarts a server that has failed, but not a stopped one
            os.rename(aside, log)
            raise RaftctlError(f"{self.site.title} is not running; run: systemctl start {self.site.unit}")
        return aside

    def _await_start(self) -> bool:
        """Return True once the server has loaded its data, or False if it is absent for `START_S`."""
        end_s = time.monotonic() + START_S
        while time.monotonic() < end_s:
            try:
                while self.read_info(LONG_S)["loading"] != "0":
                    time.sleep(0.1)
            except (FileNotFoundError, ConnectionError):
                time.sleep(0.1)
            else:
                return True
        return False

    def follow(self, source: str, promotion: str, *, is_rebuild: bool = False) -> None:
        self.poll()  # which finds the password in effect
        settings = self.read_settings("port", "masterauth")
        token = rules.make_token(promotion, self.password)
        if settings["masterauth"] != token:
            self.ask(*READ_ONLY)
        # Without the user, this host's former replicas cannot copy the new primary through it.
        self.ask("ACL", "DELUSER", USER)
        self.ask("CONFIG", "SET", "masteruser", USER, "masterauth", token)
        # A history of its own forces a full copy. Redis runs the two together, so no client can write.
        self.ask_all(*[("REPLICAOF", "NO", "ONE")] * is_rebuild, ("REPLICAOF", source, settings["port"]))
        started_s = time.monotonic()
        shown = ""
        while state := rules.describe_copy(info := self.read_info(LONG_S)):
            is_slow = time.monotonic() - started_s > _LOGIN_AFTER_S
            if info["aof_rewrite_scheduled"] != "0" and info["aof_last_bgrewrite_status"] != "ok":
                raise RaftctlError(f"{self.site.title} cannot write its append-only file")
            if state == "connecting" and is_slow:
                _require_login(source, int(settings["port"]), token)
            if state != shown:
                print(shown := state, flush=True)
            time.sleep(1 if is_slow else 0.02)
        self._set_mark()


def _require_login(host: str, port: int, token: str) -> None:
    try:
        with contextlib.closing(RedisConnection((host, port), 1.0)) as connection:
            connection.ask("AUTH", USER, token)
    except ReplyError as error:
        why = "it has another password" if error.code == "WRONGPASS" else str(error)
        raise RaftctlError(f"cannot log in to the primary on {host}:{port}: {why}") from None
    except OSError as error:
        why = error.strerror or str(error)
        raise RaftctlError(f"cannot reach the primary on {host}:{port}: {why}; check the firewall") from None
