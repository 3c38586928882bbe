"""Clusters whose leader runs locking_application.py, and assertions on its log (P6)."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess

from support.live import locking_application
from support.live.cluster import NEVER_S, PROGRAM, WAIT_TIMEOUT_S, Cluster, freeze, processes, wait_for

# When a node starts, `follower` usually has nothing to stop, so skip starting Python.
HOOK = """#!/bin/sh
[ "$RAFTCTL_EVENT" = follower ] && [ ! -e {pid} ] && [ ! -e {stop_fails} ] && exit 0
exec {command} "$@"
"""


class HookCluster:
    """A cluster that runs the application through hooks. `slow_s` is the time it takes to stop, per host."""

    def __init__(self, directory, slow_s=(0.0, 0.0, 0.0), delays=(), **settings):
        self.directory = str(directory)
        self.cluster = Cluster(directory, len(slow_s), **settings)
        for number, host in enumerate(self.cluster.hosts):
            argv = [self._hook(str(host.port)), self.directory, str(host.port), str(slow_s[number])]
            host.settings["events"] = {"leader": argv, "follower": {"run": argv, "required": True}}
            host.settings["takeoverDelay"] = delays[number] if delays else f"{NEVER_S} s"
            host.write_config()

    def _hook(self, port):
        """Write the script that serves as both hooks of a host; return its path."""
        path = os.path.join(self.directory, f"hook{port}.sh")
        with open(path, "w", encoding="utf-8") as file:
            file.write(
                HOOK.format(
                    pid=shlex.quote(locking_application.pid_file(self.directory, port)),
                    stop_fails=shlex.quote(locking_application.stop_fails_file(self.directory, port)),
                    command=shlex.join(locking_application.COMMAND),
                )
            )
        os.chmod(path, 0o755)
        return path

    def __enter__(self):
        self.cluster.start()
        return self

    def __exit__(self, *exception):
        """Kill all hosts. A graceful shutdown would start the application on each successor in turn."""
        self.end_applications()
        for host in self.cluster.hosts:
            host.kill()
        for host in self.cluster.hosts:  # clean up after the killed supervisors
            locking_application.stop(self.directory, str(host.port))

    def end_applications(self):
        """Make all current and future instances exit immediately."""
        open(os.path.join(self.directory, locking_application.OVER), "w").close()

    def lines(self):
        path = os.path.join(self.directory, locking_application.LOG)
        if not os.path.exists(path):
            return []
        with open(path, encoding="ascii") as file:
            return [line.split() for line in file]

    def running(self):
        """Return the port of the host that is running the application, or None."""
        lines = self.lines()
        return int(lines[-1][1]) if lines and lines[-1][2] == "begin" else None

    def wait_running(self, *, other_than=None):
        """Wait until the application is running on any host except `other_than`; return that host."""
        excluded = None, other_than and other_than.port
        port = wait_for(lambda: self.running() not in excluded and self.running(), "the application runs")
        return next(host for host in self.cluster.hosts if host.port == port)

    def wait_for_leader(self, host):
        wait_for(lambda: host.state() == "LEADER", f"{host.address} is LEADER")

    def wait_running_on_leader(self):
        """Wait until the application runs on the host that is LEADER; return that host."""
        return wait_for(
            lambda: next(
                (
                    host
                    for host in self.cluster.hosts
                    if host.port == self.running() and host.state() == "LEADER"
                ),
                None,
            ),
            "it runs on the leader",
        )

    def wait_healthy(self):
        """Wait until all hosts agree on a leader and the application runs there; return that host."""
        self.cluster.leader()
        return self.wait_running_on_leader()

    def assert_fails_over(self, host):
        """Assert that the application moves off `host` with no overlap, and return its new host.

        The default takeover delay outlasts the test, so this also shows that the successor did not wait for
        it.
        """
        found = self.wait_running(other_than=host)
        self.assert_exclusive(2)
        return found

    def assert_exclusive(self, min_starts):
        """Assert that no two instances overlapped, and that at least `min_starts` were started."""
        owner = None
        for _, host, event, _ in sorted(self.lines(), key=lambda line: int(line[0])):
            assert event != "clash"
            assert (event == "begin") == (owner is None) and owner in (None, host), self.lines()
            owner = host if event == "begin" else None
        assert sum(1 for line in self.lines() if line[2] == "begin") >= min_starts


class LeadCluster(HookCluster):
    """A cluster without hooks, in which each host runs the application under `raftctl lead`."""

    def __init__(self, directory, slow_s=(0.0, 0.0, 0.0), delay=f"{NEVER_S} s", **settings):
        self.directory = str(directory)
        self.cluster = Cluster(directory, len(slow_s), takeoverDelay=delay, **settings)
        self.slow_s = slow_s
        self.leads = {}

    def __enter__(self):
        self.cluster.start()
        for host in self.cluster.hosts:
            wait_for(host.state, "the node responds")
            self.serve(host)
        return self

    def __exit__(self, *exception):
        self.end_applications()
        self.end_leads()
        super().__exit__(*exception)

    def end_leads(self):
        for each in self.leads.values():
            with contextlib.suppress(ProcessLookupError):
                each.send_signal(signal.SIGCONT)
            each.terminate()
        for each in self.leads.values():
            each.wait(WAIT_TIMEOUT_S)
        self.leads.clear()

    def serve(self, host):
        """Start the `lead` command of `host`."""
        slow = self.slow_s[self.cluster.hosts.index(host)]
        return self.lead(
            host, *locking_application.COMMAND, self.directory, str(host.port), str(slow), "serve"
        )

    def lead(self, host, *argv, options=("--restart",)):
        with open(os.path.join(host.directory, "lead"), "ab") as errors:
            self.leads[host] = subprocess.Popen(
                [*PROGRAM, "-c", host.config, "lead", *options, "--", *argv],
                stdin=subprocess.DEVNULL,
                stderr=errors,
            )
        return self.leads[host]

    def pid(self, host):
        """Return the PID of CMD on `host`. Matches by parent, because the argv of `lead` contains CMD too."""
        helper = self.helper(host)
        (pid,) = (process.pid for process in processes() if process.parent == helper)
        return pid

    def helper(self, host):
        """Return the PID of the helper process of `lead` on `host`."""
        (pid,) = (process.pid for process in processes() if process.parent == self.leads[host].pid)
        return pid

    def kill_lead_and_helper(self, host, meanwhile):
        """Call `meanwhile`, and then kill both. Neither reacts to any of it."""
        pids = (self.leads[host].pid, self.helper(host))
        for pid in pids:
            freeze(pid)
        meanwhile()
        for pid in reversed(pids):
            os.kill(pid, signal.SIGKILL)
        self.leads[host].wait(WAIT_TIMEOUT_S)

    def lead_stderr(self, host):
        with open(os.path.join(host.directory, "lead"), encoding="utf-8") as file:
            return file.read()
