"""Real clusters for tests: processes, sockets and data directories, all cleaned up afterwards."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from typing import IO, TYPE_CHECKING, Any, Callable, ClassVar, NamedTuple, NoReturn

from raftctl.client import CommandClient
from raftctl.util.errors import RaftctlError
from support import paths
from support.live.fork_server import NODE_NAME, Fork, ForkServer

if TYPE_CHECKING:
    from support.live.namespaces import Network

    Process = subprocess.Popen[bytes] | Fork

TOP = str(paths.TOP)
# -S, as in the packed executable, so that the user's site-packages cannot affect the tests.
PROGRAM = [sys.executable, "-S", os.path.join(TOP, "raftctl.py")]
# For tests that patch the program through a `sitecustomize` module.
WITH_SITE = [sys.executable, os.path.join(TOP, "raftctl.py")]
# A command prefix that drops root's right to read and write any file.
UNPRIVILEGED = ["unshare", "--user"] if os.geteuid() == 0 else []
# For a test that waits for an election timeout or for the end of a lease, as after the loss of a host.
SHORT_ELECTIONS = {"election min": "1 second", "election max": "2 seconds"}
# Generous, because the machine may be busy. Only a failing test waits this long.
WAIT_TIMEOUT_S = 60.0
# For a timeout, lease or expiry that must not produce the result that a test waits for.
NEVER_S = 600
# With its default timeout, `doctor` gives up on the checks of an overloaded machine.
DOCTOR = ("doctor", "--timeout", f"{WAIT_TIMEOUT_S:g}")
# A node is LEADER before its hook starts, and the application runs before that hook exits.
LEADER_HOOK_FINISHED = "[Event: leader] finished: status 0"


def require_wrapper(*wrapper: str) -> None:
    """Skip the test if this machine cannot run a command under the `wrapper` prefix."""
    if wrapper and subprocess.run([*wrapper, "true"], capture_output=True, check=False).returncode:
        import pytest  # deferred: the benchmarks do not depend on pytest

        pytest.skip("needs user and mount namespaces")


# Below the ephemeral range (from 32768), where an outgoing connection could take a node's port.
PORTS = range(15_000, 32_000)
PORTS_PER_BLOCK = 170
_own_ports: list[Iterator[int]] = []
# Abstract unix sockets serve as locks; the kernel releases them when this process exits.
_claims: list[socket.socket] = []


def _claim_ports() -> Iterator[int]:
    """Claim a block of ports for this process, and cycle through it in random order."""
    blocks = range(PORTS.start, PORTS.stop, PORTS_PER_BLOCK)
    for first in random.SystemRandom().sample(blocks, len(blocks)):
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0raftctl tests: ports from {first}")
        except OSError:
            claim.close()
            continue
        _claims.append(claim)
        ports = range(first, min(first + PORTS_PER_BLOCK, PORTS.stop))
        return itertools.cycle(random.SystemRandom().sample(ports, len(ports)))
    raise AssertionError("all ports are taken by other runs of the tests")


def free_ports(count: int) -> list[int]:
    """Return distinct unused ports that no concurrent test run will get.

    A port is reused only after the rest of its block, because its node may be down for a restart.
    """
    if not _own_ports:
        _own_ports.append(_claim_ports())
    found: list[int] = []
    while len(found) < count:
        port = next(_own_ports[0])
        with socket.socket() as probe:
            if port not in found and probe.connect_ex(("127.0.0.1", port)):
                found.append(port)
    return found


class MissedReply(AssertionError):
    """A test read a field of a reply, but the daemon did not respond or replied with an error."""


class Reply(dict[str, Any]):
    """A daemon's reply, which is empty if there was none."""

    def __missing__(self, key: str) -> NoReturn:
        if self.get("ok"):
            raise KeyError(key)
        raise MissedReply(f"expected a reply with {key!r}, but got {self or 'none'}")


