"""The lines of JSON that raftctl exchanges with a built-in agent. Pure."""

from __future__ import annotations

import enum
from typing import NamedTuple

from raftctl.failover.database.findings import DatabaseFinding, FindingKind


class AgentSite(NamedTuple):
    """What an agent must know of the configuration. Only the steps of its setup get the last five fields."""

    vips: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    accepted: tuple[FindingKind, ...] = ()
    service: str = ""
    password_file: str = ""
    cluster: str = ""
    network: str = ""
    host: str = ""


class AgentCall(NamedTuple):
    """A verb. `poll` is `ReplicationView.poll`. `is_extended`: the position may carry a `SyncState`."""

    number: int
    verb: str
    promotion: str = ""
    is_planned: bool = False
    poll: int = 0
    site: AgentSite = AgentSite()
    is_extended: bool = False
    replicas: tuple[str, ...] = ()
    is_rebuild: bool = False
    is_active: bool = False  # this host runs the resources, also in a pause


class AgentAnswer(NamedTuple):
    """The end of the call `number`. `line` is as for any agent. See `DatabaseReport` for the last two."""

    number: int
    line: str = ""
    has_failed: bool = False
    is_replaying: bool = False
    findings: tuple[DatabaseFinding, ...] = ()


class DatabasePlan(NamedTuple):
    """What preparing a host would do. One that is not prepared yet has `size` bytes of data, and restarts."""

    name: str
    unit: str
    is_prepared: bool = False
    is_writable: bool = False
    size: int = 0
    writes: tuple[str, ...] = ()
    shared: dict[str, str] = {}  # noqa: RUF012 (never modified)
    """The facts that must be equal on all servers."""


class SettingsPlan(NamedTuple):
    """What a site's settings would change. `restarts` has the present value of each that needs a restart."""

    writes: tuple[str, ...] = ()
    restarts: dict[str, str] = {}  # noqa: RUF012 (never modified)
    is_restart_new: bool = False  # it is the `writes` that make one necessary
    is_primary: bool = False


class Farewell(enum.Enum):
    """What becomes of a database once the key is removed."""

    STOP_WAITING = "stop_waiting"  # a first step for the primary, before its replicas stop
    KEEP = "keep"  # the last primary stays writable
    STOP = "stop"  # another copy stays stopped
    AS_BEFORE = "as_before"  # no primary was ever chosen
