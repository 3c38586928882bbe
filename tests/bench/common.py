"""Shared benchmark code: options, tables, statistics, a default cluster and cleanup. Linux only.

`main` forks a worker that does the measuring, and acts as a subreaper, because supervisors run in their own
sessions. It can therefore clean up even if the worker is killed. If `main` is killed, the worker receives
SIGTERM and cleans up itself.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from typing import Any, Callable, ClassVar

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
for _directory in (TOP, os.path.join(TOP, "tests")):
    if _directory not in sys.path:
        sys.path.insert(0, _directory)

from support.keys import write_secret
from support.live.cluster import WAIT_TIMEOUT_S, Cluster, Host, free_ports, wait_for

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
END_LIMIT_S = 40

Report = dict[str, Any]


# --- statistics


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of `values`. `percent` is between 0 and 100."""
    if not values:
        raise ValueError("no values")
    rank = math.ceil(len(values) * percent / 100)
    return sorted(values)[max(rank, 1) - 1]


def median(values: Sequence[float]) -> float:
    if not values:
        raise ValueError("no values")
    ordered = sorted(values)
    middle = len(values) // 2
    return ordered[middle] if len(ordered) % 2 else (ordered[middle - 1] + ordered[middle]) / 2


def table(heads: Sequence[str], rows: Sequence[Sequence[Any]]) -> str:
    """Format a table with the first column aligned left and the others right. None is shown as a dash."""
    cells = [list(heads)] + [[cell(value) for value in row] for row in rows]
    widths = [max(len(row[column]) for row in cells) for column in range(len(heads))]
    lines = [
        "  ".join(
            cell.rjust(width) if column else cell.ljust(width)
            for column, (cell, width) in enumerate(zip(row, widths))
        ).rstrip()
        for row in cells
    ]
    return "\n".join([lines[0], "-" * len(lines[0]), *lines[1:]])


def cell(value: Any) -> str:
    """Format a table cell, with fewer decimals for larger numbers."""
    if value is None:
        return "-"
    if isinstance(value, float):
        digits = 0 if abs(value) >= 1000 else 1 if abs(value) >= 10 else 2
        return f"{value:.{digits}f}"
    return str(value)


# --- command line


def main(
    name: str,
    description: str,
    measure: Callable[[argparse.Namespace, str], Report],
    show: Callable[[Report], str],
    arguments: list[str] | None = None,
    more: Callable[[argparse.ArgumentParser], None] = lambda parser: None,
) -> int:
    """Run `measure(options, directory)`, print its report as JSON or with `show`, and return the exit status.

    `more(parser)` adds the benchmark's own options.
    """
    parser = argparse.ArgumentParser(prog=f"tests/bench/{name}", description=description, allow_abbrev=False)
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    parser.add_argument(
        "--short", action="store_true", help="smoke test of a few seconds; the numbers are not meaningful"
    )
    parser.add_argument(
        "--dir", metavar="DIR", help="parent of the temporary directory (default: $TMPDIR or /tmp)"
    )
    more(parser)
    options = parser.parse_args(arguments)

    def job(directory: str) -> None:
        started = time.monotonic()
        report = {
            "benchmark": name,
            "short": options.short,
            **machine(directory),
            **measure(options, directory),
        }
        report["took_s"] = round(time.monotonic() - started, 1)
        print(
            json.dumps(report, indent=1) if options.json else f"{heading(report)}\n\n{show(report)}",
            flush=True,
        )

    return supervised(job, options.dir)


def against(parser: argparse.ArgumentParser) -> None:
    """Add the --against option. Its values are absolute paths or Git revisions, for `DefaultCluster`."""

    def version(name: str) -> str:
        if os.path.exists(os.path.join(name, "raftctl.py")):
            return os.path.abspath(name)
        if (
            os.path.isabs(name)
            or subprocess.run(
                ["git", "-C", TOP, "cat-file", "-e", f"{name}:raftctl.py"], capture_output=True, check=False
            ).returncode
        ):
            raise argparse.ArgumentTypeError(f"there is no raftctl.py in {name}")
        return name

    parser.add_argument(
        "--against",
        type=version,
        action="append",
        default=[],
        metavar="DIR|COMMIT",
        help="another version of raftctl to run side by side; may be repeated",
    )


