"""What `databases --synchronous` measures, apart from the outages that it measures without that option.

- Commits a second: pgbench inserts single rows on the primary. The systems take turns, and a ratio is the
  median of each round's ratio.
- The stall when the replica loses power, and the commits lost in three failures of the primary. These hit all
  systems at once. The client stays beside the first primary, writes every 20 ms, and waits for each reply.
  Lost commits are counted once that host has returned.
"""

import contextlib
import random
import re
import statistics
import subprocess
import threading
import time

from harness.hosts import BOOT_LIMIT_S, expect, in_parallel, load_lab, wait_for

from steps.databases.system import LIMIT_S, PERIOD_S, System, address_of, numbers
from steps.replication.postgres_steps import AS_POSTGRES, sql
from steps.replication.site import cut_at_once, session

_OURS, _REFERENCE = "raftctl-postgres", "by-hand"
_ROUNDS = 15
_ROUND_S = 2
_BROKEN_S = 8
_DELAY_MS = 100
# Longer than any of the systems takes to fail over.
_FAILOVER_S = 70


def _measure_rate(system, clients):
    system.run(system.primary, sql("create table if not exists rate (n int)", "truncate rate", "checkpoint"))
    bench = f"cd / && echo 'insert into rate values (1)' | {AS_POSTGRES} pgbench -n -f - -M prepared"
    output = system.run(system.primary, f"{bench} -c {clients} -T {_ROUND_S}")
    return float(re.search(r"tps = ([\d.]+)", output)[1])


def compare_rates(systems, options):
    if not (re.search(options.only, "rate") and {_OURS, _REFERENCE} <= systems.keys()):
        return
    print(f"{'commits a second':18}{_OURS:18}{_REFERENCE:10}ratio: median (range)")
    for clients in 1, 8:
        ours, theirs = [], []
        turns = [(systems[_OURS], ours), (systems[_REFERENCE], theirs)]
        for _ in range(_ROUNDS):
            for system, rates in turns:
                rates.append(_measure_rate(system, clients))
            turns.reverse()
        medians = f"{statistics.median(ours):<18.0f}{statistics.median(theirs):<10.0f}"
        ratios = _summarize([one / other for one, other in zip(ours, theirs)])
        print(f"{f'clients: {clients}':18}{medians}{ratios}", flush=True)


def _summarize(values):
    return f"{statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f})"


class PatientClient:
    """Writes to the current primary until its connection ends. Use as a context manager.

    A client that gave up on a waiting commit would leave its session behind, and soon use up all connections.
    """

    def __init__(self, system):
        self._system = system
        self._is_over = threading.Event()
        self.acknowledged = []  # (time, value)

    def __enter__(self):
        threading.Thread(target=self._write, args=(address_of(self._system.primary),), daemon=True).start()
        self.wait()
        return self

    def __exit__(self, *exception):
        self._is_over.set()

    def _write(self, address):
        with contextlib.suppress(OSError), session(self._system.database, address, LIMIT_S) as client:
            while not self._is_over.wait(PERIOD_S - time.time() % PERIOD_S):
                value = next(numbers)
                client.add(value)
                self.acknowledged.append((time.monotonic(), value))

    def wait(self):
        count = len(self.acknowledged) + 10
        wait_for(f"writes on {self._system.primary}", lambda: len(self.acknowledged) > count, LIMIT_S)

    def longest_gap_s(self):
        times = [at for at, _ in self.acknowledged[:]]
        return max(later - earlier for earlier, later in zip(times, times[1:]))


@contextlib.contextmanager
def _power_loss(lab, hosts):
    lab("kill", *hosts)
    yield
    lab("boot", *hosts, limit_s=BOOT_LIMIT_S)


def _in_switch(rules):
    command = ["ip", "netns", "exec", load_lab().SWITCH, "nft", "-f", "-"]
    subprocess.run(command, input=rules, text=True, check=True)


# --- Failures. Each is a context manager that takes the lab and the systems, and repairs the fault on exit.


def replica_power_loss(lab, systems):
    return _power_loss(lab, [system.replica for system in systems])


@contextlib.contextmanager
def partition(lab, systems):
    cut_at_once([(system.primary, other) for system in systems for other in (system.replica, system.voter)])
    yield
    # Otherwise the former primary of Patroni 3.0.2 can take the lock back, and the two then diverge.
    with _power_loss(lab, [system.primary for system in systems]):
        lab("heal")


@contextlib.contextmanager
def broken_link(lab, systems):
    """Only replication is interrupted. Then the primary loses power."""
    drops = "".join(
        f'iifname "port-{system.primary}" oifname "port-{system.replica}" tcp sport 5432 drop\n'
        for system in systems
    )
    _in_switch(f"table bridge link {{\nchain forward {{\ntype filter hook forward priority 0;\n{drops}}}\n}}")
    time.sleep(_BROKEN_S)
    with _power_loss(lab, [system.primary for system in systems]):
        _in_switch("delete table bridge link")
        yield


@contextlib.contextmanager
def delayed_power_loss(lab, systems):
    for system in systems:
        lab("delay", system.primary, system.replica, str(_DELAY_MS))
    time.sleep(2)
    with _power_loss(lab, [system.primary for system in systems]):
        lab("heal")
        yield


_FAILURES = (replica_power_loss, partition, broken_link, delayed_power_loss)


def _await_failover(system):
    """Return the seconds until the replica is promoted, or None if the system waits for its primary."""
    start = time.monotonic()
    while time.monotonic() < start + _FAILOVER_S:
        if system.ask(system.replica, lambda client: client.is_primary()):
            return time.monotonic() - start
        time.sleep(0.2)
    return None


def _run_trial(lab, systems, failure):
    """Return for each system the seconds of its stall or failover, and how many commits it has lost."""
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(PatientClient(system)) for system in systems]
        time.sleep(random.uniform(0, max(system.cycle_s for system in systems)))
        with failure(lab, systems):
            if failure is replica_power_loss:
                in_parallel(PatientClient.wait, clients)
                spans_s = [client.longest_gap_s() for client in clients]
            else:
                spans_s = in_parallel(_await_failover, systems)
    in_parallel(System.settle, systems)
    results = []
    for system, client, span_s in zip(systems, clients, spans_s):
        stored = system.ask(system.primary, lambda each: each.values())
        results.append((span_s, sum(value not in stored for _, value in client.acknowledged)))
    return results


def compare_failures(lab, systems, options):
    print(f"{'':42}{'stall or failover (s)':26}lost commits in each trial")
    for failure in (each for each in _FAILURES if re.search(options.only, each.__name__)):
        count = options.trials if failure is replica_power_loss else options.long_trials
        trials = [_run_trial(lab, list(systems.values()), failure) for _ in range(count)]
        for name, results in zip(systems, zip(*trials)):
            spans_s, lost = zip(*results)
            found = [each for each in spans_s if each is not None]
            cell = _summarize(found) if found else "waits for the primary"
            print(f"{failure.__name__:20}{name:22}{cell:26}{' '.join(map(str, lost))}", flush=True)
            expect(name != _OURS or not any(lost), f"{name} has lost commits")
