"""Where a host's PostgreSQL cluster is, and which files raftctl installs for it.

`SITE` names the cluster, and exists only once the host is prepared. Everything here belongs to root. The
functions are those of `AgentLayout`.
"""

from __future__ import annotations

import os
import re
import shlex
from typing import NamedTuple

from raftctl.agent import files
from raftctl.agent.files import STALE_FILE, UNITS, read_bytes, read_text
from raftctl.util.errors import RaftctlError
from raftctl.util.installation import read_resource

AGENT = "postgres-agent"
TITLE = "PostgreSQL"
USER = "postgres"
PASSWORD_FILE = "postgres.password"
SETTINGS_FILES: tuple[str, ...] = ("postgresql.conf", "pg_hba.conf")
# In conf.d, the server reads these after raftctl.conf, and in this order.
SITE_CONF = "raftctl.site.conf"
HOST_CONF = "raftctl.this-host.conf"
SITE = "/etc/raftctl/postgres.env"
START_SCRIPT = "/usr/local/lib/raftctl-postgres"
LOCK = "/run/raftctl-postgres.lock"
# For `demote.sh`: the time to react to a stop, and to finish it. Their sum must be less than "timeout".
PLANNED_MS = ("3000", "25000")
UNPLANNED_MS = ("400", "2000")
# The recipe of 2.0.0 installed this agent, and its steps as `START_SCRIPT`. A rollback runs them again.
RECIPE_AGENT = f"/etc/raftctl/{AGENT}"
RECIPE_STEPS = f"{START_SCRIPT}.2.0.0"
_AGENT_SHA256 = "fe9aa384b3f137e0fac67735aa741d1f69ced117b7a5bdb8e624a9500b38d823"
_STEPS_SHA256 = "9182a50c301b13f1a04b48b4e47145aab81c95393d50a1ece05f183224f68cac"
UNIT_NAMES = r"postgresql@([0-9]+)-(.+)"
_OWN_START = b"#!/bin/sh\n# Written by raftctl."
# The values reach root's shell and a unit file, and postgres can choose them.
_SITE_LINE = re.compile(r"VERSION=([0-9]+) CLUSTER=([\w.-]+) PORT=([0-9]+) DATA=(/[\w./-]+)\n", re.ASCII)


class PgCluster(NamedTuple):
    """One cluster of pg_lsclusters(1). Only tests change the roots."""

    version: str
    name: str
    port: str
    data: str
    conf_root: str = "/etc/postgresql"
    bin_root: str = "/usr/lib/postgresql"
    run_root: str = "/run/postgresql"
    log_root: str = "/var/log/postgresql"

    @property
    def label(self) -> str:
        return f"{self.version}/{self.name}"

    @property
    def unit(self) -> str:
        return f"postgresql@{self.version}-{self.name}.service"

    @property
    def bin(self) -> str:
        return f"{self.bin_root}/{self.version}/bin"

    @property
    def conf(self) -> str:
        return f"{self.conf_root}/{self.label}"

    @property
    def own_conf(self) -> str:
        return f"{self.conf}/conf.d/raftctl.conf"

    @property
    def waits_file(self) -> str:
        return f"{self.run_root}/raftctl.conf"

    @property
    def overrides_file(self) -> str:
        return f"{self.run_root}/raftctl.options"

    @property
    def log_file(self) -> str:
        return f"{self.log_root}/postgresql-{self.version}-{self.name}.log"

    @property
    def passfile(self) -> str:
        return f"{self.conf}/raftctl.pgpass"

    @property
    def drop_in(self) -> str:
        return f"{UNITS}/{self.unit}.d/replica.conf"

    @property
    def stale_drop_in(self) -> str:
        return f"{UNITS}/{self.unit}.d/{STALE_FILE}"

    @property
    def site_line(self) -> str:
        return f"VERSION={self.version} CLUSTER={self.name} PORT={self.port} DATA={self.data}\n"


def parse_site(text: str) -> PgCluster:
    r"""Return the cluster in the content of `SITE`.

    >>> parse_site("VERSION=15 CLUSTER=main PORT=5432 DATA=/srv/pg\n").unit
    'postgresql@15-main.service'
    >>> parse_site("DATA=$(id)")
    Traceback (most recent call last):
    raftctl.util.errors.RaftctlError: unusual characters in the cluster 'DATA=$(id)'
    """
    found = _SITE_LINE.fullmatch(text)
    if not found:
        raise RaftctlError(f"unusual characters in the cluster {text.strip()!r}")
    return PgCluster(*found.groups())


def read_site() -> PgCluster | None:
    text = read_text(SITE)
    return parse_site(text) if text else None


def is_released() -> bool:
    return not os.path.exists(START_SCRIPT)  # a lost `SITE` would not show that


def find_prepared(service: str = "") -> str:
    found = files.find_drop_ins(UNIT_NAMES, "replica.conf", START_SCRIPT)
    order = service and f"\nBefore={service}.service\n"
    return next((label for label, path in found.items() if order in read_text(path)), "")


def is_own_start_script(content: bytes) -> bool:
    return content.startswith(_OWN_START)


def is_recipe(path: str) -> bool:
    steps = read_bytes(START_SCRIPT)
    has_usual_steps = not steps or is_own_start_script(steps) or files.has_digest(steps, _STEPS_SHA256)
    return files.has_digest(read_bytes(path), _AGENT_SHA256) and has_usual_steps


def render_demotion(directory: str) -> str:
    """It reads only the local groups, because a directory server may be beyond the partition."""
    step = shlex.join(["sh", "-c", read_resource("postgres/demote.sh").decode(), "raftctl"])
    return f"""\
[ -e {START_SCRIPT} ] || exit 0
cd / && . {SITE} || exit
ids='' groups=--clear-groups
while IFS=: read -r _ _ id members; do
    case ,$members, in *,postgres,*) ids=$ids,$id groups=--groups=${{ids#,}} ;; esac
done < /etc/group
{{ timeout --kill-after=2 30 setpriv --reuid postgres --regid postgres "$groups" \\
    env -i PATH=/usr/bin:/bin {step} "$DATA" "/usr/lib/postgresql/$VERSION/bin" \\
    {" ".join(UNPLANNED_MS)} && echo done; }} | {{
    while read -r step && [ "$step" != done ]; do
        [ "$step" != restart ] || systemctl --no-block restart "postgresql@$VERSION-$CLUSTER.service"
    done
    [ "$step" = done ]
}}
"""
