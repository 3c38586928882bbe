"""Prepares a host's Redis for replication, and reverses that. Runs as root, in a process of its own.

The drop-in is `UNFINISHED` until `prepare` has ended, and `release` removes it last, so either can be
repeated after an interruption. The server and its files are reached only as its user.
"""

from __future__ import annotations

import json
import os
import re
import string
import time

from raftctl.agent import files, programs
from raftctl.agent.files import read_text
from raftctl.agent.programs import acting_as, systemctl
from raftctl.failover.database.agent_protocol import AgentSite, DatabasePlan, Farewell
from raftctl.redis import checks, layout, rules
from raftctl.redis.connection import ReplyError
from raftctl.redis.layout import RedisSite
from raftctl.redis.server import LONG_S, READ_ONLY, read_conf_password
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.fs import remove_file
from raftctl.util.installation import read_resource

# What `Farewell.AS_BEFORE` restores. The append-only file stays, as it may have the only copy of a write.
_ORIGIN = ("replicaof", "bind", "protected-mode", "replica-read-only")
_DROP_IN = string.Template(
    """\
# Written by raftctl; see: raftctl help redis
# Before: $origin
[Unit]
# At a shutdown, raftctl must be able to hand over the last writes.
Before=$service.service
StartLimitIntervalSec=0
[Service]
ExecStartPre=-+/usr/bin/setpriv --reuid $user --regid $user --clear-groups $trim $log
ExecStart=
ExecStart=$command \\
    --appendonly yes --replicaof 127.0.0.1 0 --replica-read-only yes --replica-ignore-maxmemory yes \\
    --protected-mode yes --bind * -::* --unixsocket $socket --repl-backlog-ttl 0 --repl-diskless-sync-delay 0
RestartSec=1
"""
)


def note_password(site: RedisSite, password: str) -> None:
    files.update(site.applied_file, rules.digest(password), 0o600)