def wait_for(condition: Callable[[], Any], what: str | Callable[[], str]) -> Any:
    """Poll `condition` and return its first true value; fail after WAIT_TIMEOUT_S.

    `what` describes the expected state. If it is a function, it is called only on failure, so it can report
    the actual state. A `MissedReply` counts as false.

    The pauses grow with the wait, and with the cost of `condition`, to leave the CPU to the daemons.
    """
    began_s = time.monotonic()
    missed = None
    while (asked_s := time.monotonic()) < began_s + WAIT_TIMEOUT_S:
        try:
            if value := condition():
                return value
            missed = None
        except MissedReply as error:
            missed = error
        now_s = time.monotonic()
        time.sleep(max(0.01, min((now_s - began_s) / 10, 0.1), min(2 * (now_s - asked_s), 0.5)))
    description = what if isinstance(what, str) else what()
    load = f"load average {os.getloadavg()[0]:.1f}"
    raise AssertionError(
        f"timed out after {WAIT_TIMEOUT_S:g} s ({load}) waiting for: {description}"
    ) from missed


def raftctl(*args: str, **options: Any) -> subprocess.CompletedProcess[bytes]:
    """Run the command line as a user would."""
    return subprocess.run(
        [*PROGRAM, *args], capture_output=True, timeout=WAIT_TIMEOUT_S, check=False, **options
    )


def has_exited(pid: int) -> bool:
    """Return True if the process is gone or is a zombie that has not been reaped yet."""
    try:
        return _process_state(pid) == "Z"
    except (FileNotFoundError, ProcessLookupError):  # it may exit between open and read
        return True


def freeze(pid: int) -> None:
    """Send SIGSTOP, and wait until it has taken effect. Until then, a thread could still reply."""

    def states() -> Iterator[str]:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has exited
                yield _process_state(int(thread))

    os.kill(pid, signal.SIGSTOP)
    wait_for(lambda: set(states()) == {"T"}, f"process {pid} has stopped")


def _process_state(pid: int) -> str:
    with open(f"/proc/{pid}/stat", encoding="ascii", errors="replace") as file:
        return file.read().rpartition(")")[2].split()[0]


class ProcessEntry(NamedTuple):
    pid: int
    parent: int
    name: str
    argv: list[str]


def processes() -> Iterator[ProcessEntry]:
    """Yield the processes of this machine, except zombies."""
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", encoding="ascii", errors="replace") as file:
                command, _, rest = file.read().partition("(")[2].rpartition(")")
            state, parent = rest.split()[:2]
            with open(f"/proc/{name}/cmdline", "rb") as file:
                argv = os.fsdecode(file.read()).split("\0")[:-1]
        except (FileNotFoundError, ProcessLookupError):
            continue
        if state != "Z":
            yield ProcessEntry(int(name), int(parent), command, argv)


def node_of(supervisor: int) -> int | None:
    """Return the PID of a supervisor's node process, or None."""
    return next(
        (
            process.pid
            for process in processes()
            if process.parent == supervisor
            and ("--supervisor-fd" in process.argv or process.name == NODE_NAME)
        ),
        None,
    )


