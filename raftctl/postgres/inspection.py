"""A thread beside the verbs, which finds what `status` must report, and keeps the slots and the role current.

A replica compares itself with its primary directly, so no setting's value passes through raftctl.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import socket
import sys
import threading
import time
from collections.abc import Iterator
from typing import Callable

from raftctl.agent.files import read_bytes, read_text
from raftctl.failover.database.agent_protocol import AgentSite
from raftctl.failover.database.findings import NAME_LIMIT, DatabaseFinding, FindingKind, summarize
from raftctl.postgres import libpq, primary, restarts, rules, settings
from raftctl.postgres.layout import HOST_CONF
from raftctl.postgres.libpq import PgConnection, QueryError, Rows
from raftctl.postgres.losses import Found, LossFinder
from raftctl.postgres.rules import PgState
from raftctl.postgres.server import PgServer
from raftctl.postgres.slots import PgSlot, SlotAction, SlotOwners, find_overtaken, plan_slots
from raftctl.util import codec
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import file_version, write_atomic

TICK_S = 2.0
ROUND_S = 10.0
ARCHIVE_S = 120.0
# After a promotion, the clients go first.
_YIELD_S = 0.3
# This thread takes at most one part in this many of a processor.
_DUTY_CYCLE = 50
# A connection that fails with these classes of SQLSTATE, or with none, says nothing about its database.
_TRANSIENT = ("", "08", "28", "3D", "40", "53", "55", "57")
_SLOTS = """select slot_name, database > '', active, restart_lsn, xmin is not null
    from pg_replication_slots where not temporary"""
_WAL_LIMIT = (
    "pg_size_bytes(current_setting('max_wal_size')) + pg_size_bytes(current_setting('wal_keep_size'))"
)
_WAL_LIMITS = f"select redo_lsn, pg_last_wal_replay_lsn(), {_WAL_LIMIT} from pg_control_checkpoint()"
_OVERDUE_SLOTS = f"""select slot_name from pg_replication_slots
    where not active and pg_current_wal_lsn() - restart_lsn > {_WAL_LIMIT} order by 1"""
# The statistics count neither a program that is missing nor one that hangs. A promotion reloads the files.
_UNARCHIVED = """select left(name, -6) from pg_ls_archive_statusdir(), pg_stat_archiver
    where current_setting('archive_mode') <> 'off' and name like '%.ready' and
    greatest(last_failed_time, now() - '{} s'::interval)
        > greatest(last_archived_time, modification, pg_conf_load_time()) order by 1 limit 1"""
_AWAITS_USUAL_NAME = r"select where current_setting('synchronous_standby_names') ~* '\mraftctl\M'"
# The role of a 2.0.0 primary lacks this privilege.
_SOURCE = """select pg_conf_load_time(), host(inet_server_addr()), host(inet_client_addr())
    where not pg_is_in_recovery() and has_table_privilege('pg_file_settings', 'select')"""
# The two sessions have different roles, whose own settings hide the server's, and load different libraries.
_SETTINGS = """select name, reset_val from pg_settings where name !~ '[.]'
    and context <> 'internal' and source not in ('override', 'client') and coalesce(unit, '') !~ 'B$'
    and lower(name) not in (select lower(split_part(unnest(setconfig), '=', 1)) from pg_db_role_setting
        where setrole in (to_regrole('postgres'), to_regrole('raftctl')))
    union all select * from (select distinct on (lower(name)) lower(name), setting from pg_file_settings
        where name ~ '[.]' and setting !~ '^[0-9]+ *[kMGT]?B$' order by lower(name), seqno desc) extensions
    union all select 'pg_hba.conf', string_agg(
        concat_ws(' ', type, database, user_name, address, netmask, auth_method, options), ';')
    from pg_hba_file_rules where not line_number <@ coalesce((select setting::int4range from pg_file_settings
        where name = 'raftctl.host_rules' limit 1), 'empty')"""
_HOST_SETTINGS = f"select lower(name) from pg_file_settings where sourcefile like '%/{HOST_CONF}'"
# The value in effect, and the one after the next start.
_LISTEN = """select current_setting('listen_addresses') union select * from (select setting
    from pg_file_settings where lower(name) = 'listen_addresses' order by seqno desc limit 1) last"""

# With one of these, a reload changes nothing, and so cannot release the commits that wait for a lost replica.
_CONF_ERRORS = """select coalesce('line ' || sourceline || ' of ' || sourcefile,
    current_setting('config_file')) from pg_file_settings where error !~ 'be applied|without restarting'"""


def find_unheard(listen: str, vips: tuple[str, ...]) -> list[str]:
    paths = (f"/proc/sys/net/{family}/ip_nonlocal_bind" for family in ("ipv4", "ipv6"))
    return settings.find_unheard(listen, vips, binds_absent="1\n" in map(read_text, paths))


def _read_slots(query: Callable[[str], Rows]) -> dict[str, PgSlot]:
    return {
        name: PgSlot(logical == "t", active == "t", rules.parse_lsn(lsn) if lsn else None, xmin == "t")
        for name, logical, active, lsn, xmin in query(_SLOTS)
    }


def _advance(slot: str, offset: int) -> str:
    return f"select pg_replication_slot_advance({libpq.quote(slot)}, '{rules.format_lsn(offset)}')"


def _find_aliases(hosts: tuple[str, ...]) -> Iterator[str]:
    for host in (*hosts, os.uname().nodename):
        yield from (host, host.partition(".")[0] if host[0].isalpha() else host)
        with contextlib.suppress(OSError, UnicodeError):  # its address is then compared like any other text
            yield from (str(each[4][0]) for each in socket.getaddrinfo(host, None))


class Inspector:
    """The polls call `observe`, and nothing is inspected while they find no server."""

    def __init__(self, server: PgServer) -> None:
        self._server = server
        self._losses = LossFinder(server)
        self._wake = threading.Event()
        self._site = AgentSite()
        self._run = (0, False)  # the server's process, and whether it is a primary
        self._found: Found = {}
        self._is_polled = False
        # Only the thread uses the rest.
        self._errors: set[str] = set()
        self._role_version: object = None
        self._settings_version: object = None
        self._databases: dict[str, bool] = {}  # whether each accepts a connection; the oldest result is first
        threading.Thread(target=self._work, name="inspection", daemon=True).start()

    def observe(self, state: PgState, site: AgentSite, *, is_asked: bool) -> tuple[DatabaseFinding, ...]:
        """Return the findings. `is_asked`: a switchover may depend on them."""
        self._site = site
        self._is_polled = True
        if self._run != (state.pid, state.is_primary):
            self._run = state.pid, state.is_primary
            self._found = {}
            self._wake.set()
        elif is_asked and state.is_primary:
            self._attempt(lambda: self._find_losses(self._found, is_fresh=True))
        found = self._found.copy().items()
        return tuple(summarize(kind, names) for kind, names in found if names and kind not in site.accepted)

    def _work(self) -> None:
        pause_s = TICK_S
        round_at_s = 0.0
        while True:
            if is_new := self._wake.wait(pause_s):
                time.sleep(_YIELD_S)
                self._wake.clear()
                self._databases = {}
                self._role_version = self._settings_version = None
            if not self._is_polled:
                continue
            self._is_polled = False
            started_s = time.thread_time()
            found = self._found  # a poll replaces it if the server's role changes meanwhile
            steps: list[Callable[[Found], None]] = [self._find_losses] if self._run[1] else []
            if is_new or time.monotonic() >= round_at_s:
                round_at_s = time.monotonic() + ROUND_S - TICK_S / 2
                upkeep = self._keep_primary if self._run[1] else self._keep_replica
                steps = [upkeep, *steps, self._check_files, self._check_databases]
            for step in steps:
                self._attempt(functools.partial(step, found))
            pause_s = TICK_S if is_new else max(TICK_S, _DUTY_CYCLE * (time.thread_time() - started_s))

    def _attempt(self, step: Callable[[], None]) -> None:
        try:
            step()
        except (RaftctlError, OSError) as error:
            # The polls report a server that is down.
            postmaster = self._server.find_postmaster()
            if postmaster and postmaster.phase != "stopping" and str(error) not in self._errors:
                self._errors = {*sorted(self._errors)[-NAME_LIMIT:], str(error)}
                print(f"cannot inspect the database: {error}", file=sys.stderr, flush=True)

    def _find_losses(self, found: Found, *, is_fresh: bool = False) -> None:
        with_unlogged = FindingKind.UNLOGGED not in self._site.accepted
        losses = self._losses.find(with_unlogged=with_unlogged, is_fresh=is_fresh)
        kinds = FindingKind.UNLOGGED, FindingKind.LOGICAL_SLOTS, FindingKind.TABLESPACES
        found.update({kind: losses.get(kind, []) for kind in kinds})

    def _check_files(self, found: Found) -> None:
        found[FindingKind.CONF_ERRORS] = [place for (place,) in self._server.query(_CONF_ERRORS)]
        found[FindingKind.RESTART] = sorted(restarts.find_pending(self._server))
        missed = (
            name for (value,) in self._server.query(_LISTEN) for name in find_unheard(value, self._site.vips)
        )
        found[FindingKind.UNHEARD] = list(dict.fromkeys(missed))

    def _check_databases(self, found: Found) -> None:
        """Connect to the new ones, to some that have failed, and to the one that has waited longest."""
        rows = self._server.query("select datname from pg_database where datallowconn and datconnlimit <> -2")
        names = {name for (name,) in rows}
        known = self._databases = {name: works for name, works in self._databases.items() if name in names}
        failed = [name for name, works in known.items() if not works]
        for name in dict.fromkeys((*sorted(names - set(known)), *failed[:NAME_LIMIT], *list(known)[:1])):
            known.pop(name, None)
            known[name] = self._accepts_connection(name)
            if self._wake.is_set():
                return
        found[FindingKind.UNUSABLE] = sorted(name for name, works in known.items() if not works)

    def _accepts_connection(self, database: str) -> bool:
        try:
            self._server.connect(database).close()
        except QueryError as error:
            return error.state[:2] in _TRANSIENT
        return True

    # --- a primary

    def _keep_primary(self, found: Found) -> None:
        self._write_owners(self._read_owners()._replace(known=None))
        version = file_version(self._server.cluster.passfile)
        if version != self._role_version:
            primary.leave_segment(self._server, copies=1)
            primary.update_role(self._server)
            self._role_version = version
        found[FindingKind.IDLE_SLOTS] = [name for (name,) in self._server.query(_OVERDUE_SLOTS)]
        found[FindingKind.ARCHIVE] = [name for (name,) in self._server.query(_UNARCHIVED.format(ARCHIVE_S))]

    def _read_owners(self) -> SlotOwners:
        try:
            return codec.decode(SlotOwners, json.loads(read_bytes(f"{self._server.data}/raftctl.slots")))
        except ValueError:
            return SlotOwners()  # every slot counts as its own, so none is dropped

    def _write_owners(self, owners: SlotOwners) -> None:
        if owners != self._read_owners():
            write_atomic(f"{self._server.data}/raftctl.slots", json.dumps(codec.encode(owners)).encode())

    # --- a replica

    def _keep_replica(self, found: Found) -> None:
        server = self._server
        self._write_owners(self._read_owners().update(_read_slots(server.query)))
        sql = (
            "select current_setting('primary_conninfo') from pg_stat_wal_receiver where status = 'streaming'"
        )
        for (conninfo,) in server.query(sql):
            own = f"{conninfo} application_name=raftctl-agent"
            with contextlib.closing(libpq.connect(own, prefers_replication=True)) as source:
                if source.query("select where not pg_is_in_recovery()"):
                    self._take_usual_name(source, conninfo)
                    found[FindingKind.IDLE_SLOTS] = self._follow_slots(_read_slots(source.query))
                    self._lead_slots(source)
                    self._compare_settings(source, found)

    def _take_usual_name(self, source: PgConnection, conninfo: str) -> None:
        """A site's own synchronous_standby_names needs that name, also in a pause, which runs no `follow`."""
        usual = re.sub("application_name=[0-9a-f]{16,}", "application_name=raftctl", conninfo)
        if usual != conninfo and source.query(_AWAITS_USUAL_NAME):
            with self._server.locked():
                if self._server.query("show primary_conninfo") == [[conninfo]]:  # it has not been promoted
                    self._server.query(f"alter system set primary_conninfo = {libpq.quote(usual)}")
                    self._server.query("select pg_reload_conf()")

    def _follow_slots(self, theirs: dict[str, PgSlot]) -> list[str]:
        """Return the slots to report."""
        server = self._server
        reported = []
        with server.locked():
            if not server.query("select where pg_is_in_recovery()"):
                return []
            local = _read_slots(server.query)
            owners = self._read_owners().update(local)
            copied = (name for name, slot in theirs.items() if not slot.is_logical)
            self._write_owners(owners._replace(known=tuple(sorted({*local, *copied}))))
            ((redo, replayed, limit),) = server.query(_WAL_LIMITS)
            keeps_logical = FindingKind.LOGICAL_SLOTS not in self._site.accepted
            horizon = rules.parse_lsn(replayed) - int(limit)
            steps = plan_slots(
                local, theirs, owners.own, rules.parse_lsn(redo), horizon, keeps_logical=keeps_logical
            )
            for action, name in steps:
                slot = libpq.quote(name)
                offset = theirs[name].offset if name in theirs else None
                if action is SlotAction.CREATE:
                    server.query(f"select pg_create_physical_replication_slot({slot}, {offset is not None})")
                elif action is SlotAction.ADVANCE:
                    server.query(_advance(name, offset or 0))
                elif action is SlotAction.DROP:
                    server.query(f"select pg_drop_replication_slot({slot})")
                    print(f"dropped the replication slot {name}", file=sys.stderr, flush=True)
                else:
                    reported.append(name)
        return reported

    def _lead_slots(self, source: PgConnection) -> None:
        local = _read_slots(self._server.query)
        theirs = _read_slots(source.query) if local else {}
        for name, offset in find_overtaken(local, theirs, self._read_owners().own).items():
            source.query(_advance(name, offset))

    def _compare_settings(self, source: PgConnection, found: Found) -> None:
        for loaded, *addresses in source.query(_SOURCE):
            version = loaded, addresses, self._server.query("select pg_conf_load_time()")
            # A difference in the files must also end if they are repaired without a reload.
            if version != self._settings_version or found.get(FindingKind.SETTINGS):
                servers = self._server, source
                exempt = {name for each in servers for (name,) in each.query(_HOST_SETTINGS)}
                own, theirs = (
                    {name: value for name, value in each.query(_SETTINGS) if name.lower() not in exempt}
                    for each in servers
                )
                differing = settings.find_differences(own, theirs, ())
                hosts = {*addresses, *_find_aliases(self._site.hosts)} if differing else ()
                found[FindingKind.SETTINGS] = differing and settings.find_differences(own, theirs, hosts)
                self._settings_version = version
