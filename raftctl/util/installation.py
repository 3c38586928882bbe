"""Locates this copy of raftctl (a checkout, an installation or a zipapp) and its bundled files."""

from __future__ import annotations

import contextlib
import os
import sys

import raftctl
from raftctl.util import cgroups
from raftctl.util.errors import RaftctlError, not_none, require

TYPE_CHECKING = False  # see errors.py
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

_KILL_WAIT_S = 1.0


def _start_directory() -> str:
    """Return the working directory, or "/" if it was deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return "/"


# Captured at startup because the daemon changes directory and the original may be deleted.
_START_DIRECTORY = _start_directory()


def _absolute(path: str) -> str:
    # The kernel cannot resolve ".." in a deleted directory, so `normpath` removes it.
    return os.path.normpath(os.path.join(_START_DIRECTORY, path))


def single_file() -> str | None:
    """Return the absolute path of the running zipapp, or None for a checkout or an installation."""
    archive = getattr(raftctl.__spec__.loader, "archive", None)
    return None if archive is None else _absolute(archive)


def program() -> list[str]:
    """Return the argv prefix, with absolute paths, that runs this copy of raftctl. Thread-safe."""
    require(sys.executable, "the interpreter's path is unknown")
    archive = single_file()
    if archive is not None:
        return [sys.executable, archive]
    directory = os.path.dirname(os.path.dirname(_absolute(raftctl.__file__)))
    launcher = os.path.join(directory, "raftctl.py")
    if os.path.isfile(launcher):
        return [sys.executable, launcher]
    script = _absolute(sys.argv[0])
    # Prefer pip's script: `-m` would pick up a raftctl/ in the current directory.
    if os.path.basename(script) == "raftctl" and os.path.isfile(script):
        return [sys.executable, script]
    return [sys.executable, "-m", "raftctl"]


def display_program() -> list[str]:
    """Return the argv prefix to show to users: "raftctl" if that is on the PATH, else `program()`."""
    import shutil  # imported late: every command loads this module

    found = shutil.which("raftctl")
    args = program()
    return ["raftctl"] if found and os.path.realpath(found) == os.path.realpath(args[-1]) else args


def child_program() -> list[str]:
    """Return `program()` with this process's interpreter options, such as the zipapp's `-S`."""
    python, *rest = program()
    utf8 = ["-X", "utf8"] if sys.flags.utf8_mode else []
    isolated = ["-I"] if sys.flags.isolated else []
    no_site = ["-S"] if sys.flags.no_site else []
    return [python, *isolated, *no_site, *utf8, *rest]


def daemon_command(verb: str, service: str) -> str:
    """Return the shell command to "reload" or "restart" the daemon. Call from the node process.

    `service` is the systemd service name, which is used only if the daemon runs under it.
    """
    with contextlib.suppress(OSError):
        if any(f"/{service}.service" in path for path in cgroups.read_paths().values()):
            return f"systemctl {verb} {service}"
    return f"kill -HUP {os.getppid()}" if verb == "reload" else "stop raftctl and start it again"


def run_child(args: Sequence[str], limit_s: float) -> dict[str, Any]:
    """Run raftctl with `args` in a subprocess and return the JSON object that it prints.

    A hung file system then blocks only the subprocess. Raises `RaftctlError` after `limit_s` seconds or if
    the output is not an object. Thread-safe.
    """
    import subprocess

    from raftctl.util.strict_json import parse_object

    process = subprocess.Popen(
        [*child_program(), *args], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    stderr = b""
    try:
        stdout, stderr = process.communicate(timeout=limit_s)
        return parse_object(stdout)
    except subprocess.TimeoutExpired:
        process.kill()
        not_none(process.stdout).close()
        not_none(process.stderr).close()
        # A process blocked on disk I/O cannot die yet. The next `Popen` reaps it.
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_KILL_WAIT_S)
        raise RaftctlError(f"timed out after {limit_s:g} s") from None
    except ValueError:
        why = " ".join(stderr.decode("utf-8", "backslashreplace").split())
        raise RaftctlError(f"exit status {process.returncode}: {why}") from None


def read_resource(name: str) -> bytes:
    """Return the contents of a bundled file such as "units/raftctl.service".

    Raises `RaftctlError` if it is missing. A daemon must read its files before reporting READY, because the
    zipapp may be replaced while it runs.
    """
    # Not `__loader__`, which differs for a zipapp's main module. Both possible loaders have `get_data`, but
    # the `Loader` protocol does not declare it.
    loader = raftctl.__spec__.loader
    package = os.path.dirname(raftctl.__file__)
    for directory in (package, os.path.dirname(package)):
        with contextlib.suppress(OSError):
            data: bytes = loader.get_data(os.path.join(directory, name))  # type: ignore[union-attr]
            return data
    raise RaftctlError(f"{package}: {name} is missing from this copy of raftctl; install or copy it again")
