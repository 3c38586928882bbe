"""The process that holds one of the leader's VIPs, forked from the supervisor (P6).

A separate process is needed because a netlink request may block on a network driver, and the supervisor must
never block. The process reads the lease state, so it removes the VIP when the lease expires even if the node
and the supervisor hang. failover/vip_timing.py decides what to do when.

The process exits at EOF on its socket, which means that the supervisor has closed it or died. Exit status 0
means that the VIP has been removed. After any other exit it may remain for a while, so the supervisor starts
a new process, which removes it if the lease has expired. For a pause, the supervisor instructs the process to
keep the VIP: it gives it a practically unlimited lifetime and exits with status `KEPT`.

If the supervisor asks for the removal while the lease holds, the move is planned and the services have
stopped, so the process first resets the TCP connections that remain on the VIP.

If the supervisor has died, the process waits `KILLED_WITHIN_S` before removing the VIP. systemd kills it
within that time, so the VIP stays and clients are served while the next leader waits for `after-stop`.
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
from collections.abc import Iterator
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
    reset_timeout_ns,
)
from raftctl.resources.vip import connections
from raftctl.resources.vip.arp import Neighbors
from raftctl.resources.vip.interfaces import NoInterfaceError, find_interface
from raftctl.resources.vip.netlink import (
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


def start(wanted: VirtualAddress, left_ns: Callable[[], int]) -> tuple[int, socket.socket]:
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
        wanted: VirtualAddress,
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
        """Tell the process to remove the address and exit; kill it after `_EXIT_TIMEOUT_NS`. Idempotent."""
        if not self._kill_timer.is_set:
            self._socket.shutdown(socket.SHUT_WR)
            self._kill_timer = self._loop.after(_EXIT_TIMEOUT_NS, self._kill)

    def keep(self) -> None:
        """Tell the process to leave the address in place and exit with status `KEPT`."""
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
        """Close the socket. If the process still runs, it removes the address and exits by itself."""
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


class _Renewal:
    """Adds the address, renews it while the lease is held, and removes it."""

    def __init__(self, sock: socket.socket, wanted: VirtualAddress, left_ns: Callable[[], int]) -> None:
        self._socket = sock
        self._wanted = wanted
        self._left_ns = left_ns
        self._kernel = RouteSocket()
        self._neighbors = Neighbors()
        self._events = RouteEvents(additions=True)
        self._placed: InterfaceAddress | None = None  # None until the interface is found
        self._order: AddressOrder | None = None  # None if it must be reread
        self._without_carrier: dict[int, None] = {}  # an ordered set of interface indexes
        self._also_at: str | None = None
        self._announce_error = ""  # why announcing or probing failed
        self._last_report: ipc.VipState | None = None
        self._is_keeping = False
        self._planned_left_ns: Callable[[], int] = lambda: 0  # the lease, once a removal has been requested

    def run(self) -> int:
        """Return the exit status: 0 if the address was removed, `KEPT` if it was kept, otherwise 1."""
        schedule = VipSchedule()
        while not self._is_keeping:
            needs_announce, problem = self._prepare()
            if self._is_keeping:
                break
            problem = problem or self._read_order()
            with _deadline():
                actions = schedule.poll(clock.now(), self._left_ns(), needs_announce=needs_announce)
                error = self._renew() if actions.renew else 0
            if actions.remove:
                self._reset_connections()
                return self._remove()
            if actions.renew:
                problem = problem or self._check(error)
                if self._placed and not problem and actions.announce:
                    self._announce_error = self._announce(self._placed)
                self._report(problem or self._announce_error)
            self._wait(actions.wait_ns / 1e9)
        has_failed = self._placed and any(self._kernel.set([self._placed], PAUSED_LIFETIME_S))
        return _NOT_REMOVED if has_failed else KEPT

    def _read_order(self) -> str:
        """Reread the order of the host's addresses if they have changed. Return an error message, if any."""
        try:
            self._order = self._order or self._kernel.order(self._placed)
        except OSError as error:
            return f"cannot list this host's IP addresses: {_reason(error.errno)}"
        return ""

    def _renew(self) -> int:
        """Add or renew the VIP, ordered after the host's own addresses. Return an errno, or 0."""
        if self._placed is None:
            return 0
        numbered, misplaced = self._order or AddressOrder()
        if misplaced:
            self._kernel.remove(misplaced)
            self._order = None
        return self._kernel.set([self._placed], LIFETIME_S, numbered)[0]

    def _wait(self, timeout_s: float) -> None:
        """Sleep for `timeout_s`. Stop using the lease if the supervisor writes, closes its end or dies."""
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        for _, event in poller.poll(1000 * timeout_s):
            with contextlib.suppress(ConnectionResetError):
                self._is_keeping = self._socket.recv(1) == _KEEP
            if event & select.POLLHUP:  # closed in both directions: the supervisor is gone
                time.sleep(KILLED_WITHIN_S)
            else:
                self._planned_left_ns = self._left_ns
            self._left_ns = lambda: 0

    def _prepare(self) -> tuple[bool, str]:
        """Find the interface if necessary. Return whether to announce again, and any error message."""
        needs_announce = self._needs_announce()
        if self._placed or not self._left_ns():
            return needs_announce, ""
        self._neighbors.close()  # an interface may have been replaced under the same name
        try:
            placed = self._resolve_interface()
            if placed.is_in_network:
                # Otherwise removing the VIP may also remove the host's own address.
                self._kernel.promote_secondaries(placed.interface)
            self._wait_for_previous_owner(placed)
        except NoInterfaceError as error:
            return False, str(error)
        except OSError as error:
            return False, f"{self._wanted.address}: {_reason(error.errno)}"
        # Remove a VIP kept from a pause whose interface or prefix has since been reconfigured, because it
        # would never expire. Nor can a renewal change its label.
        self._kernel.remove([each for each in self._find_ours() if each != placed])
        self._placed = placed
        self._order = None
        # Record an interface that already lacks a carrier, because no event will report that.
        if not is_running(socket.if_indextoname(placed.interface)):
            self._without_carrier[placed.interface] = None
        return True, ""

    def _needs_announce(self) -> bool:
        """Read netlink events. Return True if the VIP has disappeared or a carrier has come back."""
        needs_announce = False
        for event in self._events.read():
            if isinstance(event, EventsLost) or (
                not isinstance(event, CarrierChanged) and event.placed != self._placed
            ):
                self._order = None
            if isinstance(event, EventsLost) or (
                isinstance(event, AddressRemoved) and event.placed == self._placed
            ):
                needs_announce = True
            elif isinstance(event, CarrierChanged) and not event.has_carrier:
                self._without_carrier[event.interface] = None
            elif isinstance(event, CarrierChanged) and event.interface in self._without_carrier:
                del self._without_carrier[event.interface]
                needs_announce = True
        return needs_announce

    def _resolve_interface(self) -> InterfaceAddress:
        wanted = self._wanted
        for found in self._kernel.addresses():
            if found.is_permanent and found.placed.address == wanted.address:
                interface = socket.if_indextoname(found.placed.interface)
                raise NoInterfaceError(
                    f"{found.placed.address} was added to {interface} by another program; "
                    "remove it from that program's configuration"
                )
        return InterfaceAddress(
            find_interface(self._kernel, wanted), wanted.address, wanted.prefix, wanted.label
        )

    def _probe(self, placed: InterfaceAddress) -> str | None:
        """Return the hardware address of another host that has the VIP, if any. Raises `OSError`."""
        interface = socket.if_indextoname(placed.interface)
        return self._neighbors.probe({placed.address: interface}, _REPLY_TIMEOUT_S).get(placed.address)

    def _wait_for_previous_owner(self, placed: InterfaceAddress) -> None:
        """Wait while another host answers for the VIP, as the previous leader's kernel may expire it late.

        A host that still answers after `PROBE_TIMEOUT_NS` is not a former leader; take the VIP anyway.
        """
        until = clock.now().plus(PROBE_TIMEOUT_NS)
        while True:
            self._also_at = self._probe(placed)
            if not self._also_at or clock.now().reached(until) or not self._left_ns():
                return
            self._wait(_REPLY_TIMEOUT_S)

    def _check(self, error: int) -> str:
        """Describe the kernel's error, if any. After an error the interface is looked up again."""
        if not error:
            return ""
        self._placed = None
        return f"cannot add {self._wanted.address}: {_reason(error)}"

    def _announce(self, placed: InterfaceAddress) -> str:
        """Announce the address, and probe for other holders; return any error."""
        try:
            interface = socket.if_indextoname(placed.interface)
            for _ in range(ANNOUNCEMENTS):
                self._neighbors.announce(interface, placed.address)
            self._also_at = self._probe(placed)
        except OSError as error:
            return f"cannot announce {placed.address}: {_reason(error.errno)}"
        return ""

    def _report(self, problem: str) -> None:
        """Send the state of the address to the supervisor, if it has changed."""
        report = ipc.VipState(self._placed is not None, problem, self._also_at)
        # If the supervisor has just exited, the send fails, and `_wait` sees the closed socket.
        if report != self._last_report and ipc.send_message(self._socket, report):
            self._last_report = report

    def _reset_connections(self) -> None:
        """In a planned move, tell the clients to reconnect. An idle one would otherwise wait forever.

        The kernel cannot send a reset from an address that has been removed. But while the address receives,
        a client that reconnects at once gets a new connection to this host, and hangs on that one instead.
        """
        if not (self._placed and self._planned_left_ns()):
            return
        # This is a courtesy to clients, and its failure must not delay the removal.
        with contextlib.suppress(OSError):
            self._kernel.stop_receiving(self._placed)
            if timeout_ns := reset_timeout_ns(self._planned_left_ns()):
                connections.reset(self._placed.address, timeout_ns)

    def _remove(self) -> int:
        """Remove the VIP, even if a previous process added it. Return the exit status."""
        return _NOT_REMOVED if any(self._kernel.remove(self._find_ours())) else 0

    def _find_ours(self) -> list[InterfaceAddress]:
        """Return where the VIP is on this host, whether added by this process or a previous one."""
        return [
            found.placed
            for found in self._kernel.addresses()
            if found.placed.address == self._wanted.address and not found.is_permanent
        ]
