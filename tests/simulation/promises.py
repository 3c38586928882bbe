"""The checks for P6.20, and hosts that run a release without promises.

The checks test each step of the proof by itself, so they fail long before two hosts overlap.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.cluster.visible_state import NodeStatus
from raftctl.failover import promise
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import VoteReply
from raftctl.raft.wire_format import decode_message, encode_message
from simulation.applications import UNITS

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.node import Process
    from simulation.world import World


class OldCore(Core):
    """2.0.0 cannot tell how the previous lease has ended, and so trusts no promise."""

    outlasted_term = 0


def as_old_release(body: bytes) -> bytes:
    """Return the Raft message `body` as 2.0.0 would send it."""
    message = decode_message(body)
    return encode_message(message._replace(has_waited_out=False)) if type(message) is VoteReply else body


class Promises:
    """Follows the leases, and checks every promise on which a leader may rely."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._leases: dict[int, tuple[Host, int]] = {}  # term → its leader, and when its lease runs out
        self._checked: set[int] = set()  # the terms of the successors

    def choose_release(self, host: Host) -> None:
        """Upgrade `host` or roll it back, as its service starts."""
        if share := self._world.profile.old_releases:
            host.has_old_release = host.rng.child(f"release {host.starts}").chance(share)

    def observe_lease(self, process: Process, view: View) -> None:
        if process.now.within(view.holds_until):
            end = process.host.clock.first_reaches(self._world.now, view.holds_until)
            self._leases[view.term] = process.host, end

    def observe(self, process: Process, status: NodeStatus) -> None:
        world = self._world
        core = process.machine.core
        if status.view.role != LEADER or core.term in self._checked or world.clocks_stopped or world.excuses:
            return
        if core.outlasted_term not in self._leases:
            return
        host, end = self._leases[core.outlasted_term]
        if end > world.now:
            world.fail("P6.20: an outlasted lease has not run out", f"{host.name}, {process.host.name}")
        record = status.last_record
        if not record or status.applied < core.term_start:
            return
        self._checked.add(core.term)
        promise_ns = record.promise_ns(core.outlasted_term)
        if promise.is_binding(promise_ns) and record.is_managed and not (record.done or record.stop_failures):
            # The successor's clock may be this much faster than that of `host`.
            world.at(end + int(promise_ns / 1.1 / host.clock.boot_rate), self._check_halted, host, end)

    def _check_halted(self, host: Host, end: int) -> None:
        world = self._world
        has_led_since = any(leader is host and until > end for leader, until in self._leases.values())
        if has_led_since or host.emergency.resources or host.is_suspended:
            return
        world.ledger.count(f"a promise of a {'frozen' if host.is_halted else 'running'} raftctl")
        units = (host.units[name] for name in UNITS if world.applications.runs_at(host, name))
        left = [
            *world.kernels.addresses_at(host),
            *["a writable database"] * bool(host.database and host.database.is_writable),
            *(
                unit.name
                for unit in units
                if unit.cgroup.frozen_at is None and not (unit.excuse or unit.survived_stop)
            ),
            *(
                kind
                for kind in world.applications.kinds
                if kind not in UNITS and world.applications.runs_at(host, kind)
            ),
        ]
        if left:
            world.overlap("P6.20: a promise is broken", f"{host.name}: {left}", host.keeper.excuse)