def secret(parser: argparse.ArgumentParser) -> None:
    """Add the --secret option, for `DefaultCluster`."""
    parser.add_argument(
        "--secret",
        action="store_true",
        help="give raftctl a secret, as in production: its peers use TLS, and its clients "
        "use the unix socket",
    )


def export(commit: str, parent: str) -> str:
    """Extract `commit` into a new directory in `parent` and return that directory."""
    directory = tempfile.mkdtemp(prefix="checkout-", dir=parent)
    archive = subprocess.run(["git", "-C", TOP, "archive", commit], stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-xC", directory], input=archive.stdout, check=True)
    return directory


def heading(report: Report) -> str:
    short = "  SHORT RUN: the numbers are not meaningful" if report["short"] else ""
    return (
        f"{report['benchmark']}: Python {report['python']}, {report['cpus']} CPUs, "
        f"load {report['load']}, "
        f"{report['filesystem']}, {report['took_s']} s{short}"
    )


def machine(directory: str) -> Report:
    """Describe the environment that the results depend on."""
    return {
        "python": sys.version.split()[0],
        "kernel": os.uname().release,
        "cpus": len(os.sched_getaffinity(0)),
        "load": round(os.getloadavg()[0], 2),
        "filesystem": filesystem(directory),
    }


def filesystem(directory: str) -> str:
    """Return the file system type of `directory`. On tmpfs, syncs are free and results are misleading."""
    found = (0, "unknown")
    real = os.path.realpath(directory)
    with open("/proc/self/mounts", encoding="utf-8", errors="replace") as file:
        for line in file:
            place, kind = line.split()[1:3]
            if os.path.join(real, "").startswith(os.path.join(place, "")):
                found = max(found, (len(place), kind))
    return found[1]


def progress(text: str) -> None:
    """Print a progress message if standard error is a terminal."""
    if sys.stderr.isatty():
        sys.stderr.write(f"{text}\n")


# --- cleanup


def supervised(job: Callable[[str], None], place: str | None = None) -> int:
    """Run `job(directory)` in a child, remove all its processes and files, and return the exit status."""
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    stopped_by: list[int] = []
    child = 0

    def stop(number: int, frame: Any) -> None:
        stopped_by.append(number)
        if child:
            # The first signal allows a graceful shutdown; the second does not.
            send(child, signal.SIGTERM if len(stopped_by) == 1 else signal.SIGKILL)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop)
    directory = tempfile.mkdtemp(prefix="raftctl-bench-", dir=place)
    try:
        sys.stdout.flush()
        own = os.getpid()
        child = os.fork()
        if not child:
            _work(job, directory, own)
        if stopped_by:
            send(child, signal.SIGTERM)  # the signal arrived before the fork
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    finally:
        kill_children()
        shutil.rmtree(directory, ignore_errors=True)
    if stopped_by:
        return 128 + stopped_by[0]
    return status if status >= 0 else 128 - status


