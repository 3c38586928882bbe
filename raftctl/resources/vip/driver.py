"""The driver for the virtual IP addresses (P6.8).

Each address has a process that sets, renews and removes it (`vip/process.py`), so that adding or removing one
cannot disturb the others. Only exit status 0 proves that the address is gone; after a crash another process
takes its place. During a pause there is no process: the last one has given the address a practically
unlimited lifetime.
"""

from __future__ import annotations

import time

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.history_entry import HistoryEvent
from raftctl.failover.model import Call, Completed, Fault, Op, Resource
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Driver, Post
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.process import exit_text
from raftctl.resources.vip import process as vip_process
from raftctl.resources.vip.process import VipProcess
from raftctl.util.event_loop import Timer
from raftctl.util.fs import reason

_RESPAWN_NS = 100_000_000
# An address that cannot be set for this long has failed. A network restart takes less.
_FAILS_AFTER_NS = 3_000_000_000
_HOLDING = Op.START, Op.ADOPT


class VipDriver(Driver):
    """Passes each call on to the `_Address` of its resource."""

    process_type = VipProcess

    def __init__(self, context: NodeContext, lease: LeaseWatch, post: Post) -> None:
        self._context = context
        self._lease = lease
        self._post = post
        self._addresses: dict[Resource, _Address] = {}
        context.reports.add(
            ipc.VipReport, lambda: ipc.VipReport(tuple(each.status for each in self._addresses.values()))
        )

    def start(self, call: Call) -> None:
        self._address(call).hold(call)

    def stop(self, call: Call) -> None:
        self._address(call).begin(call)

    def detach(self, call: Call) -> None:
        self._address(call).detach(call)

    def adopt(self, call: Call) -> None:
        self.start(call)

    def reap(self) -> None:
        for address in list(self._addresses.values()):
            address.reap()
        self._addresses = {key: each for key, each in self._addresses.items() if each.is_in_use}

    def close(self) -> None:
        for address in self._addresses.values():
            address.close()

    def _address(self, call: Call) -> _Address:
        resource = call.resource
        if resource not in self._addresses:
            wanted = VirtualAddress(resource.name, resource.prefix, resource.device, resource.label)
            self._addresses[resource] = _Address(
                self._context, self._lease, self._post, wanted, self.process_type
            )
        return self._addresses[resource]


