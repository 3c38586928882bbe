"""Random faults with synchronous replication, for `replication postgres --faults`.

Besides the clients of the VIP, each server has one of its own, so both sides of a partition have a client.
No fault may lose a confirmed commit, or leave a saved copy for the operator to remove.
"""

import random
import time

from harness.hosts import HOSTS, expect

from steps.replication import faults
from steps.replication.site import holders, is_on

_OBSERVE_S = 5


def _await_outcome(site):
    """With the primary gone, wait until a replica serves or the site asks for that primary. Say which."""
    former = site.primary

    def is_waiting():
        return "raftctl promote" in str(site.problems(site.replicas[0]))

    site.wait("a failover, or the reason for none", lambda: set(holders()) - {former} or is_waiting())
    if set(holders()) - {former}:
        site.served_by(*site.replicas)
        return "failed over"
    return "no replica was fit"


def power_loss(site, _):
    """Every replica is synchronous, so one must take over."""
    site.power_off(site.primary)
    site.served_by(*site.replicas)


def power_loss_of_another(site, rng):
    site.power_off(rng.choice([host for host in HOSTS if host != site.primary]))
    site.write()


def power_loss_with_delay(site, rng):
    for host in site.replicas:
        site.lab.switch("delay", site.primary, host, str(rng.choice((20, 100))))
    site.write()
    # The lab cuts the link until its relay runs, for which the primary may drop a replica.
    site.wait("the replicas are synchronous", lambda: len(site.synchronous_replicas()) == len(site.replicas))
    site.write()
    site.power_off(site.primary)
    site.lab.switch("heal")
    site.served_by(*site.replicas)


def power_loss_after_block(site, rng):
    """The power fails before, while or after the primary stops waiting for a replica."""
    site.block(site.replicas[0])
    time.sleep(rng.uniform(0, 3))
    site.power_off(site.primary)
    site.unblock()
    return _await_outcome(site)


def power_loss_with_only_copy(site, _):
    for host in site.replicas:
        site.block(host)
    site.write_for(1)
    site.power_off(site.primary)
    site.unblock()
    site.expect_no_service(_OBSERVE_S)


def power_loss_while_rejoining(site, rng):
    for host in site.replicas:
        site.block(host)
    site.write_for(1)
    site.unblock()
    time.sleep(rng.uniform(0, 4))
    site.power_off(site.primary)
    return _await_outcome(site)


def partition(site, _):
    """The primary keeps its own client until a replica has taken over."""
    site.isolate(site.primary)
    return _await_outcome(site)


def partition_after_block(site, rng):
    site.block(site.replicas[0])
    time.sleep(rng.uniform(0, 3))
    site.isolate(site.primary)
    return _await_outcome(site)


_REPLACED = (faults.power_loss, faults.power_loss_with_stale_replica)
WEIGHTS = {
    **{fault: weight for fault, weight in faults.WEIGHTS.items() if fault not in _REPLACED},
    power_loss: 3,
    power_loss_of_another: 3,
    power_loss_with_delay: 2,
    power_loss_after_block: 4,
    power_loss_with_only_copy: 1,
    power_loss_while_rejoining: 2,
    partition: 4,
    partition_after_block: 3,
}


def _recover(site):
    """Repair the fault and check the commits. Return the hosts that have saved a copy."""
    site.heal()
    if off := [host for host in HOSTS if not is_on(host)]:
        site.boot(*off)
    site.settle()
    copies = site.copies
    site.verify(may_copy=True)
    return copies


def run(site, servers, count, seed):
    site.install(servers)
    for host in servers:
        site.clients.add_beside(host)
    expect(site.synchronous_replicas(), "replication is not synchronous")
    with_copies = []
    chosen = random.Random(seed).choices(list(WEIGHTS), list(WEIGHTS.values()), k=count)
    for number, fault in enumerate(chosen, 1):
        started, rng = time.monotonic(), random.Random(f"{seed} {number}")
        rng.shuffle(site.replicas)
        site.cleared.clear()
        # Only the log of the fault that fails is of interest.
        with site.lab.quiet_unless_failed():
            site.lab.log(
                f"fault {number} of seed {seed}: {fault.__name__}, with {site.primary} as the primary"
            )
            outcome = fault(site, rng)
            copies = _recover(site)
        notes = [outcome] if isinstance(outcome, str) else []
        notes += [f"cleared {code}" for code in sorted(site.cleared)]
        notes += [f"SAVED A COPY on {host}" for host in copies]
        # The remaining faults can still show a loss, which matters more.
        with_copies += [number] if copies else []
        gap = f"{site.clients.longest_gap_s(started):5.1f} s without a write"
        print(f"{number:4} {time.strftime('%T')} {fault.__name__:28}", ", ".join([gap, *notes]), flush=True)
    print(f"none of {len(site.clients.acknowledged)} confirmed commits is lost", flush=True)
    expect(not with_copies, f"these faults have left a saved copy: {with_copies}")
