"""The deterministic event queue that drives the simulated nodes."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import Callable

from raftctl.raft.configuration import Configuration, Member, configuration, encode
from raftctl.raft.inputs import Timing
from raftctl.raft.messages import COMMAND, CONFIGURATION, Entry, HardState
from raftctl.util.instants import Instant
from scenarios.clock import Clock
from scenarios.disk import Disk
from scenarios.invariants import Invariants
from scenarios.network import Network
from scenarios.node import Node
from scenarios.trace import MS, Trace

CLUSTER_ID = "c" * 32
MAX_EVENTS_PER_INSTANT = 20_000
SETTLE_NS = 20_000 * MS


class Stuck(Exception):
    """Time has stopped advancing, or the requested setup cannot be reached."""


class Setup:
    """The options of the `cluster` command. Durations are in ns, and `disk_ns` is the sync latency."""

    def __init__(self) -> None:
        self.voters: list[str] = []
        self.learners: list[str] = []
        self.timing = Timing(100 * MS, 500 * MS, 1000 * MS)
        self.latency_ns = MS
        self.disk_ns = 0
        self.leader: str | None = None
        self.priorities: dict[str, int] = {}
        self.preempting: Sequence[str] = ()
        self.term = 2
        self.last_index = 2


class World:
    """The nodes and their network. Disks, clocks and timeouts can be set up before `begin` starts them."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.timing = setup.timing
        self.now_ns = 0
        self.has_started = False
        self.request = 0
        self.trace = Trace()
        self.network = Network(self, setup.latency_ns)
        self.nodes: dict[str, Node] = {}
        self.invariants = Invariants(self)
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._sequence = 0
        members = [Member(name, name, True) for name in setup.voters]
        members += [Member(name, name, False) for name in setup.learners]
        self.initial: Configuration = configuration(CLUSTER_ID, members)
        for place, name in enumerate(setup.voters + setup.learners):
            node = self.add_node(name)
            node.draw = (place + 1) / (len(members) + 1)
            old_terms = [1] + [setup.term - 1] * (setup.last_index - 2)
            self.put_log(node, old_terms if setup.leader else [1])
            node.disk.hard_state = HardState(setup.term - 1 if setup.leader else 1)

    def add_node(self, name: str) -> Node:
        """Create a node with an empty disk and its own clock offsets."""
        host = len(self.nodes) + 1
        clock = Clock(self.now_ns, Instant(host * 1_000_000 * MS, host * 300_000 * MS))
        self.nodes[name] = node = Node(self, name, clock, Disk(self.setup.disk_ns, self.invariants.committed))
        return node

    def put_log(self, node: Node, terms: Sequence[int]) -> None:
        """Write a log with these terms to the node's disk. Entry 1 is the bootstrap configuration."""
        entries = [Entry(terms[0], 1, CONFIGURATION, encode(self.initial))] if terms else []
        entries += [
            Entry(term, index, COMMAND, f"{term}:{index}".encode()) for index, term in enumerate(terms[1:], 2)
        ]
        node.disk.entries = entries

    # --- time

    def at(self, true_ns: int, act: Callable[[], None]) -> None:
        """Schedule `act` at `true_ns`. Events with the same time run in the order scheduled."""
        self._sequence += 1
        heapq.heappush(self._events, (true_ns, self._sequence, act))

    def run_to(self, true_ns: int) -> None:
        """Run all events up to and including `true_ns`."""
        count = 0
        moment = -1
        while self._events and self._events[0][0] <= true_ns:
            when, _, act = heapq.heappop(self._events)
            count = count + 1 if when == moment else 0
            if count > MAX_EVENTS_PER_INSTANT:
                raise Stuck(f"time is stuck at {(when - self.trace.origin_ns) // MS} ms")
            moment = self.now_ns = when
            act()
        self.now_ns = true_ns

    # --- startup

    def begin(self) -> None:
        """Start and connect all nodes. A preset leader is elected untraced, and time 0 is a heartbeat."""
        self.has_started = True
        draws = {name: node.draw for name, node in self.nodes.items()}
        leader = self.setup.leader
        self.trace.muted = leader is not None
        for name, node in self.nodes.items():
            if leader:
                node.draw = 0.0 if name == leader else 0.99
            node.start()
        for name in self.nodes:
            self.network.dial_all(name)
        self.run_to(self.now_ns)
        if leader:
            self._settle(self.nodes[leader], draws)

    def _settle(self, leader: Node, draws: dict[str, float]) -> None:
        limit = self.now_ns + SETTLE_NS
        while not leader.is_leased and self.now_ns < limit:
            self.run_to(self.now_ns + MS)
        if not leader.is_leased:
            raise Stuck(f"{leader.name} does not become leader in this setup")
        for name, node in self.nodes.items():
            node.draw = draws[name]
        heartbeat = leader.next_timer_ns
        assert heartbeat is not None
        self.run_to(heartbeat)
        self.trace.origin_ns = heartbeat
        self.run_to(heartbeat + self._round_trip_ns())
        self.trace.muted = False

    def _round_trip_ns(self) -> int:
        return 2 * max([self.network.latency_ns, *self.network.latencies.values()]) + self.setup.disk_ns

    @property
    def leader(self) -> Node | None:
        """The running leader with the highest term."""
        leading = [
            node for node in self.nodes.values() if node.view is not None and node.view.role == "leader"
        ]
        return max(leading, key=lambda node: node.view.term if node.view else 0, default=None)

    def next_request(self, node: Node, what: str) -> int:
        self.request += 1
        node.requests[self.request] = what
        return self.request
