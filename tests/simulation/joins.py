"""Single-node clusters that join each other, or an unused address.

Invariant: a node discards its store only after another cluster has admitted it and the operator was informed.
Eventually every host belongs to a working cluster. The single-cluster checkers do not apply.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from support.fakes.disk import Died

from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.kv.command_format import encode_put
from raftctl.storage.side_files import JoinTarget, write_join_target
from raftctl.util.errors import DiskError
from simulation.node import DATA

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.node import Process
    from simulation.rng import Rng
    from simulation.world import World

MS = 1_000_000
POLL_MS = 20
TIMEOUT_MS = (100, 4000)
UNUSED_ADDRESS = "tcp://h9:8089"


class NullCheckers:
    """Replaces `Checkers`, and ignores every call."""

    committed = 0

    def __getattr__(self, name: str) -> Any:
        return self

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        return None


class Join:
    """One `raftctl join`, as `server/admin.py` and the shutdown path of `server/main.py` perform it."""

    def __init__(self, joins: Joins, host: Host, target: str, rng: Rng) -> None:
        self._joins = joins
        self._world = host.world
        self.host = host
        self._process = host.process
        self._target = JoinTarget(target, host.new_instance())
        self._discards = rng.chance(0.5)
        self._dies_at = rng.between(0, 12)
        self._deadline = self._world.now + rng.between(*TIMEOUT_MS) * MS
        self._world.trace(host.name, f"is asked to join {target}{' and discard its data' * self._discards}")
        self._process.post(("call", self._apply))
        self._is_over = False
        self._poll()

    def _apply(self, process: Process) -> None:
        refusal = process.machine.request_join(
            process.now, self._target.address, self._target.instance, discards=self._discards
        )
        if refusal:
            self._end(f"join failed: {refusal.describe()}")

    def _end(self, how: str) -> None:
        self._world.trace(self.host.name, how)
        self._is_over = True
        self._joins.pending.remove(self)

    def _poll(self) -> None:
        if self._is_over:
            return
        if self.host.process is not self._process:
            self._end("join failed: the process exited")
            return
        found = self._process.published.joining
        if self._world.now >= self._deadline or (found and (found.is_admitted or found.refusal)):
            self._process.post(("call", self._withdraw))
        self._world.after(POLL_MS * MS, self._poll)

    def _withdraw(self, process: Process) -> None:
        if self._is_over:
            return
        if not process.machine.withdraw(process.now):
            self._end("join failed: not admitted")
            return
        self._end(f"is admitted at {self._target.address}")
        others = [host.process for host in self._world.hosts if host is not self.host]
        named = [other.machine.core.configuration.find(self._target.instance) for other in others if other]
        if all(others) and not any(named):
            self._world.fail("P3: data discarded without admission to another cluster", self.host.name)
        self._joins.admitted[self.host.name] = self._target.instance
        process.on_resigned = self._leave
        self.host.stop()

    def _leave(self) -> None:
        """Perform the single step that discards the old data. The host may crash during it."""
        if self._process.machine.applier.store.count and not self._discards:
            return
        disk = self.host.disk
        disk.die_at = disk.count + self._dies_at
        with contextlib.suppress(Died, DiskError):
            write_join_target(DATA, self._target, disk)


class Joins:
    """All joins of a run. Also replaces `Clients`; `done` counts the admitted hosts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._kept: dict[str, bool] = {}  # host → whether its write was acknowledged
        self.pending: list[Join] = []
        self.admitted: dict[str, str] = {}  # host → the last instance that another cluster admitted

    @property
    def done(self) -> int:
        return len(self.admitted)

    def write(self, host: Host) -> None:
        """Have the host write its own name."""
        if host.process:
            body = encode_put(host.name.encode(), b"x")
            host.process.post(("request", NodeRequest(host.number, RequestKind.PROPOSE, body)))

    def on_response(self, process: Process, token: int, response: NodeResponse) -> None:
        self._kept[process.host.name] = response.code is None

    def process_exited(self, process: Process) -> None:
        """Do nothing: a pending join polls its own process."""

    def begin(self, host: Host, rng: Rng) -> None:
        """Have `host` join another host or an unused address."""
        busy = [join.host for join in self.pending]
        if host.process is None or host in busy or host.is_stopping:
            return
        others = [other.address for other in self._world.hosts if other is not host]
        target = rng.choice([*others, UNUSED_ADDRESS])
        self.pending.append(Join(self, host, target, rng))

    def check(self) -> None:
        """Check that no store was lost unless its node joined another cluster."""
        for name, is_kept in self._kept.items():
            host = next(host for host in self._world.hosts if host.name == name)
            if not is_kept or name in self.admitted or host.process is None:
                continue
            if host.process.store.get(name.encode()) is None:
                self._world.fail("P3: store lost silently", name)

    def why_unsettled(self) -> str:
        """Describe the hosts that lack a working cluster or have unapplied entries. Empty if none do."""
        wrong = []
        for host in self._world.hosts:
            status = host.process.published if host.process else None
            state = status.state(host.process.now, host.process.instance) if status else "down"
            if state not in ("LEADER", "FOLLOWER") or status.leader_address is None or status.joining:
                wrong.append(f"{host.name} is {state}")
            elif status.applied < status.view.last_index:
                wrong.append(f"{host.name} is at {status.applied}")
        return ", ".join(wrong)


def must_settle(world: World, joins: Joins) -> None:
    """Check that, after healing, every host votes in a cluster with a leader and no store is lost."""
    latest = world.now + TIMEOUT_MS[1] * MS + 30 * max(host.timing.election_max for host in world.hosts)
    while joins.pending or joins.why_unsettled():
        if world.now >= latest:
            world.fail("host has no working cluster", joins.why_unsettled() or "a join never finishes")
        world.run_until(world.now + POLL_MS * MS)
    joins.check()
