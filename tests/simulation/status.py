"""Runs the production `status` on every host, and checks it against what really runs."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest import mock

from raftctl.failover.model import ChangeState
from raftctl.net.dialer import ConnectionStatus
from raftctl.net.dialing import DialFailure
from raftctl.observe.problems import ProblemCode
from raftctl.observe.report import StatusReply
from raftctl.observe.summary import is_critical
from raftctl.server.node_handle import NodeHandle
from raftctl.server.quorum_watch import Contacts
from raftctl.server.status import ReplyBuilder
from raftctl.util import clock, codec
from raftctl.util.addresses import Address, parse
from raftctl.util.quantities import SECOND
from simulation.applications import HOOKS

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.world import World

POLL_NS = 2 * SECOND
# A resource that has run nowhere for this long is an outage, whatever the cause.
OUTAGE_NS = 30 * SECOND
# `status` has no memory, so it cannot tell the start that ends an outage from that of a switchover.
_LAST_START_NS = 10 * SECOND
_STARTING = (ProblemCode.STARTING, ProblemCode.CHANGE_IN_PROGRESS)
_NO_ANSWER = ConnectionStatus(None, "timed out", 0, failure=DialFailure.TIMED_OUT)


class _Server:
    """The `NodeHandle` and `ReplyBuilder` of one process. Use it with that process's clock."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._started = process.now
        inbox = SimpleNamespace(post=lambda call: call.run(process.machine, process.now), dropped=0)
        self._handle = NodeHandle(
            process.host.supervisor.config,
            process.machine.identity,
            inbox,
            Contacts(),
            drain=SimpleNamespace(is_on=False),
            disk_watch=SimpleNamespace(
                free_bytes=None, incidents=SimpleNamespace(kills=(), failed_starts=(), cleared_at=0)
            ),
        )
        self._handle.attach(process.machine)
        self.replies = ReplyBuilder(
            self._handle,
            dialer=SimpleNamespace(status=self._connections),
            writer=SimpleNamespace(in_flight_since=None),
            history=SimpleNamespace(recent=()),
        )

    def _connections(self) -> dict[Address, ConnectionStatus]:
        process = self._process
        connected = ConnectionStatus(self._started, None, 0)
        return {
            parse(each): connected if each in process.connections else _NO_ANSWER for each in process.targets
        }

    def refresh(self) -> None:
        process = self._process
        supervisor = process.host.supervisor
        handle = self._handle
        handle.config = supervisor.config
        handle.resources = supervisor.report
        handle.checks = supervisor.parts.check.report
        handle.supervisor = process.supervisor_reports
        handle.drain.is_on = process.host.is_drained
        handle.update(process.published, process.published.state(process.now, process.instance))

    def status(self, reports: dict[Process, object]) -> StatusReply:
        """Return the reply to `status`, with those of the encoded `reports` that can reach this node."""
        own = self._process
        is_cut = own.world.network.is_cut
        peers = [
            each
            for each in reports
            if not (is_cut(own.address, each.address) or is_cut(each.address, own.address))
        ]
        for peer in peers:
            self._handle.contacts.record(peer.hello("", 0), own.now)  # stands for the pings
        return self.replies.cluster(
            self.replies.state(),
            1.0,
            fetch=lambda addresses: {
                peer.address: reports[peer] for peer in peers if peer.address in addresses
            },
        )


class StatusChecker:
    """Polls `status` on every host whose daemon responds, from its creation to the end of the run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._servers: dict[Process, _Server] = {}
        self._down_since: dict[str, int] = {}
        self._critical_at = 0  # when a host last reported a critical status
        world.after(POLL_NS, self._poll)

    def replies(self) -> dict[str, StatusReply]:
        """Return the current reply of each such host, by name."""
        reports = {}
        for host in self._world.hosts:
            process = host.process
            if process and process.published and host.supervisor and not host.is_frozen:
                with mock.patch.object(clock, "now", lambda now=process.now: now):
                    server = self._servers[process] = self._servers.get(process) or _Server(process)
                    server.refresh()
                    reports[process] = codec.encode(server.replies.report())
        replies = {}
        for process in reports:
            with mock.patch.object(clock, "now", lambda now=process.now: now):
                replies[process.host.name] = self._servers[process].status(reports)
        return replies

    def _poll(self) -> None:
        world = self._world
        world.after(POLL_NS, self._poll)
        replies = self.replies()
        is_paused = any(reply.pause for reply in replies.values())
        self._down_since = {
            name: max(self._down_since.get(name, world.now), world.started_at.get(name, 0))
            for name in self._expected()
            if not (is_paused or self._runs(name))
        }
        down = [name for name, since in self._down_since.items() if world.now - since >= OUTAGE_NS]
        for host, reply in replies.items():
            is_starting = any(problem.code in _STARTING for problem in reply.problems)
            if is_critical(reply):
                self._critical_at = world.now
            elif down and not (is_starting and world.now - self._critical_at <= _LAST_START_NS):
                world.fail("an outage is not critical", f"{down[0]} is down, and {host} has {codes(reply)}")

    def _expected(self) -> list[str]:
        """Return the resources in the leader's configuration or, without a leader, in that of any host."""
        world = self._world
        leaders = [host for host in world.hosts if host.process and host.process.reports_leader]
        names = [HOOKS] if HOOKS in world.applications.kinds else []
        for host in leaders or world.hosts:
            changes = host.supervisor.report.changes if host.supervisor else ()
            deferred = [change.name for change in changes if change.state is ChangeState.DEFERRED]
            names += [name for name in host.file.names if name not in deferred or name in host.file.failed]
        return names

    def _runs(self, name: str) -> bool:
        world = self._world
        return any(
            world.applications.runs_at(host, name) or (host, name) in world.kernels.holders
            for host in world.hosts
        )


def codes(reply: StatusReply) -> str:
    return ", ".join(dict.fromkeys(problem.code.value for problem in reply.problems)) or "no problems"
