"""Real `cluster.Node`s on a fake network, disk and clock. Deterministic, with one queue and 1 ms per hop."""

from __future__ import annotations

import random
from typing import Any

from raftctl.cluster.hello import Hello
from raftctl.cluster.members.bootstrap import Bootstrap
from raftctl.cluster.members.merge import advertised
from raftctl.cluster.node import Node
from raftctl.cluster.peers import admission
from raftctl.cluster.ports import Identity, NodeSettings, Ports
from raftctl.cluster.store.consistency import EVERY_NS, Digest
from raftctl.cluster.store.requests import NodeRequest, NodeResponse
from raftctl.cluster.store.snapshot_schedule import LOG_BYTES
from raftctl.cluster.visible_state import NodeStatus
from raftctl.config.schema import STORE_LIMIT, TAKEOVER_DELAY_NS
from raftctl.kv.format_level import FIRST_LEVEL
from raftctl.kv.snapshot_format import Image, Loader
from raftctl.kv.state_machine import Store
from raftctl.raft.configuration import decode
from raftctl.raft.core import Core
from raftctl.raft.inputs import Restored, Timing
from raftctl.raft.messages import DEFAULT_REPORT, ORIGIN, HardState, Install, SnapshotMark, Write
from raftctl.util.addresses import parse
from raftctl.util.errors import DiskError
from raftctl.util.instants import Instant
from raftctl.version import __version__

MS = 1_000_000
REDIAL_MS = 1000
TIMING = Timing(100 * MS, 500 * MS, 1000 * MS)


