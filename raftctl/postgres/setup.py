"""Prepares a host's PostgreSQL for replication, and reverses that. Runs as root, in a process of its own.

`examine` changes nothing. `prepare` writes `SITE` last and `release` removes it last, so either can be
repeated after an interruption. Whatever postgres can replace is opened only as that user.
"""

from __future__ import annotations

import os
import re
import string

from raftctl.agent import programs
from raftctl.agent.files import read_bytes, read_password_file, read_text, render_stale_drop_in, update
from raftctl.agent.programs import acting_as, systemctl
from raftctl.failover.database.agent_protocol import AgentSite, DatabasePlan, Farewell
from raftctl.postgres import checks, layout, primary, restarts
from raftctl.postgres.data_directory import AUTO_CONF, remove
from raftctl.postgres.layout import START_SCRIPT, USER
from raftctl.postgres.libpq import quote
from raftctl.postgres.reconfiguration import read_texts
from raftctl.postgres.server import PgServer
from raftctl.postgres.site_files import SiteFiles
from raftctl.postgres.unit import UNIT_TIMEOUT_S
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.fs import write_atomic
from raftctl.util.installation import read_resource

_RULE = "host replication,postgres raftctl {} scram-sha-256  # raftctl replication\n"
_OWN_RULE = re.compile(r"(?m)^.*# raftctl replication\n")
_SEE_LOG = "see its log in /var/log/postgresql"
_OPTION = f"-p {START_SCRIPT}"
_LISTEN_EVERYWHERE = "listen_addresses = '*'\n"
_STILL_LISTENS = f"# Kept from replication, for the VIP.\n{_LISTEN_EVERYWHERE}"
# What the server was before it was prepared, unless it was writable.
_ORIGIN = "raftctl.origin"
# The site's ALTER SYSTEM value of synchronous_standby_names, if any, from before `release` cleared it.
_WAITED_FOR = "/etc/raftctl/postgres.waited-for"
_STANDBY = "standby"
_STALE = "stale"
# A site's own choices are kept. `start.sh` enforces the first two.
_SETTINGS = """select format(E'%s = %L\\n', name, value) from pg_settings join (values
    ('wal_log_hints', 'on'), ('hot_standby', 'on'), ('listen_addresses', '*'), ('wal_keep_size', '1GB'),
    ('wal_retrieve_retry_interval', '1s'), ('wal_sender_timeout', '10s'), ('wal_receiver_timeout', '10s')
    ) wanted (name, value) using (name) where value = 'on' or name not in (select lower(name)
        from pg_file_settings where sourcefile not like '%/conf.d/raftctl.conf') order by name"""
_OWN_STANDBY_NAMES = f"""select setting from pg_file_settings
    where name = 'synchronous_standby_names' and sourcefile like '%/{AUTO_CONF}'"""
_DROP_IN = string.Template(
    """\
[Unit]
# At a shutdown, raftctl must be able to hand over the last writes.
Before=$service.service
StartLimitIntervalSec=0
[Service]
ExecCondition=/bin/sh -c 'umask 077; flock $lock setpriv --reuid postgres \\
    --regid postgres --init-groups $script before-start $data'
# A stop during the start skips ExecStop=, and SIGTERM would make the server wait for its clients.
KillSignal=SIGINT
Restart=on-failure
RestartSec=1
# Debian's unit ignores how the server has ended.
RestartForceExitStatus=1 SIGKILL SIGABRT SIGBUS SIGSEGV
# This is how pg_ctlcluster reports that the server has already stopped.
SuccessExitStatus=2
"""
)


def update_start_script() -> None:
    """Install this release's `start.sh`. A rollback needs the recipe's steps, which had the same path."""
    present = read_bytes(START_SCRIPT)
    if present and not layout.is_own_start_script(present):
        write_atomic(layout.RECIPE_STEPS, present, 0o755)
    update(START_SCRIPT, read_resource("postgres/start.sh").decode(), 0o755)


