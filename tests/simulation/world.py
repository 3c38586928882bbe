"""The event queue of one run. The same seed, profile and plan always give the same run."""

from __future__ import annotations

import hashlib
import heapq
from typing import Any, Callable

from simulation import swarm
from simulation.applications import Applications
from simulation.checkers import Checkers
from simulation.clients import Clients
from simulation.clocks import HostClock
from simulation.followers import Followers
from simulation.hosts import Host
from simulation.joins import Joins, NullCheckers
from simulation.ledger import Ledger
from simulation.network import Network
from simulation.operations import Operator
from simulation.pauses import Pauses
from simulation.profiles import Profile
from simulation.promises import Promises
from simulation.replication import Replication
from simulation.restores import RESTORED, OneLeader
from simulation.rng import Rng
from simulation.snapshots import ChunkTriggers
from simulation.transfers import Transfers
from simulation.two_networks import TwoNetworks
from simulation.vips import Kernels

MS = 1_000_000
TRACE_KEPT = 200

# Prefixes of the rules that an undetectable rollback of votes, stickiness and entries can violate (P7).
EXCUSABLE = ("P1", "P2", "P3: committed", "history", "no progress")


class Violation(Exception):
    """An invariant does not hold. `excuse`, if set, explains why P7 permits that."""

    def __init__(self, rule: str, now_ns: int, detail: object, excuse: str | None = None) -> None:
        super().__init__(f"{rule}: at {now_ns / MS:.3f} ms: {detail}")
        self.rule = rule
        self.excuse = excuse


