"""`join`, `bootstrap`, `remove`, `leave`: change the cluster's membership."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import threading
import time

from raftctl import actions, client
from raftctl.actions import Empty, GetRequest, JoinClusterRequest, RemoveRequest, StatusRequest
from raftctl.cli import output
from raftctl.cli.cluster import names
from raftctl.cli.commands import LONGEST_REPLY_S
from raftctl.cli.install.rolling_restart import LOCK_KEY
from raftctl.config.loader import load, pick
from raftctl.config.own_address import assume_first
from raftctl.config.schema import NodeConfig
from raftctl.net.protocol import CommandError
from raftctl.observe.report import MemberRole, StatusReply
from raftctl.util import exit_status, node_states
from raftctl.util.addresses import abbreviate, canonical, complete, parse
from raftctl.util.errors import OutcomeUnknown, RaftctlError, UsageError
from raftctl.util.exit_status import DONE

# `join` polls because no connection would survive: the node restarts when it leaves its previous cluster.
_POLL_INTERVAL_S = 0.2
_REQUEST_TIMEOUT_S = 2.0
_REPORT_AFTER_S = 1.0
_FIRST_POLL_S = 1.0
_TRANSIENT = (exit_status.UNREACHABLE, exit_status.NO_LEADER, exit_status.UNKNOWN)


def join(options: argparse.Namespace) -> int:
    """Join the cluster of ADDRESS and wait to become a voter; print `clusterNodes` if it needs updating."""
    address = str(canonical(complete(options.address)))
    daemon = client.find(options)
    deadline = time.monotonic() + options.timeout
    before = daemon.call(actions.STATE, Empty(), min(options.timeout, _REQUEST_TIMEOUT_S))
    # A removed node may join the same cluster again.
    former_cluster = before.cluster_id if before.role is not MemberRole.NONE else None
    finished = threading.Event()
    threading.Thread(target=_report_waits, args=(daemon, finished), daemon=True).start()
    try:
        daemon.call(
            actions.JOIN,
            JoinClusterRequest(address, options.discard_data),
            min(options.timeout, LONGEST_REPLY_S),
        )
    except OutcomeUnknown:
        pass  # The node may have restarted before replying; polling its state will show.
    except CommandError as error:
        if not error.is_member:
            raise
        former_cluster = None
    finally:
        finished.set()
    _await_voter(daemon, former_cluster or "", address, deadline, options.timeout)
    reply = daemon.call(actions.STATUS, StatusRequest(), _REQUEST_TIMEOUT_S)
    removed_from = before.cluster_id if before.role is MemberRole.NONE else None
    _show_joined(options, reply, keep_listed=removed_from in ("", None, reply.state.cluster_id))
    return DONE


def _report_waits(daemon: client.Daemon, finished: threading.Event) -> None:
    """Report what the joining node is waiting for until `finished` is set. Runs in its own thread."""
    reporter = _WaitReporter()
    delay_s = _FIRST_POLL_S
    while not finished.wait(delay_s):
        delay_s = _POLL_INTERVAL_S
        try:
            reply = daemon.call(actions.STATE, Empty(), _REQUEST_TIMEOUT_S)
        except RaftctlError:
            return  # the command itself reports the error
        if reply.joining and not finished.is_set():
            reporter.update(reply.reason)


def _await_voter(
    daemon: client.Daemon, former_cluster: str, address: str, deadline: float, timeout_s: float
) -> None:
    """Wait until the node is a voter in a cluster other than `former_cluster`, reporting long waits.

    Raises `RaftctlError` if the node leads its former cluster again or is permanently refused, and
    `OutcomeUnknown` at `deadline` (monotonic seconds).
    """
    last = "no response"
    reporter = _WaitReporter()
    while True:
        left = deadline - time.monotonic()
        if left <= 0:
            raise OutcomeUnknown(
                f"this node is not a voter in the cluster of {abbreviate(address)} after {timeout_s:g} s: "
                f"{last}; it will keep trying; see raftctl status"
            )
        try:
            reply = daemon.call(actions.STATE, Empty(), min(left, _REQUEST_TIMEOUT_S))
        except RaftctlError as error:
            if error.exit_status not in _TRANSIENT:
                raise
            last = str(error)
        else:
            if reply.join_problem:
                raise RaftctlError(f"{abbreviate(address)}: {reply.join_problem}; the node will keep trying")
            if reply.state == node_states.LEADER and reply.cluster_id == former_cluster:
                raise RaftctlError("the node stayed in its own cluster and kept its data; see its log")
            # A node that had only just started may have formed its own cluster during the join.
            has_moved = reply.cluster_id not in ("", former_cluster) and not reply.joining
            if reply.role is MemberRole.VOTER and has_moved:
                return
            last = reply.reason or f"it is {reply.state}"
            reporter.update(last)
        time.sleep(max(0.0, min(_POLL_INTERVAL_S, deadline - time.monotonic())))


class _WaitReporter:
    """Reports each reason once it has lasted for `_REPORT_AFTER_S`, so that a quick join prints nothing."""

    def __init__(self) -> None:
        self._reason = ""
        self._since_s = 0.0
        self._is_reported = False

    def update(self, reason: str) -> None:
        now_s = time.monotonic()
        if reason != self._reason:
            self._reason = reason
            self._since_s = now_s
            self._is_reported = False
        elif not self._is_reported and now_s >= self._since_s + _REPORT_AFTER_S:
            self._is_reported = True
            output.report(f"{reason} ...")


def _show_joined(options: argparse.Namespace, reply: StatusReply, *, keep_listed: bool) -> None:
    """Print the node's new `clusterNodes`: all members, plus the current entries if `keep_listed`.

    A node that was removed from another cluster may still list that cluster's hosts.
    """
    state = reply.state
    node = _read_file(options)
    listed = set(map(str, node.cluster_nodes)) if node else set()
    members = {member.address for member in reply.members}
    addresses = sorted(members | (listed if keep_listed else set()), key=parse)
    if options.json:
        output.show_json({"address": state.address, "clusterId": state.cluster_id, "clusterNodes": addresses})
    elif set(addresses) == listed:
        output.report(f"{reply.name(state.address)} is a voter; its configuration already lists all members")
    else:
        output.report(
            f"{reply.name(state.address)} is a voter; put this line in its configuration"
            + (' in place of "join"' if node and node.join else "")
            + ", so that it can rejoin the cluster if it loses its disk:"
        )
        output.line(f'"clusterNodes": {json.dumps(addresses)}')


def _read_file(options: argparse.Namespace) -> NodeConfig | None:
    """Return the node's configuration from its file, or None if the file is invalid."""
    try:
        # Only `clusterNodes` is needed, so skip the DNS lookups that identify this host's entry.
        loaded = load(options.config, environ=os.environ, for_client=True, bind_problem=assume_first())
        return pick(loaded, options.node)
    except UsageError:
        return None


