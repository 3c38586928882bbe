"""`watch`: prints the state of a key or prefix whenever it changes, or runs a command for it."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import time

from raftctl import client
from raftctl.actions import TOO_MANY_WATCHERS, KeyValue, encode_value, without_nulls
from raftctl.cli import output
from raftctl.cli.jobs.common import Outage, check_command
from raftctl.cli.process import EXIT_SIGNALS, Prefork, Waiter
from raftctl.client import MAX_WAIT_S, Client, Item, KeySnapshot, Unavailable
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import CANNOT_EXECUTE, DONE
from raftctl.util.fs import reason

_FIRST_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 60.0


def run(options: argparse.Namespace) -> int:
    """Handle the current state and each newer one; with --once, return after the first change."""
    if (options.key is None) == (options.prefix is None):
        raise UsageError("specify either KEY or --prefix P; see: raftctl help watch")
    if options.cmd:
        check_command(options.cmd)
    with Client(client.find_any(options), options.timeout) as cluster:
        state = _next_state(cluster, options, None, None)
        first_version = state.version
        has_changed = False
        backoff_s = _FIRST_BACKOFF_S
        while True:
            has_changed = has_changed or state.version != first_version
            status = _handle(options, state)
            if status:
                output.report(f"{options.cmd[0]} exited with status {status}; retrying in {backoff_s:g} s")
            elif options.once and has_changed:
                return DONE
            state = _next_state(cluster, options, state, time.monotonic() + backoff_s if status else None)
            backoff_s = min(2 * backoff_s, _MAX_BACKOFF_S) if status else _FIRST_BACKOFF_S


def _next_state(
    cluster: Client, options: argparse.Namespace, state: KeySnapshot | None, retry_at_s: float | None
) -> KeySnapshot:
    """Wait for a state other than `state`, or return `state` again at the monotonic time `retry_at_s`."""
    key = options.prefix if options.key is None else options.key
    outage = Outage()
    while True:
        wait_s = MAX_WAIT_S if retry_at_s is None else retry_at_s - time.monotonic()
        if state and wait_s <= 0:
            return state
        try:
            found = cluster.poll(key, prefix=options.key is None, since=state, wait_s=wait_s)
        except Unavailable as error:
            if state is None and error.reason == TOO_MANY_WATCHERS:
                raise
            outage.pause(error)
            continue
        if state is None or found.version != state.version:
            return found
        outage.end()


def _handle(options: argparse.Namespace, state: KeySnapshot) -> int:
    """Print `state`, or run CMD for it and return its exit status."""
    if options.key is None:
        line = output.json_text({"prefix": options.prefix, "entries": list(map(_as_json, state.items))})
        data = f"{line}\n".encode()
        variables = {"RAFTCTL_PREFIX": options.prefix}
    else:
        item = state.item
        absent = {"key": options.key, "value": None, "revision": 0}
        line = output.json_text(_as_json(item) if item else absent)
        data = item.value if item else b""
        variables = {"RAFTCTL_KEY": options.key, "RAFTCTL_REVISION": str(item.revision if item else 0)}
    if not options.cmd:
        output.line(line)
        return DONE
    try:
        return _run_command(options.cmd, data, variables)
    except OSError as error:
        output.report(f"{options.cmd[0]}: {reason(error)}")
        return CANNOT_EXECUTE


def _run_command(argv: list[str], data: bytes, variables: dict[str, str]) -> int:
    """Run `argv` with `data` as its input, and return its exit status. Raises `OSError`.

    After forwarding a signal, wait for the whole session, and then end this process by that signal.
    """
    read_end, write_end = os.pipe()
    with open(write_end, "wb", buffering=0) as pipe:
        try:
            command = Prefork(argv, stdin=read_end)
        finally:
            os.close(read_end)
        with Waiter(command, EXIT_SIGNALS) as waiter:
            command.release({**os.environ, **variables})
            with contextlib.suppress(BrokenPipeError), pipe:  # CMD need not read its input
                while data:
                    data = data[pipe.write(data) :]
            waiter.wait_for_command()
            if waiter.received:
                waiter.wait_for_session()
    status = command.reap()
    if waiter.received:
        # systemd regards death by SIGTERM as a clean stop, but status 143 as a failure.
        signal.raise_signal(waiter.received)
        raise SystemExit(128 + waiter.received)  # PID 1 of a container survives its own signals
    return status


def _as_json(item: Item) -> object:
    text, encoding = encode_value(item.value)
    return without_nulls(KeyValue(item.key, text, item.revision, encoding))