class _Address:
    """Keeps a process running for one VIP, for as long as the latest call needs one."""

    def __init__(
        self,
        context: NodeContext,
        lease: LeaseWatch,
        post: Post,
        wanted: VirtualAddress,
        process_type: type[VipProcess],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._lease = lease
        self._post = post
        self._wanted = wanted
        self._process_type = process_type
        self._call: Call | None = None  # the latest one, until no process is needed for it any more
        self._is_pending = False
        self._process: VipProcess | None = None
        self._respawn = Timer()
        self._failure = Timer()
        # For `status`: when the VIP was added, and any problems with it.
        self._since = 0.0
        self._problem = ""
        self._also_at: str | None = None

    @property
    def is_in_use(self) -> bool:
        return bool(self._call or self._since)

    @property
    def status(self) -> ipc.VipStatus:
        return ipc.VipStatus(self._wanted.address, self._since, self._problem, self._also_at)

    def hold(self, call: Call) -> None:
        self.begin(call)
        self._expect_address()

    def detach(self, call: Call) -> None:
        # Keep retrying a pending removal, because another host may have the address by now.
        if self._call and self._call.op is not Op.STOP:
            self.begin(call)
        else:
            self._since = call.since
            self._post(Completed(call.resource, Op.DETACH))

    def reap(self) -> None:
        status = self._process.reap() if self._process else None
        if status is None or self._call is None:
            return
        self._close_process()
        call = self._call
        if status == 0:
            self._removed(call)
        elif status == vip_process.KEPT and call.op is Op.DETACH:
            self._forget()
            self._complete(call)
        elif status == vip_process.KEPT:
            self._spawn()  # the pause is already over
        else:
            self._context.log.warning("the VIP process exited with %s; restarting it", exit_text(status))
            if call.op in _HOLDING:
                self._expect_address()
            self._respawn = self._loop.after(_RESPAWN_NS, self._spawn)

    def close(self) -> None:
        """Close the socket, which makes the process remove the address and exit."""
        self._respawn.cancel()
        self._failure.cancel()
        self._close_process()

    def begin(self, call: Call) -> None:
        self._call = call
        self._is_pending = True
        self._failure.cancel()
        if self._process:
            self._send_op(self._process, call.op)
        else:
            self._spawn()

    def _spawn(self) -> None:
        self._respawn.cancel()
        call = self._call
        if call is None:
            return
        # A process that is to keep the address must not remove it first for lack of a lease.
        fixed_leases = {Op.STOP: lambda: 0, Op.DETACH: lambda: _RESPAWN_NS}
        lease_ns = fixed_leases.get(call.op) or self._lease.reader(call.term)
        try:
            self._process = self._process_type(self._loop, self._wanted, lease_ns, self._receive)
        except OSError as error:
            self._context.log.error("cannot start the VIP process: %s", reason(error))
            self._respawn = self._loop.after(_RESPAWN_NS, self._spawn)
            return
        self._context.groups.register(f"VIP {self._process.pid}", self._process.pid, is_resource=True)
        self._send_op(self._process, call.op)

    @staticmethod
    def _send_op(process: VipProcess, op: Op) -> None:
        if op is Op.STOP:
            process.terminate()
        elif op is Op.DETACH:
            process.keep()

    def _close_process(self) -> None:
        if self._process:
            self._context.groups.register(f"VIP {self._process.pid}", None, is_resource=True)
            self._process.close()
            self._process = None

    def _receive(self, message: ipc.VipState) -> None:
        known = self._problems()
        self._problem = message.problem
        self._also_at = message.also_at
        for problem in self._problems():
            if problem not in known:
                self._context.log.error("VIP: %s", problem)
                self._context.reports.add_to_history(HistoryEvent.VIP_PROBLEM, problem)
        self._context.reports.send_soon(ipc.VipReport)
        call = self._call
        # A process that was told to keep the address will do so even if the pause is already over.
        if call is None or call.op not in _HOLDING or (self._process and self._process.is_keeping):
            return
        if not message.is_held:
            self._expect_address()
            return
        self._failure.cancel()
        if not self._since:
            self._since = time.time()
            self._context.reports.add_to_history(HistoryEvent.VIP_ADDED, call.resource.name)
        self._complete(call)

    def _expect_address(self) -> None:
        if not self._failure.is_set:
            self._failure = self._loop.after(_FAILS_AFTER_NS, self._fail)

    def _fail(self) -> None:
        if self._call:
            detail = self._problem or "the VIP process is not responding"
            name = self._wanted.address
            self._post(Fault(Cause(Reason.RESOURCE_FAILED, name, detail), name))

    def _removed(self, call: Call) -> None:
        if self._since:
            self._context.reports.add_to_history(HistoryEvent.VIP_REMOVED, call.resource.name)
        self._since = 0.0
        self._forget()
        if call.op is not Op.STOP:
            self._post(Fault(Cause(Reason.LEASE_EXPIRED)))  # the process noticed before the controller
        if call.op in (Op.STOP, Op.DETACH):
            self._post(Completed(call.resource, call.op))

    def _forget(self) -> None:
        """Drop the call and the problems, which no process is left to confirm or clear."""
        self._call = None
        self._problem = ""
        self._also_at = None
        self._failure.cancel()
        self._context.reports.send_soon(ipc.VipReport)

    def _complete(self, call: Call) -> None:
        if self._is_pending:
            self._is_pending = False
            self._post(Completed(call.resource, call.op))

    def _problems(self) -> list[str]:
        problems = [self._problem] if self._problem else []
        if self._also_at:
            problems.append(f"{self._wanted} is also in use on another host (MAC address {self._also_at})")
        return problems