class Host:
    """A supervisor and its node, with their own configuration, data directory and log."""

    forks: ClassVar[ForkServer | None] = None

    def __init__(
        self,
        directory: str,
        port: int,
        settings: dict[str, Any],
        ip: str = "127.0.0.1",
        inside: Sequence[str] = (),
    ) -> None:
        self.port = port
        self.address = f"tcp://{ip}:{port}"
        # As in `status`, unless a "name" is configured. Hosts on loopback share an IP address.
        self.name = f"{ip}:{port}" if ip == "127.0.0.1" else ip
        self._in_network = list(inside)  # from `Network.inside`
        self._inside = list(inside)
        self.environment: dict[str, str] = {}
        # Set to run another checkout or release instead of PROGRAM.
        self.program: Sequence[str] = ()
        self.directory = os.path.join(directory, str(port))
        os.makedirs(self.directory)
        self.config = os.path.join(self.directory, "config.json")
        self.log = os.path.join(self.directory, "log")
        self.settings = {
            "address": self.address,
            "dataDir": os.path.join(self.directory, "data"),
            "logFile": self.log,
            **settings,
        }
        self.supervisor: Process | None = None
        self.write_config()

    def write_config(self) -> None:
        with open(self.config, "w", encoding="utf-8") as file:
            json.dump(self.settings, file)

    def start(self, *args: str) -> None:
        self.supervisor = self.spawn("start", *args)

    def spawn(self, *args: str) -> Process:
        """Start a command on this host, in a session of its own."""
        with open(os.devnull, "wb") as output, open(os.path.join(self.directory, "stderr"), "ab") as errors:
            return self._start(args, output, errors)

    def raftctl(self, *args: str) -> subprocess.CompletedProcess[bytes]:
        """Run the command line on this host."""
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
            process = self._start(args, output, errors)
            try:
                status = process.wait(WAIT_TIMEOUT_S)
            finally:
                process.kill()
            output.seek(0)
            errors.seek(0)
            return subprocess.CompletedProcess(args, status, output.read(), errors.read())

    def _start(self, args: Sequence[str], output: IO[bytes], errors: IO[bytes]) -> Process:
        args = "-c", self.config, *args
        environment = {**os.environ, **self.environment}
        is_plain = not self.program and self._inside == self._in_network
        if is_plain and self.forks and self.forks.can_start(environment):
            path = self._inside[-1].partition("=")[2] if self._inside else "/proc/thread-self/ns/net"
            with open(os.devnull, "rb") as nothing, open(path, "rb") as network:
                return self.forks.start(args, environment, (nothing, output, errors, network))
        return subprocess.Popen(
            [*self._inside, *(self.program or PROGRAM), *args],
            env=environment,
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
        )

    def read_json(self, *args: str) -> Any:
        """Run a command with --json and return what it prints. Raises `MissedReply` if it fails."""
        result = self.raftctl(*args, "--json")
        if result.returncode:
            raise MissedReply(result)
        return json.loads(result.stdout)

    def request(self, action: str, **fields: Any) -> Reply:
        """Send a request to the command socket. It expires during the wait only if `timeoutMs` is given."""
        path = os.path.join(self.directory, "data", "command.sock")
        try:
            with CommandClient([("unix", path)], timeout_s=20) as client:
                return Reply(client.request({"action": action, "timeoutMs": NEVER_S * 1000, **fields}))
        except RaftctlError:
            return Reply()

    def state(self) -> str:
        return self.request("state").get("state", "")

    def problem_codes(self) -> list[str]:
        return [problem["code"] for problem in self.request("status")["problems"]]

    @property
    def node_pid(self) -> int:
        """The PID of the node process. Waits until the node responds."""
        return wait_for(lambda: self.request("state").get("pid"), f"{self.address} responds")

    def kill_node(self) -> None:
        """Kill only the node process, and wait for it to exit."""
        pid = self.node_pid
        os.kill(pid, signal.SIGKILL)
        wait_for(lambda: has_exited(pid), f"node {pid} has exited")

    def kill(self) -> None:
        """Kill the supervisor and the node like a power failure, except that the page cache survives.

        The supervisor is frozen first, so that neither process sees the other exit.
        """
        if self.supervisor is None:
            return
        self.supervisor.send_signal(signal.SIGSTOP)
        node = node_of(self.supervisor.pid)
        for victim in filter(None, (node, self.supervisor.pid)):
            os.kill(victim, signal.SIGKILL)
        self.supervisor.wait(WAIT_TIMEOUT_S)
        self.supervisor = None
        if node:
            wait_for(lambda: has_exited(node), f"node {node} has exited")

    def stop(self) -> int:
        """Shut down gracefully and return the exit status."""
        assert self.supervisor is not None
        self.supervisor.send_signal(signal.SIGTERM)
        status = self.supervisor.wait(WAIT_TIMEOUT_S)
        self.supervisor = None
        return status

    def copy_data(self, to: str) -> None:
        """Copy the data directory of a running node, skipping sockets and temporary files."""
        shutil.copytree(
            os.path.join(self.directory, "data"), to, ignore=shutil.ignore_patterns("*.sock", "*.new")
        )

    def log_text(self) -> str:
        """Return the log so far. A running daemon writes each line slightly after the event."""
        with open(self.log, encoding="utf-8") as file:
            return file.read()

    def wait_for_log(self, text: str, count: int = 1) -> None:
        """Wait until the log contains `text` at least `count` times."""
        wait_for(lambda: self.log_text().count(text) >= count, lambda: f"{text!r} in:\n{self.log_text()}")


