"""systemd's units, as one run of the preflight sees them.

A large group is slow to query, so each unit is queried only once, and only if a rule asks for it.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftctl.config.schema import NodeConfig
from raftctl.failover.units.status import Statuses, UnitStatus
from raftctl.resources.systemd import dropins
from raftctl.resources.systemd.systemctl import (
    query,
)
from raftctl.util.errors import RaftctlError

# A target may pull these in to wait for the host; they are not its members.
SYSTEM_TARGETS = (
    "network-online.target",
    "network.target",
    "nss-lookup.target",
    "time-sync.target",
    "local-fs.target",
    "remote-fs.target",
    "sysinit.target",
    "basic.target",
)


class UnitQueryError(RaftctlError):
    """systemd has not answered, so a rule cannot decide."""


class UnitView:
    """The units of `node`, and any others. All methods may block, and raise `UnitQueryError`."""

    def __init__(self, node: NodeConfig) -> None:
        self._node = node
        self._statuses: dict[str, UnitStatus] = {}
        # So that a hung systemd costs one timeout, and not one for each rule.
        self._errors: dict[frozenset[str], str] = {}

    def query(self, units: Sequence[str]) -> Statuses:
        """Return the status of each of `units`, in that order."""
        missing = [unit for unit in dict.fromkeys(units) if unit not in self._statuses]
        for failed, message in self._errors.items():
            if failed.issubset(missing):
                raise UnitQueryError(message)
        try:
            self._statuses.update(query(missing) if missing else {})
        except RaftctlError as error:
            self._errors[frozenset(missing)] = str(error)
            raise UnitQueryError(str(error)) from None
        return {unit: self._statuses[unit] for unit in units}

    @property
    def listed(self) -> Statuses:
        """The units in "services"."""
        return self.query(self._node.services)

    @property
    def managed(self) -> Statuses:
        """The listed units and their parts."""
        return dropins.find_managed(self._node.service_name, self._node.services, lookup=self.query)

    def find_pulled_in(self, managed: Statuses) -> Statuses:
        """Return the other units that start with `managed`, even indirectly, and not at boot."""
        targets = self.query((*SYSTEM_TARGETS, "multi-user.target", "default.target") if managed else ())
        seen = {"-.mount", *managed, *targets, *(unit for each in targets.values() for unit in each.pulls_in)}
        # An automount, as for /home, stands for its mount, unless _netdev suggests that the disk is shared.
        remote = targets.get("remote-fs.target", UnitStatus()).pulls_in
        seen |= {unit.replace(".automount", ".mount") for unit in seen if unit not in remote}
        return self._follow(managed, seen)

    def find_booted(self, managed: Statuses) -> Statuses:
        """Return the units that start at boot, even indirectly, but not through `managed`."""
        return self._follow(self.query(["default.target"]), set(managed))

    def _follow(self, latest: Statuses, seen: set[str]) -> Statuses:
        """Return the units that `latest` pull in, even indirectly, without passing through those `seen`."""
        found: dict[str, UnitStatus] = {}
        while names := sorted({unit for each in latest.values() for unit in each.pulls_in} - seen):
            seen.update(names)
            latest = self.query(names)
            found.update(latest)
        return found