class World:
    """A cluster of simulated hosts. Must be used within `scale.scaled()`.

    `now` is the time in ns since the start of the run. `on_trace` receives each line of the trace.
    """

    def __init__(
        self,
        profile: Profile,
        seed: int,
        on_trace: Callable[[str], None] | None = None,
        rng: Rng | None = None,
    ) -> None:
        self.seed = seed
        self.rng = rng or Rng(f"{profile.seed_label or profile.name} {seed}")
        if profile.is_swarm:
            profile = swarm.draw(profile, self.rng.child("swarm"))
        self.profile = profile
        self.now = 0
        self.events = 0
        self.lines: list[str] = []
        self._on_trace = on_trace
        self.on_announce: Callable[[str, str], None] = lambda who, what: None
        self._digest = hashlib.sha256()
        self._queue: list[tuple[int, int, Callable, tuple]] = []
        self._pushed = self._clusters = 0
        self._tick_rng = self.rng.child("turns")
        self.hosts: list[Host] = []
        self.copies: list[Host] = []  # extra hosts that run on a copied directory (P7)
        self.excuses: list[str] = []
        self.overlaps: list[str] = []  # the excuses for resources that have run on two hosts
        self.started_at: dict[str, int] = {}  # when each resource last started, on any host
        self.is_healed = False
        self.allows_follow_ups = True
        self.clocks_stopped = False  # any host's clocks have ever been stopped
        self.left_behind_until = 0  # until when peers may wait for a killed supervisor's resources
        self.bootstrapped: Host | None = None  # the target of a manual bootstrap
        self._by_address: dict[str, Host] = {}
        self.moves = 0  # number of address changes
        self.network = Network(self, profile.latency_ms, profile.slow)
        self.networks = TwoNetworks(self)
        self.checkers = Checkers(self)
        self.chunk_triggers = ChunkTriggers()
        self.applications = Applications(self)
        self.followers = Followers(self)
        self.kernels = Kernels(self)
        self.promises = Promises(self)
        self.clients = Clients(self, profile.clients)
        self.transfers = Transfers(self)
        self.pauses = Pauses(self)
        self.operator = Operator(self)
        self.ledger = Ledger(self)
        self.replication = Replication(self)
        self.joins: Joins | None = None
        if profile.bootstrap == ("apart",):
            self.clients = self.joins = Joins(self)
            self.checkers = NullCheckers()
        if profile.bootstrap == (RESTORED,):
            self.clients = self.joins = Joins(self)
            self.checkers = OneLeader(self)

    # --- time

    def at(self, when: int, action: Callable, *arguments: Any) -> None:
        self._pushed += 1
        heapq.heappush(self._queue, (max(when, self.now), self._pushed, action, arguments))

    def after(self, span: int, action: Callable, *arguments: Any) -> None:
        self.at(self.now + span, action, *arguments)

    def follow_up(self, span: int, action: Callable, *arguments: Any) -> None:
        """Schedule a further step of a fault. It may come after healing, but not in the last failover."""
        self.after(span, lambda: self.allows_follow_ups and action(*arguments))

    def run_until(self, when: int, done: Callable[[], bool] | None = None) -> bool:
        """Process events until time `when` or until `done()` is true, and return whether it is."""
        while self._queue and self._queue[0][0] <= when:
            self.now, _, action, arguments = heapq.heappop(self._queue)
            self.events += 1
            action(*arguments)
            self.checkers.event()
            if done is not None and done():
                return True
        self.now = when
        return done is not None and done()

    def tick_delay(self) -> int:
        """Return the scheduling delay of a node's thread, in ns."""
        return self._tick_rng.between(20_000, 200_000)

    # --- hosts

    def add_host(self, listed: tuple[str, ...], join: str | None = None) -> Host:
        number = len(self.hosts) + 1
        boot, raw = self.profile.rates(self.rng.child(f"rates {number}"), number)
        host = Host(self, number, listed, join, HostClock(boot, raw))
        self.hosts.append(host)
        self.networks.attach(host)
        self._by_address[host.address] = host
        return host

    def add_copy(self, host: Host) -> Host:
        """Add a host with a copy of the data directory and configuration of `host`."""
        copy = Host(self, host.number, host.listed, host.join, HostClock(), is_copy=True)
        copy.disk = host.disk.copied()
        self.copies.append(copy)
        return copy

    @property
    def all_hosts(self) -> list[Host]:
        return self.hosts + self.copies

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of all hosts, as listed in `clusterNodes`."""
        return tuple(sorted(host.address for host in self.hosts))

    def reindex_addresses(self) -> None:
        """Rebuild the address index after an address change."""
        self._by_address = {host.address: host for host in self.copies + self.hosts}

    def host_at(self, address: str) -> Host | None:
        return self._by_address.get(address)

    def new_cluster_id(self) -> str:
        self._clusters += 1
        return f"c{self._clusters}"

    # --- the trace

    def trace(self, who: str, what: str) -> None:
        line = f"[{self.now / MS:10.3f}] {who} {what}"
        self._digest.update(line.encode())
        self.lines.append(line)
        if len(self.lines) > 2 * TRACE_KEPT:
            del self.lines[:TRACE_KEPT]
        if self._on_trace:
            self._on_trace(line)

    def announce(self, who: str, what: str) -> None:
        """Trace something that an operator would notice. These lines are the log of a story."""
        self.trace(who, what)
        self.on_announce(who, what)

    @property
    def digest(self) -> str:
        return self._digest.hexdigest()[:12]

    def excuse(self, why: str) -> None:
        """Excuse later violations that an undetectable rollback or copy can cause."""
        if why not in self.excuses:
            self.excuses.append(why)
            self.trace("excuse", why)

    def overlap(self, rule: str, detail: str, excuse: str) -> None:
        """Fail because resources run on two hosts, unless raftctl-guarantees(7) admits an `excuse`."""
        if not excuse:
            self.fail(rule, detail)
        if excuse not in self.overlaps:
            self.overlaps.append(excuse)
            self.trace("excuse", excuse)

    def fail(self, rule: str, detail: object) -> None:
        excuse = self.excuses[-1] if self.excuses and rule.startswith(EXCUSABLE) else None
        raise Violation(rule, self.now, detail, excuse)
