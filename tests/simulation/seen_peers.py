"""Checks for P7: an independent model of what each node knows about its peers.

A node knows what it has seen since it started, plus what it had persisted before. Admitting a rolled-back
peer despite that knowledge violates P7. If the node could not have known, the run continues, and later
violations are excused and counted (`World.fail`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftctl.cluster.hello import Hello
from raftctl.cluster.peers.admission import _DURABLE_TERM
from raftctl.raft.inputs import LEADER
from raftctl.raft.messages import ORIGIN, Instance

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.world import World


class Known(NamedTuple):
    """The newest state that an observer has seen of an instance. `acked` is its acknowledged commit index."""

    incarnation: int
    start_id: str
    term: int
    acked: int


class SeenPeersModel:
    def __init__(self, world: World) -> None:
        self._world = world
        self._known: dict[Instance, dict[Instance, Known]] = {}  # observer → instance → state
        self._durable: dict[Instance, dict[Instance, Known]] = {}
        self._at_disk: dict[Instance, dict[Instance, Known]] = {}
        self._refusals: dict[tuple[str, int], dict[str, int]] = {}  # process → peer → consecutive refusals
        self._met_original: set[str] = set()  # start IDs of copies

    def _of(self, observer: Process) -> dict[Instance, Known]:
        return self._known.setdefault(observer.key, {})

    # --- observations

    def on_handshake(self, observer: Process, hello: Hello, process: Process) -> None:
        """Check and record that `observer` accepted the `hello` of `process`."""
        known = self._of(observer).get(hello.instance)
        if known is not None and _is_older(hello, known):
            self._world.fail(
                "P7: admitted a node known to be rolled back",
                f"{observer.host.name} knows {known}, {process.host.name} shows {hello}",
            )
        self._of(observer)[hello.instance] = Known(
            hello.incarnation, hello.start_id, hello.term, known.acked if known else 0
        )
        reached = [
            address
            for address, found in observer.machine.peers.reached.items()
            if found.hello.instance == hello.instance and address != hello.address
        ]
        lives = any(
            host.process and host.process is not process and host.process.instance == hello.instance
            for host in self._world.all_hosts
        )
        core = observer.machine.core
        takes_part = core.configuration.find(hello.instance) and core.view().removed == ORIGIN
        if reached and lives and takes_part:
            self._world.fail(
                "P7: admitted two processes of one instance",
                f"{observer.host.name} has {reached[0]}, and admits {hello.address}",
            )
        if process.start_id in self._met_original:
            self._world.fail("P7: admitted a copy that had reached its original", process.host.name)
        if process.host.is_copy and process.address != self._world.hosts[process.host.number - 1].address:
            self._world.excuse(f"{observer.host.name} can't know that {process.host.name} is a copy")
        if process.host.is_rolled_back:
            self._world.excuse(f"{observer.host.name} can't know that {process.host.name} was rolled back")

    def refused(self, process: Process, other: Process) -> None:
        """Record a refused dial from `process` to `other`, by which a copy may have found its original."""
        is_former = process.machine.peers.former_address.address == other.address
        if process.host.is_copy and process.instance == other.instance and is_former:
            self._met_original.add(process.start_id)

    def excluded(self, process: Process, address: str) -> None:
        """Record that the peer at `address` rejected `process` as rolled back."""
        refusals = self._refusals.setdefault((process.key, process.incarnation), {})
        refusals[address] = refusals.get(address, 0) + 1

    def admitted(self, process: Process, address: str) -> None:
        self._refusals.get((process.key, process.incarnation), {}).pop(address, None)

    def observe(self, observer: Process, instance: Instance, message: object) -> None:
        known = self._of(observer).get(instance)
        if known is not None and isinstance(message, _DURABLE_TERM) and message.term > known.term:
            self._of(observer)[instance] = known._replace(term=message.term)

    def after_tick(self, observer: Process) -> None:
        if observer.machine.core.role != LEADER:
            return
        for instance, index in observer.machine.core.acknowledged:
            known = self._of(observer).get(instance)
            if known is not None and index > known.acked:
                self._of(observer)[instance] = known._replace(acked=index)

    # --- persistence

    def writing(self, observer: Process) -> None:
        """Record that a write is in flight, carrying what `observer` knows about the members."""
        members = observer.machine.core.configuration
        self._at_disk[observer.key] = {
            instance: known for instance, known in self._of(observer).items() if members.find(instance)
        }

    def durable(self, observer: Process) -> None:
        self._durable[observer.key] = self._at_disk.get(observer.key, {})

    def started(self, observer: Process) -> None:
        if observer.host.is_rolled_back:
            self._durable.pop(observer.key, None)  # its own record was rolled back to an unknown state
        self._known[observer.key] = dict(self._durable.get(observer.key, {}))

    # --- queries

    def is_old_copy(self, process: Process) -> bool:
        """Return True if a peer has rejected `process` as rolled back twice in a row."""
        return max(self._refusals.get((process.key, process.incarnation), {}).values(), default=0) > 1


def _is_older(hello: Hello, known: Known) -> bool | None:
    if hello.incarnation == known.incarnation and hello.start_id != known.start_id:
        return True
    return hello.incarnation < known.incarnation or hello.term < known.term or hello.last.index < known.acked
