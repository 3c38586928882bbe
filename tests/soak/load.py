"""The cluster of the soak, and the clients that keep it busy."""

from __future__ import annotations

import contextlib
import itertools
import os
import shlex
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ClassVar

from support.keys import write_secret
from support.live.cluster import Cluster, Host

from raftctl import actions, client
from raftctl.net.protocol import CommandError
from raftctl.util import exit_status
from raftctl.util.errors import OutcomeUnknown, Unreachable
from soak.verdict import Activity

KEYS = [f"data/{number:02}" for number in range(32)]
VALUE_BYTES = 32 << 10
STORE_BYTES = len(KEYS) * VALUE_BYTES
# What the long-lived watchers of each host watch: (key, whether it is a prefix).
WATCHED = ((KEYS[0], False), ("data/3", True))
WATCH_WAIT_S = 2.0
ABANDON_AFTER_S = 0.2
BRIEF_CLIENTS_PAUSE_S = 3.0
RETRY_S = 0.1
# The activities that are commands. Each run appends one byte to a file of that name.
SCRIPTS = (
    Activity.ONCE,
    Activity.LOCK,
    Activity.CHECK,
    Activity.MONITOR,
    Activity.LEADER_HOOK,
    Activity.FOLLOWER_HOOK,
)
# The exit statuses that each command documents for a leader change.
JOB_FAILURES = (exit_status.INTERRUPTED_BY_CLUSTER, exit_status.OWN_FAILURE)
TOLERATED = {
    Activity.ONCE: (*JOB_FAILURES, exit_status.TIMED_OUT),
    Activity.LOCK: (*JOB_FAILURES, exit_status.NO),
    Activity.SWITCHOVER: (exit_status.NO, exit_status.NO_LEADER, exit_status.UNKNOWN),
}


class SoakCluster(Cluster):
    """Three hosts with TLS, the default timeouts, a check, a monitor and hooks."""

    SETTINGS: ClassVar = {}

    def __init__(self, directory: str) -> None:
        self._directory = directory
        secret = os.path.join(directory, "secret")
        write_secret(secret)
        for activity in SCRIPTS:
            open(self._tally(activity), "wb").close()
        super().__init__(
            directory,
            3,
            secretFile=secret,
            check={"run": self.script(Activity.CHECK), "interval": "1 s", "timeout": "10 s"},
            monitor={"run": self.script(Activity.MONITOR), "interval": "1 s"},
            events={
                "leader": self.script(Activity.LEADER_HOOK),
                "follower": self.script(Activity.FOLLOWER_HOOK),
            },
        )

    def script(self, activity: Activity) -> str:
        """Return a command line whose runs `script_runs` counts."""
        return shlex.join(["sh", "-c", 'echo >> "$0"', self._tally(activity)])

    def script_runs(self) -> Counter[Activity]:
        return Counter({activity: os.path.getsize(self._tally(activity)) for activity in SCRIPTS})

    def _tally(self, activity: Activity) -> str:
        return os.path.join(self._directory, f"{activity.value}.runs")


class Load:
    """The clients. Failures that are documented for a leader change are counted; others end the run.

    The writer and the long-lived watchers keep their connections. The brief clients run one at a time, and
    not while `brief_clients` is held.
    """

    def __init__(self, cluster: SoakCluster, write_interval_s: float) -> None:
        self._cluster = cluster
        self._write_interval_s = write_interval_s
        self.brief_clients = threading.Lock()
        self._stopping = threading.Event()
        self._workers: list[Future[None]] = []
        self._counting = threading.Lock()
        self._succeeded: Counter[Activity] = Counter()
        self._failed: Counter[Activity] = Counter()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        tasks = [(self._write,), (self._run_brief_clients,)]
        tasks += [(self._watch, host, *watched) for host in self._cluster.hosts for watched in WATCHED]
        with ThreadPoolExecutor(len(tasks)) as pool:
            try:
                self._workers = [pool.submit(*task) for task in tasks]
                yield
            finally:
                self._stopping.set()

    def progress(self) -> Counter[Activity]:
        """Return the successes so far, or raise the exception that ended a client."""
        for worker in self._workers:
            if worker.done():
                worker.result()
        with self._counting:
            return self._succeeded + self._cluster.script_runs()

    def failures(self) -> Counter[Activity]:
        with self._counting:
            return self._failed.copy()

    def count(self, activity: Activity, *, succeeded: bool = True) -> None:
        with self._counting:
            (self._succeeded if succeeded else self._failed)[activity] += 1

    def run_command(self, activity: Activity, host: Host, *arguments: str) -> bool:
        """Run raftctl on `host`, and return True if it succeeded."""
        done = host.raftctl(*arguments)
        if done.returncode:
            assert done.returncode in TOLERATED[activity], done
            self.count(activity, succeeded=False)
        return not done.returncode

    @contextlib.contextmanager
    def _attempt(self, activity: Activity) -> Iterator[None]:
        try:
            yield
        except (client.Unavailable, OutcomeUnknown):
            self.count(activity, succeeded=False)
            self._stopping.wait(RETRY_S)

    def _write(self) -> None:
        with contextlib.ExitStack() as stack:
            stores = [stack.enter_context(client.connect(host.config)) for host in self._cluster.hosts]
            due_s = time.monotonic()
            for store, key in zip(itertools.cycle(stores), itertools.cycle(KEYS)):
                if self._stopping.wait(due_s - time.monotonic()):
                    return
                with self._attempt(Activity.WRITE):
                    store.put(key, os.urandom(VALUE_BYTES))
                    self.count(Activity.WRITE)
                    due_s += self._write_interval_s

    def _watch(self, host: Host, key: str, is_prefix: bool) -> None:
        seen = None
        with client.connect(host.config) as store:
            while not self._stopping.is_set():
                with self._attempt(Activity.WATCH):
                    state = store.poll(key, prefix=is_prefix, since=seen, wait_s=WATCH_WAIT_S)
                    if seen and state.version != seen.version:
                        self.count(Activity.WATCH)
                    seen = state

    def _run_brief_clients(self) -> None:
        for host in itertools.cycle(self._cluster.hosts):
            with self.brief_clients:
                self._run_job(Activity.LOCK, host, "--wait", "5")
                for leader in self._cluster.leaders():
                    self._run_job(Activity.ONCE, leader, "--per", "1s", "--timeout", "5")
                with self._attempt(Activity.BRIEF_WATCH):
                    self._watch_briefly(host)
            if self._stopping.wait(BRIEF_CLIENTS_PAUSE_S):
                return

    def _run_job(self, activity: Activity, host: Host, *options: str) -> None:
        command = shlex.split(self._cluster.script(activity))
        self.run_command(activity, host, activity.value, "soak", *options, "--", *command)

    def _watch_briefly(self, host: Host) -> None:
        """Watch a new key that never changes, and disconnect while the node waits, like a killed watcher."""
        key = f"absent/{time.monotonic_ns()}"
        with client.connect(host.config) as store:
            version = store.poll(key).version
        endpoint = ("unix", os.path.join(host.settings["dataDir"], "command.sock"))
        request = actions.WatchRequest(key, False, version, 60_000)
        with (
            client.CommandClient([endpoint], timeout_s=ABANDON_AFTER_S) as connection,
            # The timeout is the point. An error reply means that the leader has changed.
            contextlib.suppress(Unreachable, CommandError),
        ):
            connection.call(actions.WATCH, request, daemon_timeout_s=client.DEFAULT_TIMEOUT_S)
        self.count(Activity.BRIEF_WATCH)
