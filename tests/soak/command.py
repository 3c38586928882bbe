"""Runs three nodes under steady load, with a switchover at least once a minute, and checks for leaks.

Exit status: 0 passed, 1 failed, 2 invalid arguments.
"""

from __future__ import annotations

import argparse
import math
import os
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Sequence

from support.live.cluster import Host, wait_for

from raftctl.cluster.store.snapshot_schedule import LOG_BYTES
from raftctl.util.errors import RaftctlError
from soak.gauges import Gauges
from soak.load import STORE_BYTES, VALUE_BYTES, Load, SoakCluster
from soak.verdict import Activity, Metric, Readings, Window, find_failures

# Enough for one snapshot, so that even a short run reaches the steady state in its first third.
WRITES_PER_CYCLE = LOG_BYTES // VALUE_BYTES
SAMPLE_INTERVAL_S = 0.25
# Longer than a node takes to notice that a watcher has disconnected, and than the interval of the check.
SETTLE_S = 2.0
SETTLE_INTERVAL_S = 0.07


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="tests/run soak", description=__doc__, allow_abbrev=False)
    parser.add_argument("--minutes", type=float, default=30, help="duration, at least 1 (default: 30)")
    minutes = parser.parse_args(arguments).minutes
    if not 1 <= minutes < math.inf:
        parser.error("--minutes must be at least 1")
    # In a rotation each of the three hosts leads for one cycle, which lasts at most a minute.
    rotations = math.ceil(minutes / 3 / 3)
    cycle_s = minutes * 60 / 3 / (3 * rotations)
    with (
        tempfile.TemporaryDirectory(prefix="raftctl-soak-") as directory,
        SoakCluster(directory) as cluster,
    ):
        try:
            cluster.start().leader()
            thirds = Soak(cluster, cycle_s).run(rotations)
        except (AssertionError, OSError, RaftctlError, subprocess.TimeoutExpired) as error:
            print(f"{diagnostics(cluster.hosts)}\nFAILED: {error}")
            return 1
    failures = find_failures(thirds, STORE_BYTES)
    print(table(thirds))
    print("\n".join(f"FAILED: {failure}" for failure in failures) or "passed")
    return 1 if failures else 0


class Soak:
    """Moves leadership around a running cluster, and takes the measurements."""

    def __init__(self, cluster: SoakCluster, cycle_s: float) -> None:
        self._cluster = cluster
        self._load = Load(cluster, cycle_s / WRITES_PER_CYCLE)
        self._gauges = Gauges(cluster.hosts)
        self._snapshot_indexes = dict.fromkeys(cluster.hosts, 0)
        self._started_s = time.monotonic()
        self._cycles = 0

    def run(self, rotations: int) -> list[Window]:
        """Return the measurements of three thirds, in each of which every host leads `rotations` times."""
        thirds = [Window(), Window(), Window()]
        with self._load.running():
            for third in thirds:
                before = self._load.progress()
                for leader in self._cluster.hosts * rotations:
                    cycle = self._run_cycle(leader)
                    third.record(cycle.peaks)
                    self._report(cycle, leader)
                third.progress = self._load.progress() - before
        return thirds

    def _run_cycle(self, leader: Host) -> Window:
        """A cycle ends after a number of writes, so that the thirds do equal work on a busy machine too."""
        cycle = Window()
        self._cycles += 1
        self._switch_over(leader)
        while (writes := self._writes()) < self._cycles * WRITES_PER_CYCLE:
            cycle.record(self._gauges.sizes())
            time.sleep(SAMPLE_INTERVAL_S)
            wait_for(lambda: self._writes() > writes, "a successful write")
        cycle.record(wait_for(lambda: self._settled_counts(leader), f"{leader.name} remains the leader"))
        cycle.record(self._gauges.sizes())
        self._count_snapshots()
        return cycle

    def _writes(self) -> int:
        return self._load.progress()[Activity.WRITE]

    def _switch_over(self, target: Host) -> None:
        def leads() -> bool:
            leader = self._cluster.leader()
            if leader is target:
                return True
            if self._load.run_command(Activity.SWITCHOVER, leader, "transfer", target.address):
                self._load.count(Activity.SWITCHOVER)
            return False

        wait_for(leads, f"{target.name} leads")

    def _settled_counts(self, leader: Host) -> Readings | None:
        """Return the threads and descriptors that last, or None if an unplanned election interfered.

        A timer, a check or a snapshot adds one for a moment, which is more than 10 % of a small count. So
        this takes the lowest readings, which only a leak raises, once they have stopped falling.
        """
        self._switch_over(leader)
        with self._load.brief_clients:
            term = leader.request("state").get("term")
            lowest = self._gauges.counts()
            end_s = time.monotonic() + SETTLE_S
            while time.monotonic() < end_s:
                time.sleep(SETTLE_INTERVAL_S)
                lower = {key: min(value, lowest[key]) for key, value in self._gauges.counts().items()}
                if lower != lowest:
                    lowest = lower
                    end_s = time.monotonic() + SETTLE_S
            state = leader.request("state")
        return lowest if state.get("state") == "LEADER" and state["term"] == term else None

    def _count_snapshots(self) -> None:
        """Count one snapshot once every host has taken another."""
        indexes = {host: host.request("status").get("snapshotIndex", 0) for host in self._cluster.hosts}
        if all(indexes[host] > previous for host, previous in self._snapshot_indexes.items()):
            self._snapshot_indexes = indexes
            self._load.count(Activity.SNAPSHOT)

    def _report(self, cycle: Window, leader: Host) -> None:
        highest = ", ".join(
            f"{metric.value} {max(value for (_, kind), value in cycle.peaks.items() if kind is metric)}"
            for metric in Metric
        )
        print(
            f"{(time.monotonic() - self._started_s) / 60:4.1f} min  h{self._cluster.hosts.index(leader) + 1} "
            f"leads; {highest}; {self._writes()} writes; failed: {describe(self._load.failures())}",
            flush=True,
        )


def describe(counts: Counter[Activity]) -> str:
    return ", ".join(f"{kind.value} {counts[kind]}" for kind in Activity if counts[kind]) or "none"


def table(thirds: Sequence[Window]) -> str:
    rows = [("peak or count in each third", ["first", "middle", "last"])]
    for subject, metric in sorted(thirds[0].peaks, key=lambda key: key[0]):
        rows.append((f"{subject} {metric.value}", [third.peaks[subject, metric] for third in thirds]))
    rows += [(activity.value, [third.progress[activity] for third in thirds]) for activity in Activity]
    return "\n".join(f"{label:30}" + "".join(f"{value:>9}" for value in values) for label, values in rows)


def diagnostics(hosts: Sequence[Host]) -> str:
    """Return the end of each host's log and standard error."""
    lines = []
    for host in hosts:
        for path in filter(os.path.exists, (host.log, os.path.join(host.directory, "stderr"))):
            with open(path, encoding="utf-8", errors="replace") as file:
                lines += [f"--- {path}", *file.read().splitlines()[-40:]]
    return "\n".join(lines)
