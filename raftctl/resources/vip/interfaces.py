"""Finds the network interface for each VIP, and watches whether it is usable (P6.8).

A host is unhealthy if that interface is missing, is down, has no carrier or has no address of its own, even
if the members communicate over another one. The check runs in a thread, because the kernel blocks address
queries while a network driver holds its lock, which is exactly when the supervisor has resources to stop.
"""

from __future__ import annotations

import ipaddress
import itertools
import socket
from typing import Callable

from raftctl.config.vips import VirtualAddress
from raftctl.failover.carrier import FLAPPING, STABLE_NS, FlapDetector, debounce_ns
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import HealthChanged
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Post
from raftctl.resources.vip.netlink import LinkState, RouteEvents, RouteSocket, family, is_running
from raftctl.util.event_loop import READ, Timer

_POLL_NS = 1_000_000_000
_RECOVERING = "the VIP interface recovered less than 3 s ago"
# The kernel responds within a millisecond, unless a driver is resetting its interface.
_REPLY_TIMEOUT_NS = 3_000_000_000
_DRIVER_HUNG = "a network driver is hung"


class NoInterfaceError(Exception):
    """A VIP cannot be assigned on this host. The message may outlast the problem in a failure record."""


def find_interface(kernel: RouteSocket, wanted: VirtualAddress) -> int:
    """Return the index of the interface for a VIP. Raises `NoInterfaceError` or `OSError`."""
    if wanted.device:
        try:
            return socket.if_nametoindex(wanted.device)
        except OSError:
            raise NoInterfaceError(f"{wanted.address}: this host has no interface {wanted.device}") from None
    index = kernel.interface_for(wanted.address)
    if index is None:
        raise NoInterfaceError(f"{wanted.address} is not in a local subnet")
    return index


def is_interface_up(kernel: RouteSocket, wanted: VirtualAddress) -> bool:
    """Return True if a VIP has an interface with a carrier. If not, `InterfaceWatch` reports a problem."""
    try:
        return is_running(socket.if_indextoname(find_interface(kernel, wanted)))
    except (NoInterfaceError, OSError):
        return False


def _find_neighbor(address: str, local: set[str]) -> str:
    """Return the address that shares the longest prefix with `address`, apart from the `local` ones."""
    ip = ipaddress.ip_address(address)
    nearby = (str(type(ip)(int(ip) ^ bits)) for bits in itertools.count())
    return next(each for each in nearby if each not in local)


