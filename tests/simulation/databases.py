"""A replicating database and its agent, in two kinds that follow the agents for Redis and PostgreSQL (P10).

A database runs on its own, whatever becomes of raftctl. A verb is a generator that yields the time until its
next step, so that it can be interrupted between any two. `ledger.py` checks what happens to the data.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, NamedTuple

from raftctl.cluster.networks import Network
from raftctl.failover.database.following import NOTHING_SAVED
from raftctl.util.quantities import MILLISECOND, SECOND

if TYPE_CHECKING:
    from simulation.hosts import Host

# Yields nanoseconds, and returns the last line of output.
Steps = Generator[int, None, str]
_NAP_NS = 30 * MILLISECOND
_EFFECT_NS = 2 * SECOND  # how long `sync` waits for its effect


class Entry(NamedTuple):
    """A record of a database's log. `number` is unique. The others than writes are the database's own."""

    number: int
    history: str
    at_ns: int
    is_write: bool
    transfer_ns: int = 0  # how long a large value takes to reach a replica


Log = tuple[Entry, ...]


def is_prefix(log: Log, other: Log) -> bool:
    return len(log) <= len(other) and (not log or log[-1] is other[len(log) - 1])


class VerbFailed(Exception):
    """The agent exits with a status other than 0. The argument is its last line."""


class Database:
    """What both kinds share. `log` is what clients see, and `durable` what a start would find."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.world = host.world
        self.ledger = host.world.ledger
        self.rng = host.rng.child("database")
        self.log: Log = ()
        self.durable: Log = ()
        self.copies: dict[str, Log] = {}
        self.pid = self._starts = 1
        self.is_primary = False
        self.source: Database | None = None
        self.network = Network.FIRST  # on which it has the address of `source`
        self.is_streaming = False
        self.has_power = True
        self.name = ""  # under which it acknowledges commits
        self.has_old_agent = False  # it knows neither `sync` nor RAFTCTL_PROTOCOL
        self.waits: tuple[str, ...] = ()  # the names of the replicas for which commits really wait
        self.unconfirmed: list[tuple[int, Entry]] = []  # the commits that are waiting, with their offsets
        # Faults. Each `until` is the time at which it ends.
        self.hung_until = self.cut_until = self.slow_until = self.full_until = 0
        self.busy_until = self.misconfigured_until = 0  # a new setting takes effect late, or not at all
        self.lag_ns = 0
        self.refuses_promotion = False  # once
        self.fails_demotion = False  # once, and only for the supervisor
        self.next_transfer_ns = 0  # the next write is a large value
        self.restored = ""  # its history while it is restored from a backup, or being restored
        self.is_too_old = False  # its source has dropped the part of the log that it needs next

    @property
    def is_asleep(self) -> bool:
        return self.host.is_suspended or self.host.is_stopped

    @property
    def is_responsive(self) -> bool:
        return bool(self.pid) and not self.is_asleep and self.world.now >= self.hung_until

    @property
    def is_writable(self) -> bool:
        return self.is_primary and self.is_responsive

    @property
    def has_position(self) -> bool:
        """Whether `position` names a history."""
        raise NotImplementedError

    @property
    def is_receiving(self) -> bool:
        """Whether the agent would say that a large value is arriving."""
        return False

    @property
    def may_serve(self) -> bool:
        """Whether `emergency start` accepts it."""
        return self.is_responsive and " empty " not in self._line()

    def can_reach(self, other: Database, network: Network | None = None) -> bool:
        """Return True if the network and both processes allow replication from `other`."""
        return self.is_responsive and self._has_route(other, network)

    def _has_route(self, other: Database, network: Network | None) -> bool:
        world = self.world
        routes = (self.host.address, other.host.address), (other.host.address, self.host.address)
        is_cut = any(world.network.is_cut(*route) for route in routes)
        is_cut = is_cut and not (self.host.is_cut_by_port or other.host.is_cut_by_port)
        is_cut = is_cut or not world.networks.is_up(network or self.network, self.host, other.host)
        return other.is_responsive and not is_cut and world.now >= self.cut_until

    def _trace(self, what: str) -> None:
        self.world.trace(self.host.name, f"database {what}")

    # --- the process

    def crash(self, down_ns: int | None) -> None:
        """End the process. systemd starts it again after `down_ns`, if given."""
        if self.pid:
            self.ledger.note_crash(self)
        self._exit(down_ns)

    def shut_down(self, down_ns: int | None) -> None:
        if self.is_primary:
            self.ledger.note_crash(self)
        if self.pid:
            self.sync()
        self._exit(down_ns)

    def _exit(self, down_ns: int | None) -> None:
        self._set_primary(False)
        self.pid = self.hung_until = 0
        self.is_streaming = False
        self.log = self.durable
        self._starts += 1
        self._drop_replicas()
        self.world.replication.on_exit(self)
        if down_ns is not None:
            self.world.after(down_ns, self._start_unless_overtaken, self._starts)

    def _start_unless_overtaken(self, starts: int) -> None:
        if starts == self._starts:
            self.start()

    def start(self) -> None:
        if not self.pid and self.has_power:
            self._starts += 1
            self.pid = self._starts
            self._trace(f"starts with {len(self.log)} entries")

    def lose_power(self) -> None:
        self.crash(None)
        self.has_power = False

    def boot(self) -> None:
        """Its unit is ordered before raftctl, but it may still have to load its data."""
        if not self.has_power:
            self.has_power = True
            self.world.after(self.rng.choice((0, 300, 2000)) * MILLISECOND, self.start)

    def erase(self, down_ns: int) -> None:
        """Lose the data, as with a replaced disk."""
        self.durable = ()
        self.restored = ""
        self.source = None
        self.crash(down_ns)

    def sync(self) -> None:
        self.durable = self.log

    def _drop_replicas(self) -> None:
        for other in self.world.replication.databases:
            if other.source is self:
                other.is_streaming = False

    def _set_primary(self, is_primary: bool) -> None:
        if is_primary != self.is_primary:
            self.is_primary = is_primary
            self.unconfirmed = []
            self.world.announce(
                self.host.name, f"the database is {'the primary' * is_primary or 'read-only'}"
            )

    # --- data

    def commits(self) -> bool:
        """Return False if the client's next transaction only moves the position."""
        return True

    def append(self, *, is_write: bool) -> Entry:
        entry = self.ledger.new_entry(self.history, is_write=is_write)
        entry = entry._replace(transfer_ns=self.next_transfer_ns)
        self.next_transfer_ns = 0
        self.log += (entry,)
        return entry

    def commit(self, entry: Entry) -> None:
        """Answer the client of `entry`, which is the last one, as soon as the database may."""
        self.ledger.note_confirmation(entry)

    @property
    def history(self) -> str:
        raise NotImplementedError

    def tick(self) -> None:
        """Replicate, and write to disk."""
        raise NotImplementedError

    def _receive(self, source: Database) -> None:
        end = len(self.log)
        sent_ns = self.world.now - self.lag_ns
        while end < len(source.log) and source.log[end].at_ns + source.log[end].transfer_ns <= sent_ns:
            end += 1
        if end > len(self.log):
            self.log = source.log[:end]

    def _replace(self, log: Log) -> None:
        self._trace(f"replaces its {len(self.log)} entries with {len(log)}")
        self.ledger.check_discard(self, log)
        self.log = log
        self.restored = ""
        self.is_too_old = False

    def become_primary(self, promotion: str) -> None:
        """The step of `promote` that makes the database writable."""
        raise NotImplementedError

    # --- the verbs

    def _await_answer(self, limit_ns: int = 1 << 62) -> Generator[int, None, bool]:
        """Wait while the process hangs. Return False if it is not running, or hangs for `limit_ns`."""
        end_ns = self.world.now + limit_ns
        while self.pid and not self.is_responsive and self.world.now < end_ns:
            yield _NAP_NS
        return self.is_responsive

    def _connect(self) -> Generator[int, None, None]:
        if not (yield from self._await_answer()):
            raise VerbFailed("the database is not running")

    def _work(self, *longest_ms: int) -> int:
        """Return how long a step takes that may be quick or slow."""
        return self.rng.between(MILLISECOND, self.rng.choice(longest_ms) * MILLISECOND)

    def _line(self) -> str:
        raise NotImplementedError

    def _describe_waits(self) -> str:
        raise NotImplementedError

    def position(self, *, is_extended: bool) -> Steps:
        yield from self._connect()
        line = self._line() + self._describe_waits() * is_extended
        yield self._work(10)
        return line

    def promote(self, promotion: str, *, is_emergency: bool = False) -> Steps:
        yield from self._connect()
        pid = self.pid
        if self.world.now < self.slow_until:
            yield self._work(300, 1500, 7000)
            yield from self._connect()
        if pid != self.pid:
            raise VerbFailed("the connection was closed")
        if self.refuses_promotion and not is_emergency:
            self.refuses_promotion = False
            raise VerbFailed("the promotion was refused")
        self.ledger.check_promotion(self, is_emergency=is_emergency)
        self.become_primary(promotion)
        self.ledger.promoted_logs[promotion] = self.log
        line = self._line()
        yield self._work(10, 10, 200)
        return self.rng.choice((line, ""))

    def demote(self, *, is_planned: bool) -> Steps:
        raise NotImplementedError

    def wait_for(self, names: tuple[str, ...]) -> Steps:
        """The verb `sync`."""
        yield 0
        raise VerbFailed("no such verb")

    def save(
        self, source: Database, network: Network, promotion: str, *, is_kept: bool, is_rebuild: bool
    ) -> Steps:
        raise NotImplementedError

    def follow(
        self,
        source: Database,
        network: Network,
        promotion: str,
        name: str,
        *,
        may_discard: bool,
        is_rebuild: bool,
    ) -> Steps:
        raise NotImplementedError

    def _require_room(self) -> None:
        if self.world.now < self.full_until:
            self.ledger.count("a save without room")
            raise VerbFailed("no room for a copy")

    def _keep(self, log: Log) -> str:
        path = f"/saved/{self.ledger.note_copy(self, log)}"
        self.copies[path] = log
        return path


