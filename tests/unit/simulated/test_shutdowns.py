"""However the hosts shut down, a slow unit stops under the lease, and no standby waits without need."""

from __future__ import annotations

import pytest
from simulation import run as simulated
from simulation.applications import UNIT
from simulation.profiles import MS, PROFILES
from simulation.scale import scaled
from simulation.shutdowns import shut_down
from simulation.world import World

from raftctl.cluster.leadership import departure

pytestmark = pytest.mark.slow

STOP_MS = 8000
LIMIT_NS = 60_000 * MS


def serving_cluster(size, seed):
    """Return a world whose leader runs the unit, that leader, and the other hosts."""
    profile = PROFILES["shutdowns"]._replace(
        sizes=(size,), kinds=((UNIT,),), stop_ms=(STOP_MS,) * 2, slow=0.0
    )
    world = World(profile, seed)
    simulated.start_hosts(world)
    # Until then, the standbys are still stopping their own copies.
    world.run_until(3000 * MS)
    assert world.run_until(LIMIT_NS, lambda: world.applications.at_leader)
    world.run_until(world.now + 1000 * MS)
    (leader,) = [host for host in world.hosts if host.is_running_application]
    return world, leader, [host for host in world.hosts if host is not leader]


@pytest.mark.parametrize("size", [2, 3, 4, 5])
@pytest.mark.parametrize("spread_ms", [0, 2, 4000, 12_000])
def test_p6_unit_stops_under_the_lease_when_all_hosts_shut_down(size, spread_ms):
    with scaled():
        world, _, _ = serving_cluster(size, seed=size + spread_ms)
        hosts = {host.name: host for host in world.hosts}
        had_lease = []

        def observe(name, event):
            if event == f"{UNIT} stops":
                had_lease.append(hosts[name].process.has_lease)

        world.on_announce = observe
        rng = world.rng.child("order")
        for host in world.hosts:
            world.after(rng.between(0, spread_ms * MS), shut_down, host)
        assert world.run_until(world.now + LIMIT_NS, lambda: not any(host.process for host in world.hosts))
        assert had_lease and all(had_lease)


def test_p6_two_of_five_leave_at_once_and_a_third_waits():
    with scaled():
        world, leader, (first, second, third, _) = serving_cluster(5, seed=1)
        shut_down(first)
        shut_down(second)
        assert world.run_until(world.now + 100 * MS, lambda: not (first.process or second.process))
        world.run_until(world.now + 3000 * MS)
        assert leader.process.reports_leader and leader.unit.status.is_active
        shut_down(third)
        assert world.run_until(world.now + LIMIT_NS, lambda: not leader.is_running_application)
        assert third.process and leader.process.has_lease
        assert world.run_until(world.now + 1000 * MS, lambda: not third.process)


def test_p6_follower_stays_no_longer_than_the_limit(monkeypatch):
    monkeypatch.setattr(departure, "STAY_LIMIT_NS", STOP_MS * MS // 2)
    with scaled():
        world, leader, (standby,) = serving_cluster(2, seed=1)
        shut_down(standby)
        world.run_until(world.now + departure.STAY_LIMIT_NS * 9 // 10)
        assert standby.process
        assert world.run_until(world.now + LIMIT_NS, lambda: not standby.process)
        assert leader.is_running_application
