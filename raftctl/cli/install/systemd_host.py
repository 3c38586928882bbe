"""The files and commands through which the install commands change this host's systemd."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from typing import Callable, NamedTuple

from raftctl.cli import output
from raftctl.config.locate import OTHER_UNITS, SYSTEM_UNITS
from raftctl.net.permissions import GROUP
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import make_parents, reason, unique_suffix, write_atomic

BOOTED = "/run/systemd/system"
# needrestart(1) runs the script here that is named after a unit, instead of restarting that unit. Without
# one, a library update on all hosts would restart the services of all hosts at once.
RESTART_SCRIPTS = "/etc/needrestart/restart.d"
_COMMAND_TIMEOUT_S = 60.0
# These systemctl commands wait for READY, or for the stop; systemd has its own timeouts for both.
_SLOW = ("start", "stop", "restart", "disable")
_SLOW_S = 3600.0


class SystemdHost(NamedTuple):
    """The systemd paths and commands of this host. Tests pass their own."""

    is_root: bool
    units: str = SYSTEM_UNITS
    other_units: tuple[str, ...] = OTHER_UNITS
    booted: str = BOOTED
    systemctl: tuple[str, ...] = ("systemctl",)
    # The directory for manual pages and completions; None: `svcinstall` does not manage them.
    share: str | None = None
    restart_scripts: str = RESTART_SCRIPTS
    add_group: tuple[str, ...] = ("groupadd", "--system", GROUP)
    remove_group: tuple[str, ...] = ("groupdel", GROUP)
    sync: tuple[str, ...] = ("sync", "--file-system")
    # The user's own service manager, not the system's.
    for_user: bool = False

    def files_of(self, service: str) -> list[str]:
        """Return the paths of the unit `service`, and of its script for needrestart."""
        return [
            os.path.join(directory, service) for directory in (self.units, self.restart_scripts) if directory
        ]


class HostStep(NamedTuple):
    """One step of a plan: the lines that --dry-run prints, and the function that carries it out."""

    preview: Sequence[str]
    run: Callable[[], None]


@contextlib.contextmanager
def failure_as_warning() -> Iterator[None]:
    """Report a `RaftctlError` of the block as a warning: the service works without that step."""
    try:
        yield
    except RaftctlError as error:
        output.report(f"warning: {error}")


def read_file(path: str) -> str | None:
    """Return the text of a unit, None if there is none; a masked one is empty."""
    try:
        with open(path, encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except FileNotFoundError:
        return "" if os.path.islink(path) else None
    except OSError as error:
        raise RaftctlError(f"{path}: not readable ({reason(error)})") from None


def write_file(path: str, content: bytes, mode: int = 0o644) -> bool:
    """Write the file if it is missing or differs; return whether it was written."""
    try:
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            if file.read() == content:
                return False
        make_parents(path)
        # Two services of a host, installed at the same time, share the manual pages and completions.
        write_atomic(path, content, mode, suffix=unique_suffix())
    except OSError as error:
        raise output.not_written(path, error) from None
    return True


def remove_file(path: str) -> None:
    try:
        os.unlink(path)
    except FileNotFoundError:
        return  # `systemctl disable` removes a unit that is a symbolic link.
    except OSError as error:
        raise RaftctlError(f"{path}: not removed ({reason(error)})") from None


def run_systemctl(host: SystemdHost, argv: Sequence[str]) -> None:
    """Run systemctl; raise `RaftctlError` with its error output if it fails."""
    _require_success(call_systemctl(host, argv))


def run_command(argv: Sequence[str]) -> None:
    """Run a quick command; raise `RaftctlError` with its error output if it fails."""
    _require_success(_call(argv, _COMMAND_TIMEOUT_S))


def call_systemctl(host: SystemdHost, argv: Sequence[str]) -> subprocess.CompletedProcess[str]:
    """Run systemctl without checking its exit status, which may be the answer to a query."""
    return _call([*host.systemctl, *argv], _SLOW_S if argv[0] in _SLOW else _COMMAND_TIMEOUT_S)


def _call(argv: Sequence[str], limit_s: float) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            argv,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=limit_s,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        why = reason(error) if isinstance(error, OSError) else f"timed out after {limit_s:.0f} s"
        raise RaftctlError(f"{shlex.join(argv)}: {why}") from None


def _require_success(result: subprocess.CompletedProcess[str]) -> None:
    if result.returncode:
        message = " ".join(result.stderr.split()) or f"exit status {result.returncode}"
        raise RaftctlError(f"{shlex.join(result.args)}: {message}")
