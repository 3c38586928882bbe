"""Keeps a unit from starting beside a *duplicate*, which another host runs outside raftctl (P6.16).

The active host names the units that it is about to add. Every server answers whether they run there, even if
its own file does not list them yet. A standby also names the duplicates that it is stopping. The nodes
exchange these as `Duplicates` (`cluster/leadership/duplicate_exchange.py`).

An addition waits for as long as the last word from any server is that its duplicate runs. A takeover must
not: the unit may have been serving, and that server may be dead, or never get the edit.
"""

from __future__ import annotations

import itertools

from raftctl.failover.model import ClusterView, Duplicates, Resource, UnitsChecked
from raftctl.util.quantities import SECOND

# How long an addition waits for a connected server to answer. systemd does not during a daemon-reload.
ANSWER_NS = 30 * SECOND


class DuplicateTracker:
    """Part of the controller. `wanted` are the units that the active host has yet to add."""

    def __init__(self) -> None:
        self.local = UnitsChecked()
        self.wanted: tuple[str, ...] = ()
        self.answers_due_ns = 0

    def want(self, now_ns: int, names: tuple[str, ...]) -> None:
        if not set(names) <= set(self.wanted):
            self.answers_due_ns = now_ns + ANSWER_NS
        self.wanted = names

    def on_stopped(self, name: str) -> None:
        self.local = self.local._replace(running=tuple(each for each in self.local.running if each != name))

    def tell(self, view: ClusterView, stopping: tuple[str, ...], *, is_active: bool) -> Duplicates:
        """Return what the peers need to know. This host is `stopping` units that it has not started."""
        units, running = self.local
        # If a unit runs here, clients may be using it, and no successor may be kept from starting it.
        wanted = tuple(each for each in self.wanted if each in units and each not in running)
        return Duplicates(
            wanted if is_active else None,
            tuple(each for each in view.asked if each in units),
            tuple(each for each in view.asked if each in running),
            tuple(each for each in stopping if each in running),
        )

    def find_held(self, now_ns: int, view: ClusterView) -> str:
        """Return the first wanted unit that could be a duplicate, as far as anyone says, if any."""
        return next((name for name in self.wanted if not self._may_add(now_ns, name, view)), "")

    def _may_add(self, now_ns: int, name: str, view: ClusterView) -> bool:
        is_late = now_ns >= self.answers_due_ns
        return name in self.local.running or all(
            name not in peer.duplicates.running
            and (is_late or name in peer.duplicates.checked or not peer.can_answer)
            for peer in view.peers
        )

    def is_stopping_elsewhere(self, name: str, view: ClusterView) -> bool:
        return name not in self.local.running and any(
            peer.is_heard and name in peer.duplicates.stopping for peer in view.peers
        )

    def find_postponed(self, units: tuple[Resource, ...], view: ClusterView) -> tuple[Resource, ...]:
        """Return the end of `units` that the previous host was still waiting to add. It stays an addition."""
        held = {name for peer in view.peers if peer.is_heard for name in peer.duplicates.running}
        held = held.intersection(view.asked).difference(self.local.running)
        return tuple(itertools.dropwhile(lambda each: each.name not in held, units))

    def find_blocker(self, view: ClusterView) -> tuple[str, str]:
        """Return a wanted unit and a server whose duplicate is not known to be stopping, or two ""."""
        for name, peer in itertools.product(self.wanted, view.peers):
            is_stopping = peer.is_heard and name in peer.duplicates.stopping
            if name in peer.duplicates.running and not (is_stopping or name in self.local.running):
                return name, peer.name
        return "", ""
