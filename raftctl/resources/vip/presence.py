"""Checks that the kernel still has the VIPs that the driver has added. Changes nothing.

The driver learns from this that its process hangs, and `status` that an address is missing.

During a pause nothing renews an address, so one that another program removes stays away. NetworkManager does
that after a loss of carrier. This polls, because every renewal would cause an event.
"""

from __future__ import annotations

import contextlib
from collections.abc import Container
from typing import Callable

from raftctl import ipc
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.resources.context import NodeContext
from raftctl.resources.vip.netlink import RouteSocket
from raftctl.util.event_loop import Timer
from raftctl.util.fs import reason

_POLL_NS = 1_000_000_000


class PresenceWatch:
    """Sends `ipc.MissingVips`. Runs on the event loop, and queries the kernel in a thread."""

    def __init__(self, context: NodeContext, on_checked: Callable[[Container[str]], None]) -> None:
        """`on_checked` receives the addresses that each check has not found."""
        self._context = context
        self._on_checked = on_checked
        self._absent: set[str] = set()  # at the latest check
        self._missing: set[str] = set()  # at the latest two
        self._timer = Timer()
        self._is_checking = False
        context.reports.add(ipc.MissingVips, lambda: ipc.MissingVips(tuple(sorted(self._missing))))

    def wake(self) -> None:
        """Poll for as long as the driver has a VIP. Call this whenever the resources change."""
        if not (self._is_checking or self._timer.is_set):
            self._timer = self._context.loop.after(_POLL_NS, self._check)

    def close(self) -> None:
        self._timer.cancel()

    def _vips(self) -> tuple[ipc.VipStatus, ...]:
        report = self._context.reports.current(ipc.VipReport)
        return report.addresses if report else ()

    def _check(self) -> None:
        # A VIP that waits for its interface counts, because no `wake` follows when it is added.
        if self._absent or self._vips():
            self._is_checking = True
            self._context.loop.in_thread("addresses", _list_addresses, self._checked)

    def _checked(self, result: set[str] | OSError) -> None:
        self._is_checking = False
        if isinstance(result, OSError):
            self._context.log.warning("cannot list this host's IP addresses: %s", reason(result))
        else:
            self._update({vip.address for vip in self._vips() if vip.since} - result)
        self.wake()

    def _update(self, absent: set[str]) -> None:
        # A single check may catch an address just as the driver adds, restores or removes it.
        missing = absent & self._absent
        for address in sorted(missing - self._missing):
            problem = f"{address} has disappeared from its interface"
            self._context.log.error("VIP: %s", problem)
            self._context.reports.add_to_history(HistoryEvent.VIP_PROBLEM, problem)
        if missing != self._missing:
            self._context.reports.send_soon(ipc.MissingVips)
        self._absent = absent
        self._missing = missing
        self._on_checked(absent)


def _list_addresses() -> set[str] | OSError:
    try:
        with contextlib.closing(RouteSocket()) as kernel:
            return {found.placed.address for found in kernel.addresses()}
    except OSError as error:
        return error