class RedisLike(Database):
    """It forgets its position when it restarts, syncs once a second, and resynchronizes by itself.

    A replica logs in with the word of the promotion that it follows.
    """

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._history = self._accepted = self._offered = ""
        self._base = 0  # the length of the log at offset 0
        self._fork = ("", 0)  # the previous history, and the offset at which it ended
        self._is_marked = False  # it has been a primary or a copy of one, so it is not "empty"
        self._snapshot: tuple[int, Log] | None = None  # when a full synchronization ends, and its content
        self._sync_at = self._connect_at = self._rewritten_at = 0

    @property
    def has_position(self) -> bool:
        return bool(self._history) and self.world.now >= self._rewritten_at

    @property
    def history(self) -> str:
        return self._history

    def _line(self) -> str:
        role = "primary" if self.is_primary else "replica"
        unknown = "unknown" if self.log or self._is_marked else "empty"
        where = (
            f"{self._history} {len(self.log) - self._base}"
            if self.has_position or self.is_primary
            else unknown
        )
        return f"{role} {where} pid={self.pid}"

    def _describe_waits(self) -> str:
        return " async=bounded"

    @property
    def is_receiving(self) -> bool:
        source = self.source
        is_connected = source and self.is_streaming and not self.is_too_old and self.can_reach(source)
        return bool(is_connected and any(each.transfer_ns for each in source.log[len(self.log) :][:1]))

    def _exit(self, down_ns: int | None) -> None:
        self._history = self._accepted = self._offered = ""
        self._rewritten_at = 0
        self._detach()
        super()._exit(down_ns)

    def erase(self, down_ns: int) -> None:
        self._is_marked = False
        super().erase(down_ns)

    def _detach(self) -> None:
        self.source = self._snapshot = None
        self.is_streaming = False

    def tick(self) -> None:
        now = self.world.now
        if not self.is_responsive:
            return
        if now >= max(self._sync_at, self._rewritten_at):
            self._sync_at = now + SECOND
            self.sync()
        source = self.source
        if source is None or not self.can_reach(source):
            return
        if self.is_streaming and not self.is_too_old:
            self._receive(source)
        elif not (source.is_primary and source._accepted == self._offered):
            self._snapshot = None
        elif self._snapshot and now >= self._snapshot[0]:
            self._load(source, self._snapshot[1])
        elif not self._snapshot and now >= self._connect_at:
            self._connect_at = now + SECOND
            self._synchronize(source)

    def _synchronize(self, source: RedisLike) -> None:
        offset = len(self.log) - self._base
        self.is_streaming = False
        is_shared = self._history == source._history or (
            self._history == source._fork[0] and offset <= source._fork[1]
        )
        if self._history and is_shared and not self.is_too_old:
            self._adopt(source)
        else:
            self._snapshot = self.world.now + self._work(50, 50, 1500, 5000), source.log

    def _load(self, source: RedisLike, log: Log) -> None:
        self._snapshot = None
        self._replace(log)
        # Until it has rewritten its file, the disk holds the old data.
        self._rewritten_at = self.world.now + self._work(50, 50, 1000)
        self._sync_at = 0
        self._adopt(source)

    def _adopt(self, source: RedisLike) -> None:
        self._history = source._history
        self._base = source._base
        self.is_streaming = True
        self._drop_replicas()

    def become_primary(self, promotion: str) -> None:
        self._accepted = self._offered = promotion
        if self.is_primary:
            return
        self._base = self._base if self._history else len(self.log)
        self._fork = self._history, len(self.log) - self._base
        self._history = self.ledger.new_history()
        self._is_marked = True
        self._detach()
        self._drop_replicas()
        self._set_primary(True)

    def demote(self, *, is_planned: bool) -> Steps:
        if not (yield from self._await_answer(10 * SECOND if is_planned else 400 * MILLISECOND)):
            if self.pid:
                self.crash(self._work(200))
            return ""
        if self.is_primary:
            self.ledger.note_demotion(self)
            self._set_primary(False)
        line = self._line()
        yield self._work(10)
        self.sync()
        return self.rng.choice((line, ""))

    def save(
        self, source: Database, network: Network, promotion: str, *, is_kept: bool, is_rebuild: bool
    ) -> Steps:
        yield from self._connect()
        self._detach()
        self._require_room()
        log = self.log
        pid = self.pid
        yield self._work(50, 50, 3000)
        if pid != self.pid:
            raise VerbFailed("the connection was closed")
        path = self._keep(log)
        yield self._work(10)
        return path

    def follow(
        self,
        source: Database,
        network: Network,
        promotion: str,
        name: str,
        *,
        may_discard: bool,
        is_rebuild: bool,
    ) -> Steps:
        yield from self._connect()
        self._set_primary(False)
        if is_rebuild:
            self._history = self.ledger.new_history()
        if is_rebuild or (source, network, promotion) != (self.source, self.network, self._offered):
            self._detach()
            self._connect_at = 0
        self._accepted = ""
        self._offered = promotion
        self.source = source
        self.network = network
        give_up_ns = self.world.now + SECOND
        while not self.is_streaming or self.world.now < self._rewritten_at:
            yield _NAP_NS
            yield from self._connect()
            is_refused = not (self.can_reach(source) and source.is_primary and source._accepted == promotion)
            if self.source is None or (is_refused and not self.is_streaming and self.world.now > give_up_ns):
                raise VerbFailed("cannot log in to the primary")
        self.sync()
        self._is_marked = True
        return ""


