"""Runs programs, and acts as the database's user."""

from __future__ import annotations

import contextlib
import os
import pwd
import subprocess
from collections.abc import Iterator, Sequence

from raftctl.util.errors import RaftctlError, not_none

ENVIRONMENT = {"PATH": "/usr/bin:/bin", "LC_ALL": "C"}


def become(name: str) -> None:
    """Give up root permanently. The program's own files may be unreadable afterward."""
    user = pwd.getpwnam(name)
    os.initgroups(user.pw_name, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)


@contextlib.contextmanager
def acting_as(name: str) -> Iterator[None]:
    """Act as a user during the block, because that user could replace its files with links."""
    user = pwd.getpwnam(name)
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


def systemctl(*arguments: str) -> str:
    return "\n".join(run("systemctl", *arguments))
