"""The process that holds the leader's VIPs, forked from the supervisor (P6).

A separate process is needed because a netlink request may block on a network driver, and the supervisor must
never block. The process reads the lease state, so it removes the VIPs when the lease expires even if the node
and the supervisor hang. failover/vip_timing.py decides what to do when.

The process exits at EOF on its socket, which means that the supervisor has closed it or died. Exit status 0
means that the VIPs have been removed. After any other exit they may remain for a while, so the supervisor
starts a new process, which removes them if the lease has expired. For a pause, the supervisor instructs the
process to keep the VIPs: it gives them a practically unlimited lifetime and exits with status `KEPT`.

If the supervisor has died, the process waits `KILLED_WITHIN_S` before removing the VIPs. systemd kills it
within that time, so the VIPs stay and clients are served while the next leader waits for `after-stop`.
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
    ANNOUNCEMENTS,
    LIFETIME_S,
    PAUSED_LIFETIME_S,
    PROBE_TIMEOUT_NS,
    SEND_LIMIT_NS,
    VipSchedule,
)
from raftctl.resources.arp import Neighbors
from raftctl.resources.interfaces import NoInterfaceError, find_interface
from raftctl.resources.netlink import (
    AddressOrder,
    AddressRemoved,
    CarrierChanged,
    EventsLost,
    InterfaceAddress,
    RouteEvents,
    RouteSocket,
    is_running,
)
from raftctl.util import clock
from raftctl.util.event_loop import READ, Loop, Timer
from raftctl.util.fork import fork

# How long another host may take to answer a probe.
_REPLY_TIMEOUT_S = 0.03
_NOT_REMOVED = 1
KEPT = 2
_KEEP = b"k"
# The process is killed if it has not exited this long after `terminate`.
_EXIT_TIMEOUT_NS = 2_000_000_000
# Unless it is busy, systemd kills a service's remaining processes within a few ms of the main one's death.
KILLED_WITHIN_S = 0.1
_REASONS = {
    errno.EPERM: "the service lacks CAP_NET_ADMIN or CAP_NET_RAW; raftctl apply grants both",
    errno.EACCES: "IPv6 is disabled on its interface; see sysctl net.ipv6.conf",
}


def start(wanted: Sequence[VirtualAddress], left_ns: Callable[[], int]) -> tuple[int, socket.socket]:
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
        return _Renewal(sock, wanted, left_ns).run()

    return fork(child_main)


class VipProcess:
    """The supervisor's handle on the process. `on_message` receives its reports."""

    start = staticmethod(start)

    def __init__(
        self,
        loop: Loop,
        wanted: Sequence[VirtualAddress],
        left_ns: Callable[[], int],
        on_message: Callable[[ipc.VipState], None],
    ) -> None:
        """Start the process. Raises `OSError`."""
        self._loop = loop
        self._on_message = on_message
        self._kill_timer = Timer()
        self.is_keeping = False
        self._reader = ipc.MessageReader(ipc.FROM_VIP)
        self.pid, self._socket = self.start(wanted, left_ns)
        self._socket.setblocking(False)
        loop.watch(self._socket, READ, self._read)

    def _read(self) -> None:
        messages = ipc.receive_messages(self._socket, self._reader, [])
        if messages is None:
            self._loop.forget(self._socket)  # the process has exited; `reap` follows
        for message in messages or ():
            self._on_message(message)

    def terminate(self) -> None:
        """Tell the process to remove the addresses and exit; kill it after `_EXIT_TIMEOUT_NS`. Idempotent."""
        if not self._kill_timer.is_set:
            self._socket.shutdown(socket.SHUT_WR)
            self._kill_timer = self._loop.after(_EXIT_TIMEOUT_NS, self._kill)

    def keep(self) -> None:
        """Tell the process to leave the addresses in place and exit with status `KEPT`."""
        self.is_keeping = True
        # Either the process has exited and `reap` follows, or it is hung and its socket is full.
        with contextlib.suppress(BrokenPipeError, ConnectionResetError, BlockingIOError):
            ipc.send_nowait(self._socket, _KEEP)

    def _kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)

    def reap(self) -> int | None:
        """Return the exit status (negative for a signal), or None while it runs. A stopped process is killed.

        Call `close` once the process has exited.
        """
        pid, status = os.waitpid(self.pid, os.WNOHANG | os.WUNTRACED)
        if pid and os.WIFSTOPPED(status):
            self._kill()
            return None
        return os.waitstatus_to_exitcode(status) if pid else None

    def close(self) -> None:
        """Close the socket. If the process still runs, it removes the addresses and exits by itself."""
        self._kill_timer.cancel()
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


