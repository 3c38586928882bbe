"""The driver for the virtual IP addresses (P6.8).

One process sets, renews and removes all addresses (`vip/process.py`), with a separate job for each. Only its
report proves that an address is gone; after a crash another process takes over the jobs. One that hangs is
killed, and replaced only once it has exited, because until then it might still add an address. There is no
process without a job, as during a pause: the last one has given the addresses a practically unlimited
lifetime.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Container, Iterator, Sequence
from typing import Callable

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Call, Completed, Fault, Op, Resource
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.failover.vip_timing import TAKEOVER_PROBES_VALID_NS, VipGoal
from raftctl.ipc import VipOutcome
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Driver, Post
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.process import exit_text
from raftctl.resources.vip.process import VipProcess
from raftctl.util.event_loop import Timer
from raftctl.util.fs import reason

_RETRY_NS = 100_000_000
# The process is replaced if it has not removed an address, or kept it for a pause, in this time.
_JOB_TIMEOUT_NS = 2_000_000_000
# An address that cannot be set for this long has failed, unless it waits for its interface. A network
# restart takes less.
_FAILS_AFTER_NS = 3_000_000_000
# The process is hung if this many checks in a row miss an address that it holds. A slow one restores it.
_HUNG_AFTER_ABSENCES = 2
_GOALS = {Op.START: VipGoal.HOLD, Op.ADOPT: VipGoal.HOLD, Op.STOP: VipGoal.REMOVE, Op.DETACH: VipGoal.KEEP}


class VipDriver(Driver):
    """Passes each call on to the `_Address` of its resource, and runs the process for their jobs."""

    process_type = VipProcess

    def __init__(self, context: NodeContext, lease: LeaseWatch, post: Post) -> None:
        self._context = context
        self._lease = lease
        self._post = post
        self._addresses: dict[Resource, _Address] = {}
        self._numbers = itertools.count(1)
        self._process: VipProcess | None = None
        self._zombies: list[VipProcess] = []  # exited and replaced, but not reaped yet
        self._term = 0  # of the lease that the process reads; 0 for none
        self._is_retired = False  # the process has been killed on purpose
        self._sync_timer = Timer()
        self._probed_until_ns: dict[VirtualAddress, int] = {}
        self._handover_term: int | None = None
        # The addresses and devices that were held here at a reload, and have been configured ever since. A
        # new label or prefix adds such a VIP again, but must not give it up to another host that answers.
        self._established: set[tuple[str, str | None]] = set()
        context.reports.add(
            ipc.VipReport, lambda: ipc.VipReport(tuple(each.status for each in self._addresses.values()))
        )

    def start(self, call: Call) -> None:
        address = self._address(call)
        resource = call.resource
        address.is_new = call.is_addition and (resource.name, resource.device) not in self._established
        # That the previous leader has removed it is better evidence than a probe (P6.8).
        if call.op is Op.START and call.term == self._handover_term and not call.is_addition:
            self._probed_until_ns[address.wanted] = self._context.loop.now() + TAKEOVER_PROBES_VALID_NS
        address.begin(call)

    def stop(self, call: Call) -> None:
        self._address(call).begin(call)

    def detach(self, call: Call) -> None:
        self._address(call).detach(call)

    def adopt(self, call: Call) -> None:
        self.start(call)

    def reload(self) -> None:
        self._established.update(
            (resource.name, resource.device)
            for resource, each in self._addresses.items()
            if each.status.since
        )
        self._established &= {(vip.address, vip.device) for vip in self._context.config.virtual_addresses}

    def on_unanswered(self, vips: Sequence[VirtualAddress]) -> None:
        self._probed_until_ns = dict.fromkeys(vips, self._context.loop.now() + TAKEOVER_PROBES_VALID_NS)

    def on_handover(self, term: int) -> None:
        self._handover_term = term

    def on_presence(self, absent: Container[str]) -> None:
        for resource, address in self._addresses.items():
            address.on_presence(is_absent=resource.name in absent)

    def reap(self) -> None:
        self._zombies = [each for each in self._zombies if each.reap() is None]
        status = self._process.reap() if self._process else None
        if status is not None:
            self._replace_process(f"exited with {exit_text(status)}")

    def close(self) -> None:
        """Close the socket, which makes the process remove the addresses and exit."""
        self._sync_timer.cancel()
        for address in self._addresses.values():
            address.close()
        self._close_process()

    def _sync_soon(self, delay_ns: int = 0) -> None:
        """Send the jobs later, so that calls which arrive together share their probes and their `ss`."""
        if not self._sync_timer.is_set:
            self._sync_timer = self._context.loop.after(delay_ns, self._sync)

    def _sync(self) -> None:
        self._sync_timer.cancel()
        self._addresses = {key: each for key, each in self._addresses.items() if each.is_in_use}
        probed = [
            vip for vip, until_ns in self._probed_until_ns.items() if self._context.loop.now() < until_ns
        ]
        jobs = tuple(
            each.job._replace(is_probed=each.job.vip in probed)
            for each in self._addresses.values()
            if each.job
        )
        term = max((each.term for each in self._addresses.values()), default=0)
        if jobs and not self._process:
            self._spawn(term)
        if not self._process or self._is_retired:
            return
        # A fork cannot read the lease of a node that was started after it.
        if jobs and term in (0, self._term):
            self._process.send(ipc.VipJobs(jobs))
        else:
            self._is_retired = True
            self._process.kill()

    def _spawn(self, term: int) -> None:
        try:
            self._process = self.process_type(
                self._context.loop, self._lease.reader(term), self._receive, self._on_zombie
            )
        except OSError as error:
            self._context.log.error("cannot start the VIP process: %s", reason(error))
            self._sync_soon(_RETRY_NS)
            return
        self._term = term
        self._is_retired = False
        self._context.groups.register(f"VIP {self._process.pid}", self._process.pid, is_resource=True)

    def _kill(self) -> None:
        if self._process:
            self._process.kill()

    def _on_zombie(self) -> None:
        self.reap()
        if self._process:
            self._zombies.append(self._process)
            self._replace_process("exited")

    def _replace_process(self, what_happened: str) -> None:
        self._close_process()
        if not self._is_retired:
            self._context.log.warning("the VIP process %s; restarting it", what_happened)
            self._sync_soon(_RETRY_NS)
        for address in self._addresses.values():
            address.start_job()

    def _close_process(self) -> None:
        if self._process:
            self._context.groups.register(f"VIP {self._process.pid}", None, is_resource=True)
            self._process.close()
            self._process = None

    def _receive(self, message: ipc.VipState) -> None:
        for address in list(self._addresses.values()):
            address.receive(message)

    def _address(self, call: Call) -> _Address:
        resource = call.resource
        if resource not in self._addresses:
            wanted = VirtualAddress(resource.name, resource.prefix, resource.device, resource.label)
            self._addresses[resource] = _Address(
                self._context, self._post, wanted, self._numbers, self._sync_soon, self._kill
            )
        return self._addresses[resource]


class _Address:
    """Keeps a job going for one VIP, for as long as the latest call needs one."""

    def __init__(
        self,
        context: NodeContext,
        post: Post,
        wanted: VirtualAddress,
        numbers: Iterator[int],
        on_change: Callable[[], None],
        on_hang: Callable[[], None],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._post = post
        self.wanted = wanted
        self._numbers = numbers
        self._on_change = on_change
        self._on_hang = on_hang
        self._call: Call | None = None  # the latest one, until no job is needed for it any more
        self._is_pending = False
        self.is_new = False  # a reload has added it, and it has not been held yet
        self.job: ipc.VipJob | None = None
        self._is_held = False  # according to the latest report on `job`
        self._absences = 0  # consecutive checks that have contradicted `_is_held`, across processes
        self._lacks_interface = False  # the process has said so since `_failure` was set
        self._retry = Timer()
        self._hang = Timer()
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
        return ipc.VipStatus(self.wanted.address, self._since, self._problem, self._also_at)

    @property
    def term(self) -> int:
        """The term whose lease the address needs, or 0."""
        return self._call.term if self._call and _GOALS[self._call.op] is VipGoal.HOLD else 0

    def detach(self, call: Call) -> None:
        # Keep retrying a pending removal, because another host may have the address by now.
        if self._call and self._call.op is not Op.STOP:
            self.begin(call)
        else:
            self._since = call.since
            self._post(Completed(call.resource, Op.DETACH))

    def close(self) -> None:
        for timer in self._retry, self._hang, self._failure:
            timer.cancel()

    def begin(self, call: Call) -> None:
        self._call = call
        self._is_pending = True
        self._absences = 0
        self._failure.cancel()
        if self.job is None:
            self.start_job()
            return
        # Any other job runs to its end first, even if the pause is already over.
        if self.job.goal is VipGoal.HOLD:
            self._set_job(self.job._replace(goal=_GOALS[call.op]))
        self._set_deadline(call)

    def start_job(self) -> None:
        """Start a job for the latest call, if any. The previous job must have ended, or its process."""
        if self._call:
            goal = _GOALS[self._call.op]
            self._set_job(ipc.VipJob(next(self._numbers), self.wanted, goal, is_new=self.is_new))
            self._set_deadline(self._call)

    def _set_job(self, job: ipc.VipJob | None) -> None:
        self._retry.cancel()
        self._hang.cancel()
        self.job = job
        self._is_held = False
        self._on_change()

    def _set_deadline(self, call: Call) -> None:
        if _GOALS[call.op] is VipGoal.HOLD:
            self._expect_address()
        elif not self._hang.is_set:
            self._hang = self._loop.after(_JOB_TIMEOUT_NS, self._on_hang)

    def on_presence(self, *, is_absent: bool) -> None:
        """Kill a process that has let the address expire. If that does not bring it back, the VIP fails."""
        if not self._is_held:
            return
        if not is_absent:
            self._absences = 0
            self._failure.cancel()
            return
        self._absences += 1
        if self._absences == _HUNG_AFTER_ABSENCES:
            self._context.log.warning("the VIP process is not renewing %s; killing it", self.wanted.address)
            self._on_hang()
        if self._absences >= _HUNG_AFTER_ABSENCES:
            self._expect_address()

    def receive(self, message: ipc.VipState) -> None:
        """Handle a report from the process, unless it is about another job."""
        call = self._call
        if not (call and self.job and self.job.number == message.number):
            return
        self._note_problems(message)
        if message.outcome not in (VipOutcome.HELD, VipOutcome.NOT_HELD, VipOutcome.NO_INTERFACE):
            self._job_ended(call, message.outcome)
        elif self.job.goal is VipGoal.HOLD and message.outcome is VipOutcome.HELD:
            self._held(call)
        elif self.job.goal is VipGoal.HOLD:
            self._is_held = False
            self._expect_address()
            self._lacks_interface |= message.outcome is VipOutcome.NO_INTERFACE

    def _job_ended(self, call: Call, outcome: VipOutcome) -> None:
        self._set_job(None)
        if outcome is VipOutcome.REMOVED:
            self._removed(call)
        elif outcome is VipOutcome.FAILED:
            self._retry = self._loop.after(_RETRY_NS, self.start_job)
        elif outcome is VipOutcome.IN_USE and call.op is Op.START:
            self._failure.cancel()
            self._fail()
        elif call.op is Op.DETACH:
            self._forget()
            self._complete(call)
        else:
            self.start_job()  # for a later call, as when the pause is already over

    def _note_problems(self, message: ipc.VipState) -> None:
        known = self._problems()
        self._problem = message.problem
        self._also_at = message.also_at
        for problem in self._problems():
            if problem not in known:
                self._context.log.error("VIP: %s", problem)
                self._context.reports.add_to_history(HistoryEvent.VIP_PROBLEM, problem)
        if self._problems() != known:
            self._context.reports.send_soon(ipc.VipReport)

    def _held(self, call: Call) -> None:
        self._failure.cancel()
        self._is_held = True
        self.is_new = False
        if not self._since:
            self._since = time.time()
            self._context.reports.add_to_history(HistoryEvent.VIP_ADDED, call.resource.name)
            self._context.reports.send_soon(ipc.VipReport)
        self._complete(call)

    def _expect_address(self) -> None:
        if not self._failure.is_set:
            self._lacks_interface = False
            self._failure = self._loop.after(_FAILS_AFTER_NS, self._on_overdue)

    def _on_overdue(self) -> None:
        """Fail, or carry on without the address while it has no interface.

        That makes the host unhealthy, so it hands over as soon as a better one exists. Until then a failure
        would only stop the other resources. An addition does fail, because it fails alone.
        """
        call = self._call
        if call and self._lacks_interface and not (call.is_addition and self._is_pending):
            self._expect_address()
            self._complete(call)
        else:
            self._fail()

    def _fail(self) -> None:
        if self._call:
            detail = self._problem or "the VIP process is not responding"
            name = self.wanted.address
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
        """Drop the call and the problems, which no job is left to confirm or clear."""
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
            problems.append(f"{self.wanted} is also in use on another host (MAC address {self._also_at})")
        return problems
