"""Random faults under writes, for `replication --faults`. The site recovers and is checked after each.

A fault returns what `Site.verify` must allow for it.
"""

import concurrent.futures
import random
import time

from harness.hosts import HOSTS

from steps.replication.common_steps import RAFTCTL_PIDS, WITNESS, become_stale, fall_behind, recover, roles
from steps.replication.site import holders

PLANNED = {}
FAILOVER = {"may_lose": True}
CRASH = {"may_lose": True, "has_crashed": True}


def _victim(site, rng):
    return rng.choice([site.primary] * 3 + [site.replicas[0], WITNESS])


def _maybe_fall_behind(site, rng):
    if rng.random() < 0.5:
        fall_behind(site, site.replicas[0], rng.uniform(0.1, 4))


def transfer(site, rng):
    site.run(rng.choice(HOSTS), f"raftctl transfer {site.replicas[0]}")
    return PLANNED


def transfer_with_lag(site, rng):
    """The link breaks before or during the transfer, which may therefore fail."""
    with concurrent.futures.ThreadPoolExecutor() as pool:
        done = pool.submit(site.run, WITNESS, f"raftctl transfer {site.replicas[0]}", (0, 1))
        time.sleep(rng.uniform(0, 0.4))
        site.block(site.replicas[0])
        concurrent.futures.wait([done], rng.uniform(0.2, 6))
        site.unblock()
        done.result()
    return PLANNED


def crash_in_transfer(site, rng):
    primary, replica = roles(site)
    victim = rng.choice((primary, replica))
    with concurrent.futures.ThreadPoolExecutor() as pool:
        pool.submit(site.run, WITNESS, f"raftctl transfer {replica} --timeout 5", None)
        time.sleep(rng.uniform(0, 0.5))
        kind = rng.choice(("power", "database", "raftctl"))
        if kind == "power":
            site.power_off(victim)
        elif kind == "database":
            site.signal_database(victim, "KILL")
        else:
            site.run(victim, f"kill -KILL {RAFTCTL_PIDS}", None)
    return CRASH


def restart(site, rng):
    _maybe_fall_behind(site, rng)
    site.run(_victim(site, rng), "systemctl restart raftctl")
    return PLANNED


def drain(site, rng):
    site.run(rng.choice(HOSTS), f"raftctl drain {site.primary} && raftctl undrain {site.primary}")
    return PLANNED


def reboot(site, rng):
    _maybe_fall_behind(site, rng)
    site.shut_down(_victim(site, rng))
    return PLANNED


def restart_database(site, rng):
    host = rng.choice(site.servers)
    site.run(host, f"systemctl restart {site.database.unit}", None)
    return FAILOVER if host == site.primary else PLANNED


def kill_database(site, rng):
    _maybe_fall_behind(site, rng)
    host = rng.choice([site.primary, *site.servers])
    site.signal_database(host, "KILL")
    time.sleep(rng.uniform(0, 1))
    return CRASH if host == site.primary else PLANNED


def hang_database(site, rng):
    site.signal_database(site.primary, "STOP")
    time.sleep(rng.uniform(0.5, 8))
    site.run(site.primary, f"systemctl kill -s CONT {site.database.unit}", None)
    return CRASH


def kill_raftctl(site, rng):
    _maybe_fall_behind(site, rng)
    site.run(_victim(site, rng), f"kill -KILL {RAFTCTL_PIDS}", None)
    return CRASH


def freeze_raftctl(site, rng):
    host = _victim(site, rng)
    site.run(
        host, f"kill -STOP {RAFTCTL_PIDS}; sleep {rng.uniform(1, 8):.1f}; kill -CONT {RAFTCTL_PIDS}", None
    )
    return CRASH


def freeze_host(site, rng):
    host = _victim(site, rng)
    site.lab.switch("pause", host)
    time.sleep(rng.uniform(1, 8))
    site.lab.switch("resume", host)
    return CRASH


def isolate(site, rng):
    site.isolate(_victim(site, rng))
    time.sleep(rng.uniform(1, 8))
    return CRASH


def cut_servers(site, rng):
    site.lab.switch("cut", *rng.sample(site.servers, 2), *rng.choice(([], ["--oneway"])))
    time.sleep(rng.uniform(1, 6))
    return FAILOVER


def power_loss(site, rng):
    _maybe_fall_behind(site, rng)
    host = _victim(site, rng)
    site.power_off(host)
    site.unblock()
    if host == site.primary and rng.random() < 0.5:
        site.served_by(*site.replicas)
    return CRASH


def power_loss_with_stale_replica(site, _):
    become_stale(site, site.replicas[0])
    site.power_off(site.primary)
    site.unblock()
    site.wait("the end of the VIP", lambda: not holders())
    site.expect_no_service(8)
    return CRASH


def blackout(site, rng):
    site.power_off(*HOSTS)
    site.boot(*rng.sample(HOSTS, 2))
    return CRASH


WEIGHTS = {
    transfer: 10,
    transfer_with_lag: 8,
    crash_in_transfer: 10,
    restart: 8,
    drain: 4,
    reboot: 6,
    restart_database: 5,
    kill_database: 12,
    hang_database: 3,
    kill_raftctl: 7,
    freeze_raftctl: 4,
    freeze_host: 4,
    isolate: 6,
    cut_servers: 3,
    power_loss: 7,
    power_loss_with_stale_replica: 1,
    blackout: 2,
}


def run(site, count, seed):
    faults = random.Random(seed).choices(list(WEIGHTS), list(WEIGHTS.values()), k=count)
    for number, fault in enumerate(faults, 1):
        started = time.monotonic()
        # Only the log of the fault that fails is of interest.
        with site.lab.quiet_unless_failed():
            site.lab.log(
                f"fault {number} of seed {seed}: {fault.__name__}, with {site.primary} as the primary"
            )
            lost = recover(site, **fault(site, random.Random(f"{seed} {number}")))
        gap = site.clients.longest_gap_s(started)
        print(f"{number:4} {fault.__name__:30} {gap:5.1f} s without a write, {lost} lost", flush=True)
