"""`start`: the supervisor of one node, or of all nodes of a cluster file, in the foreground.

`start --local N` runs a cluster on this machine without any configuration. It uses the same supervisor and
nodes, with a generated cluster file in a temporary directory that is removed afterward.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import queue
import select
import shlex
import shutil
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any, Callable

from raftctl import ipc
from raftctl.cli import output
from raftctl.cli.commands import reject_options
from raftctl.cli.data.offline import find_as_started
from raftctl.cli.install import unit_file
from raftctl.config import permissions
from raftctl.config.loader import load, pick, validate_join
from raftctl.config.locate import NoConfiguration, new_demo_config
from raftctl.config.own_address import UNKNOWN_NAME, HostNotListed, find_bind_problem
from raftctl.config.schema import Config, NodeConfig, error_prefix, parse_events
from raftctl.net.endpoints import has_second_address
from raftctl.storage.datadir import require_private
from raftctl.supervisor import main
from raftctl.supervisor.child import Observer
from raftctl.supervisor.systemd_notify import notify
from raftctl.util import linux, node_states
from raftctl.util.addresses import canonical, complete
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.exit_status import DISK, DONE, FAULT, FULL, NOT_ALLOWED, USAGE
from raftctl.util.fs import reason
from raftctl.util.installation import child_program, display_program, program
from raftctl.util.limits import MEMBER_LIMIT

_RETRY_S = 0.5
# If loading the configuration takes longer, the service manager gets READY and the reason for the delay.
_SLOW_LOAD_S = 2.0

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# These must not kill the daemon, even while it is waiting for the network and has no supervisor yet.
_RELOAD_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
_EXIT_TEXTS = {
    USAGE: "status 2, invalid configuration",
    NOT_ALLOWED: "status 6, the data directory is in use by another raftctl",
    FAULT: "status 70, internal error",
    DISK: "status 74, disk failure or corrupt data",
    FULL: "status 76, the disk is full",
}


def run(options: argparse.Namespace) -> int:
    """Run until stopped, and return the exit status listed for `start` in raftctl(1)."""
    # Fail now if this system has no memfds. The supervisor would retry starting the node forever.
    os.close(linux.memfd_create("raftctl-probe"))
    if options.local is not None:
        return run_local(options)
    if options.event:
        raise UsageError('--event requires --local; in a configuration file, use the "events" key')
    for number in _RELOAD_SIGNALS:
        signal.signal(number, _on_early_signal)
    # Needed as PID 1 of a container, where a signal without a handler is ignored.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(DONE))
    loaded = _load(options)
    for warning in permissions.require_trusted(loaded, program()):
        output.report(f"warning: {warning}")
    nodes = loaded.nodes if options.node is None else (pick(loaded, options.node),)
    unit_file.refuse_orphaned_data(loaded)
    for node in nodes:
        require_private(node.data_dir, os.geteuid())
    prefix = child_program()
    if options.join is not None:
        address = canonical(complete(options.join))
        if len(nodes) != 1:
            raise UsageError(
                f"{loaded.path} defines {len(nodes)} nodes, but --join needs exactly one; "
                "select it with --node NODE"
            )
        with error_prefix(f"{loaded.path}: "):
            validate_join(address, nodes[0].address, has_list=bool(nodes[0].cluster_nodes), name="--join")
        nodes = (nodes[0]._replace(join=address),)
        # A node process from another release reads the file itself, and would not see this option.
        prefix += ["--join", str(address)]
    status = main.run(loaded, nodes, program=prefix)
    _point_to_logs(status, loaded, nodes)
    return status


def _on_early_signal(number: int, frame: object) -> None:
    """Ignore an early reload signal, as the file is being polled anyway; exit if the terminal hung up."""
    if number == signal.SIGHUP and main.has_lost_terminal():
        raise KeyboardInterrupt


def _load(options: argparse.Namespace) -> Config:
    """Load the configuration, waiting for the network while no entry of `clusterNodes` matches this host.

    Exiting with status 2 would be wrong, because systemd would not restart the service. The file is loaded in
    a thread: a lookup takes minutes if no name server responds, and systemd must receive READY before that.
    """
    results: queue.SimpleQueue[Config | Exception] = queue.SimpleQueue()
    thread = threading.Thread(
        target=_poll_config, args=(options.config, results.put), name="load", daemon=True
    )
    thread.start()
    reported = ""
    while True:
        try:
            result = results.get(timeout=_SLOW_LOAD_S)
        except queue.Empty:
            result = HostNotListed(reported or "the configured host names have not been resolved yet")
        if isinstance(result, Config):
            thread.join()
            return result
        if isinstance(result, NoConfiguration):
            raise UsageError(f"{result}; to try raftctl without one, run: raftctl start --local 3") from None
        if not isinstance(result, HostNotListed):
            raise result
        if str(result) != reported:
            reported = str(result)
            output.report(f"{reported}; waiting")
        notify(f"READY=1\nSTATUS=waiting: {reported}\nWATCHDOG=1")


def _poll_config(config: str | None, on_result: Callable[[Config | Exception], None]) -> None:
    """Reload the file until one of its entries matches this host. Pass each result to `on_result`."""
    while True:
        try:
            found: Config | Exception = _load_once(config)
        except Exception as error:  # noqa: BLE001 (raised again in the main thread)
            found = error
        on_result(found)
        if not isinstance(found, HostNotListed):
            return
        time.sleep(_RETRY_S)


def _load_once(config: str | None) -> Config:
    """Load the file. If this host's name cannot be resolved, assume the address from the last start.

    This lets a node restart while DNS is down. The same goes for a host that has only the second network.
    """
    problems: dict[str, str | None] = {}
    try:
        return load(
            config,
            environ=os.environ,
            bind_problem=lambda host: problems.setdefault(host, find_bind_problem(host)),
        )
    except HostNotListed:
        before = find_as_started(config)
        if before and problems.get(before.nodes[0].address.host) == UNKNOWN_NAME:
            return before
        if before and has_second_address(before.nodes[0]):
            return before
        raise


def _describe_exit(status: int) -> str:
    return _EXIT_TEXTS.get(status, f"status {status}")


def _point_to_logs(status: int, loaded: Config, nodes: tuple[NodeConfig, ...]) -> None:
    """After a failure, print the paths of the log files, if any."""
    files = [loaded.log_file, *(node.log_file for node in nodes)]
    paths = " ".join(dict.fromkeys(file for file in files if file is not None))
    if status != DONE and paths:
        output.report(f"exited with {_describe_exit(status)}; see {paths}")


# --- --local


def _reserve_port(held: contextlib.ExitStack) -> int:
    """Reserve a free port of 127.0.0.1 with a socket that never listens, so a node can still bind it."""
    sock = held.enter_context(socket.socket(socket.AF_INET, socket.SOCK_STREAM))
    sock.bind(("127.0.0.1", 0))
    # Set this after binding, or the kernel might pick a port that another such socket holds.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    port: int = sock.getsockname()[1]
    return port


def run_local(options: argparse.Namespace) -> int:
    """Run the cluster until Ctrl-C or SIGTERM. Main thread only.

    The directory is removed unless the cluster failed, in which case its logs are needed.
    """
    events = _read_options(options)
    # Not tempfile.gettempdir(): that tests the directory by creating a file in it.
    parent = os.path.abspath(os.environ.get("TMPDIR") or "/tmp")
    path = new_demo_config(parent)
    held = contextlib.ExitStack()
    # Block the signals until the supervisor handles them, and again during cleanup. Raising from a handler
    # would not work, because Python discards exceptions in weak reference callbacks.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    old_handlers = {number: signal.signal(number, lambda *_: None) for number in _SIGNALS}
    status = DONE
    try:
        status = _serve(path, held, options.local, events)
        return status
    finally:
        held.close()
        if status == DONE:
            _remove(os.path.dirname(path))
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


def _read_options(options: argparse.Namespace) -> dict[str, str]:
    """Return the absolute script path for each event. Raises `UsageError` for invalid options."""
    if not 1 <= options.local <= MEMBER_LIMIT:
        raise UsageError(f"--local {options.local} is out of range; use 1 to {MEMBER_LIMIT} nodes")
    reject_options(options, ["config", "node", "join"], "start --local", "it needs no configuration")
    events: dict[str, str] = {}
    for text in options.event:
        name, equals, script = text.partition("=")
        if not (name and equals and script):
            raise UsageError(f'--event "{text}": expected NAME=SCRIPT, for example leader=./on-leader.sh')
        events[name] = os.path.abspath(script)
    with error_prefix("--event: "):
        parse_events(events)
    for name, script in events.items():
        if not os.path.isfile(script):
            raise UsageError(f'--event "{name}": {script}: no such file')
    return events


def _serve(path: str, held: contextlib.ExitStack, count: int, events: dict[str, str]) -> int:
    # `status` lists members by address, which should be the order of their names.
    pairs = sorted((_reserve_port(held), _reserve_port(held)) for _ in range(count))
    directory = os.path.dirname(path)
    try:
        os.mkdir(directory, 0o700)
        with open(path, "x", encoding="utf-8") as file:
            json.dump(describe_cluster(directory, pairs, events), file, indent=2)
    except OSError as error:
        raise UsageError(
            f"cannot create {directory} ({reason(error)}); set TMPDIR to a writable directory"
        ) from None
    loaded = load(path, environ={})
    _print_lines(describe(loaded, directory))
    status = main.run(loaded, loaded.nodes, program=child_program(), observer=leader_printer(_print_lines))
    _point_to_logs(status, loaded, loaded.nodes)
    return status


def describe_cluster(
    directory: str, ports: Sequence[tuple[int, int]], events: dict[str, str]
) -> dict[str, Any]:
    """Return the cluster file's contents. `ports` holds a (peer port, command port) pair for each node."""
    nodes = [
        {
            "name": f"n{number}",
            "address": f"tcp://127.0.0.1:{peer}",
            "command_port": command,
            "dataDir": os.path.join(directory, f"n{number}"),
            "logFile": os.path.join(directory, f"n{number}.log"),
        }
        for number, (peer, command) in enumerate(ports, 1)
    ]
    cluster: dict[str, Any] = {
        "description": f"raftctl start --local {len(nodes)}",
        "logFile": os.path.join(directory, "supervisor.log"),
        "clusterNodes": [node["address"] for node in nodes],
        "election min": "500 ms",  # loopback has no outages to ride out
    }
    if events:
        cluster["events"] = events
    return {**cluster, "nodes": nodes}