class HostSetup:
    """See `DatabaseSetup`."""

    def __init__(self, site: AgentSite) -> None:
        self._site = site
        self._prepared = layout.read_site()
        label = self._prepared.label if self._prepared else site.cluster or layout.find_prepared()
        if site.cluster not in ("", label):
            raise UsageError(
                f'"cluster" is {site.cluster}, but this host replicates {label}',
                hint="for a new major version, see: raftctl help streaming",
            )
        self._cluster = checks.find_cluster(label)
        self._server = PgServer(self._cluster)
        self._origin = f"{self._cluster.data}/{_ORIGIN}"
        self._own_conf = self._cluster.own_conf
        self._control_file = f"{self._cluster.conf}/pg_ctl.conf"
        self._is_stale = os.path.exists(self._cluster.stale_drop_in)
        with acting_as(USER):
            self._hba = checks.find_hba_file(self._cluster)

    def examine(self) -> DatabasePlan:
        cluster = self._cluster
        files = self._plan_files()
        settings = None if self._prepared else self._open_settings()
        plan = DatabasePlan(f"PostgreSQL {cluster.label}", cluster.unit, is_prepared=bool(self._prepared))
        with acting_as(USER):
            if cluster != self._prepared:
                checks.check_layout(cluster)
            if settings and settings.find_writes():
                settings.check(self._site.vips)
            if settings and not self._is_stale:
                checks.check_server(self._server, self._site, settings.names)
                state = self._server.read_state()
                size = self._server.query(
                    "select sum(pg_database_size(oid)) from pg_database", UNIT_TIMEOUT_S
                )
                plan = plan._replace(
                    size=0 if self._server.is_empty(state) else int(size[0][0]),
                    is_writable=state.is_primary or self._was_writable(),
                )
            writes = [path for path, (text, _) in files.items() if read_text(path) != text]
        writes += [path for path, text in self._plan_root_files().items() if read_text(path) != text]
        writes += filter(os.path.exists, [_WAITED_FOR])
        rule = "".join(_OWN_RULE.findall(files[self._hba][0])).split()
        shared = {"major version": cluster.version, "port": cluster.port, '"network"': "".join(rule[3:4])}
        return plan._replace(writes=tuple(writes), shared=shared)

    def _open_settings(self) -> SiteFiles:
        texts = read_texts(self._site)
        with acting_as(USER):
            return SiteFiles(self._server, texts)

    def _plan_files(self) -> dict[str, tuple[str, int]]:
        """Return the path of each file of postgres that replication needs → its text and mode."""
        password = read_password_file(self._site.password_file)
        with acting_as(USER):
            password = password or primary.read_password(self._cluster)
            rules = read_text(self._hba)
            options = read_text(self._control_file)
        if len(password) < 12:
            raise UsageError(
                f"{self._site.password_file} needs a password of at least 12 characters",
                hint="put the same one there on each server, or let raftctl deploy create it",
            )
        rule = _RULE.format(self._site.network or "samenet")
        # The site may since have put a stricter rule in its place.
        if rule not in rules and (self._site.network or not (self._prepared or _OWN_RULE.search(rules))):
            rules = rule + _OWN_RULE.sub("", rules)
        if _OPTION not in options:
            options = re.sub(r"(?m)^(pg_ctl_options *= *'[^']*)'", rf"\1 {_OPTION}'", options)
        if _OPTION not in options:
            raise UsageError(f"{self._control_file} lacks the line: pg_ctl_options = ''")
        return {
            self._cluster.passfile: (primary.render_passfile(password), 0o600),
            self._hba: (rules, 0o640),
            self._control_file: (options, 0o644),
        }

    def _plan_root_files(self) -> dict[str, str]:
        cluster = self._cluster
        names = {
            "service": self._site.service,
            "lock": layout.LOCK,
            "script": START_SCRIPT,
            "data": cluster.data,
        }
        drop_in = read_text(cluster.drop_in)  # the site may have added to it
        if f" {cluster.data}'" not in drop_in:
            drop_in = _DROP_IN.substitute(names)
        return {cluster.drop_in: drop_in, layout.SITE: cluster.site_line}

    def _was_writable(self) -> bool:
        """Return True if the server is read-only only because `prepare` has made it so."""
        has_source = re.search(
            r"(?m)^primary_conninfo = '[^']", read_text(f"{self._cluster.data}/{AUTO_CONF}")
        )
        return _OPTION in read_text(self._control_file) and not (has_source or read_text(self._origin))

    def prepare(self) -> None:
        plan = self.examine()
        if os.path.exists(self._site.password_file):
            os.chmod(self._site.password_file, 0o600)
        if plan.is_prepared:
            self._install()
            systemctl("try-reload-or-restart", plan.unit)
        else:
            settings = self._open_settings()
            with acting_as(USER):
                update(self._origin, "" if plan.is_writable else _STALE if self._is_stale else _STANDBY)
                if plan.is_writable:  # a former replica may still name its source
                    self._server.query("alter system set primary_conninfo = ''")
                before = settings.install()
            try:
                self._lower_limits()
                self._install()
                self._restart(is_in_use=plan.is_writable and plan.size > 0)
            except BaseException:
                with acting_as(USER):
                    settings.install(before)
                self.release(Farewell.AS_BEFORE)
                raise
        update(layout.SITE, self._cluster.site_line)
        with acting_as(USER):
            state = self._server.await_state(0)
            if state and state.is_primary:
                primary.update_role(self._server)
        if state:
            self._resume_waiting()

    def _lower_limits(self) -> None:
        """Only a primary can start with lower ones, and this is its last chance."""
        with acting_as(USER):
            is_lower = _OPTION not in read_text(self._control_file) and restarts.find_lower(self._server)
        if is_lower and self.is_primary():
            self._start("restart")

    def _install(self) -> None:
        files = self._plan_files()
        update_start_script()
        update(self._cluster.drop_in, self._plan_root_files()[self._cluster.drop_in])
        with acting_as(USER):
            for path, (text, mode) in files.items():
                update(path, text, mode)
        remove(self._cluster.stale_drop_in)
        systemctl("daemon-reload")
        systemctl("enable", "--quiet", "postgresql")
        programs.run("sync", "--file-system", "/etc")

    def _restart(self, *, is_in_use: bool) -> None:
        """Apply the settings. A primary must also leave the first timeline, which only a promotion does."""
        server = self._server
        if self._is_stale:
            self._start("start")
        with acting_as(USER):
            self._require_state()
            text = "".join(line for (line,) in server.query(_SETTINGS))
            if _STILL_LISTENS in read_text(self._own_conf):
                text = text.replace(_LISTEN_EVERYWHERE, _STILL_LISTENS)
            update(self._own_conf, text)
            server.query("checkpoint", UNIT_TIMEOUT_S)  # which shortens the stop
        self._stop()
        self._start("restart")
        with acting_as(USER):
            self._require_state()
            if is_in_use:  # it keeps serving until raftctl takes it over
                server.promote(os.urandom(16).hex())

    def _resume_waiting(self) -> None:
        if not os.path.exists(_WAITED_FOR):
            return
        names = read_text(_WAITED_FOR)
        with acting_as(USER):
            if self._server.query(_OWN_STANDBY_NAMES) == [[""]]:
                value = quote(names) if names else "default"
                self._server.query(f"alter system set synchronous_standby_names = {value}")
                self._server.query("select pg_reload_conf()")
        remove(_WAITED_FOR)

    def _start(self, verb: str) -> None:
        try:
            systemctl(verb, self._cluster.unit)
        except RaftctlError:
            raise RaftctlError(f"{self._cluster.unit} has not started; {_SEE_LOG}") from None

    def _require_state(self) -> None:
        if not self._server.await_state(UNIT_TIMEOUT_S):
            raise RaftctlError(f"{self._cluster.unit} has not started; {_SEE_LOG}")

    def _stop(self) -> None:
        with acting_as(USER):
            self._server.end_writes(lambda: None, is_planned=True)
            self._server.stop()

    # --- without replication

    def release(self, farewell: Farewell) -> None:
        cluster = self._cluster
        if farewell is Farewell.STOP_WAITING:
            self._stop_waiting()
            return
        with acting_as(USER):
            origin = read_text(self._origin)
            is_writable = farewell is Farewell.KEEP or (
                farewell is Farewell.AS_BEFORE and self._was_writable()
            )
        if farewell is Farewell.STOP or (origin == _STALE and farewell is Farewell.AS_BEFORE):
            update(
                cluster.stale_drop_in,
                render_stale_drop_in(cluster.stale_drop_in, self._site.service, "streaming"),
            )
            systemctl("daemon-reload")
            systemctl("stop", cluster.unit)
            self._stop()
        elif is_writable:
            remove(cluster.stale_drop_in)
        self._uninstall(keeps_listening=farewell is not Farewell.AS_BEFORE)
        if is_writable:
            self._make_writable()
        if farewell is Farewell.KEEP:
            self._stop_waiting()
        for path in layout.RECIPE_AGENT, layout.RECIPE_STEPS, START_SCRIPT, layout.SITE:
            remove(path)
        programs.run("sync", "--file-system", "/etc")
        systemctl("try-reload-or-restart", cluster.unit)

    def is_primary(self) -> bool:
        with acting_as(USER):
            state = self._server.await_state(0)
        return bool(state and state.is_primary)

    def find_source(self) -> str:
        sql = "select sender_host from pg_stat_wal_receiver where status = 'streaming'"
        with acting_as(USER):
            return "".join(host for (host,) in self._server.query(sql)) if self._server.await_state(0) else ""

    def _uninstall(self, *, keeps_listening: bool) -> None:
        with acting_as(USER):
            update(self._control_file, re.sub(f" *{_OPTION}", "", read_text(self._control_file)))
            update(self._hba, _OWN_RULE.sub("", read_text(self._hba)), 0o640)
            if (_LISTEN_EVERYWHERE if keeps_listening else _STILL_LISTENS) in read_text(self._own_conf):
                update(self._own_conf, _STILL_LISTENS)
            else:
                remove(self._own_conf)
            remove(self._cluster.waits_file)
            remove(self._cluster.passfile)
            remove(self._origin)
        remove(self._cluster.drop_in)
        systemctl("daemon-reload")

    def _make_writable(self) -> None:
        """Unlike a promotion, a plain start keeps the timeline, and so an empty database stays empty."""
        if not self.is_primary():
            self._stop()
            with acting_as(USER):
                remove(f"{self._cluster.data}/standby.signal")
            self._start("restart")
        with acting_as(USER):
            self._require_state()
            self._server.query("alter system reset primary_conninfo")
            self._server.query(primary.DROP_ROLE)

    def _stop_waiting(self) -> None:
        server = self._server
        with acting_as(USER):
            if not server.query(r"select where current_setting('synchronous_standby_names') ~ '\*|raftctl'"):
                return
            names = "".join(value for (value,) in server.query(_OWN_STANDBY_NAMES))
        write_atomic(_WAITED_FOR, os.fsencode(names))
        with acting_as(USER):
            server.query("alter system set synchronous_standby_names = ''")
            server.query("select pg_reload_conf()")
