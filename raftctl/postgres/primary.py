"""The upkeep of a primary: the role with which replicas log in, and the WAL that promotions leave."""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import re

from raftctl.agent.files import read_text
from raftctl.postgres import libpq, rules
from raftctl.postgres.layout import PgCluster
from raftctl.postgres.server import PgServer
from raftctl.util.errors import RaftctlError

_PASSFILE_PREFIX = "*:*:*:raftctl:"
_ROLE = """select rolpassword from pg_authid where rolname = 'raftctl' and rolreplication
    and has_table_privilege(oid, 'pg_file_settings', 'select')"""
# pg_rewind reads files, and a replica compares its settings with these.
_CREATE_ROLE = """do 'begin create role raftctl login replication; exception when duplicate_object then end';
    grant pg_checkpoint, pg_read_all_stats, pg_read_all_settings to raftctl;
    grant connect on database postgres to raftctl;
    grant select on pg_hba_file_rules, pg_file_settings to raftctl;
    grant execute on function pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean),
        pg_read_binary_file(text), pg_read_binary_file(text, bigint, bigint, boolean),
        pg_hba_file_rules(), pg_show_all_file_settings() to raftctl"""
DROP_ROLE = """do 'begin if to_regrole(''raftctl'') is not null then
    drop owned by raftctl; drop role raftctl; end if; end'"""


def render_passfile(password: str) -> str:
    return _PASSFILE_PREFIX + re.sub(r"[:\\]", r"\\\g<0>", password) + "\n"


def read_password(cluster: PgCluster) -> str:
    """Return the password with which this server logs in, or "" if it has none."""
    return re.sub(r"\\(.)", r"\1", read_text(cluster.passfile).removeprefix(_PASSFILE_PREFIX).rstrip("\r\n"))


def _is_secret_of(secret: str, password: str) -> bool:
    """Check a stored secret; see RFC 5803."""
    found = re.fullmatch(r"SCRAM-SHA-256\$(\d+):(.+)\$.+:(.+)", secret)
    if not found:
        return False
    salted = hashlib.pbkdf2_hmac("sha256", os.fsencode(password), base64.b64decode(found[2]), int(found[1]))
    return hmac.digest(salted, b"Server Key", "sha256") == base64.b64decode(found[3])


def update_role(server: PgServer) -> None:
    """Give the role its privileges and this server's password. Writes nothing if it has them."""
    password = read_password(server.cluster)
    if not password:
        raise RaftctlError(f"{server.cluster.passfile} is missing", hint="run: raftctl apply")
    if any(_is_secret_of(secret, password) for (secret,) in server.query(_ROLE)):
        return
    with server.locked():
        secret = server.session().hash_password(password, "raftctl")
    server.query(f"{_CREATE_ROLE}; alter role raftctl password {libpq.quote(secret)}")


def leave_segment(server: PgServer, copies: int) -> None:
    """Begin the next WAL segment if the current one has that many `copies` on other timelines.

    Each promotion copies the current segment, and PostgreSQL removes no copy until the WAL has moved on.
    """
    ((current,),) = server.query("select pg_walfile_name(pg_current_wal_insert_lsn())")
    names = [name for name in os.listdir(f"{server.data}/pg_wal") if name[8:24] == current[8:]]
    if sum(rules.is_segment(name.removesuffix(".partial")) for name in names) > copies:
        server.query("select pg_switch_wal()")
