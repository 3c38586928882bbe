"""The faults of a replicated database and its agent, and what an operator may do to it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable

from raftctl.failover.database.following import LocalData
from raftctl.util.quantities import MILLISECOND
from simulation import shutdowns
from simulation.databases import PostgresLike

if TYPE_CHECKING:
    from simulation.databases import Database
    from simulation.rng import Rng
    from simulation.world import World

    Action = Callable[[World, Rng, Database], None]
    Injector = Callable[[World, Rng], None]


def _on(action: Action, *, primary_share: float) -> Injector:
    """Aim `action` at the primary with the given probability, and otherwise at a replica."""

    def inject(world: World, rng: Rng) -> None:
        databases = [each for each in world.replication.databases if each.has_power]
        is_primary = rng.chance(primary_share)
        if databases:
            database = rng.choice([each for each in databases if each.is_primary == is_primary] or databases)
            world.trace("fault", f"at the database of {database.host.name}")
            action(world, rng, database)

    return inject


def _span(rng: Rng, *longest_ms: int) -> int:
    return rng.between(20, rng.choice(longest_ms)) * MILLISECOND


def _for_a_while(name: str, *longest_ms: int) -> Action:
    return lambda world, rng, database: setattr(database, name, world.now + _span(rng, *longest_ms))


def _break_link(world: World, rng: Rng, database: Database) -> None:
    """Cut only the replication. The replica may then be too far behind to continue the stream."""
    database.cut_until = world.now + _span(rng, 1000, 4000, 20_000)
    database.is_too_old = database.is_too_old or rng.chance(0.2)
    database.is_streaming = database.is_streaming and rng.chance(0.5)


def _lag(world: World, rng: Rng, database: Database) -> None:
    database.lag_ns = _span(rng, 300, 2000, 12_000)
    world.after(_span(rng, 5000, 20_000), setattr, database, "lag_ns", 0)


def _crash(world: World, rng: Rng, database: Database) -> None:
    if database.pid:
        if rng.chance(0.5):
            database.sync()  # the kernel has the writes
        database.crash(_span(rng, 200, 200, 5000))


def _restart(world: World, rng: Rng, database: Database) -> None:
    """Restart it in an orderly way, as an upgrade of its package does."""
    if database.pid:
        database.shut_down(_span(rng, 200, 2000))


def _erase(world: World, rng: Rng, database: Database) -> None:
    world.ledger.erased.add(database)
    database.erase(_span(rng, 200, 2000))


def _lose_file(world: World, rng: Rng, database: Database) -> None:
    database.host.lose_power()
    if database.host.local_data.was_emergency_primary:
        world.ledger.erased.add(database)  # nothing else says that an emergency start began its history
    database.host.local_data = LocalData()


def _promote_by_hand(world: World, rng: Rng, database: Database) -> None:
    """Promote a replica behind raftctl's back."""
    if database.is_responsive and not database.is_primary and database.has_position and world.ledger.tenure:
        world.ledger.note_stray(database)
        database.become_primary("stray")


def _choose(world: World, rng: Rng, database: Database) -> None:
    world.replication.promote(rng.choice(world.hosts), database)


def _choose_after_loss(world: World, rng: Rng, database: Database) -> None:
    """Lose the primary while its replicas are far behind, and choose one of them."""
    replicas = [each for each in world.replication.databases if each is not database]
    span_ns = _span(rng, 8000)
    for replica in replicas:
        replica.cut_until = world.now + span_ns
    world.follow_up(span_ns, _power_off, world, rng, database)
    for replica in rng.sample(replicas, rng.choice((1, 1, 2))):
        world.follow_up(span_ns + _span(rng, 8000), _choose, world, rng, replica)


def _power_off(world: World, rng: Rng, database: Database) -> None:
    """Cut the power for longer than a failover takes."""
    host = database.host
    if not host.is_down:
        host.is_down = True
        host.lose_power()
        world.after(_span(rng, 6000, 12_000), host.bring_up)


def _reboot(world: World, rng: Rng, database: Database) -> None:
    shutdowns.shut_down(database.host, _span(rng, 1000, 6000))


def _write_large_value(world: World, rng: Rng, database: Database) -> None:
    database.next_transfer_ns = _span(rng, 2500)


def _fail_promotion(world: World, rng: Rng, database: Database) -> None:
    database.refuses_promotion = True
    leader = next((host.process for host in world.hosts if host.process and host.process.has_lease), None)
    if leader and rng.chance(0.5):
        world.transfers.request(leader, "")


