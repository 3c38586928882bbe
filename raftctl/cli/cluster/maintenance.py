"""`transfer`, `drain`, `undrain`, `clear`, `pause`, `resume`, `fence`: switchover and maintenance."""

from __future__ import annotations

import argparse
import contextlib
import threading
import time
from collections.abc import Iterator

from raftctl import actions, client
from raftctl.actions import (
    ApiAction,
    DrainRequest,
    Empty,
    FencedRequest,
    PauseReply,
    ReplyT,
    RequestT,
    StatusRequest,
    TransferRequest,
    UndrainRequest,
)
from raftctl.cli import output
from raftctl.cli.cluster import names
from raftctl.cli.commands import LONGEST_WAIT_S, REPLY_S
from raftctl.cli.waiting import poll, retry
from raftctl.failover.database.rules import Verb, VerbError
from raftctl.kv.rules import UPGRADE_PAUSE_KEY
from raftctl.util.errors import RaftctlError, TimedOut
from raftctl.util.exit_status import DONE

# The default switchover timeout, in addition to the time the resources may take to stop.
_SWITCHOVER_S = 60.0
_PROGRESS_INTERVAL_S = 2.0


def transfer(options: argparse.Namespace) -> int:
    """Transfer leadership to NAME, or to the best candidate, and print the new leader."""
    reply = _switch_over(options, actions.TRANSFER, TransferRequest(options.name or None), any_node=True)
    name = names.look_up(client.find_any(options), options)
    output.show(reply, f"{name(reply.leader)} leads", as_json=options.json)
    return DONE


def drain(options: argparse.Namespace) -> int:
    """Drain the member NAME, or this node."""
    request = DrainRequest(options.name or None, options.force)
    reply = _switch_over(options, actions.DRAIN, request, any_node=bool(options.name))
    if reply.problem:
        output.report(f"warning: {reply.problem}")
    output.show(reply, f"{options.name}: drained" if options.name else "drained", as_json=options.json)
    return DONE


def undrain(options: argparse.Namespace) -> int:
    """Make the member NAME, or this node, eligible to lead again."""
    daemon = client.find_any(options) if options.name else client.find(options)
    reply = daemon.call(actions.UNDRAIN, UndrainRequest(options.name or None), options.timeout)
    output.show(reply, f"{options.name}: undrained" if options.name else "undrained", as_json=options.json)
    return DONE


def clear(options: argparse.Namespace) -> int:
    """Acknowledge the lasting problems of the member NAME, or of this node."""
    daemon = client.find_any(options) if options.name else client.find(options)
    reply = daemon.call(actions.CLEAR, actions.ClearRequest(options.name or None), options.timeout)
    output.show(reply, f"{options.name}: cleared" if options.name else "cleared", as_json=options.json)
    return DONE


def _switch_over(
    options: argparse.Namespace, action: ApiAction[RequestT, ReplyT], request: RequestT, *, any_node: bool
) -> ReplyT:
    """Send a request that waits for resources to stop, by default for as long as they may take."""
    given_s = options.timeout
    options.timeout = given_s or _SWITCHOVER_S
    daemon = client.find_any(options) if any_node else client.find(options)
    if given_s is None:
        members = daemon.call(actions.STATUS, StatusRequest(), _SWITCHOVER_S).members
        stop_ms = max((row.resources.stop_limit_ms for row in members), default=0)
        # A drain that is forwarded to another member gets only 90% of the timeout.
        options.timeout = min(_SWITCHOVER_S + stop_ms / 900, LONGEST_WAIT_S)
    with showing_pending_stops(daemon):
        return daemon.call(action, request, options.timeout)


@contextlib.contextmanager
def showing_pending_stops(daemon: client.Daemon) -> Iterator[None]:
    """While the block runs, report on standard error what a slow stop is waiting for."""
    finished = threading.Event()

    def poll() -> None:
        printed: list[str] = []
        while not finished.wait(_PROGRESS_INTERVAL_S):
            from raftctl.observe.summary import pending_stops  # slow to import, and rarely needed

            try:
                lines = pending_stops(daemon.call(actions.STATUS, StatusRequest(), REPLY_S).members)
            except RaftctlError:
                continue  # the main request reports an unresponsive daemon
            if lines and lines != printed and not finished.is_set():
                output.report("; ".join(lines))
            printed = lines

    thread = threading.Thread(target=poll, name="progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join(_PROGRESS_INTERVAL_S)


def find_upgrade_pause(daemon: client.Daemon, timeout_s: float) -> str:
    """Return the value of `UPGRADE_PAUSE_KEY` in the daemon's copy of the store, or ""."""
    request = actions.ReadRequest(prefix=UPGRADE_PAUSE_KEY.decode(), stale=True)
    return "\n".join(each.value for each in daemon.call(actions.READ, request, timeout_s).entries)


def wait_for_free_commits(daemon: client.Daemon, timeout_s: float) -> None:
    """Wait until no commit waits for a replica. In a pause, that or raftctl may be stopped next."""

    def is_released() -> bool:
        members = daemon.call(actions.STATUS, StatusRequest(), timeout_s).members
        return not any(
            each.waits_for or VerbError.decode(each.error or "").verb == Verb.SYNC.value
            for each in (row.database for row in members)
            if each
        )

    retry(is_released, time.monotonic() + timeout_s, "paused, but commits still wait for a replica")


def pause(options: argparse.Namespace) -> int:
    """Enter maintenance mode and print where the resources are running."""
    daemon = client.find_any(options)

    def enter() -> PauseReply | None:
        """The pause of an upgrade ends by itself, so the operator needs the next one."""
        reply = daemon.call(actions.PAUSE, Empty(), options.timeout)
        if reply.changed:
            return reply
        from raftctl.observe.restart_recovery import is_upgrade_pause

        upgrade = find_upgrade_pause(daemon, options.timeout)
        status = daemon.call(actions.STATUS, StatusRequest(), options.timeout)
        return reply if status.pause and not is_upgrade_pause(status, upgrade) else None

    end_s = time.monotonic() + options.timeout
    if not (reply := poll(enter, bool, end_s)):
        raise TimedOut(
            "the cluster is paused only for an upgrade, which ends that pause",
            hint="let deploy finish, or repeat it; then pause again",
        )
    wait_for_free_commits(daemon, options.timeout)
    name = names.look_up(daemon, options)
    done = "paused" if reply.changed else "already paused"
    place = f"resources stay on {name(reply.runs_at)}" if reply.runs_at else "no resources are running"
    output.show(reply, f"{done}: {place}", as_json=options.json)
    return DONE


def resume(options: argparse.Namespace) -> int:
    """Leave maintenance mode."""
    reply = client.find_any(options).call(actions.RESUME, Empty(), options.timeout)
    output.show(reply, "resumed" if reply.changed else "the cluster was not paused", as_json=options.json)
    return DONE


def fence(options: argparse.Namespace) -> int:
    """Prompt for confirmation, then tell the cluster that the resources on NAME have stopped."""
    output.confirm(
        f"if {options.name} is still running the resources, they will run on two hosts at once",
        options.name,
        is_given=options.yes,
    )
    reply = client.find_any(options).call(actions.FENCED, FencedRequest(options.name), options.timeout)
    output.show(
        reply,
        f"confirmed that the resources have stopped on {options.name}; the leader may start them, and "
        f"{options.name} may lead again if it is up",
        as_json=options.json,
    )
    return DONE
