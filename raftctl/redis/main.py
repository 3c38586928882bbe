"""`raftctl redis-agent`."""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from typing import Callable

from raftctl.agent import files, programs
from raftctl.agent.command import AgentCommand
from raftctl.agent.verbs import DatabaseAgent
from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall, AgentSite
from raftctl.failover.database.sync_state import SyncMode, SyncState
from raftctl.redis import checks, layout, rules, setup
from raftctl.redis.inspection import RedisInspector
from raftctl.redis.server import LONG_S, READ_ONLY, RedisServer, read_conf_password
from raftctl.util.errors import RaftctlError, not_none
from raftctl.util.fs import remove_file, sync_directory

COPIES = "/var/backups"


def _require_room(directory: str, size: int) -> None:
    if shutil.disk_usage(directory).free <= size:
        raise RaftctlError(f"{directory} has no room for a copy of {(size >> 20) + 1} MiB")


class RedisAgent(DatabaseAgent):
    """Only `save` stays root, for `COPIES`. It reaches the server and its files within `as_user`."""

    def __init__(
        self,
        server: RedisServer,
        as_user: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self._server = server
        self._as_user = as_user
        self.inspector = RedisInspector(server)

    def start_inspection(self) -> None:
        threading.Thread(target=self.inspector.work, name="inspection", daemon=True).start()

    def answer(self, call: AgentCall) -> AgentAnswer:
        server = self._server
        if call.verb == "demote":
            return AgentAnswer(call.number, server.demote(is_planned=call.is_planned))
        if call.verb == "sync":
            raise RaftctlError("Redis cannot make writes wait")
        users = None
        if call.verb == "promote":
            info = server.promote(call.promotion)
        else:
            info, users = server.poll()
        line = server.describe(info) + SyncState(SyncMode.BOUNDED).render() * call.is_extended
        return AgentAnswer(
            call.number, line, False, rules.is_receiving(info), self.inspector.observe(info, users)
        )

    def follow(self, source: str, call: AgentCall, *, may_discard: bool) -> None:
        is_rebuild = call.is_rebuild and may_discard
        damaged = self._server.revive() if is_rebuild else ""
        self._server.follow(source, call.promotion, is_rebuild=is_rebuild)
        if damaged:
            shutil.rmtree(damaged)

    def save(self, source: str, *, is_kept: bool, is_rebuild: bool = False) -> str:
        server = self._server
        with self._as_user():
            if is_rebuild and (damaged := server.revive()):
                return damaged
        partial = f"{COPIES}/redis.partial"
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(remove_file, partial)
            remove_file(partial)
            with self._as_user():
                server.ask(*READ_ONLY)
                size = int(server.read_info().get("aof_current_size", 0))
                settings = server.read_settings("dir", "dbfilename")
                _require_room(settings["dir"], size)
            _require_room(COPIES, size)
            print("writing a snapshot", flush=True)
            with self._as_user():
                while server.read_info(LONG_S)["rdb_bgsave_in_progress"] != "0":
                    time.sleep(0.2)
                server.ask("SAVE", timeout_s=LONG_S)
                snapshot = cleanup.enter_context(open("{dir}/{dbfilename}".format_map(settings), "rb"))
            print("copying the snapshot", flush=True)
            with open(partial, "xb") as copy:
                shutil.copyfileobj(snapshot, copy)
                copy.flush()
                os.fsync(copy.fileno())
            path = f"{COPIES}/redis-{time.strftime('%Y%m%dT%H%M%S')}.{time.time_ns() % 10**9:09}.rdb"
            os.rename(partial, path)
        sync_directory(COPIES)
        return path


class RedisCommand(AgentCommand):
    layout = layout

    def start(self, verb: str) -> RedisAgent:
        site = not_none(layout.read_site())
        password = files.read_password_file(f"/etc/raftctl/{layout.PASSWORD_FILE}")
        server = RedisServer(site, site.socket, password)
        if verb == "serve":
            # An upgrade by package runs no `prepare`. Without the note, only a refusal of `apply` is lost.
            with contextlib.suppress(OSError):
                with programs.acting_as(site.product):
                    is_applied = password == read_conf_password(site.conf)
                if is_applied:
                    setup.note_password(site, password)
        if verb == "save":
            return RedisAgent(server, lambda: programs.acting_as(site.product))
        "".encode("idna")  # a lookup would import this later
        programs.become(site.product)
        return RedisAgent(server)

    def open_setup(self, site: AgentSite) -> setup.RedisSetup:
        return setup.RedisSetup(site)

    def read_password(self) -> str:
        return checks.find_password(checks.find_site())

    def find_stale(self) -> str:
        return next(iter(files.find_drop_ins(layout.UNIT_NAMES, files.STALE_FILE)), "")


main = RedisCommand().main
