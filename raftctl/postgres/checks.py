"""Finds a host's PostgreSQL cluster, and refuses one that cannot be replicated safely. Changes nothing."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator

from raftctl.agent import programs
from raftctl.agent.files import read_text
from raftctl.agent.programs import acting_as
from raftctl.failover.database.agent_protocol import AgentSite
from raftctl.failover.database.findings import FindingKind, summarize
from raftctl.postgres import layout
from raftctl.postgres.inspection import find_unheard
from raftctl.postgres.layout import USER, PgCluster
from raftctl.postgres.losses import LossFinder
from raftctl.postgres.server import PgServer
from raftctl.util.errors import RaftctlError, UsageError

_OLDEST_VERSION = 15
_LSCLUSTERS = "/usr/bin/pg_lsclusters"
_SITE_LISTEN = """select setting from pg_file_settings where lower(name) = 'listen_addresses'
    and sourcefile not like '%/conf.d/raftctl.conf' order by seqno desc limit 1"""
# Each query returns a row if the server must be refused. Its value goes into the message.
_REFUSALS = {
    """select line_number from pg_hba_file_rules where type <> 'local' and auth_method in ('trust', 'ident')
        and address not in ('127.0.0.1', '::1', 'localhost', 'samehost')""": (
        "line {} of pg_hba.conf admits other hosts without a password",
        "require one, because the server will listen on the network",
    ),
    "select line_number from pg_hba_file_rules where error is not null": (
        "line {} of pg_hba.conf has an error",
        "fix it, or the server would not start again",
    ),
    """select name from pg_settings where (name, setting) in (('wal_level', 'minimal'),
        ('full_page_writes', 'off')) or name = 'max_wal_senders' and setting in ('0', '1', '2', '3')""": (
        "replication cannot work with this server's {}",
        "restore its default, and restart PostgreSQL",
    ),
    """select name from pg_file_settings where error is not null
        and lower(name) not in ('listen_addresses', 'wal_log_hints', 'hot_standby')""": (
        "a new value of {} awaits a restart, which may fail",
        "restart PostgreSQL first",
    ),
    "select setting from pg_settings where name = 'primary_slot_name' and setting <> ''": (
        "the slot {} would be unused, and fill the disk",
        "clear primary_slot_name, and drop the slot on the primary",
    ),
    "select rolname from pg_roles where rolname = 'raftctl' and not rolreplication": (
        "a role named {} is in use",
        "rename it",
    ),
}


def find_cluster(label: str) -> PgCluster:
    """Return the cluster `label`, or the only one if that is "". Call as root. Raises `RaftctlError`."""
    if not os.path.exists("/etc/debian_version"):
        found_name = re.search(r'(?m)^PRETTY_NAME="?([^"\n]+)', read_text("/etc/os-release"))
        system = found_name[1] if found_name else "neither"
        raise UsageError(
            f"{layout.AGENT} needs the layout of Debian or Ubuntu, and this is {system}",
            hint="to write your own agent, see: raftctl help replication",
        )
    rows = []
    if os.path.exists(_LSCLUSTERS):
        with acting_as(USER):
            rows = [line.split() for line in programs.run(_LSCLUSTERS, "--no-header") if line[0].isdigit()]
    found = [row for row in rows if label in ("", "/".join(row[:2]))]
    labels = ", ".join("/".join(row[:2]) for row in rows)
    if not rows:
        raise UsageError("PostgreSQL is not installed", hint="run there: apt-get install postgresql")
    if not found:
        raise UsageError(f"there is no PostgreSQL cluster {label}, only {labels}")
    if found[1:]:
        raise UsageError(f"there are several PostgreSQL clusters: {labels}", hint='name one in "cluster"')
    version, name, port, _, owner, data = found[0][:6]
    if float(version) < _OLDEST_VERSION:
        raise UsageError(f"{layout.AGENT} needs PostgreSQL {_OLDEST_VERSION} or later, not {version}")
    if owner not in ("postgres", "<unknown>"):  # a copy may be about to replace it
        raise UsageError(f"{data} does not belong to postgres")
    return layout.parse_site(PgCluster(version, name, port, data).site_line)


def find_hba_file(cluster: PgCluster) -> str:
    named = re.findall(r"(?m)^\s*hba_file\s*=?\s*'(/[^']+)'", read_text(f"{cluster.conf}/postgresql.conf"))
    return str(named[-1]) if named else f"{cluster.conf}/pg_hba.conf"


def check_layout(cluster: PgCluster) -> None:
    """Call as postgres. Raises `UsageError`."""
    conf = cluster.conf
    data = cluster.data
    if not re.search("(?m)^auto", read_text(f"{conf}/start.conf")):
        raise UsageError(f"PostgreSQL {cluster.label} must start at boot", hint=f"see {conf}/start.conf")
    if not re.search(r"(?m)^include_dir *= *'conf\.d'", read_text(f"{conf}/postgresql.conf")):
        raise UsageError(f"{conf}/postgresql.conf does not include conf.d")
    is_mounted = f" {os.path.realpath(data)} " in read_text("/proc/self/mounts")
    if (
        os.path.islink(data)
        or is_mounted
        or not os.access(os.path.dirname(data), os.W_OK, effective_ids=True)
    ):
        raise UsageError(
            f"copies are made beside {data}, so it must be an ordinary directory in one that postgres can "
            "write to"
        )
    if os.path.islink(f"{data}/pg_wal"):
        raise UsageError("a replica cannot copy WAL that is outside the data directory")
    try:
        programs.run(f"{cluster.bin}/postgres", "-D", conf, "-C", "port")
    except RaftctlError as error:
        raise UsageError(f"PostgreSQL would not start again: {error}") from None


def check_server(server: PgServer, site: AgentSite, replaced: Collection[str] = ()) -> None:
    """The site's files have the settings `replaced`. Call as postgres. Raises `RaftctlError`."""
    if not server.find_postmaster():
        raise UsageError(
            "PostgreSQL is not running", hint=f"run there: systemctl start {server.cluster.unit}"
        )
    for cause, hint in _find_refusals(server, site, replaced):
        raise UsageError(cause, hint=hint)


def _find_refusals(server: PgServer, site: AgentSite, replaced: Collection[str]) -> Iterator[tuple[str, str]]:
    for sql, (cause, hint) in _REFUSALS.items():
        yield from ((cause.format(value), hint) for (value,) in server.query(sql) if value not in replaced)
    for (listen,) in () if "listen_addresses" in replaced else server.query(_SITE_LISTEN):
        if missed := find_unheard(listen, site.vips):
            yield f"listen_addresses misses {', '.join(missed)}", "set it to '*', or remove it"
    losses = LossFinder(server).find(with_unlogged=FindingKind.UNLOGGED not in site.accepted)
    for kind in FindingKind.TABLESPACES, FindingKind.UNLOGGED:
        if losses.get(kind):
            finding = summarize(kind, losses[kind])
            yield finding.describe(), finding.hint