class PostgresLike(Database):
    """It keeps its position and every write. A standby streams only what extends its own log.

    A commit is confirmed once each replica in `waits` has said that it has flushed it.
    """

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._is_stopping = False  # it refuses connections, but still feeds its replicas
        self._is_half_restored = False
        self._setting: tuple[str, ...] = ()  # what `waits` will be once every process has reloaded
        self._senders: dict[PostgresLike, tuple[str, int]] = {}  # each replica's name and last reply
        self._commit_rng = host.rng.child("commits")
        self._commit_share = self.world.rng.child("commits").choice(self.world.profile.commit_shares)

    @property
    def has_position(self) -> bool:
        return bool(self.log)

    @property
    def history(self) -> str:
        return self.restored or (self.log[-1].history if self.log else self.host.name)

    def restore(self, backup: Log, span_ns: int) -> None:
        """Stop the database, and replace its data. The operator finishes that even after a reboot."""
        self.shut_down(None)
        self.ledger.erased.add(self)
        self.source = None
        self.log = self.durable = backup
        self.restored = f"restored-{self.ledger.new_history()}"
        self._is_half_restored = True
        self.world.after(span_ns, self._finish_restore)

    def _finish_restore(self) -> None:
        self._is_half_restored = False
        self.start()

    def start(self) -> None:
        if not self._is_half_restored:
            super().start()

    def _keep_restore(self, *, is_rebuild: bool) -> None:
        if self.restored and not is_rebuild:
            raise VerbFailed("the data is being restored")

    def _line(self) -> str:
        role = "primary" if self.is_primary else "replica"
        return f"{role} {f'{self.history} {len(self.log)}' if self.log else 'empty'} pid={self.pid}"

    def _describe_waits(self) -> str:
        acked = ",".join(f"{name}:{offset}" for name, offset in self._senders.values() if name)
        return f" waits={','.join(self._setting)} acked={acked}"

    def _connect(self) -> Generator[int, None, None]:
        yield from super()._connect()
        if self._is_stopping:
            raise VerbFailed("the database system is shutting down")

    def _exit(self, down_ns: int | None) -> None:
        self._is_stopping = False
        self._setting = self.waits = ()
        self._senders = {}
        super()._exit(down_ns)

    def commits(self) -> bool:
        return self._commit_rng.chance(self._commit_share)

    def append(self, *, is_write: bool) -> Entry:
        entry = super().append(is_write=is_write)
        self.sync()
        return entry

    def commit(self, entry: Entry) -> None:
        self.unconfirmed.append((len(self.log), entry))
        self._confirm()

    def _confirm(self) -> None:
        acked = dict(self._senders.values())
        flushed = min((acked.get(name, 0) for name in self.waits), default=len(self.log))
        while self.unconfirmed and self.unconfirmed[0][0] <= flushed and self.is_responsive:
            self.ledger.note_confirmation(self.unconfirmed.pop(0)[1])

    def tick(self) -> None:
        # A host without power closes no connection.
        self._senders = {
            each: reply
            for each, reply in self._senders.items()
            if not each.has_power or (each.source is self and each.is_streaming)
        }
        self._confirm()
        source = self.source
        if source and self.can_reach(source) and not self.is_too_old:
            may_connect = self.is_streaming or not source._is_stopping
            self.is_streaming = may_connect and bool(self.log) and is_prefix(self.log, source.log)
            if self.is_streaming:
                # The reply is a tick late, so a replica can have more than its primary knows.
                source._senders[self] = self.name, len(self.log)
                self._receive(source)
                self.sync()

    def become_primary(self, promotion: str) -> None:
        self.source = None
        self.is_streaming = False
        self._setting = self.waits = ()
        self.restored = ""
        if not self.is_primary:
            self.log += (self.ledger.new_entry(self.ledger.new_history(), is_write=False),)
            self.sync()
            self._set_primary(True)

    def demote(self, *, is_planned: bool) -> Steps:
        if self.is_primary and not (yield from self._await_answer(400 * MILLISECOND)):
            self.crash(self._work(1000))
            return ""
        if self.is_primary:
            self.ledger.note_demotion(self)
            self._set_primary(False)
            self._is_stopping = True
            self.append(is_write=False)
            self.world.after(self._work(100), self._finish_stop, self.pid)
        elif not self._is_stopping:
            return ""
        line = self._line().rpartition(" ")[0]
        yield self._work(100, 100, 1500)
        return line

    def wait_for(self, names: tuple[str, ...]) -> Steps:
        self.ledger.note_sync(names)
        yield from self._connect()
        pid = self.pid
        end_ns = self.world.now + _EFFECT_NS
        if self.world.now < self.misconfigured_until:
            yield _EFFECT_NS
            raise VerbFailed("the settings were not reloaded")
        self._setting = names
        self.world.after(self._work(10, 10, 100), self._reload)
        while self.waits != names:
            yield _NAP_NS // 3
            if pid != self.pid or self.world.now > end_ns:
                raise VerbFailed("the checkpointer is busy")
        return ""

    def _reload(self) -> None:
        if self.world.now < self.busy_until or (self.pid and not self.is_responsive):
            self.world.after(_NAP_NS, self._reload)
        elif self.waits != self._setting:
            self.waits = self._setting
            hosts = [f"h{name[1:].partition('-')[0]}" for name in self.waits]
            self.world.announce(self.host.name, f"commits wait for {' and '.join(hosts) or 'nobody'}")

    def _finish_stop(self, pid: int, naps: int = 100) -> None:
        """Restart as a standby, once the connected replicas have the whole log."""
        replicas = [each for each in self.world.replication.databases if each.source is self]
        if pid != self.pid:
            return
        if naps and any(each.is_streaming and each.log != self.log for each in replicas):
            self.world.after(_NAP_NS, self._finish_stop, pid, naps - 1)
        else:
            self.shut_down(self._work(500))

    def _while_stopped(self, span_ns: int) -> Generator[int, None, None]:
        """systemd starts the database again afterward, even if the verb is killed."""
        self.shut_down(None)
        try:
            yield span_ns
        finally:
            self.world.after(self._work(200), self._start_unless_overtaken, self._starts)

    def _await_start(self) -> Generator[int, None, None]:
        while not self.pid:
            yield _NAP_NS

    def save(
        self, source: Database, network: Network, promotion: str, *, is_kept: bool, is_rebuild: bool
    ) -> Steps:
        self._keep_restore(is_rebuild=is_rebuild)
        if self._has_no_own_writes(source, network):
            self.ledger.note_needless_copy(self)
            yield self._work(10, 200)
            return NOTHING_SAVED
        if is_kept:
            self.ledger.check_optional_copy(self, promotion)
            if self.world.now >= self.full_until:
                yield from self._while_stopped(self._work(50, 50, 3000))
            return NOTHING_SAVED
        self._require_room()
        yield from self._while_stopped(self._work(50, 50, 3000))
        return self._keep(self.log)

    def _has_no_own_writes(self, source: Database, network: Network) -> bool:
        """Return True if both logs have the same origin, and this one has no write past their fork."""
        if (
            self.is_primary
            or self._is_stopping
            or not (source.is_primary and self.can_reach(source, network))
        ):
            return False
        fork = sum(own is other for own, other in zip(self.log, source.log))
        return fork > 0 and not any(each.is_write for each in self.log[fork:])

    def follow(
        self,
        source: Database,
        network: Network,
        promotion: str,
        name: str,
        *,
        may_discard: bool,
        is_rebuild: bool,
    ) -> Steps:
        if not (self.pid or is_rebuild):
            yield self._work(200)
            self.start()
        if not is_rebuild:
            yield from self._connect()
        self._keep_restore(is_rebuild=is_rebuild)
        was_restored = bool(self.restored)
        if not (self._has_route(source, network) and source.is_primary):
            yield self._work(10, 4000)
            raise VerbFailed("cannot connect to the primary")
        if self.log and is_prefix(self.log, source.log) and not is_rebuild:
            self.is_streaming = self.is_streaming and (source, name) == (self.source, self.name)
            self.source = source
            self.network = network
            self.name = name
            yield self._work(200)
            if not self.is_too_old:
                return ""
        elif not may_discard:
            raise VerbFailed("the primary does not descend from this database")
        log = source.log
        pid = source.pid
        yield self._work(50, 50, 1500, 5000)
        if pid != source.pid or not self._has_route(source, network):
            raise VerbFailed("the copy was interrupted")
        self._keep_restore(is_rebuild=was_restored)
        yield from self._while_stopped(self._work(50))
        if is_rebuild and not (source.is_primary and self._has_route(source, network)):
            raise VerbFailed("cannot connect to the primary")
        # Unlike other copies, that of a rebuild can be behind the data that it replaces.
        if is_rebuild and is_prefix(self.log, source.log):
            self.log = self.log[: len(log)]
        self._replace(log)
        self.sync()
        self.source = source
        self.network = network
        self.name = name
        yield from self._await_start()
        return ""


ENGINES = {"redis": RedisLike, "postgres": PostgresLike}