class RedisSetup:
    """See `DatabaseSetup`."""

    def __init__(self, site: AgentSite) -> None:
        self._service = site.service
        self._password_file = site.password_file or f"/etc/raftctl/{layout.PASSWORD_FILE}"
        self._site = checks.find_site()
        self._is_prepared = bool(self._site.socket)
        self._is_stale = os.path.exists(self._site.stale_drop_in)
        self._wanted = files.read_password_file(self._password_file)
        with acting_as(self._site.product):
            self._present = read_conf_password(self._site.conf)
            self._server = checks.open_server(self._site, self._wanted)
        # The recipe of 2.0.0 took a BOM or a CR for a part of the password, and so do its clients.
        if not self._wanted or read_text(self._password_file).rstrip("\n") == self._present:
            self._wanted = self._present

    def _read_origin(self) -> dict[str, str]:
        found = re.search(r"(?m)^# Before: (\{.*\})$", read_text(self._site.drop_in))
        return dict(json.loads(found[1])) if found else {}

    def _lacks_trim(self) -> bool:
        text = read_text(self._site.drop_in)
        return layout.RECIPE_AGENT in text and not os.path.exists(layout.RECIPE_AGENT)

    def examine(self) -> DatabasePlan:
        site = self._site
        if not self._wanted:
            raise UsageError(
                f"{site.title} needs a password, because it will listen on the network",
                hint=f"put the same one in {self._password_file} on each server",
            )
        writes = [site.conf] * (self._wanted != self._present) + [site.drop_in] * self._lacks_trim()
        plan = DatabasePlan(site.title, site.unit, self._is_prepared, writes=tuple(writes))
        if not self._is_prepared:
            checks.check_unit(site)
        if (self._is_prepared and not writes) or self._is_stale:
            with acting_as(site.product):
                return plan._replace(shared={"port": checks.read_port(site), "number of databases": ""})
        checks.require_running(site)
        with acting_as(site.product):
            checks.check_rewrite(site)
            if not self._is_prepared:
                checks.check_server(self._server)
            info = self._server.read_info()
            settings = self._server.read_settings("port", "databases", "requirepass")
            size = int(rules.parse_info(self._server.ask("INFO", "memory"))["used_memory"]) * rules.has_keys(
                info
            )
        if self._server.password != self._wanted and read_text(site.applied_file) == rules.digest(
            self._wanted
        ):
            raise UsageError(
                f"the password of {site.title} has been changed, but not in {layout.PASSWORD_FILE}",
                hint="put the one that its clients use there",
            )
        if size and not self._is_prepared and settings["requirepass"] not in ("", self._wanted):
            raise UsageError(
                f"{site.title} has data, and another password than {layout.PASSWORD_FILE}",
                hint="begin with the one that its clients use, and change it afterward",
            )
        return plan._replace(
            is_writable=info["role"] == "master" or self._read_origin().get("replicaof") == "",
            size=size,
            shared={"port": settings["port"], "number of databases": settings["databases"]},
        )

    def prepare(self) -> None:
        site = self._site
        plan = self.examine()
        if not files.read_password_file(self._password_file):
            files.update(self._password_file, f"{self._wanted}\n", 0o600)
        os.chmod(self._password_file, 0o600)
        if plan.is_prepared:
            self._use_password()
            if self._lacks_trim():
                self._install({}, "")
            return
        if self._is_stale:
            self._start_stale()  # read-only, as its own file says
        origin = self._read_origin() or self._write_log()
        try:
            text = self._install(origin, layout.UNFINISHED)
            self._use_password()
            self._start("restart")
            if plan.is_writable and plan.size:  # it keeps serving until raftctl takes it over
                with acting_as(site.product):
                    self._server.ask("REPLICAOF", "NO", "ONE")
        except BaseException:
            self.release(Farewell.AS_BEFORE)
            raise
        files.update(site.drop_in, text)
        systemctl("daemon-reload")

    def _enable_log(self) -> bool:
        try:
            self._server.ask("CONFIG", "SET", "appendonly", "yes")
        except ReplyError:
            return False
        end_s = time.monotonic() + LONG_S
        while time.monotonic() < end_s:
            info = self._server.read_info(LONG_S)
            is_ok = info["aof_last_bgrewrite_status"] == "ok"
            is_due = is_ok and info["aof_rewrite_scheduled"] != "0"
            if info["aof_rewrite_in_progress"] == "0" and not is_due:
                return is_ok
            time.sleep(0.05)
        return False

    def _write_log(self) -> dict[str, str]:
        """Return the origin. With `appendonly`, a start loads only that file, so it must be complete."""
        server = self._server
        with acting_as(self._site.product):
            before = server.read_settings(*_ORIGIN, "appendonly", "dir")
            if not self._enable_log():
                server.ask("CONFIG", "SET", "appendonly", before["appendonly"])
                raise RaftctlError(
                    f"{self._site.title} cannot write its append-only file",
                    hint=f"check that {before['dir']} has room",
                )
            server.ask("CONFIG", "REWRITE")
            is_open = "nopass" in rules.parse_users(server.ask("ACL", "LIST"))["default"]
        origin = {name: before[name] for name in _ORIGIN}
        origin.update({"requirepass": ""} if is_open else {})
        origin.update({"stale": ""} if self._is_stale else {})
        return origin

    def _install(self, origin: dict[str, str], prefix: str) -> str:
        """Write the drop-in, and return its text without `prefix`."""
        site = self._site
        with acting_as(site.product):
            socket = self._server.read_setting("unixsocket") or checks.default_socket(site)
            log = self._server.find_log()
        checks.require_plain(socket, log)
        text = _DROP_IN.substitute(
            origin=json.dumps(origin),
            service=self._service,
            user=site.product,
            trim=layout.TRIM_SCRIPT,
            log=log,
            command=site.command,
            socket=socket,
        )
        files.update(layout.TRIM_SCRIPT, read_resource("redis/trim.sh").decode(), 0o755)
        files.update(site.drop_in, prefix + text)
        systemctl("daemon-reload")
        if layout.READ_ONLY_OPTION not in checks.show_unit(site, "ExecStart"):
            raise UsageError(f"another drop-in of {site.unit} overrides ExecStart= in {site.drop_in}")
        systemctl("enable", "--quiet", site.unit)
        programs.run("sync", "--file-system", "/etc")
        return text

    def _use_password(self) -> None:
        """Clients stay connected, and so does a replica, which needs the new token only to reconnect."""
        server = self._server
        with acting_as(self._site.product):
            settings = server.read_settings("masterauth", "aclfile")
            # The first has no effect if `requirepass` already has that value, and a `user` line overrides it.
            commands = [
                ("CONFIG", "SET", "requirepass", self._wanted),
                ("ACL", "SETUSER", "default", "resetpass", f">{self._wanted}"),
            ]
            # The next poll of a primary gives the user "raftctl" the same token.
            if (promotion := rules.find_promotion(settings["masterauth"])) is not None:
                commands.append(("CONFIG", "SET", "masterauth", rules.make_token(promotion, self._wanted)))
            server.ask_all(*commands, *[("ACL", "SAVE")] * bool(settings["aclfile"]), ("CONFIG", "REWRITE"))
            server.password = self._wanted
        note_password(self._site, self._wanted)

    def _start(self, verb: str) -> None:
        try:
            systemctl(verb, self._site.unit)
        except RaftctlError:
            raise RaftctlError(
                f"{self._site.unit} has not started; see /var/log/{self._site.product}"
            ) from None
        with acting_as(self._site.product):  # the socket may have come or gone with the drop-in
            self._server = checks.open_server(self._site._replace(socket=""), self._wanted)

    def _start_stale(self) -> None:
        remove_file(self._site.stale_drop_in)
        systemctl("daemon-reload")
        self._start("start")

    # --- without replication

    def is_primary(self) -> bool:
        return self._read_state().get("role") == "master"

    def find_source(self) -> str:
        info = self._read_state()
        return info["master_host"] if info.get("master_link_status") == "up" else ""

    def _read_state(self) -> rules.Info:
        if not checks.is_running(self._site):
            return {}
        with acting_as(self._site.product):
            return self._server.read_info()

    def release(self, farewell: Farewell) -> None:
        site = self._site
        if farewell is Farewell.STOP_WAITING:
            with acting_as(site.product):
                self._server.ask("CONFIG", "SET", "min-replicas-to-write", "0")
            return
        origin = self._read_origin() if farewell is Farewell.AS_BEFORE else {}
        must_stop = farewell is Farewell.STOP or origin.pop("stale", None) is not None
        if must_stop:
            files.update(
                site.stale_drop_in, files.render_stale_drop_in(site.stale_drop_in, self._service, "redis")
            )
            systemctl("daemon-reload")
        elif farewell is Farewell.KEEP:
            origin = {"replicaof": "", "min-replicas-to-write": "0"}
            self._start_stale()
        try:
            if checks.is_running(site):
                self._restore({**origin, "replicaof": " ".join(READ_ONLY[1:])} if must_stop else origin)
        finally:
            if must_stop:
                systemctl("stop", site.unit)
        for path in layout.RECIPE_AGENT, site.applied_file, site.drop_in, layout.TRIM_SCRIPT:
            remove_file(path)
        systemctl("daemon-reload")
        programs.run("sync", "--file-system", "/etc")
        if not (must_stop or checks.is_running(site)):
            self._start("restart")
            self._restore(origin)

    def _restore(self, settings: dict[str, str]) -> None:
        server = self._server
        source = settings.pop("replicaof", None)
        with acting_as(self._site.product):
            present = server.read_settings("masterauth", "aclfile")
            if source is not None:
                server.ask("REPLICAOF", *(source or "NO ONE").split())
            if rules.find_promotion(present["masterauth"]) is not None:
                settings.update(masteruser="", masterauth="")
            commands = [("CONFIG", "SET", name, value) for name, value in settings.items()]
            saves = [("ACL", "SAVE")] * bool(present["aclfile"])
            server.ask_all(*commands, ("ACL", "DELUSER", rules.USER), *saves, ("CONFIG", "REWRITE"))