def _interface_names(placed: Sequence[InterfaceAddress]) -> dict[str, str]:
    """Map each address to the name of its interface. Raises `OSError`."""
    return {each.address: socket.if_indextoname(each.interface) for each in placed}


class _Renewal:
    """Adds the addresses, renews them while the lease is held, and removes them."""

    def __init__(
        self, sock: socket.socket, wanted: Sequence[VirtualAddress], left_ns: Callable[[], int]
    ) -> None:
        self._socket = sock
        self._wanted = wanted
        self._left_ns = left_ns
        self._kernel = RouteSocket()
        self._neighbors = Neighbors()
        self._events = RouteEvents(additions=True)
        self._placed: tuple[InterfaceAddress, ...] = ()  # empty until the interfaces are found
        self._order: AddressOrder | None = None  # None if it must be reread
        self._without_carrier: dict[int, None] = {}  # an ordered set of interface indexes
        self._conflicts: dict[str, str] = {}
        self._announce_error = ""  # why announcing or probing failed
        self._last_report: ipc.VipState | None = None
        self._is_keeping = False

    def run(self) -> int:
        """Return the exit status: 0 if the addresses were removed, `KEPT` if they were kept, otherwise 1."""
        schedule = VipSchedule()
        while not self._is_keeping:
            needs_announce, problem = self._prepare()
            if self._is_keeping:
                break
            problem = problem or self._read_order()
            with _deadline():
                actions = schedule.poll(clock.now(), self._left_ns(), needs_announce=needs_announce)
                errors = self._renew() if actions.renew else []
            if actions.remove:
                return self._remove()
            if actions.renew:
                problem = problem or self._first_error(errors)
                if not problem and (actions.announce or actions.probe):
                    self._announce_error = self._announce(ANNOUNCEMENTS if actions.announce else 0)
                self._report(problem or self._announce_error)
            self._wait(actions.wait_ns / 1e9)
        return _NOT_REMOVED if any(self._kernel.set(self._placed, PAUSED_LIFETIME_S)) else KEPT

    def _read_order(self) -> str:
        """Reread the order of the host's addresses if they have changed. Return an error message, if any."""
        try:
            self._order = self._order or self._kernel.order(self._placed)
        except OSError as error:
            return f"cannot list this host's IP addresses: {_reason(error.errno)}"
        return ""

    def _renew(self) -> list[int]:
        """Add or renew the VIPs, ordered after the host's own addresses. Return an errno for each."""
        numbered, misplaced = self._order or AddressOrder()
        if misplaced:
            self._kernel.remove(misplaced)
            self._order = None
        return self._kernel.set(self._placed, LIFETIME_S, numbered)

    def _wait(self, timeout_s: float) -> None:
        """Sleep for `timeout_s`. Stop using the lease if the supervisor writes, closes its end or dies."""
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        for _, event in poller.poll(1000 * timeout_s):
            with contextlib.suppress(ConnectionResetError):
                self._is_keeping = self._socket.recv(1) == _KEEP
            if event & select.POLLHUP:  # closed in both directions: the supervisor is gone
                time.sleep(KILLED_WITHIN_S)
            self._left_ns = lambda: 0

    def _prepare(self) -> tuple[bool, str]:
        """Find the interfaces if necessary. Return whether to announce again, and any error message."""
        needs_announce = self._needs_announce()
        if self._placed or not self._left_ns():
            return needs_announce, ""
        self._neighbors.close()  # an interface may have been replaced under the same name
        try:
            placed = self._resolve_interfaces()
            for interface in {each.interface: None for each in placed if each.is_in_network}:
                # Otherwise removing the VIP may also remove the host's own address.
                self._kernel.promote_secondaries(interface)
            self._wait_for_previous_owner(placed)
        except NoInterfaceError as error:
            return False, str(error)
        except OSError as error:
            return False, f"{', '.join(self._names)}: {_reason(error.errno)}"
        # Remove VIPs kept from a pause whose interface or prefix has since been reconfigured, because they
        # would never expire.
        self._kernel.remove([each for each in self._find_ours() if each not in placed])
        self._placed = placed
        self._order = None
        # Record the interfaces that already lack a carrier, because no event will report that.
        self._without_carrier.update(
            (each.interface, None) for each in placed if not is_running(socket.if_indextoname(each.interface))
        )
        return True, ""

    def _needs_announce(self) -> bool:
        """Read netlink events. Return True if a VIP has disappeared or a carrier has come back."""
        needs_announce = False
        for event in self._events.read():
            if isinstance(event, EventsLost) or (
                not isinstance(event, CarrierChanged) and event.placed not in self._placed
            ):
                self._order = None
            if isinstance(event, EventsLost) or (
                isinstance(event, AddressRemoved) and event.placed in self._placed
            ):
                needs_announce = True
            elif isinstance(event, CarrierChanged) and not event.has_carrier:
                self._without_carrier[event.interface] = None
            elif isinstance(event, CarrierChanged) and event.interface in self._without_carrier:
                del self._without_carrier[event.interface]
                needs_announce = True
        return needs_announce

    def _resolve_interfaces(self) -> tuple[InterfaceAddress, ...]:
        for found in self._kernel.addresses():
            if found.is_permanent and found.placed.address in self._names:
                interface = socket.if_indextoname(found.placed.interface)
                raise NoInterfaceError(
                    f"{found.placed.address} was added to {interface} by another program; "
                    "remove it from that program's configuration"
                )
        return tuple(
            InterfaceAddress(find_interface(self._kernel, each), each.address, each.prefix)
            for each in self._wanted
        )

    @property
    def _names(self) -> list[str]:
        return [each.address for each in self._wanted]

    def _wait_for_previous_owner(self, placed: Sequence[InterfaceAddress]) -> None:
        """Wait while another host answers for a VIP, as the previous leader's kernel may expire it late.

        A host that still answers after `PROBE_TIMEOUT_NS` is not a former leader; take the VIPs anyway.
        """
        until = clock.now().plus(PROBE_TIMEOUT_NS)
        while True:
            self._conflicts = self._neighbors.probe(_interface_names(placed), _REPLY_TIMEOUT_S)
            if not self._conflicts or clock.now().reached(until) or not self._left_ns():
                return
            self._wait(_REPLY_TIMEOUT_S)

    def _first_error(self, errors: Sequence[int]) -> str:
        """Describe the kernel's first error, if any. After an error the interfaces are looked up again."""
        for placed, error in zip(self._placed, errors):
            if error:
                self._placed = ()
                return f"cannot add {placed.address}: {_reason(error)}"
        return ""

    def _announce(self, announcements: int) -> str:
        """Announce each address `announcements` times, and probe for other holders; return any error."""
        try:
            interfaces = _interface_names(self._placed)
            for address, interface in list(interfaces.items()) * announcements:
                self._neighbors.announce(interface, address)
            previous = self._conflicts
            self._conflicts = self._neighbors.probe(interfaces, _REPLY_TIMEOUT_S)
            # Neighbors may have cached the other host's MAC address, so announce again.
            for address in set(previous).difference(self._conflicts):
                self._neighbors.announce(interfaces[address], address)
        except OSError as error:
            return f"cannot announce {', '.join(self._names)}: {_reason(error.errno)}"
        return ""

    def _report(self, problem: str) -> None:
        """Send the state of the addresses to the supervisor, if it has changed."""
        report = ipc.VipState(bool(self._placed), problem, self._conflicts)
        # If the supervisor has just exited, the send fails, and `_wait` sees the closed socket.
        if report != self._last_report and ipc.send_message(self._socket, report):
            self._last_report = report

    def _remove(self) -> int:
        """Remove the VIPs, including any added by a previous process. Return the exit status."""
        return _NOT_REMOVED if any(self._kernel.remove(self._find_ours())) else 0

    def _find_ours(self) -> list[InterfaceAddress]:
        """Return the VIPs that are on this host, whether added by this process or a previous one."""
        return [
            found.placed
            for found in self._kernel.addresses()
            if found.placed.address in self._names and not found.is_permanent
        ]
