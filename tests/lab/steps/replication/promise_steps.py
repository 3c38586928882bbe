"""The steps of `replication` for the short wait after a promise (P6.20). Each has `site.trials` trials."""

import concurrent.futures
import random
import signal
import statistics
import time

from harness.beacons import wait_for_random_phase
from harness.hosts import HOSTS, expect

from steps.replication.common_steps import no_interruption, recover, roles
from steps.replication.site import has_vip

# A lease lasts for at least 2.2 s after a cut.
FREEZE_S = 2.1
# By this long after the start of an outage, a lease that it has ended would have led to a stop.
OBSERVE_S = 4


def count_in_log(site, host, text):
    return int(site.ask(host, f"journalctl -b -u raftctl -o cat | grep -cE '{text}'", None))


def last_seen(site, probe):
    """Poll until `probe` is false. Return a moment after which it was still true."""
    seen = time.monotonic()
    end = seen + site.limit_s
    while (now := time.monotonic()) < end and probe():
        seen = now
        time.sleep(0.01)
    return seen


def measure_partition(site, *, is_frozen):
    """Return the seconds until the promotion, and how long before it the former primary had halted."""
    primary, replica = roles(site)
    probes = (
        lambda: site.is_primary(primary),
        lambda: has_vip(primary),
        lambda: not site.is_primary(replica),
    )
    stops = count_in_log(site, primary, "resources: stopping")
    wait_for_random_phase()
    with concurrent.futures.ThreadPoolExecutor(len(probes)) as pool:
        polls = [pool.submit(last_seen, site, probe) for probe in probes]
        site.isolate(primary)
        start = time.monotonic()
        if is_frozen:  # the later, the longer the kernel would keep the VIP
            time.sleep(random.uniform(1.5, FREEZE_S))
            site.signal_raftctl(primary, signal.SIGSTOP)
        writable, held, promoted = (poll.result() for poll in polls)
    site.served_by(replica)
    expect(site.primaries() == [replica], "the isolated database is still a primary")
    if is_frozen:
        expect(count_in_log(site, primary, "resources: stopping") == stops, "raftctl was frozen too late")
        site.signal_raftctl(primary, signal.SIGCONT)
    return promoted - start, promoted - max(writable, held)


def partitions(site):
    """An isolated primary is read-only and without the VIP before the promotion, also with raftctl frozen."""
    results = []
    for trial in range(site.trials):
        replica = site.replicas[0]
        before = count_in_log(site, replica, "no other host answers probes")
        promoted_s, margin_s = measure_partition(site, is_frozen=trial % 2 == 1)
        is_short = count_in_log(site, replica, "no other host answers probes") > before
        results.append((promoted_s, margin_s, is_short))
        print(
            f"    raftctl {'frozen' if trial % 2 else 'running'}: promoted after {promoted_s:.2f} s, "
            f"margin {margin_s:.2f} s{'' if is_short else ', whole takeover delay'}",
            flush=True,
        )
        expect(margin_s > 0, f"the hosts overlapped for {-margin_s:.2f} s")
        recover(site, may_lose=True, may_copy=True)
    times_s, margins_s, short = zip(*results)
    print(
        f"    {len(results)} partitions, {sum(short)} with the short wait: "
        f"median {statistics.median(times_s):.2f} s, least margin {min(margins_s):.2f} s"
    )
    expect(any(short), "no successor has relied on a promise")


def count_disturbances(site):
    return [count_in_log(site, host, "resources: stopping|becomes candidate") for host in HOSTS]


def outages(site):
    """An outage of 2 s, of the primary or of the whole network, disturbs nothing."""
    primary = site.primary
    expect(count_in_log(site, primary, "promises to halt"), "the primary has made no promise")
    before = count_disturbances(site)
    for trial in range(site.trials):
        with no_interruption(site):
            wait_for_random_phase()
            site.lab("outage", "2000", *(HOSTS if trial % 2 else [primary]))
            time.sleep(OBSERVE_S - 2)
        expect(count_disturbances(site) == before, "there was a stop or an election")
        recover(site)
    print(f"    {site.trials} outages of 2 s disturbed nothing")


STEPS = (partitions, outages)
