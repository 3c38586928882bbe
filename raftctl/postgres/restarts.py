"""Finds the settings that await a restart, and lowers the limits that a standby shares with its primary.

A hot standby cannot run with a lower limit than its WAL says, so no restart of one lowers it. Before a
switchover, the primary therefore notes the new limits in the role raftctl. Its successor restarts with them,
without hot_standby, just before its promotion. The replicas can follow once they have replayed that.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time
from collections.abc import Iterable, Mapping

from raftctl.agent import programs
from raftctl.agent.files import read_text, update
from raftctl.postgres.libpq import quote
from raftctl.postgres.server import PgServer
from raftctl.postgres.site_rules import LIMITS
from raftctl.postgres.unit import UNIT_TIMEOUT_S, UnitControl
from raftctl.util.errors import RaftctlError

# An error without a name is about a line that has been removed.
_CANDIDATES = r"""with failed as materialized (select * from pg_file_settings where error is not null)
    select name, setting, source, pg_is_in_recovery() from pg_settings own where context = 'postmaster'
    and source <> 'override' and (name = any ({}) or source = 'command line' and name ~ '^max_'
    or exists (select from failed
        where coalesce(lower(name) = own.name, error ~ ('\m' || own.name || '\M'))))"""
_NOTED = """select item from pg_db_role_setting, unnest(setconfig) item
    where setrole = to_regrole('raftctl') and item ^@ 'raftctl.limits='"""


def read_setting(server: PgServer, name: str, conf: str = "") -> str:
    """Return the value with which the server would start, given the files in `conf` or else its own."""
    config = f"--config_file={conf or server.cluster.conf}/postgresql.conf"
    return "".join(programs.run(f"{server.cluster.bin}/postgres", "-C", name, "-D", server.data, config)[-1:])


def find_pending(server: PgServer, edited: Iterable[str] = (), conf: str = "") -> dict[str, str]:
    """Return the present value of each setting that a restart would change, or a primary's switchover.

    `edited` are the settings in which the files in `conf` differ from the server's.
    """
    pending = {}
    for name, value, source, in_recovery in server.query(
        _CANDIDATES.format(quote(f"{{{','.join(edited)}}}"))
    ):
        if source == "command line" and name not in LIMITS and name not in _read_overrides(server):
            continue  # a restart would pass it again
        wanted = None
        with contextlib.suppress(RaftctlError):  # a new value that is invalid counts too
            wanted = read_setting(server, name, conf)
        if wanted and name in LIMITS and in_recovery == "t":
            wanted = max(wanted, server.read_limits()[name], key=int)
        if wanted != value:
            pending[name] = value
    return pending


def _read_overrides(server: PgServer) -> list[str]:
    return re.findall("(?m)^([^=]+)=", read_text(server.cluster.overrides_file))


def override(server: PgServer, values: Mapping[str, str]) -> None:
    """Have `start.sh` use `values` instead of the files' until a reboot; without hot_standby, only once."""
    update(server.cluster.overrides_file, "".join(f"{name}={value}\n" for name, value in values.items()))


def find_lower(server: PgServer, conf: str = "", floors: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the limits that the files in `conf` lower; with `floors`, only those and only that far."""
    present = server.read_limits()
    floors = floors or dict.fromkeys(LIMITS, "0")
    wanted = {name: max(read_setting(server, name, conf), floors[name], key=int) for name in floors}
    return {name: value for name, value in wanted.items() if int(value) < int(present[name])}


def note_limits(primary: PgServer, conf: str) -> None:
    """Let the successor lower the limits to those of the files in `conf`."""
    if limits := " ".join(map(":".join, find_lower(primary, conf).items())):
        primary.query(f"alter role raftctl set raftctl.limits = {quote(limits)}")


def lower_limits(server: PgServer, unit: UnitControl) -> None:
    """Restart and promote the server, if a note asks for lower limits."""
    noted = dict(re.findall(f"({'|'.join(LIMITS)}):([0-9]+)", str(server.query(_NOTED))))
    # Without hot_standby, a restore would shut down at its target.
    wanted = noted and not server.is_restored and find_lower(server, floors=noted)
    if wanted and server.query("select where pg_is_in_recovery()"):
        server.query("alter system set primary_conninfo = ''")
        old_pid = server.require_postmaster().pid
        override(server, {**wanted, "hot_standby": "off"})
        unit.order("restart")
        _promote_unready(server, old_pid)


def drop_note(primary: PgServer) -> None:
    """A note is for one promotion. A later one could lower a limit that nobody wants lowered."""
    if primary.query(_NOTED):
        primary.query("alter role raftctl reset raftctl.limits")


def _promote_unready(server: PgServer, old_pid: int) -> None:
    """Return once a new server accepts connections. If its first start has failed, it is a hot standby."""
    end_s = time.monotonic() + UNIT_TIMEOUT_S
    asked = 0
    while not ((found := server.find_postmaster()) and found.phase == "ready" and found.pid != old_pid):
        if found and found.phase == "standby" and found.pid != asked:
            # `demote.sh` removes the marker, so this cannot come after it.
            os.link(server.promotion_marker, f"{server.data}/promote")
            os.kill(asked := found.pid, signal.SIGUSR1)
        if time.monotonic() > end_s:
            raise RaftctlError("PostgreSQL has not restarted; see its log in /var/log/postgresql")
        time.sleep(0.005)
