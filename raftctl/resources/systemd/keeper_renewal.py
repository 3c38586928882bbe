"""Keeps the keeper's terms in step with the controller, as `failover/units/keeper_terms.py` decides."""

from __future__ import annotations

import os
from typing import Callable

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import DATABASE, Fault, PromiseChecked
from raftctl.failover.units import keeper_terms
from raftctl.failover.units.keeper_terms import LeasedUnits
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Post
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.systemd.guards import StartFlag
from raftctl.resources.systemd.keeper_file import LeaseFile
from raftctl.util.event_loop import Timer
from raftctl.util.fs import reason


class LeaseRenewal:
    """Runs on the event loop. `known_groups` returns `known` for `keeper_terms.renew`."""

    def __init__(
        self,
        context: NodeContext,
        lease: LeaseWatch,
        post: Post,
        flag: StartFlag,
        file: LeaseFile,
        known_groups: Callable[[], dict[str, tuple[str, ...]]],
    ) -> None:
        self._context = context
        self._lease = lease
        self._post = post
        self._flag = flag
        self._file = file
        self._known_groups = known_groups
        self._units: LeasedUnits | None = None
        self._timer = Timer()
        self._error = ""
        self._is_kept: bool | None = None  # as last posted for the current promise

    def follow(self, units: LeasedUnits) -> None:
        """Renew the terms for `units`, now and until the next call."""
        self._units = units
        self._timer.cancel()
        self._flag.is_leased = bool(units.names)
        # In this order, a stall between the readings can only make the lease look shorter than it is.
        now_ns = self._lease.now().boot
        lease_ns = self._lease.left_ns
        before = self._file.read()
        if before is None:
            self._report_promise(is_kept=False)
            return
        terms = keeper_terms.renew(before, now_ns, lease_ns, units, self._known_groups(), os.getpid())
        can_keep = bool(units.promise) and self._file.can_keep_promise(has_database=DATABASE in units.names)
        if not (can_keep or before.promise):
            terms = terms._replace(promise=None)
        self._attempt(lambda: self._file.update(before, terms))
        if terms.is_in_force:
            interval_ns = keeper_terms.renewal_interval_ns(terms, lease_ns)
            self._timer = self._context.loop.after(interval_ns, lambda: self.follow(units))
        # Under a promise, the keeper also acts beside a supervisor that is in time.
        if before.has_expired and not (before.promise and now_ns < before.stop_at_ns):
            self._context.log.warning("systemd has stopped the units, because raftctl did not do so in time")
        if before.has_expired:
            self._post(Fault(Cause(Reason.LEASE_EXPIRED)))
        self._report_promise(is_kept=can_keep and not self._error)

    def _report_promise(self, *, is_kept: bool) -> None:
        if not (self._units and self._units.promise):
            self._is_kept = None
        elif is_kept != self._is_kept:
            self._is_kept = is_kept
            self._post(PromiseChecked(is_kept))

    def close(self) -> None:
        """Let the keeper exit, unless units may be left for it to stop."""
        self._timer.cancel()
        if self._units is not None and not (self._units.names or self._units.hooks) and self._file.read():
            self._attempt(self._file.remove)

    def _attempt(self, change: Callable[[], None]) -> None:
        last_error = self._error
        self._error = ""
        try:
            change()
        except OSError as error:
            self._error = f"cannot update {self._file.path}: {reason(error)}"
            if self._error != last_error:
                self._context.log.warning("%s", self._error)