def _fail_demotion(world: World, rng: Rng, database: Database) -> None:
    """Let the next `demote` fail, in a switchover or in a partition."""
    database.fails_demotion = True
    if database.host.process and rng.chance(0.5):
        world.transfers.request(database.host.process, "")
    else:
        _cut_off(world, rng, database)


def _upgrade_agent(world: World, rng: Rng) -> None:
    for database in world.replication.databases:
        database.has_old_agent = False


def _cut_off(world: World, rng: Rng, database: Database) -> None:
    own = database.host.address
    others = [address for address in world.addresses if address != own]
    routes = [route for other in others for route in ((own, other), (other, own))]
    world.network.cut(routes)
    world.after(_span(rng, 2000, 8000), lambda: world.is_healed or world.network.heal(routes))


def _strike_at_verb(world: World, rng: Rng, primary: Database) -> None:
    """End the primary's tenure, and strike while one of the verbs that follow is running, or just after."""

    def strike(database: Database) -> None:
        target = database if rng.chance(0.7) else rng.choice(world.replication.databases)
        name, action = rng.choice(list(_STRIKES.items()))
        if target.has_power and not world.is_healed:
            world.trace("fault", f"{name} at {target.host.name}")
            action(world, rng, target)

    for verb in rng.sample(("demote", "promote", "save", "follow"), rng.choice((1, 1, 2))):
        world.replication.traps[verb] = lambda each: world.after(_span(rng, 40, 200, 1500), strike, each)
    if primary.host.process and rng.chance(0.5):
        world.transfers.request(primary.host.process, "")
    else:
        rng.choice((_crash, _power_off, _reboot, _cut_off))(world, rng, primary)


def _unless_healed(action: Action, world: World, rng: Rng, database: Database) -> None:
    """Nothing would repair a cut that begins after the healing."""
    if database.has_power and not world.is_healed:
        action(world, rng, database)


def _strike_at_sync(world: World, rng: Rng, replica: Database) -> None:
    """Make a replica leave the list and return, and strike while the primary is told of either."""

    def strike(primary: Database) -> None:
        name, action = rng.choice(list(_STRIKES.items()))
        if not world.is_healed and primary.has_power:
            world.trace("fault", f"{name} at {primary.host.name}")
            replica.cut_until = world.now + _span(rng, 100, 8000)
            world.follow_up(_span(rng, 40, 200, 1500), _unless_healed, action, world, rng, primary)

    traps = world.replication.traps
    traps["sync"] = strike if rng.chance(0.4) else lambda primary: traps.update(sync=strike)
    rng.choice((_crash, _break_link, _reboot, _cut_off))(world, rng, replica)


def _lose_after_link(world: World, rng: Rng, primary: Database) -> None:
    """Lose the primary at about the time when it gives up on a replica."""
    for replica in world.replication.databases:
        if replica is not primary and rng.chance(0.7):
            replica.cut_until = world.now + _span(rng, 12_000)
    action = rng.choice((_power_off, _power_off, _cut_off, _crash))
    world.follow_up(_span(rng, 4000), _unless_healed, action, world, rng, primary)


def _strike_at_nomination(world: World, rng: Rng, primary: Database) -> None:
    """Begin a switchover, and restart the successor's database while a slow disk delays its promotion."""

    def strike(database: Database) -> None:
        database.host.disk_hangs = True
        world.after(_span(rng, 1000), setattr, database.host, "disk_hangs", False)
        rng.choice((_crash, _erase))(world, rng, database)

    world.replication.traps["nomination"] = strike
    if primary.host.process:
        world.transfers.request(primary.host.process, "")


def _rebuild(world: World, rng: Rng, database: Database) -> None:
    """Run `raftctl rebuild`, maybe twice or on a stopped database, and strike either end of the copy."""

    def ask() -> None:
        if database.host.process:
            database.host.process.post(("rebuild",))

    def strike(_: Database) -> None:
        target = rng.choice([database, *world.replication.serving * 2])
        name, action = rng.choice([*_STRIKES.items(), *[("long power loss", _power_off)] * 5])
        world.trace("fault", f"{name} at {target.host.name}")
        _unless_healed(action, world, rng, target)

    if database.pid and rng.chance(0.3):
        database.crash(_span(rng, 8000))
    for _ in range(rng.choice((1, 1, 2))):
        world.follow_up(_span(rng, 40, 3000), ask)
    if rng.chance(0.7):
        world.replication.traps["follow"] = lambda each: world.after(
            _span(rng, 100, 1500, 5000), strike, each
        )