def bootstrap(options: argparse.Namespace) -> int:
    """Bootstrap the cluster from the listed nodes that are reachable now; print its id and members."""
    daemon = client.find(options)
    if output.can_prompt() and not options.yes:
        state = daemon.call(actions.STATE, Empty(), options.timeout)
        if not state.cluster_id:  # a member is refused anyway
            output.confirm(
                f"{state.name} is about to create a new, empty cluster; if one exists already, even with all "
                "its hosts down, start those hosts instead, or both clusters can run the resources; confirm "
                "that no cluster exists yet",
                state.name,
                is_given=False,
            )
    reply = daemon.call(actions.BOOTSTRAP, Empty(), options.timeout)
    members = [*map(names.look_up(daemon, options), sorted(reply.members, key=parse))]
    output.show(
        reply, f"cluster {reply.cluster_id} of {len(members)}: {' '.join(members)}", as_json=options.json
    )
    return DONE


def remove(options: argparse.Namespace) -> int:
    """Remove the member NAME (a name or an address) and print the remaining members."""
    name = str(canonical(parse(options.name))) if "://" in options.name else options.name
    return _remove(options, client.find_any(options), name)


def leave(options: argparse.Namespace) -> int:
    """Remove this node and print the remaining members."""
    daemon = client.find(options)
    state = daemon.call(actions.STATE, Empty(), options.timeout)
    address = state.address
    if state.removed:  # an earlier `leave` may have been interrupted before its reply
        output.show(
            {"address": address, "members": []}, f"{state.name} was already removed", as_json=options.json
        )
        return DONE
    return _remove(options, daemon, address)


def _remove(options: argparse.Namespace, daemon: client.Daemon, address: str) -> int:
    name = names.look_up(daemon, options)  # while the host is still a member
    reply = daemon.call(actions.REMOVE, RemoveRequest(address, options.force), options.timeout)
    remaining = " ".join(map(name, sorted(reply.members, key=parse)))
    output.show(reply, f"removed {name(reply.address)}, remaining: {remaining}", as_json=options.json)
    _report_restart_lock(daemon, reply.address)
    return DONE


def _report_restart_lock(daemon: client.Daemon, removed: str) -> None:
    """Warn if the `removed` node holds the restart lock of `svcrestart`, which it can no longer release.

    The operator must release it, because the waiting hosts may have the same release that failed on that
    node.
    """
    with contextlib.suppress(RaftctlError):  # usually no such key; `svcrestart` reports it too
        if daemon.call(actions.GET, GetRequest(LOCK_KEY), _REQUEST_TIMEOUT_S).value == removed:
            output.report(
                "the removed node still holds the restart lock of svcrestart; once it is safe for "
                f"the other hosts to restart, run: raftctl del {LOCK_KEY}"
            )
