"""Starts raftctl's processes as forks of one that has imported the package.

Imports take over half of the time of the system tests. A fork is a process like any other, with its own
session, environment, network namespace and streams. A supervisor's first node is a fork too, and its child.
But a fork cannot show a missing import, and its command line in /proc is the server's. So the tests marked
`smoke` do without; see system/conftest.py.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import json
import os
import pathlib
import pkgutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import IO

_MESSAGE_LIMIT = 1 << 20
_START_TIMEOUT_S = 60
_DESCRIPTOR_LIMIT = 5
# In /proc/PID/comm.
NODE_NAME = "forked node"


class Fork:
    """The parts of `subprocess.Popen` that the tests use. `channel` delivers the PID, and then the status."""

    def __init__(self, args: Sequence[str], channel: socket.socket) -> None:
        self.args = args
        self._channel = channel
        self.returncode: int | None = None
        self.pid = self._receive(_START_TIMEOUT_S)

    def __enter__(self):
        return self

    def __exit__(self, *exception: object) -> None:
        self.wait(_START_TIMEOUT_S)

    def _receive(self, timeout_s: float | None) -> int:
        self._channel.settimeout(timeout_s)
        try:
            return int(self._channel.recv(_MESSAGE_LIMIT))
        except (socket.timeout, BlockingIOError):
            raise subprocess.TimeoutExpired(self.args, timeout_s) from None

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self.returncode = self._receive(timeout)
            self._channel.close()
        return self.returncode

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # its status is on the way
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _read_settings(environment: Mapping[str, str]) -> tuple[object, ...]:
    """Return what a new process would get from this one, but a fork gets from the server."""
    with open("/proc/self/status", encoding="utf-8") as file:
        umask = next(line for line in file if line.startswith("Umask:"))
    prefixes = "PYTHON", "LANG", "LC_", "TZ"
    return os.getcwd(), umask, {name: text for name, text in environment.items() if name.startswith(prefixes)}


class ForkServer:
    """Runs the server for the checkout that has `launcher`, its raftctl.py, from its first use."""

    def __init__(self, launcher: str) -> None:
        self._launcher = launcher
        self._settings = _read_settings(os.environ)
        self._socket, self._servers_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()

    def close(self) -> None:
        self._socket.close()
        self._servers_end.close()
        if self._process:
            self._process.wait(_START_TIMEOUT_S)

    def can_start(self, environment: Mapping[str, str]) -> bool:
        return self._settings == _read_settings(os.environ) == _read_settings(environment)

    def start(self, args: Sequence[str], environment: Mapping[str, str], files: Sequence[IO[bytes]]) -> Fork:
        """`files` are the standard input, output and error, and the network namespace."""
        with self._lock:
            if not self._process:
                command = sys.executable, "-S", __file__, self._launcher
                self._process = subprocess.Popen(command, stdin=self._servers_end.fileno())
                self._servers_end.close()
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            request = json.dumps([[self._launcher, *map(os.fspath, args)], dict(environment)]).encode()
            socket.send_fds(self._socket, [request], [file.fileno() for file in (*files, theirs)])
        return Fork(args, ours)


def _serve(launcher: str) -> None:
    sys.path[0] = os.path.dirname(launcher)
    gc.disable()
    for module in pkgutil.walk_packages(importlib.import_module("raftctl").__path__, "raftctl."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    gc.freeze()
    gc.enable()
    requests = socket.socket(fileno=0)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, _MESSAGE_LIMIT, _DESCRIPTOR_LIMIT)
        if not request:
            return
        if not os.fork():
            requests.detach()
            *streams, network, channel = descriptors
            _enter(network)
            _renumber(streams, range(3))
            _fork_and_report(channel)
            argv, environment = json.loads(request)
            if "start" in argv:
                _prepare_node()
            _run(argv, environment)
        for descriptor in descriptors:
            os.close(descriptor)


def _enter(network: int) -> None:
    is_there = os.path.samestat(os.fstat(network), os.stat("/proc/self/ns/net"))
    if not is_there and ctypes.CDLL(None, use_errno=True).setns(network, 0):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")
    os.close(network)


def _renumber(descriptors: Sequence[int], numbers: Sequence[int]) -> None:
    spare = [fcntl.fcntl(each, fcntl.F_DUPFD, max(numbers) + 1) for each in descriptors]
    for each in descriptors:
        os.close(each)
    for each, number in zip(spare, numbers):
        os.dup2(each, number)
        os.close(each)


def _fork_and_report(channel: int) -> None:
    """Return only in a child. Its parent reports its exit."""
    os.setsid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid = os.fork()
    if not pid:
        os.setsid()
        os.write(channel, b"%d" % os.getpid())
        os.close(channel)
        return
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # the test has ended
        os.write(channel, b"%d" % status)
    os._exit(0)


def _prepare_node() -> None:
    """Fork a child while this process has no state yet, and let it be the first node that `Popen` starts."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    pid = os.fork()
    if not pid:
        ours.close()
        os.setsid()
        pathlib.Path("/proc/self/comm").write_text(NODE_NAME, encoding="ascii")
        with theirs:
            request, descriptors, _, _ = socket.recv_fds(theirs, _MESSAGE_LIMIT, _DESCRIPTOR_LIMIT)
        if not request:
            os._exit(0)
        argv, environment, numbers = json.loads(request)
        _renumber(descriptors, numbers)
        os.dup2(2, 1)
        _run(argv, environment)
    theirs.close()
    popen = subprocess.Popen

    def start(argv, **options):
        if "--supervisor-fd" not in argv:
            return popen(argv, **options)
        subprocess.Popen = popen
        request = json.dumps([argv[argv.index(sys.argv[0]) :], options["env"], [0, *options["pass_fds"]]])
        with ours:
            socket.send_fds(ours, [request.encode()], [options["stdin"].fileno(), *options["pass_fds"]])
        return _Child(argv, pid)

    subprocess.Popen = start


class _Child(subprocess.Popen):
    """A `Popen` for a child that exists already."""

    def __init__(self, args: Sequence[str], pid: int) -> None:
        self._execute_child = lambda *arguments: None
        super().__init__(args)
        self.pid = pid


def _run(argv: list[str], environment: dict[str, str]) -> None:
    from raftctl.cli.main import main

    sys.argv = argv
    os.environ.clear()
    os.environ.update(environment)
    status = main()
    # Once its threads have ended, the process skips the teardown of the modules, which would copy each page.
    for step in reversed(((sys.stdout.flush,), (sys.stderr.flush,), (os._exit, status))):
        atexit.register(*step)
    sys.exit(status)


if __name__ == "__main__":
    _serve(sys.argv[1])
