"""Where a host's PostgreSQL cluster is, and which files raftctl installs for it.

`SITE` names the cluster, and exists only once the host is prepared. Everything here belongs to root.
"""

from __future__ import annotations

import os
import re
from typing import NamedTuple

from raftctl.util.errors import RaftctlError

AGENT = "postgres-agent"
PASSWORD_FILE = "postgres.password"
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
_UNITS = "/etc/systemd/system"
_STALE = "# This copy is stale, because {}.service no longer replicates it; see: raftctl help streaming\n"
_OWN_START = b"#!/bin/sh\n# Written by raftctl."
# The values reach root's shell and a unit file, and postgres can choose them.
_SITE_LINE = re.compile(r"VERSION=([0-9]+) CLUSTER=([\w.-]+) PORT=([0-9]+) DATA=(/[\w./-]+)\n", re.ASCII)


class PgCluster(NamedTuple):
    """One cluster of pg_lsclusters(1). Only tests change the two roots."""

    version: str
    name: str
    port: str
    data: str
    conf_root: str = "/etc/postgresql"
    bin_root: str = "/usr/lib/postgresql"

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
    def passfile(self) -> str:
        return f"{self.conf}/raftctl.pgpass"

    @property
    def drop_in(self) -> str:
        return f"{_UNITS}/{self.unit}.d/replica.conf"

    @property
    def stale_drop_in(self) -> str:
        return f"{_UNITS}/{self.unit}.d/stale.conf"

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


def read_bytes(path: str) -> bytes:
    """Return the content of a file, which is empty if it does not exist."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except (FileNotFoundError, NotADirectoryError):
        return b""


def read_text(path: str) -> str:
    return os.fsdecode(read_bytes(path))


def read_site() -> PgCluster | None:
    """Return the cluster that is prepared on this host, if any. Raises `RaftctlError` or `OSError`."""
    text = read_text(SITE)
    return parse_site(text) if text else None


def render_stale_drop_in(cluster: PgCluster, service: str) -> str:
    """Return what keeps a copy stopped. An edit of start.conf would make the servers differ for "same"."""
    return f"{_STALE.format(service)}[Unit]\nConditionPathExists=!{cluster.stale_drop_in}\n"


def find_drop_ins(file: str, text: str = "") -> dict[str, str]:
    """Return the label of each cluster whose unit has the drop-in `file` with `text` → its path."""
    names = sorted(os.listdir(_UNITS)) if os.path.isdir(_UNITS) else ()
    found = filter(None, (re.fullmatch(r"postgresql@([0-9]+)-(.+)\.service\.d", name) for name in names))
    paths = {f"{each[1]}/{each[2]}": f"{_UNITS}/{each[0]}/{file}" for each in found}
    return {label: path for label, path in paths.items() if os.path.exists(path) and text in read_text(path)}


def find_stale_copy(service: str) -> str:
    """Return the drop-in with which `service` has permanently stopped a copy, or ""."""
    return next(iter(find_drop_ins("stale.conf", _STALE.format(service)).values()), "")


def find_prepared(service: str = "") -> str:
    """Return the cluster that starts read-only, for `service` if given. It may be only half prepared."""
    found = find_drop_ins("replica.conf", START_SCRIPT)
    order = service and f"\nBefore={service}.service\n"
    return next((label for label, path in found.items() if order in read_text(path)), "")


def is_own_start_script(content: bytes) -> bool:
    return content.startswith(_OWN_START)


def is_builtin(argv: tuple[str, ...], directory: str) -> bool:
    """Return True if the agent `argv`, of a configuration in `directory`, means the built-in one.

    The name does, unless it finds a script. The scripts of the recipe count only if they have been edited.
    """
    path, *arguments = argv
    if arguments or os.path.basename(path) != AGENT:
        return False
    if not os.path.lexists(path):
        return os.path.dirname(path) == directory
    import hashlib  # slow to import

    try:
        agent = read_bytes(path)
        steps = read_bytes(START_SCRIPT)
    except OSError:
        return False  # the recipe's files are public
    has_usual_steps = is_own_start_script(steps) or hashlib.sha256(steps).hexdigest() == _STEPS_SHA256
    return hashlib.sha256(agent).hexdigest() == _AGENT_SHA256 and (has_usual_steps or not steps)
