"""The databases of a run, with their clients and an operator who runs `promote`.

Each host that has the VIP has a client, so there is one on each side of a partition. PostgreSQL may also have
one on its own host, which needs no VIP.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable

from raftctl.cluster.database.manual_promotion import encode_choice
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.util.error_codes import ErrorCode
from raftctl.util.quantities import MILLISECOND, SECOND
from simulation.databases import ENGINES
from simulation.vips import ADDRESSES

if TYPE_CHECKING:
    from simulation.databases import Database
    from simulation.hosts import Host
    from simulation.node import Process
    from simulation.world import World

_TICK_NS = 25 * MILLISECOND
_PROMPT_NS = 8 * _TICK_NS
_TIMEOUT_NS = 1500 * MILLISECOND
_FIRST_TOKEN = 1 << 42  # above the tokens of pauses
# Enough for the longest backoff of a host and of `follow`, and for a copy after them.
_SETTLE_NS = 150 * SECOND
# The operator leaves the cluster alone for this long, and between two attempts.
_PATIENCE_NS = 8 * SECOND


class Replication:
    """Does nothing in a profile without a database."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng.child("replication")
        self._engine = self._rng.choice(world.profile.engines or ("",))
        self.databases: list[Database] = []
        self._choices: list[Database] = []  # by token
        self._switchovers: dict[str, str] = {}  # the history of a restore → the instance to switch over to
        self.traps: dict[str, Callable[[Database], None]] = {}  # by verb, or "nomination"
        self._write_share = 0.0
        self.is_quiet = False  # the client does not write
        self._sync_rng = world.rng.child("synchronous")
        self.sync_limit = self._sync_rng.choice(world.profile.sync_limits)
        self._has_local_client = self._engine == "postgres" and self._sync_rng.chance(
            world.profile.local_clients
        )

    def install(self) -> None:
        """Give each server a database. One or several may have data, and one may be serving already."""
        if not self._engine:
            return
        rng = self._rng
        world = self._world
        for host in world.hosts:
            if host.eligibility.priority:
                host.database = ENGINES[self._engine](host)
                self.databases.append(host.database)
        if self._sync_rng.chance(world.profile.old_agents):
            for database in self._sync_rng.sample(self.databases, self._sync_rng.choice((1, 1, 5))):
                database.has_old_agent = True
        for database in rng.sample(self.databases, rng.choice(world.profile.seeded)):
            database.become_primary("before")
            world.ledger.seed(database)
            if rng.chance(0.5):
                database.shut_down(0)
        self._write_share = rng.choice(world.profile.write_shares)
        world.after(_TICK_NS, self._tick)

    @property
    def serving(self) -> list[Database]:
        """The databases that accept writes from the VIP."""
        holders = self._world.kernels.holders
        return [each for each in self.databases if each.is_writable and (each.host, ADDRESSES[0]) in holders]

    @property
    def is_synchronous(self) -> bool:
        """Whether the configuration and the agents allow commits to wait."""
        has_old_agent = any(each.has_old_agent for each in self.databases)
        return self._engine == "postgres" and self.sync_limit > 0 and not has_old_agent

    def _tick(self) -> None:
        world = self._world
        world.after(_TICK_NS, self._tick)
        world.ledger.tick(_TICK_NS)
        for database in self.databases:
            database.tick()
        written = self.serving
        tenure = world.ledger.tenure
        if self._has_local_client and tenure and not tenure.is_over and tenure.database not in written:
            written += [tenure.database] * tenure.database.is_writable
        for database in written:
            if not self.is_quiet and self._rng.chance(self._write_share):
                world.ledger.write(database)

    def spring(self, step: str, database: Database) -> None:
        """Inject the fault that has been waiting for `step`, if any."""
        if step in self.traps:
            self._world.after(0, self.traps.pop(step), database)

    def on_exit(self, database: Database) -> None:
        if database.host.supervisor:
            database.host.supervisor.database_exits.poll()

    def on_promoted(self, database: Database) -> None:
        """Forget the losses that were accepted for this promotion. A request may still be under way."""
        waived = self._world.ledger.waived
        for command in list(waived):
            if command is database or (command in range(len(self._choices)) and not self._choices[command]):
                del waived[command]

    # --- `raftctl promote`

    def promote(self, via: Host, database: Database, *, is_cut_short: bool = False) -> None:
        """Choose `database` through the node of `via`, if the status there shows it.

        A restored one is then switched over to, unless the command `is_cut_short`.
        """
        process = via.process
        target = database.host.process
        status = process.published.replication if process and process.published else None
        for server in status.servers if status and target else ():
            if server.instance == target.instance:
                self._world.trace(via.name, f"is asked to promote {database.host.name}")
                self._world.ledger.waive(len(self._choices), database)
                if database.restored and server.report.position.history == database.restored:
                    self._world.ledger.chosen_restores.add(database.restored)
                    if status.is_serving and not is_cut_short:
                        self._switchovers[database.restored] = server.instance
                token = _FIRST_TOKEN + len(self._choices)
                self._choices.append(database)
                body = encode_choice(server.instance, server.offer)
                process.post(("request", NodeRequest(token, RequestKind.PROMOTE, body)))
                self._world.after(_TIMEOUT_NS, process.post, ("expire", token))

    def on_response(self, process: Process, token: int, response: NodeResponse) -> None:
        ledger = self._world.ledger
        number = token - _FIRST_TOKEN
        ledger.waive(number, self._choices[number])
        restored = self._choices[number].restored
        self._choices[number] = None
        if response.code is None and restored in self._switchovers:
            self._world.transfers.request(process, self._switchovers[restored], timeout_ms=10_000)
        if response.code is ErrorCode.REFUSED:
            del ledger.waived[number]
            self._world.announce(process.host.name, f"answers the operator: {response.refusal.describe()}")

    # --- after the faults

    def heal(self) -> None:
        self.is_quiet = False
        self.traps.clear()
        now = self._world.now
        for host in self._world.hosts if self.databases else ():
            if not host.is_stopping:
                host.bring_up()
        for each in self.databases:
            each.hung_until = each.cut_until = each.full_until = each.lag_ns = 0
            each.busy_until = each.misconfigured_until = each.next_transfer_ns = 0
            each.refuses_promotion = each.fails_demotion = False
            each.slow_until = min(each.slow_until, now)

    def must_converge(self, follow_advice: Callable[[World], None]) -> None:
        """Check that there will be a primary that all replicas follow, without needless help."""
        world = self._world
        latest = world.now + _SETTLE_NS
        attended_at = world.now
        while self.databases and not self.has_converged:
            if world.now >= latest:
                world.fail("P10: the databases do not converge after healing", self._describe())
            follow_advice(world)
            world.operator.wipe_latecomers()
            if any(not each.host.emergency.resources for each in self.serving):
                attended_at = world.now
                self._rebuild_restored()
            elif world.now - attended_at > _PATIENCE_NS and (why := self._why_operator()):
                attended_at = world.now
                world.ledger.count(f"an operator is needed: {why}")
                self.promote(
                    self._rng.choice(world.hosts), max(self.databases, key=lambda each: len(each.log))
                )
            world.run_until(world.now + _TICK_NS)

    def _rebuild_restored(self) -> None:
        for host in (each.host for each in self.databases if each.restored):
            if host.process and not host.local_data.is_rebuilding:
                host.process.post(("rebuild",))

    def _why_operator(self) -> str:
        """Return the documented reason why no database may be promoted without `raftctl promote`, or ""."""
        ledger = self._world.ledger
        # A database is the last primary from its nomination or emergency start on, even without a promotion.
        if ledger.erased & {ledger.nomination[1], ledger.tenure and ledger.tenure.database, *ledger.heirs}:
            return "the last primary has lost its data"
        if ledger.tenure is None:
            return "several have data" if sum(bool(each.log) for each in self.databases) > 1 else ""
        return ""

    @property
    def has_converged(self) -> bool:
        """Whether one database serves, and the others stream from it and could take over."""
        serving = self.serving
        process = serving[0].host.process if len(serving) == 1 else None
        return bool(process and process.reports_leader and self._is_protected(serving[0])) and all(
            each is serving[0]
            or (
                each.source is serving[0]
                and each.is_streaming
                and len(each.log) >= len(serving[0].log) - 2
                and each.host.process
                and each.host.process.is_healthy
                and not each.host.local_data.is_rebuilding
            )
            for each in self.databases
        )

    def _is_protected(self, primary: Database) -> bool:
        """Return True if commits are confirmed, and wait for as many replicas as they should."""
        status = primary.host.process.published.replication
        wanted = min(self.sync_limit, len(self.databases) - 1) if self.is_synchronous else 0
        is_prompt = all(self._world.now - each.at_ns < _PROMPT_NS for _, each in primary.unconfirmed[:1])
        synced = sum(each.is_synced for each in status.servers)
        return is_prompt and len(primary.waits) == synced == wanted and not status.view.primary.stalled

    def _describe(self) -> str:
        lines = []
        for database in self.databases:
            process = database.host.process
            state = process.machine.promotions.objection or "fit" if process else "down"
            source = database.source.host.name if database.source else "none"
            lines.append(f"{database.host.name}: {len(database.log)} entries, source {source}, {state}")
            lines += [f"it waits for {database.waits}"] * database.is_primary
        return "; ".join(lines)