class Host(Ports):
    """One node and its ports. Persisted state survives `kill`; `wipe` starts over with a new instance."""

    def __init__(self, world: World, address: str, listed: tuple[str, ...], join: str | None) -> None:
        self.world = world
        self.address = address
        self.listed = listed
        self.join = join
        self.first_address = address
        self.up: set = set()  # the addresses that it is connected to
        self.incarnation = 0
        self.wiped = 0
        self.hard = HardState()
        self.cluster_id = ""
        self.committed = 0
        self.log = []
        self.base = ORIGIN
        self.snapshots = {}
        self.part = b""
        self.has_room = True  # for snapshots and the level
        self.max_level = self.level = FIRST_LEVEL  # the format levels of its release and its data
        self.release = __version__
        self.alive = False
        self.exit_reason = ""

    @property
    def instance(self) -> str:
        return f"i{self.wiped}-{self.first_address[6:].replace(chr(58), chr(45))}"

    def start(self) -> None:
        self.incarnation += 1
        self.alive = True
        self.targets = ()
        self.replies = {}
        self.decisions = []
        self.refused: dict = {}  # address → when its last failed dial was reported
        self.published: NodeStatus | None = None
        if self.log and not self.base.index and not self.cluster_id:
            self.cluster_id = decode(self.log[0].body).cluster_id
        draw = random.Random(f"{self.address} {self.incarnation}").random
        loader = Loader()
        marks = tuple(self.snapshots)
        if marks:
            loader.feed(self.snapshots[marks[-1]])
        store = Store(loader.finish() if marks else None)
        core = Core(
            own=self.instance,
            incarnation=self.incarnation,
            timing=TIMING,
            restored=Restored(self.hard, tuple(self.log), self.base, marks, self.committed),
            now=self.world.instant,
            random=draw,
            report=DEFAULT_REPORT._replace(priority=0)
            if self.address in self.world.witnesses
            else DEFAULT_REPORT,
        )
        bootstrap = None
        if not self.log and not self.cluster_id:
            bootstrap = Bootstrap(
                self.address, self.instance, self.listed, self.join, lambda: f"c{self.world.count()}"
            )
        identity = Identity(
            self.address, self.instance, self.incarnation, str(self.world.count()), self.listed
        )
        settings = NodeSettings(
            TIMING,
            TAKEOVER_DELAY_NS,
            STORE_LIMIT,
            self.world.needs_proof,
            self.world.preempt_delay_ns,
            log_bytes=self.world.log_bytes,
            compare_every_ns=self.world.compare_every,
            max_lag_ns=self.world.max_lag_ns.get(self.first_address, 0),
        )
        self.replica = Node(
            identity=identity,
            settings=settings,
            ports=self,
            core=core,
            store=store,
            seen_peers=admission.SeenPeers(),
            cluster_id=self.cluster_id,
            bootstrap=bootstrap,
        )
        self.due = self.world.instant

    @property
    def store(self) -> Store:
        return self.replica.applier.store

    def kill(self) -> None:
        self.alive = False
        for other in self.world.nodes.values():
            if other.alive and self.address in other.up:
                other.up.discard(self.address)
                other.replica.disconnected(self.world.instant, parse(self.address), 0, "gone")
                other.tick()
        self.up.clear()

    def wipe(self) -> None:
        self.wiped += 1
        self.incarnation = 0
        self.forget()

    def forget(self) -> None:
        """Lose everything except the instance ID, as if no write had reached the disk."""
        self.hard = HardState()
        self.cluster_id = ""
        self.committed = 0
        self.log = []
        self.base = ORIGIN
        self.snapshots = {}
        self.part = b""

    def hello(self, expected: str = "") -> Hello:
        status = self.published or self.replica.status()
        own = Hello(
            1,
            "peer",
            status.cluster_id,
            self.address,
            expected,
            self.instance,
            self.incarnation,
            "s",
            fresh=status.fresh,
            bootstrap_list=status.bootstrap_list,
            generation=self.world.generation,
            release=self.release,
            cluster_state=status.cluster_state,
            key_count=status.key_count,
            level=status.level,
            max_level=self.max_level,
        )
        return advertised(own, status.joining)

    def tick(self) -> None:
        try:
            self.due = self.replica.tick(self.world.instant)
        except DiskError as error:
            self.exit_reason = str(error)
            self.kill()

    # ports
    def submit(self, write: Any) -> None:
        self.world.later(self, "disk", write)

    def take_snapshot(self, mark: SnapshotMark, image: Image) -> None:
        self.world.later(self, "taken", (mark, b"".join(image.slices())))

    def digest(self, index: int, image: Image) -> None:
        self.world.later(self, "digested", Digest(index, list(image.checksums())[-1]))

    def abort(self, problem: str) -> None:
        raise DiskError(problem)

    def read_chunk(self, peer: str, wanted: Install) -> None:
        self.world.later(self, "read", (peer, wanted))

    def keep(self, mark: SnapshotMark, data: bytes) -> None:
        self.snapshots[mark] = data
        newest = sorted(self.snapshots, key=lambda one: one.position.index)[-2:]
        self.snapshots = {one: self.snapshots[one] for one in newest}

    def written(self, write: Write) -> None:
        """Apply `write` to the fake disk."""
        self.hard = write.hard_state or self.hard
        self.committed = write.committed or self.committed
        if write.chunk:
            self.part = (self.part if write.chunk.offset else b"") + write.chunk.data
            if write.chunk.is_last:
                self.keep(write.chunk.mark, self.part)
        if write.base:
            self.base = write.base
            self.log = []
        for entry in write.entries:
            del self.log[entry.index - self.base.index - 1 :]
            self.log.append(entry)
        if write.drop_upto > self.base.index:
            gone = write.drop_upto - self.base.index
            self.base = self.log[gone - 1].position
            self.log = self.log[gone:]

    def adopt_cluster(self, cluster_id: str) -> None:
        self.cluster_id = cluster_id

    def adopt_level(self, level: int) -> bool:
        self.level = level if self.has_room else self.level
        return self.has_room

    def send(self, address: Any, kind: int, body: bytes, urgent: bool) -> bool:
        if str(address) not in self.up:
            return False
        self.world.later(self.world.nodes[str(address)], "frame", (self.links[str(address)], kind, body))
        return True

    def dial(self, addresses: Any) -> None:
        self.targets = tuple(map(str, addresses))

    def disconnect(self) -> None:
        self.targets = ()
        self.up.clear()
        for other in self.world.nodes.values():
            if self.address in other.up:
                self.world.later(other, "lost", self.address)

    def respond(self, request: NodeRequest, response: NodeResponse) -> None:
        self.replies[request.token] = response

    def run_remote_action(self, request: NodeRequest, action: Any) -> None:
        self.on_remote_action(request, action)  # set by the tests that need it

    def last_heard(self, instance: str, network: object) -> None:
        return None

    def second_ip(self, address: str) -> str:
        return ""

    def unix_time(self) -> float:
        return self.world.instant.boot / 1e9

    def publish_lease(self, view: Any, *, renews: bool) -> None:
        if renews:
            self.published = self.published.renewed(view)

    def publish(self, status: NodeStatus, decisions: Any) -> None:
        self.published = status
        self.decisions += [f"{decision.cause} -> {decision.effect}" for decision in decisions]

    @property
    def state(self) -> str:
        return self.published.state(self.world.instant, self.instance)


