"""Every partial partition of three or four nodes has one stable leader if any node reaches a majority."""

from __future__ import annotations

import itertools

import pytest
from simulation import run as simulated
from simulation.profiles import MS, PROFILES
from simulation.scale import scaled
from simulation.world import World

pytestmark = pytest.mark.slow

# A silent connection is closed after twice the election max of 500 ms, and one election follows.
SETTLED_MS = 1_500
# Longer than the longest election timeout.
STABLE_MS = 600


@pytest.fixture(autouse=True)
def small():
    with scaled():
        yield


def bootstrapped(size):
    world = World(PROFILES["partitions"]._replace(sizes=(size,), bootstrap=("list",), slow=0.0), size)
    simulated.start_hosts(world)
    assert world.run_until(5_000 * MS, lambda: len(leaders(world)) == 1)
    return world


def wait_for_all(world):
    """Run until the cluster is fully connected, has one leader, and all logs are equal."""

    def has_converged():
        processes = [host.process for host in world.hosts]
        return (
            len(leaders(world)) == 1
            and len({process.machine.durable for process in processes}) == 1
            and all(len(process.connections) == len(processes) - 1 for process in processes)
        )

    assert world.run_until(world.now + 5_000 * MS, has_converged)


def leaders(world):
    return [host.number for host in world.hosts if host.process and host.process.has_lease]


def addresses(world, pairs):
    return [(world.hosts[one].address, world.hosts[other].address) for one, other in pairs]


def has_a_hub(size, cut):
    """Return True if some node has two-way connectivity to a majority, counting itself."""

    def sees(one, other):
        return one == other or not {(one, other), (other, one)} & set(cut)

    return any(sum(sees(one, other) for other in range(size)) > size // 2 for one in range(size))


def settle(world, cut):
    """Apply `cut`, let timeouts expire, collect the sets of leaders seen over `STABLE_MS`, then heal."""
    routes = addresses(world, cut)
    world.network.cut(routes)
    world.run_until(world.now + SETTLED_MS * MS)
    found = set()
    end = world.now + STABLE_MS * MS
    world.run_until(end, lambda: bool(found.add(tuple(leaders(world)))))
    world.network.heal(routes)
    return found


def distinct_cuts(size, one_way):
    """Yield each cut as pairs of node indexes (0 is the leader), skipping permutations of the followers."""
    routes = list(itertools.permutations(range(size), 2))
    pairs = routes if one_way else [(one, other) for one, other in routes if one < other]
    names = [(0, *followers) for followers in itertools.permutations(range(1, size))]
    tried = set()
    for count in range(1, len(pairs) + 1):
        for chosen in itertools.combinations(pairs, count):
            cut = chosen if one_way else chosen + tuple((other, one) for one, other in chosen)
            alike = {tuple(sorted((name[one], name[other]) for one, other in cut)) for name in names}
            if not alike & tried:
                tried |= alike
                yield cut


@pytest.mark.parametrize("size, one_way", [(3, False), (3, True), (4, False)])
def test_p2_one_stable_leader_if_any_node_reaches_a_majority(size, one_way):
    """Pitfall 6.1. Logs are equal here; a scenario covers the case where only a stale node has a majority."""
    world = bootstrapped(size)
    for cut in distinct_cuts(size, one_way):
        wait_for_all(world)
        (leader,) = leaders(world)
        places = [leader - 1, *(place for place in range(size) if place != leader - 1)]
        found = settle(world, [(places[one], places[other]) for one, other in cut])
        wanted = 1 if has_a_hub(size, cut) else 0
        assert [len(some) for some in found] == [wanted], (cut, found)
