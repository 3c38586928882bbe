"""The virtual addresses of one node: when this host takes them, and when it gives them up (P6).

The addresses are set first and removed last. They are set when the node is LEADER and its takeover record is
open; only then do hooks and `lead` commands begin. In an orderly end they are removed after `follower` and
the commands have ended, so that the application itself disconnects its clients; the node keeps its lease
until then. When the lease is over they are removed at once.

Another process sets, renews and removes them (guardian/address_process.py). Only its exit status 0 proves
that they are off this host. After any other exit a new process is started, which renews or removes them.

While the cluster is paused there is no such process. The last one has given the addresses a practically
endless lifetime; after the pause a new one renews them under the lease, or removes them.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Callable

from raftctl import ipc
from raftctl.base.files import reason
from raftctl.config.keys import NodeConfig
from raftctl.config.virtual_addresses import VirtualAddress
from raftctl.guardian import address_process
from raftctl.guardian.address_process import END_NS, AddressProcess
from raftctl.guardian.application_end import COMING, HERE, KEPT, OFF, RETURNING, OutgoingWork
from raftctl.guardian.event_loop import Timer
from raftctl.guardian.hook_process import NO_NOTE, exit_text
from raftctl.guardian.lease_watch import LeaseWatch
from raftctl.guardian.node_reports import NodeContext
from raftctl.hook_rules.virtual_address_timing import in_words

_NAME = "addresses"
# The delay before the process is restarted, as the cause of its death may persist.
_AGAIN_NS = 100_000_000
# A host that can't set its addresses for this long counts as one whose `leader` hook has failed.
_PATIENCE_NS = 3_000_000_000


class HeldAddresses:
    """The virtual addresses of one node, across its restarts. For the guardian's thread.

    `on_off` is called each time the addresses have been removed from this host.
    """

    process_type = AddressProcess

    def __init__(self, context: NodeContext, node: NodeConfig, lease: LeaseWatch, work: OutgoingWork,
                 on_off: Callable[[], None]) -> None:
        self._loop, self._log, self._groups = context.loop, context.log, context.groups
        self._reports = context.reports
        self._wanted, self._lease, self._work, self._on_off = node.virtual_addresses, lease, work, on_off
        # The term of the leadership for which they are held, and the note for its process.
        self._term, self._note = 0, NO_NOTE
        # Leftover addresses, which must be removed before any address is set.
        self._left: tuple[VirtualAddress, ...] = ()
        self._process: AddressProcess | None = None
        # In a pause: the addresses in the note of a previous run, None if there is nothing to clean up.
        self._noted: Sequence[str] | None = None
        # What `status` shows: since when (Unix time, s) all are here, and what is wrong with them.
        self._since = 0.0
        self._told: dict[str, Any] = {"problem": "", "others": {}}
        self._reports.add(ipc.VIRTUAL_ADDRESSES, self._report)
        self._patience = Timer()

    @property
    def are_off(self) -> bool:
        """Is it certain that no virtual address is on this host?"""
        return self._work.addresses == OFF

    @property
    def longest_outgoing_ns(self) -> int:
        """How many ns `outgoing` may take in addition to hooks and commands."""
        return 0 if self.are_off else 2 * END_NS

    def look(self) -> None:
        """Take the addresses, or give them up, as lease, takeover record and other work demand."""
        leads = self._lease.is_leader and not self._work.stops
        if self._work.pause.is_on:
            if self._process and not self._left:
                self._process.keep()
            return
        if self._work.addresses == KEPT or self._noted is not None:
            self._end_pause(leads=leads)
        if self.are_off:
            if leads and self._wanted and self._work.is_open:
                self._term = self._lease.facts.term
                self._note = self._work.begin_addresses(self._term)
                self._start()
        elif (self._process and self._work.has_ended_but_for_addresses
              and not (leads and self._lease.facts.term == self._term)):
            self._process.end()

    def _end_pause(self, *, leads: bool) -> None:
        """After a pause: renew the kept addresses under the lease, or remove any that may be here."""
        noted, self._noted = self._noted, None
        are_kept = self._work.addresses == KEPT
        if are_kept:
            self._work.tell_addresses(RETURNING)
        # The configuration file may have changed in the pause.
        are_wanted = noted is None or set(noted) == {each.address for each in self._wanted}
        if are_kept and are_wanted and leads:
            self._term = self._lease.facts.term
            self._start()
        else:
            self.left_behind(noted or ())

    def left_behind(self, noted: Sequence[str], *, goes_on: bool = False, since: float = 0.0) -> None:
        """Remove the addresses that a previous run may have left here; in a pause, only once it has ended.

        Both the `noted` and the configured addresses are removed: the configuration may have changed since,
        and that run may have died before it wrote its note. `goes_on`: see `LeftOpen`; if it is true, the
        addresses have been here since the Unix time `since`.
        """
        if self._work.pause.is_on:
            self._noted = noted
            if goes_on and noted:
                self._since = since
                self._work.tell_addresses(KEPT)
            return
        # The prefix does not matter for a removal.
        self._left = (*self._wanted, *(VirtualAddress(address, 0) for address in noted))
        if self._left:
            self._term = 0
            if self.are_off:
                self._work.tell_addresses(COMING)
            self._start()

    # --- the process

    def _start(self) -> None:
        # In a pause a restarted process gets a dummy lease, so that it does not remove the addresses before
        # it is told to keep them.
        is_spared = self._work.pause.is_on and not self._left
        left_ns = (lambda: _AGAIN_NS) if is_spared else self._lease.reader(self._term)
        try:
            self._process = self.process_type(self._loop, self._left or self._wanted, left_ns, self._note,
                                              self._take)
        except OSError as error:
            self._log.error("virtual addresses: no process can be started: %s", reason(error))
            self._loop.after(_AGAIN_NS, self._start_again)
            return
        self._groups.name(_NAME, self._process.pid, is_work=True)
        self._be_patient()

    def _start_again(self) -> None:
        self._start()
        # The addresses may have become due for removal while there was no process to tell.
        self.look()

    def _take(self, told: dict[str, Any]) -> None:
        known, self._told = _problems(self._told), told
        for problem in _problems(told):
            if problem not in known:
                self._log.error("virtual addresses: %s", problem)
                self._reports.add_to_history("vip-problem", problem)
        self._reports.send_soon(ipc.VIRTUAL_ADDRESSES)
        if not told["areHeld"]:
            self._be_patient()
            return
        if not self._since:
            self._since = time.time()
            self._reports.add_to_history("vip-begun", self._names)
        self._patience.cancel()
        self._work.tell_addresses(HERE)
        self._lease.look()

    @property
    def _names(self) -> str:
        return ", ".join(each.address for each in self._wanted)

    def _report(self) -> dict[str, Any] | None:
        if not self._wanted:
            return None
        return {"since": self._since, "problem": self._told["problem"], "others": self._told["others"]}

    def _be_patient(self) -> None:
        if not self._patience.is_set:
            self._patience = self._loop.after(_PATIENCE_NS, self._give_up)

    def _give_up(self) -> None:
        if self._lease.is_leader and not self._work.pause.is_on:
            self._work.leader_hook_ended(well=False)

    def reap(self) -> None:
        """After SIGCHLD: handle the end of the process."""
        status = self._process.reap() if self._process else None
        if status is None:
            return
        self._let_go()
        if status == address_process.KEPT:
            self._patience.cancel()
            self._work.tell_addresses(KEPT)
            self._loop.after(0, self._lease.look)
            return
        if status:
            self._log.warning("virtual addresses: their process has ended, %s, and is replaced",
                              exit_text(status))
            self._loop.after(_AGAIN_NS, self._start_again)
            return
        self._patience.cancel()
        if self._since:
            self._reports.add_to_history("vip-ended", self._names)
        self._note, self._since, self._left = NO_NOTE, 0.0, ()
        # `status` keeps showing a problem until the addresses have been set.
        self._told = {**self._told, "others": {}}
        self._reports.send_soon(ipc.VIRTUAL_ADDRESSES)
        self._work.tell_addresses(OFF)
        self._on_off()
        # Deferred, because the caller still has other processes to reap.
        self._loop.after(0, self._lease.look)

    def _let_go(self) -> None:
        if self._process:
            self._groups.name(_NAME, None, is_work=True)
            self._process.close()
            self._process = None

    def close(self) -> None:
        """Have the addresses removed, because the guardian exits. Their process does that on its own."""
        self._patience.cancel()
        self._let_go()


def _problems(told: dict[str, Any]) -> list[str]:
    return [told["problem"]] * bool(told["problem"]) + in_words(told["others"])
