"""The process that holds the leader's VIPs, forked from the supervisor (P6).

A separate process is needed because a netlink request may block on a network driver, and the supervisor must
never block. The process reads the lease state, so it removes them when the lease expires even if the node
and the supervisor hang. failover/vip_timing.py decides what to do when.

The supervisor sends a job for each address: to hold it, to remove it, or to keep it for a pause, with a
practically unlimited lifetime. The process waits in one place only, never for a probe or for `ss`, and an
error concerns only its own job.

If the supervisor asks for a removal while the lease holds, the move is planned and the services have
stopped, so the process first resets the TCP connections that remain on the VIP.

At EOF on its socket the supervisor is gone, and the process waits `KILLED_WITHIN_S`, removes the VIPs and
exits. systemd kills it within that time, so clients are served while the next leader waits for `after-stop`.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import os
import select
import signal
import socket
import time
from collections.abc import Iterator, Sequence
from typing import Callable

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover.vip_timing import (
    LIFETIME_S,
    PAUSED_LIFETIME_S,
    RESET_LIMIT_NS,
    SEND_LIMIT_NS,
    VipActions,
    VipSchedule,
)
from raftctl.ipc import VipOutcome
from raftctl.resources.vip import connections
from raftctl.resources.vip.arp import Neighbors
from raftctl.resources.vip.interfaces import NoInterfaceError, find_interface, is_interface_up
from raftctl.resources.vip.netlink import (
    AddressOrder,
    AddressRemoved,
    AssignedAddress,
    EventsLost,
    InterfaceAddress,
    LinkState,
    RouteEvents,
    RouteSocket,
)
from raftctl.util import clock
from raftctl.util.event_loop import READ, Loop, Timer
from raftctl.util.fork import fork
from raftctl.util.listening import may_have_connections

# Unless it is busy, systemd kills a service's remaining processes within a few ms of the main one's death.
KILLED_WITHIN_S = 0.1
_REAPED_WITHIN_NS = 100_000_000
_REASONS = {
    errno.EPERM: "the service lacks CAP_NET_ADMIN or CAP_NET_RAW; raftctl apply grants both",
    errno.EACCES: "IPv6 is disabled on its interface; see sysctl net.ipv6.conf",
}


def start(left_ns: Callable[[], int]) -> tuple[int, socket.socket]:
    """Fork the process, and return its pid and its control socket. Raises `OSError`. Main thread.

    `left_ns` is called in the child, and returns the nanoseconds remaining on the lease.
    """

    def child_main(sock: socket.socket) -> int:
        # Otherwise the garbage collector could close an inherited file after its descriptor was reused.
        gc.freeze()
        os.closerange(3, sock.fileno())
        os.closerange(sock.fileno() + 1, max(map(int, os.listdir("/proc/self/fd"))) + 1)
        # An orphaned node sends SIGTERM, but this process learns of the supervisor's death from EOF.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        return _Renewal(sock, left_ns).run()

    return fork(child_main)


class VipProcess:
    """The supervisor's handle on the process. `on_message` receives its reports.

    `on_zombie` is called if the process has exited but `reap` does not say so, as under a debugger.
    """

    start = staticmethod(start)

    def __init__(
        self,
        loop: Loop,
        left_ns: Callable[[], int],
        on_message: Callable[[ipc.VipState], None],
        on_zombie: Callable[[], None],
    ) -> None:
        """Start the process. Raises `OSError`."""
        self._loop = loop
        self._on_message = on_message
        self._on_zombie = on_zombie
        self._zombie_timer = Timer()
        self._reader = ipc.MessageReader(ipc.FROM_VIP)
        self.pid, self._socket = self.start(left_ns)
        self._socket.setblocking(False)
        loop.watch(self._socket, READ, self._read)

    def _read(self) -> None:
        messages = ipc.receive_messages(self._socket, self._reader, [])
        if messages is None:
            self._loop.forget(self._socket)  # the process has exited; `reap` normally follows
            self._zombie_timer = self._loop.after(_REAPED_WITHIN_NS, self._on_zombie)
        for message in messages or ():
            self._on_message(message)

    def send(self, jobs: ipc.VipJobs) -> None:
        """Send the jobs without blocking. A process that does not read them is killed, and `reap` follows."""
        if not ipc.send_message(self._socket, jobs):
            self.kill()

    def kill(self) -> None:
        """Kill the process, which leaves the addresses as they are."""
        os.kill(self.pid, signal.SIGKILL)

    def reap(self) -> int | None:
        """Return the exit status (negative for a signal), or None while it runs. A stopped process is killed.

        Call `close` once the process has exited.
        """
        pid, status = os.waitpid(self.pid, os.WNOHANG | os.WUNTRACED)
        if pid and os.WIFSTOPPED(status):
            self.kill()
            return None
        return os.waitstatus_to_exitcode(status) if pid else None

    def close(self) -> None:
        """Close the socket. If the process still runs, it removes the addresses and exits by itself."""
        self._zombie_timer.cancel()
        self._loop.forget(self._socket)
        self._socket.close()


@contextlib.contextmanager
def _deadline() -> Iterator[None]:
    """Have SIGALRM kill this process if the `with` block takes longer than `SEND_LIMIT_NS`.

    A renewal creates the address if the kernel does not have it. So a renewal that is decided under the
    lease, but sent after a SIGSTOP, would bring the address back while the next leader has it. SIGALRM has
    its default action, so a process that was stopped for longer never runs its next instruction.
    """
    signal.setitimer(signal.ITIMER_REAL, SEND_LIMIT_NS / 1e9)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _reason(number: int | None) -> str:
    """Describe an errno, with a hint if there is one."""
    return _REASONS.get(number or 0) or os.strerror(number or 0).lower()


def _find_ours(assigned: Sequence[AssignedAddress], wanted: VirtualAddress) -> list[InterfaceAddress]:
    """Return where a VIP is on this host, whether added by this process or a previous one."""
    return [
        each.placed for each in assigned if each.placed.address == wanted.address and not each.is_permanent
    ]


def _is_leased(assigned: Sequence[AssignedAddress], wanted: VirtualAddress) -> bool:
    """Return True if this host has the address with a lifetime that raftctl does not use."""
    return bool(_find_ours([each for each in assigned if not each.is_vip], wanted))


class _Renewal:
    """Performs the actions of a `VipSchedule`, and reports the results."""

    def __init__(self, sock: socket.socket, left_ns: Callable[[], int]) -> None:
        self._socket = sock
        self._reader = ipc.MessageReader(ipc.TO_VIP)
        self._left_ns = left_ns
        self._schedule = VipSchedule()
        self._kernel = RouteSocket()
        self._neighbors = Neighbors()
        self._events = RouteEvents(additions=True)
        self._order: AddressOrder | None = None  # None if it must be reread
        self._resets: dict[int, list[int]] = {}  # the pid of an `ss` → its jobs
        self._new: set[int] = set()  # the jobs for addresses that a reload has added
        # By job number:
        self._wanted: dict[int, VirtualAddress] = {}
        self._placed: dict[int, InterfaceAddress] = {}  # once the interface is found
        self._links: dict[int, LinkState] = {}  # the last known state of that interface
        self._send_errors: dict[int, str] = {}  # why announcing or probing failed
        self._states: dict[int, ipc.VipState] = {}
        self._unsent: dict[int, ipc.VipState] = {}

    def run(self) -> int:
        """Work until the supervisor is gone, and return the exit status."""
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        while (messages := ipc.receive_messages(self._socket, self._reader, [])) is not None:
            for message in messages:
                new = self._schedule.assign({job.number: job.goal for job in message.jobs}, clock.now())
                self._schedule.skip_probes(
                    job.number for job in message.jobs if job.is_probed and job.number in new
                )
                added = [job.number for job in message.jobs if job.is_new and job.number in new]
                self._schedule.mark_new(added)
                self._new.update(added)
                self._wanted.update({job.number: job.vip for job in message.jobs if job.number in new})
            poller.poll(self._step() / 1e6)
        time.sleep(KILLED_WITHIN_S)
        self._remove(self._schedule.poll(clock.now(), 0))
        return 0

    def _step(self) -> int:
        """Do what is due, and return the nanoseconds until the next step."""
        # Read before the answers, so that a delay here does not count as time in which no host answered.
        now = clock.now()
        self._read_events()
        self._reap_resets()
        problems = self._read_answers(), self._read_order()
        with _deadline():
            actions = self._schedule.poll(now, self._left_ns())
            errors = self._renew(actions.renew)
        self._remove(actions)
        self._keep(actions.keep)
        for number, hardware_address in actions.in_use.items():
            self._refuse(number, f"another machine (MAC address {hardware_address})")
        self._announce([number for number in actions.announce if not errors[number]])
        self._probe(actions.probe)
        for number, error in errors.items():
            self._check(number, error, "; ".join(filter(None, problems)))
        self._start_reset([number for number in actions.reset if number in self._placed])
        for number in self._place(actions.place):
            self._schedule.on_placed(number, now)
        # What a hung supervisor does not accept is sent at a later step.
        self._unsent = {
            number: state
            for number, state in self._unsent.items()
            if not ipc.send_message(self._socket, state)
        }
        return 0 if actions.reset else max(0, actions.wait_ns - clock.now().since(now))

    def _read_events(self) -> None:
        """Announce a VIP again if it has disappeared, or its interface has a new carrier or MAC address."""
        numbers = {placed: number for number, placed in self._placed.items()}
        for event in self._events.read():
            if isinstance(event, EventsLost):
                self._order = None
                self._links.clear()
                self._schedule.announce_again(self._placed)
            elif isinstance(event, LinkState):
                self._follow_link(event)
            elif event.placed not in numbers:
                self._order = None
            elif isinstance(event, AddressRemoved):
                self._schedule.announce_again([numbers[event.placed]])

    def _follow_link(self, link: LinkState) -> None:
        for number, placed in self._placed.items():
            if placed.interface == link.interface and link != self._links.get(number):
                self._links[number] = link
                if link.has_carrier:
                    self._schedule.announce_again([number])

    def _read_answers(self) -> str:
        """Pass on the answers to probes. Return an error message, if any."""
        numbers = {placed.address: number for number, placed in self._placed.items()}
        self._neighbors.clear_errors()
        try:
            answers = self._neighbors.read_answers(numbers)
        except OSError as error:
            return f"cannot receive answers to probes: {_reason(error.errno)}"
        for address, hardware_address in answers.items():
            self._schedule.on_answer(numbers[address], hardware_address)
        return ""

    def _read_order(self) -> str:
        """Reread the order of the host's addresses if they have changed. Return an error message, if any."""
        try:
            self._order = self._order or self._kernel.order(self._placed.values())
        except OSError as error:
            return f"cannot list this host's IP addresses: {_reason(error.errno)}"
        return ""

    def _renew(self, numbers: Sequence[int]) -> dict[int, int]:
        """Add or renew VIPs, ordered after the host's own addresses. Return an errno or 0 for each job."""
        addresses = [self._placed[number] for number in numbers]
        numbered, misplaced = self._order or AddressOrder()
        if to_move := [each for each in misplaced if each in addresses]:
            self._kernel.remove(to_move)
            self._order = None
        return dict(zip(numbers, self._kernel.set(addresses, LIFETIME_S, numbered)))

    def _check(self, number: int, error: int, problem: str) -> None:
        """Report the result of a renewal."""
        if error:
            self._start_over(number, f"cannot add {self._wanted[number]}: {_reason(error)}")
            return
        self._new.discard(number)
        problem = problem or self._send_errors.get(number, "")
        self._report(ipc.VipState(number, VipOutcome.HELD, problem, self._schedule.also_at(number)))

    def _start_over(self, number: int, problem: str) -> None:
        del self._placed[number]
        self._schedule.on_failed(number, clock.now())
        self._report_not_held(number, problem)

    def _report_not_held(self, number: int, problem: str) -> None:
        if is_interface_up(self._kernel, self._wanted[number]):
            self._report(ipc.VipState(number, VipOutcome.NOT_HELD, problem))
        else:
            # The supervisor waits for the interface only as long as this report keeps coming.
            self._states.pop(number, None)
            self._report(ipc.VipState(number, VipOutcome.NO_INTERFACE, problem))

    def _place(self, numbers: Sequence[int]) -> list[int]:
        """Find the interfaces. Return the jobs that have one now, and report the others."""
        assigned: list[AssignedAddress] = []
        for number in numbers:
            wanted = self._wanted[number]
            try:
                assigned = assigned or self._kernel.addresses()
                if number in self._new and _is_leased(assigned, wanted):
                    self._schedule.on_in_use(number)
                    self._refuse(number, "this host (from DHCP or autoconfiguration)")
                else:
                    placed = self._prepare_interface(wanted, assigned)
                    self._links[number] = self._kernel.link(placed.interface)
                    self._placed[number] = placed
            except NoInterfaceError as error:
                self._report_not_held(number, str(error))
            except OSError as error:
                self._report_not_held(number, f"{wanted}: {_reason(error.errno)}")
        return [number for number in numbers if number in self._placed]

    def _prepare_interface(
        self, wanted: VirtualAddress, assigned: Sequence[AssignedAddress]
    ) -> InterfaceAddress:
        for found in assigned:
            if found.is_permanent and found.placed.address == wanted.address:
                interface = socket.if_indextoname(found.placed.interface)
                raise NoInterfaceError(
                    f"{found.placed.address} was added to {interface} by another program; "
                    "remove it from that program's configuration"
                )
        placed = InterfaceAddress(
            find_interface(self._kernel, wanted), wanted.address, wanted.prefix, wanted.label
        )
        if placed.is_in_network:
            # Otherwise removing the VIP may also remove the host's own address.
            self._kernel.promote_secondaries(placed.interface)
        # Remove a VIP kept from a pause whose interface or prefix has since been reconfigured, because it
        # would never expire. Nor can a renewal change its label.
        self._kernel.remove([each for each in _find_ours(assigned, wanted) if each != placed])
        self._order = None
        return placed

    def _announce(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._send_errors[number] = self._send(self._neighbors.announce, number, "announce")

    def _probe(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._send_errors[number] = self._send(self._neighbors.send_probe, number, "probe for")
        now = clock.now()
        for number in numbers:
            if self._send_errors[number] and not self._schedule.is_held(number):
                self._start_over(number, self._send_errors[number])
            else:
                self._schedule.on_probed(number, now)

    def _send(self, send: Callable[[str, str], None], number: int, verb: str) -> str:
        placed = self._placed[number]
        try:
            send(socket.if_indextoname(placed.interface), placed.address)
        except OSError as error:
            return f"cannot {verb} {placed.address}: {_reason(error.errno)}"
        return ""

    def _start_reset(self, numbers: list[int]) -> None:
        """In a planned move, tell the clients to reconnect. An idle one would otherwise wait forever.

        The kernel cannot send a reset from an address that has been removed. But while the address receives,
        a client that reconnects at once gets a new connection to this host, and hangs on that one instead.
        """
        if not numbers:
            return
        addresses = [self._placed[number] for number in numbers]
        try:
            for placed in addresses:
                self._kernel.stop_receiving(placed)
            if not may_have_connections(each.address for each in addresses):
                self._schedule.on_reset(numbers, clock.now())
                return
            pid = connections.start_reset([each.address for each in addresses], RESET_LIMIT_NS)
        except OSError as error:
            # This is a courtesy to clients, and its failure must not delay the removal.
            self._schedule.on_reset(numbers, clock.now())
            for number in numbers:
                problem = f"cannot reset the connections to {self._wanted[number]}: {_reason(error.errno)}"
                self._report(ipc.VipState(number, VipOutcome.HELD, problem))
        else:
            self._resets[pid] = numbers

    def _reap_resets(self) -> None:
        for pid, numbers in list(self._resets.items()):
            has_exited, status = os.waitpid(pid, os.WNOHANG)
            if has_exited:
                del self._resets[pid]
                if os.waitstatus_to_exitcode(status) != -signal.SIGALRM:
                    self._schedule.on_reset(numbers, clock.now())

    def _remove(self, actions: VipActions) -> None:
        """Remove VIPs, even if a previous process added them."""
        assigned: list[AssignedAddress] = []
        for number in actions.remove:
            wanted = self._wanted[number]
            try:
                assigned = assigned or self._kernel.addresses()
                removable = [each for each in assigned if each.is_vip or number not in self._new]
                error = max(self._kernel.remove(_find_ours(removable, wanted)), default=0)
            except OSError as failure:
                error = failure.errno or errno.ETIMEDOUT
            if error:
                self._end(number, VipOutcome.FAILED, f"cannot remove {wanted}: {_reason(error)}")
            elif number in actions.not_reset:
                problem = (
                    f"timed out resetting the connections to {wanted}; idle clients may need to reconnect"
                )
                self._end(number, VipOutcome.REMOVED, problem)
            else:
                self._end(number, VipOutcome.REMOVED)
        for pid, numbers in self._resets.items():
            if self._wanted.keys().isdisjoint(numbers):
                os.kill(pid, signal.SIGKILL)  # the addresses may come back, with new connections

    def _keep(self, numbers: Sequence[int]) -> None:
        self._place([number for number in numbers if number not in self._placed])
        for number in numbers:
            placed = self._placed.get(number)
            if placed and (error := self._kernel.set([placed], PAUSED_LIFETIME_S)[0]):
                self._end(number, VipOutcome.FAILED, f"cannot keep {placed.address}: {_reason(error)}")
            else:
                self._end(number, VipOutcome.KEPT)

    def _refuse(self, number: int, owner: str) -> None:
        address = self._wanted[number].address
        problem = f"{address} is in use by {owner}, and the next takeover would take it anyway"
        self._end(number, VipOutcome.IN_USE, problem)

    def _report(self, state: ipc.VipState) -> None:
        if state != self._states.get(state.number):
            self._states[state.number] = self._unsent[state.number] = state

    def _end(self, number: int, outcome: VipOutcome, problem: str = "") -> None:
        self._unsent[number] = ipc.VipState(number, outcome, problem)
        self._new.discard(number)
        for table in self._wanted, self._placed, self._links, self._send_errors, self._states:
            table.pop(number, None)