class Cluster:
    """Hosts that list each other in "clusterNodes". As a context manager, it stops them on exit."""

    # A busy machine must not cause an election. The first one is not delayed, nor is one after a RELEASE.
    SETTINGS: ClassVar = {"election min": "10 seconds", "election max": "15 seconds", "heartbeat": "200 ms"}

    def __init__(self, directory: Any, count: int, network: Network | None = None, **settings: Any) -> None:
        """With a `network`, each host gets its own namespace; otherwise all share the loopback interface."""
        ports = sorted(free_ports(count))
        common = {**self.SETTINGS, **({"insecure": True} if network else {}), **settings}
        places = [
            (network.ip(number), network.inside(number)) if network else ("127.0.0.1", [])
            for number in range(count)
        ]
        common.setdefault("clusterNodes", [f"tcp://{ip}:{port}" for port, (ip, _) in zip(ports, places)])
        self.hosts = [
            Host(str(directory), port, common, ip, inside) for port, (ip, inside) in zip(ports, places)
        ]

    def __enter__(self):
        return self

    def __exit__(self, *exception: object) -> None:
        for host in self.hosts:
            if host.supervisor is not None:
                host.supervisor.send_signal(signal.SIGTERM)
        for host in self.hosts:
            if host.supervisor is not None:
                try:
                    host.supervisor.wait(20)
                except subprocess.TimeoutExpired:
                    host.kill()

    def start(self) -> Cluster:
        for host in self.hosts:
            host.start()
        return self

    def shorten_elections(self) -> None:
        """Use SHORT_ELECTIONS from each host's next start, for a step that needs an election timeout."""
        for host in self.hosts:
            host.settings.update(SHORT_ELECTIONS)
            host.write_config()

    def leaders(self) -> list[Host]:
        return [host for host in self.hosts if host.supervisor is not None and host.state() == "LEADER"]

    def leader(self) -> Host:
        """Wait until exactly one host is LEADER and all other running hosts follow it; return it."""

        def settled() -> Host | None:
            states = {host: host.request("state") for host in self.hosts if host.supervisor is not None}
            leaders = [host for host, state in states.items() if state.get("state") == "LEADER"]
            # The hosts are polled in sequence, so leadership may move in between, but only to a higher term.
            terms = [states[host]["term"] for host in leaders]
            assert all(former < later for former, later in zip(terms, terms[1:])), f"two leaders: {states}"
            # A joining node knows its leader before it has the log, and serves no clients until then.
            follow = (
                all(
                    state.get("leader") == leaders[0].address and state["state"] != "UNINITIALIZED"
                    for state in states.values()
                )
                if len(leaders) == 1
                else False
            )
            return leaders[0] if follow else None

        return wait_for(
            settled,
            lambda: (
                "all hosts agree on one leader: "
                + str(
                    {
                        host.port: host.request("state") or host.log_text()[-1000:]
                        for host in self.hosts
                        if host.supervisor is not None
                    }
                )
            ),
        )
