"""The driver for `lead` commands: accepts their connections, and starts and stops their process groups.

`raftctl lead CMD` connects and waits. Once the controller has started this resource, the driver sends
PREPARE; the client forks a process and offers it; the controller journals its group and checks the lease; and
at GO that process executes CMD. Stopping a group needs neither the node nor `raftctl lead`.

During a pause a client keeps CMD running when the supervisor exits, and reconnects to the next one, which
finds the group in the journal. Messages need no acknowledgement, because the client reads all of them before
it sees the connection close.
"""

from __future__ import annotations

import os
import socket

from raftctl import ipc
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Call, CommandsChanged, Completed, Exited, HealthChanged, Op, Spawned
from raftctl.net import permissions
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Driver, Post, stop_facts
from raftctl.resources.environment import hook_input
from raftctl.resources.lead_process import WHO_MAY_LEAD, LeadProcess, Peer, Phase
from raftctl.resources.lease import LeaseWatch
from raftctl.util import linux, process_groups
from raftctl.util.event_loop import READ, Timer
from raftctl.util.fs import reason
from raftctl.util.process_id import Group

_ACCEPT_RETRY_NS = 5_000_000_000
_ACCEPTS_PER_TICK = 16


class CommandDriver(Driver):
    """All `lead` commands of one node, as one resource."""

    def __init__(self, context: NodeContext, lease: LeaseWatch, post: Post) -> None:
        self._context = context
        self._lease = lease
        self._post = post
        self._loop = context.loop
        self._log = context.log
        # Looked up once, at startup, because it may wait for a directory service.
        self._allowed = permissions.group_id(permissions.GROUP)
        self._listener: socket.socket | None = None
        self._clients: list[LeadProcess] = []
        self._groups: list[Group] = []  # those that the controller knows of
        self._call: Call | None = None  # the latest START, STOP, DETACH or ADOPT
        self._is_pending = False
        self._sync_timer = Timer()
        context.reports.add(ipc.LeadCommandReport, self._report)

    def start(self, call: Call) -> None:
        self._begin(call)

    def proceed(self, call: Call) -> None:
        config = self._context.config
        for client in self._clients:
            if client.phase is Phase.OFFERED and client.group in call.groups:
                client.go(hook_input("lead", str(config.address), config.path, self._lease.facts))

    def stop(self, call: Call) -> None:
        self._set_paused(call, paused=False)
        for client in self._clients:
            client.terminate(stop_facts(self._lease, call).reason, call.resource.stop_timeout_ns)
        self._begin(call)

    def kill(self, call: Call) -> None:
        for client in self._clients:
            client.terminate("killed without a grace period", 0)

    def detach(self, call: Call) -> None:
        for group in call.groups:
            if group not in self._groups:
                self._take_over(group, call.term)
        self._set_paused(call, paused=True)
        self._begin(call)

    def adopt(self, call: Call) -> None:
        self._set_paused(call, paused=False)
        self._begin(call)

    def close(self) -> None:
        self._stop_listening()
        for client in self._clients:
            client.close()
        self._clients.clear()

    def _begin(self, call: Call) -> None:
        self._call = call
        self._is_pending = True
        self._sync_soon()

    def _set_paused(self, call: Call, *, paused: bool) -> None:
        for client in self._clients:
            if client.phase is (Phase.RUNNING if paused else Phase.KEPT):
                client.set_paused(paused=paused, term=call.term)

    def _take_over(self, group: Group, term: int) -> None:
        """Watch a group that a previous run left running during a pause."""
        self._groups.append(group)  # if it is gone, the next `_sync` reports that
        try:
            pidfd = linux.pidfd_open(group.number)
        except OSError:
            return  # it has exited, or this host is too old for `lead` commands
        if process_groups.has_leader(group):
            self._clients.append(self._new_client())
            self._clients[-1].take_over(group, pidfd, term)
            self._publish(group)
        else:
            os.close(pidfd)

    def _publish(self, group: Group) -> None:
        self._context.groups.register(f"lead {group}", group.number, is_resource=True)

    @property
    def _admitting(self) -> Call | None:
        """The call under which commands may start now, if any."""
        return self._call if self._call and self._call.op in (Op.START, Op.ADOPT) else None

    def _offered(self, client: LeadProcess) -> None:
        # First forget finished groups, because the lease state has no spare slots. That steps the controller,
        # which may stop or detach the commands.
        self._sync()
        call = self._admitting
        if call and client.group:
            self._groups.append(client.group)
            self._publish(client.group)
            self._post(Spawned(call.resource, client.group))
        else:
            client.terminate("this node is no longer starting commands", 0)

    def _sync_soon(self) -> None:
        # Deferred, because a client reports a change in the middle of making it.
        if not self._sync_timer.is_set:
            self._sync_timer = self._loop.after(0, self._sync)

    def _sync(self) -> None:
        """Tell the controller what has changed, and ask waiting commands for a process if they may start."""
        self._clients = [client for client in self._clients if client.phase is not Phase.GONE]
        for group in [group for group in self._groups if all(each.group != group for each in self._clients)]:
            self._groups.remove(group)
            self._context.groups.register(f"lead {group}", None, is_resource=True)
            self._post(Exited(group))
        self._post(CommandsChanged(sum(client.phase is not Phase.NEW for client in self._clients)))
        stuck = next((str(client) for client in self._clients if client.stuck), None)
        problem = Cause(Reason.STOP_FAILED, stuck, "it survived SIGKILL") if stuck else None
        self._post(HealthChanged("commands", problem))
        # A service manager restarts a killed `raftctl lead` at once. Its old group must exit first, or the
        # same program would run twice on this host.
        if self._admitting and not any(client.is_abandoned for client in self._clients):
            for client in self._clients:
                if client.phase is Phase.WAITING:
                    client.prepare()
        if self._call and self._is_pending and self._is_complete(self._call.op):
            self._is_pending = False
            self._post(Completed(self._call.resource, self._call.op))

    def _is_complete(self, op: Op) -> bool:
        if op is Op.STOP:
            return not self._groups
        if op is Op.ADOPT:
            # Until a client has been told that the pause is over, its CMD would outlive this supervisor.
            return not any(client.is_abandoned for client in self._clients)
        return op is Op.DETACH or not any(client.is_starting for client in self._clients)

    def _report(self) -> ipc.LeadCommandReport:
        return ipc.LeadCommandReport(tuple(filter(None, (client.info() for client in self._clients))))

    # --- connections

    def _new_client(self) -> LeadProcess:
        return LeadProcess(self._context, self._offered, self._sync_soon)

    def listen(self, listener: socket.socket | None) -> None:
        """Accept commands at `listener`, which a new node process has bound, and close the old socket."""
        if listener is None:
            return
        if self._listener:
            self._accept(self._listener)  # also takes the connections that wait at the old socket
        self._stop_listening()
        listener.setblocking(False)
        self._listener = listener
        self._watch_listener()

    def _stop_listening(self) -> None:
        if self._listener:
            self._loop.forget(self._listener)
            self._listener.close()
            self._listener = None

    def _accept(self, listener: socket.socket) -> None:
        for _ in range(_ACCEPTS_PER_TICK):
            try:
                sock, _ = listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                # Out of descriptors, for example. The socket stays readable, so back off.
                self._log.error("lead commands: %s", reason(error))
                self._loop.forget(listener)
                self._loop.after(_ACCEPT_RETRY_NS, self._watch_listener)
                return
            sock.setblocking(False)
            self._admit(sock)

    def _watch_listener(self) -> None:
        listener = self._listener
        if listener:
            self._loop.watch(listener, READ, lambda: self._accept(listener))

    def _admit(self, sock: socket.socket) -> None:
        peer = Peer(*permissions.peer_credentials(sock))
        known = next((client for client in self._clients if client.was_started_by(peer)), None)
        if not permissions.has_write_access(sock, peer, self._allowed):
            self._refuse(sock, f"permission denied; {WHO_MAY_LEAD}")
        elif known:
            known.connect(sock, peer)
        elif len(self._clients) >= ipc.LEAD_LIMIT:
            self._refuse(sock, f"the limit of {ipc.LEAD_LIMIT} lead commands is reached")
        else:
            self._clients.append(self._new_client())
            self._clients[-1].connect(sock, peer)

    def _refuse(self, sock: socket.socket, reason: str) -> None:
        if not ipc.send_message(sock, ipc.LeadRefused(reason)):
            self._log.debug("a lead command disconnected before it could be refused: %s", reason)
        sock.close()
