"""Runs programs as postgres, and operates the database's unit through a shell that has stayed root."""

from __future__ import annotations

import contextlib
import os
import pwd
import select
import subprocess
import threading
from collections.abc import Iterator, Sequence

from raftctl.util.errors import RaftctlError, not_none
from raftctl.util.installation import read_resource

# Debian's unit allows an hour for a stop.
UNIT_TIMEOUT_S = 3600.0
ENVIRONMENT = {"PATH": "/usr/bin:/bin", "LC_ALL": "C"}


def read_script(name: str) -> str:
    return read_resource(f"postgres/{name}").decode()


def become_postgres() -> None:
    """Give up root permanently. The program's own files may be unreadable afterward."""
    user = pwd.getpwnam("postgres")
    os.initgroups(user.pw_name, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)


@contextlib.contextmanager
def as_postgres() -> Iterator[None]:
    """Act as postgres during the block, because that user could replace its files with links."""
    user = pwd.getpwnam("postgres")
    os.initgroups(user.pw_name, user.pw_gid)
    os.setegid(user.pw_gid)
    os.seteuid(user.pw_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def spawn(argv: Sequence[str]) -> subprocess.Popen[str]:
    """Start a program that cannot regain root. Its errors are part of its output."""
    is_borrowed = os.getuid() != os.geteuid()
    return subprocess.Popen(
        argv,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        env=ENVIRONMENT,
        user=os.geteuid() if is_borrowed else None,
        group=os.getegid() if is_borrowed else None,
    )


def read_lines(*argv: str) -> Iterator[str]:
    """Yield a program's output as it comes. Raises `RaftctlError` if it fails. The verb has the deadline."""
    line = error = ""
    with spawn(argv) as process:
        try:
            for line in filter(None, map(str.strip, not_none(process.stdout))):
                error = error or (line if "error: " in line else "")
                yield line
            process.wait()
        finally:
            process.kill()
    if process.returncode:
        raise RaftctlError(error or line or f"{os.path.basename(argv[0])} has failed")


def run(*argv: str) -> list[str]:
    return list(read_lines(*argv))


class UnitControl:
    """Create it as root. Thread-safe."""

    def __init__(self, unit: str, lock: str) -> None:
        self._unit = unit
        self._lock = threading.Lock()
        self._shell = subprocess.Popen(
            ["/bin/sh", "-c", read_script("unit.sh"), "raftctl", unit, lock],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )

    def order(self, word: str) -> bool:
        """Carry out an order of `unit.sh`, and return whether it has succeeded. Raises `OSError`."""
        answers = not_none(self._shell.stdout)
        with self._lock:
            not_none(self._shell.stdin).write(f"{word}\n".encode())
            return bool(select.select([answers], [], [], UNIT_TIMEOUT_S)[0]) and answers.readline() == b"0\n"

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Keep the unit stopped during the block. It then starts again, which this does not wait for."""
        if not self.order("hold"):
            raise RaftctlError(f"cannot stop {self._unit}")
        yield  # after an error, the exit of this process releases it
        self.order("release")
