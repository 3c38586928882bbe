"""The links from a supervisor to its database: the agent's processes, the file and the exit watch."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Callable

from raftctl.cluster.networks import Network
from raftctl.failover.database.following import LocalData
from raftctl.resources.process import Outcome
from raftctl.util.quantities import MILLISECOND
from simulation.databases import Steps, VerbFailed
from simulation.two_networks import SECOND_SUFFIX

if TYPE_CHECKING:
    from simulation.databases import Database
    from simulation.hosts import Host
    from simulation.supervisor import Loop

# What a fault may add to a verb: more than a poll's interval, or more than its timeout.
_SLOW_MS = (300, 1500, 7000)
_PROMPT = ("promote", "demote", "_fail_demotion")


def _find_source(database: Database, address: str) -> tuple[Database, Network]:
    name = address.removesuffix(SECOND_SUFFIX)
    source = next(host for host in database.world.hosts if host.name == name).database
    return source, Network.FIRST if name == address else Network.SECOND


def _fail_demotion(database: Database) -> Steps:
    database.fails_demotion = False
    yield database.rng.between(0, database.rng.choice((10, 10, 300)) * MILLISECOND)
    database.ledger.count("a failed demotion")
    raise VerbFailed("the agent was killed")


def choose_verb(database: Database, argv: Sequence[str], environment: Mapping[str, str]) -> Steps:
    """Return the steps of the verb in the agent's arguments."""
    promotion = environment["RAFTCTL_PROMOTION"]
    is_extended = environment["RAFTCTL_PROTOCOL"] == "2" and not database.has_old_agent
    names = tuple(environment["RAFTCTL_REPLICAS"].split()) if is_extended else ()
    database.world.replication.spring(argv[1], database)
    if argv[1] == "sync":
        if not is_extended:
            database.world.fail("P10: an agent is given a verb that it lacks", database.host.name)
        return database.wait_for(names)
    if argv[1] == "follow":
        source, network = _find_source(database, argv[2])
        may_discard = bool(environment["RAFTCTL_DISCARD"])
        if is_rebuild := "RAFTCTL_REBUILD" in environment:
            database.ledger.count("a rebuild")
        return database.follow(
            source, network, promotion, "".join(names), may_discard=may_discard, is_rebuild=is_rebuild
        )
    if argv[1] == "save":
        source, network = _find_source(database, environment["RAFTCTL_SOURCE"])
        is_kept = is_extended and bool(environment["RAFTCTL_KEPT"])
        return database.save(
            source, network, promotion, is_kept=is_kept, is_rebuild="RAFTCTL_REBUILD" in environment
        )
    if argv[1] == "promote":
        database.world.applications.check_start(database.host)
        return database.promote(promotion)
    if argv[1] == "demote" and database.fails_demotion and database.is_primary:
        return _fail_demotion(database)
    if argv[1] == "demote":
        return database.demote(is_planned=bool(environment["RAFTCTL_PLANNED"]))
    assert argv[1] == "position"
    return database.position(is_extended=is_extended)


class AgentProcess:
    """One run of a verb. It continues while raftctl is halted, but not while the whole host is."""

    def __init__(self, database: Database, steps: Steps, on_end: Callable[[Outcome], None]) -> None:
        self._database = database
        self._steps: Steps | None = steps
        self._on_end = on_end
        rng = database.rng
        # The contract does not let `demote` be slow to end the writes, and `promote` connects at once.
        is_slow = database.world.now < database.slow_until and steps.__name__ not in _PROMPT
        database.world.after(
            rng.between(0, (rng.choice(_SLOW_MS) if is_slow else 10) * MILLISECOND), self._step
        )

    def _step(self) -> None:
        database = self._database
        if self._steps is None or not database.has_power:
            return
        try:
            database.world.after(10 * MILLISECOND if database.is_asleep else next(self._steps), self._step)
        except StopIteration as end:
            self._on_end(Outcome(True, "status 0", end.value))
        except VerbFailed as error:
            self._on_end(Outcome(False, "status 1", str(error)))

    def kill(self) -> None:
        if self._steps:
            self._steps.close()
            self._steps = None


class DataFile:
    """Replaces `raftctl.resources.database.local_data.DatabaseFile`. It shares the faults of the journal."""

    def __init__(self, loop: Loop, data_dir: str) -> None:
        self._loop = loop
        self._host: Host = loop.supervisor.host
        self._rng = loop.supervisor.rng.child("database file")

    def _later(self, step: Callable[[], None]) -> None:
        span_ns = self._rng.between(0, 20 * MILLISECOND)
        self._loop.after(span_ns, lambda: self._later(step) if self._host.disk_hangs else step())

    def read(self, on_done: Callable[[LocalData], None]) -> None:
        self._later(lambda: on_done(self._host.local_data))

    def write(self, data: LocalData, on_done: Callable[[str], None]) -> None:
        def replace() -> None:
            if self._host.journal_fails:
                on_done("I/O error")
            else:
                self._host.local_data = data
                self._later(lambda: on_done(""))

        self._later(replace)

    def find_removed(self, copies: tuple[str, ...], on_done: Callable[[tuple[str, ...]], None]) -> None:
        self._later(lambda: on_done(tuple(each for each in copies if each not in self._host.database.copies)))


class ExitWatch:
    """Replaces `raftctl.resources.systemd.exits.ExitWatch`. It reports the exit of a process once."""

    def __init__(self, loop: Loop, on_exit: Callable[[], None]) -> None:
        self._loop = loop
        self._on_exit = on_exit
        self._pids: list[int] = []
        self._reported = 0
        loop.supervisor.database_exits = self

    def update(self, pids: Iterable[int]) -> None:
        self._pids = list(pids)
        self.poll()

    def poll(self) -> None:
        for pid in self._pids:
            if pid not in (self._reported, self._loop.supervisor.host.database.pid):
                self._reported = pid
                self._loop.after(MILLISECOND, lambda pid=pid: pid in self._pids and self._on_exit())
