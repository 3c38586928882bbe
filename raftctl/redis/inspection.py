"""A thread beside the verbs, which finds what `status` must report.

A replica compares itself with its primary directly, so no setting's value passes through raftctl.
"""

from __future__ import annotations

import sys
import time

from raftctl.failover.database.findings import DatabaseFinding, FindingKind, summarize
from raftctl.redis import rules
from raftctl.redis.connection import RedisConnection, ReplyError
from raftctl.redis.rules import Info, Users
from raftctl.redis.server import TIMEOUT_S, RedisServer
from raftctl.util.errors import RaftctlError, not_none

TICK_S = 2.0
ROUND_S = 10.0


class RedisInspector:
    """The polls call `observe`, and nothing is inspected while they find no server."""

    def __init__(self, server: RedisServer) -> None:
        self._server = server
        self._seen: tuple[Info, Users] | None = None
        self._run = ("", "")  # the server's process and its role
        self._users: Users | None = None
        self._found: dict[FindingKind, list[str]] = {}
        # Only the thread uses the rest.
        self._source: tuple[tuple[str, ...], RedisConnection, str] | None = None
        self._settings: list[str] = []
        self._error = ""
        self._round_at_s = 0.0

    def observe(self, info: Info, users: Users | None = None) -> tuple[DatabaseFinding, ...]:
        if self._run != (info["process_id"], info["role"]):
            self._run = info["process_id"], info["role"]
            self._found = {}
        if users != self._users:  # a new password reaches one server after the other
            self._users = users
            self._found.pop(FindingKind.USERS, None)
        self._seen = (info, users) if users is not None else None
        return tuple(summarize(kind, names) for kind, names in self._found.copy().items() if names)

    def work(self) -> None:
        while True:
            time.sleep(TICK_S)
            self.tick()

    def tick(self) -> None:
        found = self._found  # a poll replaces it if the server's role changes meanwhile
        seen = self._seen
        self._seen = None
        if not seen:
            return
        # What is reported must end soon after its repair.
        if is_round := not found or any(found.values()) or time.monotonic() >= self._round_at_s:
            self._round_at_s = time.monotonic() + ROUND_S - TICK_S / 2
        try:
            self._inspect(*seen, found, is_round=is_round)
        except (RaftctlError, OSError) as error:
            self.disconnect()
            if isinstance(error, ReplyError) and error.code == "WRONGPASS":
                found[FindingKind.USERS] = ["default"]
            elif str(error) != self._error and not isinstance(error, (ConnectionError, FileNotFoundError)):
                print(f"cannot inspect the database: {error}", file=sys.stderr, flush=True)
            self._error = str(error)

    def _inspect(
        self, info: Info, users: Users, found: dict[FindingKind, list[str]], *, is_round: bool
    ) -> None:
        if is_round:
            found[FindingKind.COMMANDS] = self._server.find_missing_commands()
        if info["role"] == "master" and is_round:
            self._server.note_limit(self._server.read_setting("maxmemory"))
        # While the link is down, anyone on that host could be listening for the password.
        if info.get("master_link_status") != "up" or not users:
            self.disconnect()
            return
        key = info["master_host"], info["master_port"], info["master_replid"]
        if not self._source or self._source[0] != key:
            self._connect(key)
            is_round = True
        _, source, version = not_none(self._source)
        lines = source.ask("ACL", "LIST")
        if is_round:
            own = self._server.read_settings("*")
            theirs = rules.parse_settings(source.ask("CONFIG", "GET", *rules.list_shared(own)))
            self._settings = rules.find_differences(own, theirs)
            self._server.note_limit(theirs["maxmemory"])
        locked, other = rules.compare_users(
            users, rules.parse_users(lines), is_same_version=version == _find_version(info)
        )
        found[FindingKind.USERS] = locked
        found[FindingKind.SETTINGS] = [*self._settings, *(f"the user {name}" for name in other)]

    def _connect(self, key: tuple[str, str, str]) -> None:
        self.disconnect()
        source = RedisConnection((key[0], int(key[1])), TIMEOUT_S)
        self._source = key, source, ""
        _, text = source.ask_all(("AUTH", "default", self._server.password), ("INFO", "server"))
        self._source = key, source, _find_version(rules.parse_info(text))

    def disconnect(self) -> None:
        if self._source:
            self._source[1].close()
        self._source = None


def _find_version(info: Info) -> str:
    return f"{info.get('valkey_version', '').rpartition('.')[0]} {info['redis_version'].rpartition('.')[0]}"
