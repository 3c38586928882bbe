"""A simulated network with one ordered connection per direction, dialed by the sender (P2).

A cut closes connections and loses the messages in flight. A redial does not lose them, so they can arrive
after messages on the new connection (pitfall 1.2).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.raft.inputs import PeerConnected, PeerDisconnected, Received
from raftctl.raft.messages import Message

if TYPE_CHECKING:
    from scenarios.world import World

Route = tuple[str, str]


class Connection:
    """A unidirectional connection. If `broken`, the messages in flight are lost."""

    __slots__ = ("broken", "generation", "last_arrival_ns", "route")

    def __init__(self, route: Route, generation: int) -> None:
        self.route = route
        self.generation = generation
        self.broken = False
        self.last_arrival_ns = 0


class Rule:
    """Deliver `copies` copies of each of the next `times` messages of `kind` (None: any) on `route`."""

    __slots__ = ("copies", "kind", "route", "times")

    def __init__(self, route: Route, kind: str | None, times: int, copies: int) -> None:
        self.route = route
        self.kind = kind
        self.times = times
        self.copies = copies


class Network:
    def __init__(self, world: World, latency_ns: int) -> None:
        self.world = world
        self.latency_ns = latency_ns
        self.latencies: dict[Route, int] = {}
        self.cuts: dict[Route, bool] = {}
        self.rules: list[Rule] = []
        self.open: dict[Route, Connection] = {}
        self._generations: dict[Route, int] = {}

    def latency(self, route: Route) -> int:
        return self.latencies.get(route, self.latency_ns)

    # --- connections

    def dial(self, route: Route) -> None:
        """Connect immediately, if both ends are running and not partitioned."""
        source, target = (self.world.nodes[name] for name in route)
        if route in self.open or route in self.cuts or not (source.is_awake and target.is_awake):
            return
        self._generations[route] = generation = self._generations.get(route, 0) + 1
        self.open[route] = Connection(route, generation)
        source.deliver(PeerConnected(route[1], generation, target.incarnation))

    def dial_all(self, name: str, after_ns: int = 0) -> None:
        """Connect `name` to all other nodes in both directions, after `after_ns`."""
        routes = [
            route for other in self.world.nodes if other != name for route in ((name, other), (other, name))
        ]
        for route in routes:
            self.world.at(self.world.now_ns + after_ns, lambda route=route: self.dial(route))

    def hang_up(self, route: Route, *, lose: bool) -> None:
        """Close the connection. If `lose` is set, drop the messages in flight."""
        connection = self.open.pop(route, None)
        if connection is None:
            return
        connection.broken = lose
        source = self.world.nodes[route[0]]
        if source.core is not None:
            source.deliver(PeerDisconnected(route[1]))

    def cut(self, route: Route) -> None:
        self.cuts[route] = True
        self.hang_up(route, lose=True)

    def heal(self, route: Route) -> None:
        self.cuts.pop(route, None)
        self.world.at(self.world.now_ns + self.latency(route), lambda: self.dial(route))

    def redial(self, route: Route) -> None:
        self.hang_up(route, lose=False)
        self.dial(route)

    def node_down(self, name: str) -> None:
        """Handle a process exit. Messages from it still arrive, and messages to it are lost."""
        for route in list(self.open):
            if name in route:
                self.hang_up(route, lose=route[1] == name)
        for route in list(self._generations):
            if route[0] == name:
                del self._generations[route]

    # --- messages

    def send(self, source: str, target: str, message: Message) -> None:
        route = (source, target)
        connection = self.open.get(route)
        if connection is None:
            return
        for _ in range(self._copies(route, message)):
            arrival = max(connection.last_arrival_ns, self.world.now_ns + self.latency(route))
            connection.last_arrival_ns = arrival
            self.world.at(arrival, lambda: self._arrive(connection, message))

    def _copies(self, route: Route, message: Message) -> int:
        for rule in self.rules:
            if rule.route == route and rule.times and rule.kind in (None, type(message).__name__):
                rule.times -= 1
                return rule.copies
        return 1

    def _arrive(self, connection: Connection, message: Message) -> None:
        source, target = connection.route
        node = self.world.nodes[target]
        if connection.broken or node.core is None:
            return
        node.deliver(Received(source, connection.generation, message))
