"""What a rule examines: a node, the service that runs it, and systemd's units."""

from __future__ import annotations

import enum
import os
from collections.abc import Sequence
from typing import NamedTuple

from raftctl.config import installed_unit, locate, permissions
from raftctl.config.command_line import SERVICE_PATH
from raftctl.config.pending import AddedItems
from raftctl.config.schema import Config, NodeConfig
from raftctl.preflight.unit_view import UnitView
from raftctl.util.errors import join_clauses


class Manager(enum.Enum):
    """The instance of systemd that runs a service."""

    NONE = enum.auto()
    SYSTEM = enum.auto()
    USER = enum.auto()


class Service(NamedTuple):
    """How the daemon of the file `loaded` runs.

    `user` is None for the default. `search_path` is the one that `loaded` was read with; None means that this
    process has the daemon's PATH. With `holds_watchdog`, the daemon may have armed the device.
    """

    loaded: Config
    user: str | None
    manager: Manager
    search_path: str | None
    holds_watchdog: bool | None = None
    """None: if it is running."""
    install_arguments: Sequence[str] | None = None
    """Those of the `svcinstall` that is about to make it run this program. None: it keeps its program."""
    is_hardened: bool = False
    """By the key, or by the option of `svcinstall`."""

    @property
    def is_root(self) -> bool:
        """Whether the daemon runs as root, and so does this process, which can then see all its files."""
        return os.geteuid() == 0 and self.manager is not Manager.USER and self.user in (None, "root")

    def may_open(self, path: str) -> bool:
        """Return False for a script that the daemon refuses to run as root, and so must not be opened."""
        return not self.is_root or permissions.is_trusted(path)


class Hazard(NamedTuple):
    """What a rule of the kind HAZARD reports.

    `subject`, such as a unit, tells it from the rule's other findings, and must survive unrelated edits.
    `hint` has each way out. Any user can read it and the `cause` in `status`, so they quote no command.
    """

    subject: str
    cause: str
    hint: str

    @property
    def text(self) -> str:
        return join_clauses(self.cause, self.hint)


class Site(NamedTuple):
    """The argument of every rule. A rule about what cannot run checks only `items`."""

    service: Service
    node: NodeConfig
    units: UnitView
    items: AddedItems


def make_site(service: Service, node: NodeConfig, only: AddedItems | None = None) -> Site:
    """Return the site of `node`. `only` limits the units, VIPs and scripts to check."""
    vips = tuple(vip.address for vip in node.virtual_addresses)
    items = only or AddedItems(node.services, vips, tuple(range(len(node.scripts))))
    return Site(service, node, UnitView(node), items)


def service_search_path() -> str:
    """Return where to look for the programs of a service.

    The caller's PATH comes last, because a drop-in may have given the service the same directories. A program
    that is only there is reported as `SCRIPT_OUTSIDE_PATH`.
    """
    return f"{SERVICE_PATH}:{os.environ.get('PATH', SERVICE_PATH)}"


def find_search_path(config: str) -> str:
    """Return where to look for the programs that the file `config` names."""
    _, unit = installed_unit.find_unit(os.path.abspath(config))
    # Without a unit, the caller may either start the daemon or install it.
    return service_search_path() if unit else f"{os.environ.get('PATH', SERVICE_PATH)}:{SERVICE_PATH}"


def find_service(loaded: Config) -> Service:
    """Return the service of `loaded` as it is installed, if it is."""
    path, unit = installed_unit.find_unit(loaded.path)
    manager = Manager.NONE
    if unit:
        manager = Manager.SYSTEM if os.path.dirname(path) == locate.SYSTEM_UNITS else Manager.USER
    user = installed_unit.service_user(loaded.nodes[0])
    is_hardened = loaded.hardened or installed_unit.HARDENED in unit.split("\n")
    return Service(loaded, user, manager, find_search_path(loaded.path), is_hardened=is_hardened)


def find_own_service(loaded: Config) -> Service:
    """Like `find_service`, in the daemon itself."""
    return find_service(loaded)._replace(search_path=None, holds_watchdog=True)