class InterfaceWatch:
    """Watches the interface of one VIP. Runs on the event loop."""

    def __init__(
        self,
        context: NodeContext,
        wanted: VirtualAddress,
        is_leader: Callable[[], bool],
        post: Post,
        *,
        election_min_ns: int,
        may_block: bool = True,
    ) -> None:
        """`is_leader` returns True while this host holds the lease, and therefore the VIP.

        If `may_block`, the first result is posted at once, so that it is known before any election.
        """
        self._loop = context.loop
        self._log = context.log
        self._post = post
        self._wanted = wanted
        self._is_leader = is_leader
        self._problem: str | None = None  # why this host cannot hold the VIP
        self._debounce_ns = debounce_ns(election_min_ns)
        self._flaps = FlapDetector()
        self._index: int | None = None  # of the interface that was last found; only the check writes it
        self._depends_on_route = False  # likewise; the loss of a route triggers no event
        self._published = HealthChanged(f"interface {wanted.address}", None)
        self._was_usable = True
        self._since_ns = self._loop.now()
        # The timer for the next check or, during a check, for its timeout.
        self._timer = Timer()
        self._is_checking = self._is_queued = self._is_closed = False
        self._kernel = RouteSocket()
        self._events = RouteEvents()
        self._loop.watch(self._events, READ, self._read)
        if may_block:
            self._checked(self._find_problem(), is_first=True)
        else:
            self._check()

    def _read(self) -> None:
        events = self._events.read()
        for event in events:
            if isinstance(event, LinkState) and event.interface == self._index:
                self._flaps.observe(self._loop.now(), has_carrier=event.has_carrier)
        if events:
            self._check()

    def _check(self) -> None:
        """Check the interfaces now, or again after the check that is in progress."""
        self._is_queued = self._is_checking
        if self._is_checking:
            return
        self._timer.cancel()
        self._loop.in_thread("interfaces", self._find_problem, self._checked)
        self._is_checking = True
        self._timer = self._loop.after(_REPLY_TIMEOUT_NS, lambda: self._set_problem(_DRIVER_HUNG))

    def _checked(self, problem: str | None, *, is_first: bool = False) -> None:
        """Handle a check's result. Keep polling after a problem, because new routes trigger no events."""
        if self._is_closed:
            return
        self._is_checking = False
        now_ns = self._loop.now()
        if (problem is None) != self._was_usable:
            self._was_usable = problem is None
            self._since_ns = now_ns
        elapsed_ns = now_ns - self._since_ns
        if self._flaps.is_flapping(now_ns):
            self._set_problem(f"{self._wanted.address}: {FLAPPING}")
        elif not problem and self._problem and elapsed_ns < STABLE_NS and not self._is_leader():
            self._set_problem(_RECOVERING)
        elif not problem or self._problem or elapsed_ns >= self._debounce_ns or is_first:
            self._set_problem(problem)
        else:
            # The leader may have lost the same switch a moment earlier, and must not hand over to this host.
            self._publish(None, is_changing=True)
        self._timer.cancel()
        if self._is_queued:
            self._check()
        elif self._problem or (self._depends_on_route and not problem):
            self._timer = self._loop.after(_POLL_NS, self._check)
        elif problem:
            self._timer = self._loop.after(min(_POLL_NS, self._debounce_ns - elapsed_ns), self._check)

    def _set_problem(self, problem: str | None) -> None:
        before = self._problem or ""
        why = problem or ""
        if why != before:
            self._problem = problem
            self._log.warning("VIP: %s", why or "the interface has recovered")
        self._publish(Cause(Reason.INTERFACE_DOWN, self._wanted.address, why) if why else None)

    def _publish(self, problem: Cause | None, *, is_changing: bool = False) -> None:
        health = self._published._replace(problem=problem, is_changing=is_changing)
        if health != self._published:
            self._published = health
            self._post(health)

    def _find_problem(self) -> str | None:
        """Return why this host cannot hold the VIP, or None if it can."""
        wanted = self._wanted
        try:
            index = find_interface(self._kernel, wanted)
            self._index = index
            name = socket.if_indextoname(index)
            if not is_running(name):
                return f"{wanted.address}: {name} is down or has no carrier"
            if wanted.device is None and not self._has_own_address(index):
                return f"{wanted.address}: {name} has lost its own address"
        except NoInterfaceError as error:
            return str(error)
        except OSError:
            return f"{wanted.address}: its interface has disappeared"
        return None

    def _has_own_address(self, index: int) -> bool:
        """Return True if the interface has an address of the VIP's family that is not a VIP.

        `find_interface` cannot detect this: while a VIP is assigned, its interface always has a route.
        A link-local address counts only while the VIP's subnet is on-link, as with an advertised prefix.
        """
        address = self._wanted.address
        assigned = self._kernel.addresses()
        own = [
            ipaddress.ip_address(placed.address)
            for placed, _, is_vip in assigned
            if placed.interface == index
            and family(placed.address) == family(address)
            and not (is_vip or placed.address == address)
        ]
        self._depends_on_route = all(each.is_link_local for each in own)
        if own and self._depends_on_route:
            local = {each.placed.address for each in assigned}
            subnet = ipaddress.ip_interface((address, self._wanted.prefix)).network
            if subnet.num_addresses > 2:  # a router gets its subnet's anycast address too (RFC 4291, 2.6.1)
                local.add(str(subnet.network_address))
            return self._kernel.interface_for(_find_neighbor(address, local)) == index
        return bool(own)

    def withdraw(self) -> None:
        """Stop watching and clear any problem, because the VIP is no longer configured."""
        self.close()
        self._publish(None)

    def close(self) -> None:
        """Stop watching, because the supervisor is exiting."""
        self._is_closed = True
        self._timer.cancel()
        self._loop.forget(self._events)
        self._events.close()
        self._kernel.close()
