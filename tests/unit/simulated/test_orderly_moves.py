"""A switchover leaves the VIP unassigned for less than half a second (P6.8)."""

from __future__ import annotations

import pytest
from simulation import run as simulated
from simulation.profiles import MS, PROFILES
from simulation.scale import scaled
from simulation.world import World

pytestmark = pytest.mark.slow

GONE_MS = 500
SETTLED_MS = 30_000


def fail_check(world, leader):
    leader.set_check(passes=False)
    world.after(GONE_MS * MS, lambda: leader.set_check(passes=True))


MOVES = {
    "transfer": lambda world, leader: world.transfers.request(leader.process, ""),
    "stop": lambda world, leader: leader.stop(),
    "failed check": fail_check,
}


@pytest.mark.parametrize("seed", [1, 2])  # seed 1 has hooks, which stop before the VIP; seed 2 has none
def test_p6_switchover_moves_vip_within_half_a_second(seed):
    with scaled():
        world = World(PROFILES["vips"]._replace(sizes=(3,)), seed)
        simulated.start_hosts(world)

        def is_settled():
            processes = [host.process for host in world.hosts]
            return world.kernels.at_leader and all(each and each.published for each in processes)

        for name, move in MOVES.items():
            assert world.run_until(world.now + SETTLED_MS * MS, is_settled)
            # Let freshly started members learn who leads.
            world.run_until(world.now + GONE_MS * MS)
            move(world, next(host for host in world.hosts if host.process.reports_leader))
            assert world.run_until(world.now + SETTLED_MS * MS, lambda: not world.kernels.at_leader), name
            assert world.run_until(world.now + SETTLED_MS * MS, lambda: not world.kernels.holders), name
            assert world.run_until(world.now + GONE_MS * MS, lambda: world.kernels.holders), name