def _restore(world: World, rng: Rng, database: Database) -> None:
    """Restore a replica to a point in time, maybe choose it, and strike either end of that switchover."""
    serving = world.replication.serving
    if not (isinstance(database, PostgresLike) and database.pid and serving) or database.is_primary:
        return

    def strike() -> None:
        target = rng.choice([database, serving[0]])
        name, action = rng.choice(list(_STRIKES.items()))
        world.trace("fault", f"{name} at {target.host.name}")
        action(world, rng, target)

    def choose() -> None:
        world.replication.promote(rng.choice(world.hosts), database, is_cut_short=rng.chance(0.2))

    span_ns = _span(rng, 300, 3000)
    database.restore(serving[0].log[: rng.between(1, len(serving[0].log))], span_ns)
    span_ns += 1200 * MILLISECOND
    if rng.chance(0.7):
        world.follow_up(span_ns, choose)
    if rng.chance(0.6):
        world.follow_up(span_ns + rng.choice((-1, 1, 1)) * _span(rng, 100, 1000), strike)


def _stop_writing(world: World, rng: Rng) -> None:
    world.replication.is_quiet = True
    world.after(_span(rng, 3000, 12_000), setattr, world.replication, "is_quiet", False)


_STRIKES: dict[str, Action] = {
    "crash": _crash,
    "lost data": _erase,
    "power loss": lambda world, rng, database: database.host.lose_power(),
    "long power loss": _power_off,
    "power loss everywhere": lambda world, rng, database: [host.lose_power() for host in world.hosts],
    "killed node": lambda world, rng, database: database.host.end_process("kill -9"),
    "killed supervisor": lambda world, rng, database: (
        database.host.process and database.host.kill_supervisor()
    ),
    "cut": _cut_off,
    "broken link": _break_link,
    "hang": _for_a_while("hung_until", 1000, 8000),
}

INJECTORS: dict[str, Injector] = {
    "break_link": _on(_break_link, primary_share=0.0),
    "lag_link": _on(_lag, primary_share=0.0),
    "crash_database": _on(_crash, primary_share=0.6),
    "restart_database": _on(_restart, primary_share=0.5),
    "restart_replica": _on(lambda *args: args[2].is_primary or _restart(*args), primary_share=0.0),
    "hang_database": _on(_for_a_while("hung_until", 1000, 8000, 25_000), primary_share=0.6),
    "slow_agent": _on(_for_a_while("slow_until", 3000, 20_000), primary_share=0.5),
    "no_room": _on(_for_a_while("full_until", 20_000), primary_share=0.7),
    "erase_database": _on(_erase, primary_share=0.6),
    "lose_database_file": _on(_lose_file, primary_share=0.5),
    "stray_primary": _on(_promote_by_hand, primary_share=0.0),
    "promote": _on(_choose, primary_share=0.1),
    "promote_after_loss": _on(_choose_after_loss, primary_share=1.0),
    "power_off_primary": _on(_power_off, primary_share=1.0),
    "reboot": _on(_reboot, primary_share=0.6),
    "strike_at_verb": _on(_strike_at_verb, primary_share=1.0),
    "strike_at_nomination": _on(_strike_at_nomination, primary_share=1.0),
    "strike_at_sync": _on(_strike_at_sync, primary_share=0.0),
    "lose_after_link": _on(_lose_after_link, primary_share=1.0),
    "power_off_replica": _on(_power_off, primary_share=0.0),
    "cut_off_replica": _on(_cut_off, primary_share=0.0),
    "busy_checkpointer": _on(_for_a_while("busy_until", 3000, 12_000), primary_share=0.9),
    "misconfigure_database": _on(_for_a_while("misconfigured_until", 3000, 12_000), primary_share=0.9),
    "large_value": _on(_write_large_value, primary_share=1.0),
    "fail_promotion": _on(_fail_promotion, primary_share=0.0),
    "fail_demotion": _on(_fail_demotion, primary_share=1.0),
    "rebuild": _on(_rebuild, primary_share=0.1),
    "restore": _on(_restore, primary_share=0.0),
    "upgrade_agents": _upgrade_agent,
    "stop_writing": _stop_writing,
}
