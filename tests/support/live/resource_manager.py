"""A real resource manager, with its loop, drivers, lease state and journal. The test plays the node."""

from __future__ import annotations

import logging
import signal
import time

from raftctl import ipc
from raftctl.failover.journal import parse_journal
from raftctl.failover.model import ClusterView, NodeReady, Recover, Role, Shutdown
from raftctl.failover.notices import encode_notice
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.resources.context import NodeContext
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.manager import ResourceManager
from raftctl.storage.datadir import JOURNAL_FILE
from raftctl.util import clock
from raftctl.util.event_loop import Loop
from raftctl.util.instants import LONG_AGO
from support.fakes.hook_processes import OWN, SECOND, node

TIMEOUT_S = 20.0
PAUSE = 20
RESUME = 21


class LiveResources:
    """`config` replaces fields of the node's configuration. Call `boot` before anything else."""

    def __init__(self, directory, **config):
        self.directory = directory
        self.loop = Loop()
        self.lease_state = LeaseState.create()
        self.view = ClusterView()
        self.notices = []
        self.shutdowns = []
        self.history = []
        settings = node((), data_dir=str(directory))._replace(**config)
        self.context = NodeContext(self.loop, logging.getLogger("test"), settings)
        self.context.reports.add_to_history = lambda event, text: self.history.append((event.value, text))
        self.lease = LeaseWatch(self.loop, lambda: self.manager.post(self.view))
        self.manager = ResourceManager(
            self.context,
            self.lease,
            self.notices.append,
            lambda: self.shutdowns.append(True),
        )
        self.context.groups.attach(self.lease_state)
        self.lease.attach(self.lease_state)
        self.loop.on_signal = lambda number: self.manager.reap()
        self.loop.catch([signal.SIGCHLD])

    def boot(self, journal=None):
        self.manager.post(Recover("n1", journal))
        self.manager.post(NodeReady("n1"))

    @property
    def report(self):
        return self.manager.report

    @property
    def journal(self):
        try:
            return parse_journal((self.directory / JOURNAL_FILE).read_text())
        except FileNotFoundError:
            return None

    def status(self, kind):
        """Return the report of `kind` that a node would receive now."""
        sent = []
        self.context.reports.attach(lambda message: sent.append(message) or True)
        self.context.reports.attach(None)
        return next(message for message in sent if isinstance(message, kind))

    def has_sent(self, notice, record=12):
        return encode_notice(notice, record) in self.notices

    def set_lease(self, term, lease_s):
        """Change only the lease state, without triggering an event."""
        end = clock.now().plus(int(lease_s * SECOND)) if lease_s else LONG_AGO
        self.lease_state.publish(PublishedLease(1, term, bool(lease_s), end))

    def lead(self, term=5, record=12, *, allows_processes=True):
        self.set_lease(term, 10 * TIMEOUT_S)
        self._send_state(
            "LEADER",
            "elected",
            role=Role.LEADER,
            term=term,
            record=record,
            delay_ns=1 << 60,
            stop_limit_ns=1 << 60 if allows_processes else 0,
        )

    def demote(self, reason="switchover"):
        """Give up the leadership, but keep the lease."""
        self._send_state("CANDIDATE", reason, role=Role.UNKNOWN, record=0)

    def lose(self, reason="the lease expired"):
        self.set_lease(self.view.term, 0)
        self.demote(reason)

    def hang(self):
        """Let the lease expire without a message from the node."""
        self.set_lease(self.view.term, 0)
        self.lease.refresh()

    def pause(self, index=PAUSE):
        self.view = self.view._replace(pause_index=index, paused=True)
        self.lease.refresh()

    def resume(self):
        self.view = self.view._replace(pause_index=RESUME, paused=False)
        self.lease.refresh()

    def shut_down(self):
        self.manager.post(Shutdown(orderly=True))

    def _send_state(self, state, reason, **view):
        self.view = self.view._replace(**view)
        self.lease.set_state(ipc.StateChanged(state, "?", self.view.term, OWN, reason, (), "", self.view))

    def until(self, condition, what="the expected event"):
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, f"timed out: {what}; {self.report}"
            self.loop.after(5_000_000, lambda: None)
            self.loop.run_once()

    def until_state(self, state):
        self.until(lambda: self.report.state is state, state)

    def until_applied(self, index):
        self.until(lambda: self.report.pause_index == index, "the pause or resume has taken effect")

    def run_for(self, duration_s):
        end = time.monotonic() + duration_s
        self.until(lambda: time.monotonic() >= end)

    def skip(self, duration_ns):
        """Advance the loop's clock, so that its timers fire without a wait. The lease is not affected."""
        now = self.loop.now
        self.loop.now = lambda: now() + duration_ns

    def close(self):
        self.manager.close()
        self.until(lambda: not self.manager.is_saving, "the journal is written")
        self.lease_state.close()
        self.loop.close()