class World:
    def __init__(self, *, needs_proof: bool = False, preempt_delay_ns: int | None = None) -> None:
        self.now_ms = 1000
        self.generation = 0
        self._count = 0
        self.needs_proof = needs_proof
        self.preempt_delay_ns = preempt_delay_ns
        self.nodes: dict[str, Host] = {}
        self.unreachable: set = set()  # addresses that cannot be dialed
        self.witnesses: tuple[str, ...] = ()
        self.log_bytes = LOG_BYTES
        self.chunk_bytes = 50
        self.compare_every = EVERY_NS
        self.max_lag_ns: dict[str, int] = {}  # for the addresses that have a replicated database
        self.queue: list[tuple[int, Host, int, str, Any]] = []

    @property
    def instant(self) -> Instant:
        return Instant(self.now_ms * MS, self.now_ms * MS)

    def count(self) -> int:
        self._count += 1
        return self._count

    def add(self, port: int, listed: tuple[int, ...] = (), join: int | None = None) -> Host:
        address = f"tcp://h:{port}"
        node = Host(
            self, address, tuple(f"tcp://h:{other}" for other in listed), f"tcp://h:{join}" if join else None
        )
        node.up = set()
        node.links = {}
        self.nodes[address] = node
        node.start()
        node.tick()
        return node

    def later(self, node: Host, kind: str, payload: Any) -> None:
        self.queue.append((self.now_ms + 1, node, node.incarnation, kind, payload))

    def _dial(self) -> None:
        for node in self.nodes.values():
            for target in node.targets if node.alive else ():
                other = self.nodes.get(target)
                if target in node.up:
                    continue
                if other is None or not other.alive or target in self.unreachable:
                    if self.now_ms >= node.refused.get(target, 0) + REDIAL_MS:
                        node.refused[target] = self.now_ms
                        node.replica.disconnected(self.instant, parse(target), 0, "connection refused")
                        node.tick()
                    continue
                theirs = other.hello()
                ours = node.hello(target)
                refusal = admission.check_hello(ours, theirs)
                if (
                    refusal
                    and refusal.code is admission.PeerRefusalCode.CLUSTER
                    and self.now_ms >= node.refused.get(target, 0) + REDIAL_MS
                ):
                    node.refused[target] = self.now_ms
                    node.replica.found_other_cluster(self.instant, parse(target), theirs)
                    node.tick()
                if refusal:
                    continue
                self.generation += 1
                node.up.add(target)
                node.refused.pop(target, None)
                node.links[target] = node.hello(target)._replace(generation=self.generation)
                node.replica.connected(self.instant, parse(target), self.generation, theirs)
                node.tick()
                other.replica.accepted(self.instant, node.links[target])
                other.tick()

    def run(self, span_ms: int) -> None:
        for _ in range(span_ms):
            self.now_ms += 1
            due = [item for item in self.queue if item[0] <= self.now_ms]
            self.queue = [item for item in self.queue if item[0] > self.now_ms]
            for _, node, incarnation, kind, payload in due:
                if node.alive and node.incarnation == incarnation:
                    _deliver(node, kind, payload)
            for node in self.nodes.values():
                if node.alive and node.due and self.instant.reached(node.due):
                    node.tick()
            self._dial()

    def call(self, node: Host, kind: int, body: bytes, span_ms: int = 50) -> NodeResponse | None:
        token = self.count()
        node.replica.submit(self.instant, NodeRequest(token, kind, body))
        node.tick()
        self.run(span_ms)
        return node.replies.get(token)

    def leaders(self) -> list[Host]:
        return [node for node in self.nodes.values() if node.alive and node.state == "LEADER"]


def bootstrapped(count: int = 3, span_ms: int = 3000, world: World | None = None) -> tuple[World, Host]:
    """Bootstrap a cluster of `count` nodes and run it for `span_ms`; return the world and the leader."""
    world = world or World()
    for port in range(1, count + 1):
        world.add(port, tuple(range(1, count + 1)))
    world.run(span_ms)
    return world, world.leaders()[0]


def _deliver(node: Host, kind: str, payload: Any) -> None:
    if kind == "disk":
        node.written(payload)
        node.replica.persisted(node.world.instant, payload.number)
    elif kind == "taken":
        if node.has_room:
            node.keep(*payload)
        node.replica.snapshot_taken(node.world.instant, payload[0] if node.has_room else None)
    elif kind == "digested":
        node.replica.digested(payload)
    elif kind == "lost":
        node.up.discard(payload)
        node.replica.disconnected(node.world.instant, parse(payload), 0, "gone")
    elif kind == "read":
        peer, wanted = payload
        data = node.snapshots.get(wanted.mark, b"")[wanted.offset : wanted.offset + node.world.chunk_bytes]
        node.replica.chunk_read(node.world.instant, peer, wanted, data or None)
    else:
        node.replica.receive(node.world.instant, *payload)
    node.tick()