def _work(job: Callable[[str], None], directory: str, parent: int) -> None:
    """Run the job in the child process. Never returns."""
    status = 70
    try:
        prctl(PR_SET_CHILD_SUBREAPER, 1)
        for number in (signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # the parent forwards these as SIGTERM
        signal.signal(signal.SIGTERM, _leave)
        prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
        if os.getppid() != parent:
            raise SystemExit(128 + signal.SIGTERM)
        # Cache bytecode outside the source tree, so that restarts are as fast as in an installation.
        sys.pycache_prefix = sys.pycache_prefix or os.path.join(directory, "bytecode")
        os.environ["PYTHONPYCACHEPREFIX"] = sys.pycache_prefix
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        for name in ("RAFTCTL_CONFIG", "NOTIFY_SOCKET"):
            os.environ.pop(name, None)
        job(directory)
        status = 0
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else 1
    except BaseException:  # noqa: BLE001  (a forked child must not unwind into its parent's code)
        traceback.print_exc()
    finally:
        if os.getppid() != parent:
            kill_children()
            shutil.rmtree(directory, ignore_errors=True)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def _leave(number: int, frame: Any) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a second signal must not interrupt the cleanup
    raise SystemExit(128 + number)


def prctl(what: int, value: int) -> None:
    ctypes.CDLL(None, use_errno=True).prctl(what, value, 0, 0, 0)


def send(process: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(process, number)


def kill_children() -> None:
    """Kill and reap all descendants. As a subreaper, this process inherits the orphans."""
    while True:
        for process in children(os.getpid()):
            send(process, signal.SIGKILL)
        try:
            os.waitpid(-1, 0)
        except ChildProcessError:
            return


def children(parent: int) -> list[int]:
    """Return the PIDs of the children of `parent`."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
            # The format is "pid (name) state ppid", and the name may contain parentheses.
            if int(file.read().rpartition(b")")[2].split()[1]) == parent:
                found.append(int(name))
    return found


# --- the cluster


class DefaultCluster(Cluster):
    """Nodes on loopback with command ports and otherwise default settings.

    `checkout` selects another version of raftctl, by absolute path or Git revision. `endpoints` maps each
    host to where its clients connect: the command port or, because a secret makes that read-only, the path of
    the unix socket.
    """

    SETTINGS: ClassVar[dict[str, Any]] = {}

    def __init__(
        self, directory: str, count: int = 3, checkout: str = "", *, secret: bool = False, **settings: Any
    ) -> None:
        super().__init__(directory, count, **settings)
        if checkout and not os.path.isabs(checkout):
            checkout = export(checkout, directory)
        self.endpoints: dict[Host, int | str] = {}
        taken = {host.port for host in self.hosts}
        for host in self.hosts:
            port = next(port for port in free_ports(count + len(taken) + 1) if port not in taken)
            taken.add(port)
            self.endpoints[host] = host.settings["command_port"] = port
            if secret:
                # Versions from before TLS accept this file too, and take each of its lines for a password.
                write_secret(os.path.join(host.directory, "secret"))
                host.settings.pop("insecure", None)
                self.endpoints[host] = os.path.join(host.directory, "data", "command.sock")
            host.write_config()
            if checkout:
                host.program = [sys.executable, "-S", os.path.join(checkout, "raftctl.py")]

    def settle(self) -> Host:
        """Wait until all hosts agree on one leader, and return it."""

        def agreed() -> Host | None:
            states = {host: host.request("state") for host in self.hosts}
            leaders = [host for host, state in states.items() if state.get("state") == "LEADER"]
            same = len(leaders) == 1 and all(
                state.get("leader") == leaders[0].address for state in states.values()
            )
            return leaders[0] if same else None

        return wait_for(agreed, lambda: "all nodes agree on a leader\n" + self.log_tails())

    def log_tails(self) -> str:
        """Return the end of each log, for failure messages."""
        return "\n".join(
            "\n".join(host.log_text().splitlines()[-8:]) for host in self.hosts if os.path.exists(host.log)
        )

    def terms(self) -> list[int]:
        return [host.request("state").get("term", 0) for host in self.hosts]


__all__ = [
    "TOP",
    "WAIT_TIMEOUT_S",
    "Cluster",
    "DefaultCluster",
    "Host",
    "Report",
    "against",
    "cell",
    "children",
    "filesystem",
    "free_ports",
    "kill_children",
    "main",
    "median",
    "percentile",
    "prctl",
    "progress",
    "secret",
    "send",
    "supervised",
    "table",
    "wait_for",
]
