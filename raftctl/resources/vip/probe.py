"""Probes for the VIPs before a takeover, so that a new leader need not wait for what is already gone (P6.8).

cluster/leadership/takeover.py decides when to probe and what the result means. Only one result is reported to
it: that all probes were sent and none was answered. In every other case its wait simply continues.

A host with frozen units probes too, to learn of a successor that it cannot hear (P6.4).
"""

from __future__ import annotations

import contextlib
import functools
import socket
from collections.abc import Sequence
from typing import Callable

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover.model import ClusterView, Report
from raftctl.failover.vip_timing import TAKEOVER_PROBES, TAKEOVER_PROBES_NS
from raftctl.resources.context import NodeContext
from raftctl.resources.vip.arp import Neighbors
from raftctl.resources.vip.interfaces import NoInterfaceError, find_interface
from raftctl.resources.vip.netlink import RouteSocket, is_running, uses_arp
from raftctl.util.event_loop import Loop, Timer
from raftctl.util.fs import reason
from raftctl.util.quantities import SECOND

_CANNOT_PROBE = "cannot probe"

ProbeVips = Callable[[Loop, Sequence[VirtualAddress], Callable[[str], None]], None]


def probe_vips(loop: Loop, vips: Sequence[VirtualAddress], on_done: Callable[[str], None]) -> None:
    """Run `why_maybe_in_use` in a thread, then pass its result to `on_done` on the loop."""
    loop.in_thread("VIP probe", lambda: why_maybe_in_use(vips), on_done)


def why_maybe_in_use(vips: Sequence[VirtualAddress]) -> str:
    """Probe for `vips`. Return why another host may have one of them, or "" if none answered. Blocks."""
    try:
        with contextlib.closing(RouteSocket()) as kernel, contextlib.closing(Neighbors()) as neighbors:
            wanted = {vip.address: socket.if_indextoname(find_interface(kernel, vip)) for vip in vips}
            for interface in wanted.values():
                if not (is_running(interface) and uses_arp(interface) and neighbors.is_ethernet(interface)):
                    return f"{_CANNOT_PROBE} on {interface}, which has no carrier or does not use ARP"
            found = neighbors.probe(wanted, TAKEOVER_PROBES_NS / 1e9, TAKEOVER_PROBES)
    except NoInterfaceError as error:
        return f"{_CANNOT_PROBE}: {error}"
    except OSError as error:
        return f"{_CANNOT_PROBE}: {reason(error)}"
    return ", ".join(f"{mac} answers for {address}" for address, mac in found.items())


class TakeoverProbe:
    """Probes once for each takeover that the node asks about. Runs on the event loop."""

    def __init__(
        self,
        context: NodeContext,
        probe: ProbeVips,
        on_unanswered: Callable[[Sequence[VirtualAddress]], None],
    ) -> None:
        self._context = context
        self._probe = probe
        self._on_unanswered = on_unanswered
        self._asked: ipc.VipsUnanswered | None = None
        self._result: ipc.VipsUnanswered | None = None
        context.reports.add(ipc.VipsUnanswered, lambda: self._result if self._result == self._asked else None)

    def follow(self, view: ClusterView, vips: Sequence[VirtualAddress]) -> None:
        """Start probing for `vips` if `view` has a new request. A host without VIPs can find out nothing."""
        previous = self._asked
        self._asked = ipc.VipsUnanswered(view.term, view.probe) if view.probe and vips else None
        if self._asked and self._asked != previous:
            self._probe(self._context.loop, vips, functools.partial(self._finished, self._asked, vips))

    def _finished(self, asked: ipc.VipsUnanswered, vips: Sequence[VirtualAddress], objection: str) -> None:
        if objection:
            self._context.log.info(
                "VIP: %s; waiting for the previous leader's addresses to expire", objection
            )
            return
        self._context.log.info("VIP: no other host answers probes")
        self._on_unanswered(vips)
        self._result = asked
        self._context.reports.send(ipc.VipsUnanswered)


class SuccessorProbe:
    """Probes every second while units are frozen, and calls `on_answer`. Runs on the event loop."""

    def __init__(self, context: NodeContext, probe: ProbeVips, on_answer: Callable[[], None]) -> None:
        self._context = context
        self._probe = probe
        self._on_answer = on_answer
        self._timer = Timer()
        self._is_wanted = self._is_probing = False

    def follow(self, report: Report) -> None:
        self._is_wanted = bool(report.frozen and self._context.config.virtual_addresses)
        self._schedule()

    def close(self) -> None:
        self._is_wanted = False
        self._timer.cancel()

    def _schedule(self) -> None:
        if not self._is_wanted:
            self._timer.cancel()
        elif not (self._is_probing or self._timer.is_set):
            self._timer = self._context.loop.after(SECOND, self._start)

    def _start(self) -> None:
        self._is_probing = True
        self._probe(self._context.loop, self._context.config.virtual_addresses, self._finished)

    def _finished(self, objection: str) -> None:
        self._is_probing = False
        if self._is_wanted and objection and not objection.startswith(_CANNOT_PROBE):
            self._context.log.warning("VIP: %s, so another host has taken over", objection)
            self._on_answer()
        self._schedule()