def describe(loaded: Config, directory: str) -> list[str]:
    """Return the startup banner: the nodes, and three commands to try in another terminal."""
    rows = [("NAME", "ADDRESS", "COMMAND PORT", "LOG")]
    rows += [
        (node.name, str(node.address), str(node.command_port), str(node.log_file)) for node in loaded.nodes
    ]
    first = loaded.nodes[0].name
    last = loaded.nodes[-1].name
    prefix = shlex.join([*display_program(), "-c", loaded.path])
    examples = ((first, "state"), (first, "put greeting hello"), (last, "get greeting"))
    return [
        f"{len(loaded.nodes)}-node cluster in {directory}; Ctrl-C stops it and removes the directory",
        "",
        *output.columns(rows),
        "",
        "try in another terminal:",
        *(f"  {prefix} --node {node} {command}" for node, command in examples),
        "",
    ]


def leader_printer(show: Callable[[list[str]], None]) -> Observer:
    """Return an observer that prints a line for each new leadership, and for each node that fails."""
    printed_terms: dict[str, int] = {}
    failed: set[str] = set()

    def observe(node: NodeConfig, pid: int, message: ipc.FromNode | ipc.NodeExited) -> None:
        # A signal is not reported, because the user has probably sent it. A failure is reported only once,
        # because a node on a full disk restarts again and again.
        if isinstance(message, ipc.NodeExited) and message.status > 0 and node.name not in failed:
            failed.add(node.name)
            show([f"{node.name} exited with {_describe_exit(message.status)}; see {node.log_file}"])
        elif (
            isinstance(message, ipc.StateChanged)
            and message.state == node_states.LEADER
            and printed_terms.get(node.name) != message.term
        ):
            printed_terms[node.name] = message.term
            show([f"{node.name} ({node.address}) is LEADER, term {message.term}, process {pid}"])

    return observe


def _print_lines(lines: list[str]) -> None:
    """Print `lines`, or drop them if the terminal is stopped (Ctrl-S): the supervisor must not block."""
    try:
        if select.select([], [1], [], 0)[1]:
            output.write("".join(f"{line}\n" for line in lines).encode())
    except (BrokenPipeError, RaftctlError, OSError):
        output.silence(1)


def _remove(directory: str) -> None:
    try:
        shutil.rmtree(directory)
    except (FileNotFoundError, NotADirectoryError):
        pass  # it was never created
    except OSError as error:
        output.report(f"cannot remove {directory} ({reason(error)}); remove it manually")
