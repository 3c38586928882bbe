"""Runs `raftctl lead` on one host and restarts it when it exits, like systemd's Restart=always."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence

from support.live import locking_application
from support.live.cluster import Host, processes

# The equivalent of RestartSec.
RESTART_S = 0.3
_POLL_S = 0.02


class Service:
    """One `raftctl lead` service. Thread-safe."""

    def __init__(self, host: Host, arguments: Sequence[str]) -> None:
        """`arguments` are passed to the application."""
        self._host = host
        self._argv = [sys.executable, os.path.abspath(locking_application.__file__), *arguments]
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._is_held = False
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"lead {host.port}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    @property
    def pid(self) -> int | None:
        """The PID of `raftctl lead`, or None between restarts."""
        with self._lock:
            return self._process.pid if self._process and self._process.poll() is None else None

    def pids(self) -> list[int]:
        """Return all processes of this service: `raftctl lead` and its command."""
        return [process.pid for process in processes() if process.argv[-len(self._argv) :] == self._argv]

    def hold(self) -> None:
        """Suspend restarts until release() is called."""
        with self._lock:
            self._is_held = True

    def release(self) -> None:
        with self._lock:
            self._is_held = False

    def _run(self) -> None:
        while not self._stopping.is_set():
            with self._lock:
                if not self._is_held:
                    self._process = self._host.spawn("lead", "--restart", "--", *self._argv)
            while self.pid is not None and not self._stopping.wait(_POLL_S):
                pass
            self._stopping.wait(RESTART_S)

    def stop(self) -> None:
        """Stop the service and all its processes."""
        self._stopping.set()
        self._thread.join(20)
        if self._process:
            for number in (signal.SIGCONT, signal.SIGTERM):
                with contextlib.suppress(ProcessLookupError):
                    self._process.send_signal(number)
            self._process.wait(20)
        for pid in self.pids():  # orphans of a killed `lead`
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
