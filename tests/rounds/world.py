"""A cluster that runs the sample application, with a stand-in for systemd's restarts."""

from __future__ import annotations

import contextlib
import os
import signal
import time

from support.live import locking_application
from support.live.application_cluster import HookCluster
from support.live.cluster import Host, has_exited, wait_for
from support.live.namespaces import Network

from raftctl.util import process_groups
from rounds import timeline
from rounds.service import Service

# The application's stop time on each host. It outlasts an election but not the takeover delay, so only that
# delay upholds P6 in a partition.
SLOW_S = (0.5, 1.2, 1.8)
SETTINGS = {"election min": "500 ms", "election max": "1 s", "heartbeat": "100 ms"}
CHECK = "#!/bin/sh\ntest ! -e '{sick}'\n"
# RestartSec of the unit.
RESTART_S = 1.0


class World(HookCluster):
    """The cluster, its network (None for loopback, without partitions) and the application's log."""

    def __init__(
        self, directory: str, network: Network | None, delay_s: float, *, by_lead: bool, has_check: bool
    ) -> None:
        """With `by_lead`, `raftctl lead` runs the application instead of hooks.

        `has_check` adds a health check. It is optional because it doubles the CPU cost of a quiet round.
        """
        super().__init__(directory, SLOW_S, (f"{delay_s} s",) * len(SLOW_S), network=network, **SETTINGS)
        self.network = network
        self.delay_s = delay_s
        for host in self.hosts:
            if has_check:
                host.settings["check"] = {
                    "run": self._check(host),
                    "interval": "300 ms",
                    "timeout": "5 s",
                    "fall": 2,
                    "rise": 2,
                }
            if by_lead:
                del host.settings["events"]
            host.write_config()
        self.services = (
            {
                host: Service(host, (self.directory, str(host.port), str(slow)))
                for host, slow in zip(self.hosts, SLOW_S)
            }
            if by_lead
            else {}
        )

    def _check(self, host: Host) -> str:
        """Write the check of `host`; return its path."""
        script = os.path.join(self.directory, f"check{host.port}")
        with open(script, "w", encoding="ascii") as file:
            file.write(CHECK.format(sick=self._sick(host)))
        os.chmod(script, 0o755)
        return script

    def __enter__(self) -> World:  # noqa: PYI034  (typing.Self needs Python 3.11)
        super().__enter__()
        for service in self.services.values():
            service.start()
        return self

    def __exit__(self, *exception: object) -> None:
        for service in self.services.values():
            service.stop()
        super().__exit__(*exception)

    @property
    def hosts(self) -> list[Host]:
        return self.cluster.hosts

    # --- faults

    def pids(self, host: Host) -> list[int]:
        """Return the live PIDs among the supervisor, the node, `lead` and the application."""
        assert host.supervisor is not None
        found = [host.supervisor.pid, host.request("state").get("pid"), *self.application_pids(host)]
        if host in self.services:
            found += [self.services[host].pid, *self.helper_pids(host)]
        return [pid for pid in found if pid and not has_exited(pid)]

    def application_pids(self, host: Host) -> list[int]:
        """Return the PIDs of the application, without `lead` and its helper process."""
        if host in self.services:
            service = self.services[host]
            return list(set(service.pids()) - {service.pid, *self.helper_pids(host)})
        with (
            contextlib.suppress(FileNotFoundError, ValueError),
            open(locking_application.pid_file(self.directory, str(host.port)), encoding="ascii") as file,
        ):
            return [int(file.read())]
        return []

    def kill_all(self, host: Host, *, spare_application: bool = False) -> None:
        """Kill the supervisor, the node, `lead` and the application at once, so that none can clean up."""
        if host in self.services:
            self.services[host].hold()
        victims = self.pids(host)
        if spare_application:
            spared = self.application_pids(host)
            victims = [pid for pid in victims if pid not in spared]
        had = str(host.port) in self.running_on()
        send(victims, signal.SIGSTOP)  # stop all first, so that none sees another die
        send(victims, signal.SIGKILL)
        assert host.supervisor is not None
        host.supervisor.wait(20)
        wait_for(lambda: all(map(has_exited, victims)), "the killed processes exit")
        if had and not spare_application:
            locking_application.record(self.directory, str(host.port), "killed")

    def kill_daemon(self, host: Host) -> None:
        """Kill the supervisor and the node at once, but not `lead`."""
        assert host.supervisor is not None
        victims = [host.supervisor.pid, host.request("state")["pid"]]
        send(victims, signal.SIGSTOP)
        send(victims, signal.SIGKILL)
        host.supervisor.wait(20)
        wait_for(lambda: all(map(has_exited, victims)), "the killed processes exit")

    def kill_application(self, host: Host) -> None:
        """Kill the command of `lead`, and log that before the service can be restarted."""
        service = self.services[host]
        victims = self.application_pids(host)
        had = str(host.port) in self.running_on()
        service.hold()
        send(victims, signal.SIGKILL)
        wait_for(lambda: all(map(has_exited, victims)), "the application exits")
        if had:
            locking_application.record(self.directory, str(host.port), "killed")
        service.release()

    def lead_pids(self, host: Host) -> list[int]:
        """Return the PID of `raftctl lead` in a list, which is empty between restarts."""
        pid = self.services[host].pid
        return [pid] if pid else []

    def helper_pids(self, host: Host) -> list[int]:
        """Return the PIDs of the helper of `raftctl lead`, and of its child if that has not executed yet."""
        return [pid for pid in self.services[host].pids() if process_groups.name(pid).startswith("reaper/")]

    def fail_check(self, host: Host) -> None:
        open(self._sick(host), "w", encoding="ascii").close()

    def pass_check(self, host: Host) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._sick(host))

    def _sick(self, host: Host) -> str:
        return os.path.join(self.directory, f"{host.port}.sick")

    def number(self, host: Host) -> int:
        return self.hosts.index(host)

    def restart(self, host: Host, *, after_stop: bool = True) -> None:
        """Do what systemd does after the main process exits: run ExecStopPost, wait, and start it again."""
        assert host.supervisor is not None and host.supervisor.poll() is not None
        if after_stop:
            done = host.raftctl("after-stop")
            assert done.returncode == 0, done.stderr
        time.sleep(RESTART_S)
        host.start()
        if host in self.services:
            self.services[host].release()

    # --- observation and repair

    def events(self) -> list[timeline.Line]:
        return [(int(line[0]), line[1], line[2]) for line in self.lines()]

    def running_on(self) -> list[str]:
        return timeline.running(self.events())

    def runs_anywhere(self, *, excluding: Host | None = None) -> bool:
        return any(port != (excluding and str(excluding.port)) for port in self.running_on())

    def settled(self) -> Host | None:
        """Return the host that is LEADER and runs the application, if all others follow it."""
        if len(self.running_on()) != 1:  # cheaper than querying every host
            return None
        states = {host: host.request("state") for host in self.hosts}
        leaders = [host for host, state in states.items() if state.get("state") == "LEADER"]
        if len(leaders) != 1 or self.running_on() != [str(leaders[0].port)]:
            return None
        same = all(state.get("leader") == leaders[0].address for state in states.values())
        return leaders[0] if same else None

    def repair(self) -> None:
        """Undo all faults, as an operator and systemd would."""
        if self.network:
            self.network.heal()
        for host in self.hosts:
            self.pass_check(host)
            if host.supervisor.poll() is not None:
                self.restart(host)
            refuses = locking_application.stop_fails_file(self.directory, str(host.port))
            if os.path.exists(refuses):
                os.unlink(refuses)
        for host in self.hosts:
            wait_for(lambda host=host: host.request("undrain").get("ok"), f"{host.address} is not drained")

    def settle(self, *, by_hand: bool) -> Host:
        """Wait for one leader that runs the application.

        With `by_hand`, stop an application left running on another host, as an operator would. raftctl then
        retries the `leader` hook that failed because of it.
        """
        if self.services or not by_hand:
            return wait_for(self.settled, "one leader that runs the application")
        wait_for(lambda: any(host.state() == "LEADER" for host in self.hosts), "a leader")
        deadline = time.monotonic() + self.delay_s + 2
        while time.monotonic() < deadline:
            if self.settled():
                break
            time.sleep(0.05)
        else:
            self.clear()
        leader = wait_for(self.settled, "one leader that runs the application")
        # A reload clears the failure counts, which would make those hosts a last resort in later rounds.
        send([host.supervisor.pid for host in self.hosts], signal.SIGHUP)
        return leader

    def clear(self) -> None:
        """Stop the application on non-leaders, where a fault that P6 does not cover left it running."""
        for host in self.hosts:
            if host.state() != "LEADER":
                locking_application.stop(self.directory, str(host.port))


def send(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
