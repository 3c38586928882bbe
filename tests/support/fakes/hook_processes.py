"""Fake hook processes, a fake event loop, and a supervisor's `Host` that uses them."""

from __future__ import annotations

import itertools
import logging
import os
from typing import ClassVar

from raftctl import ipc
from raftctl.config.schema import NodeConfig
from raftctl.failover.journal import encode_journal
from raftctl.failover.model import ClusterView, Role, Script
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.resources.context import NodeContext
from raftctl.resources.manager import Platform
from raftctl.resources.output import shown_line
from raftctl.resources.process import Outcome
from raftctl.supervisor.host import Host
from raftctl.util import clock, process_groups
from raftctl.util.addresses import Address
from raftctl.util.event_loop import Timer
from raftctl.util.instants import Instant

MS = 1_000_000
SECOND = 1000 * MS
OK = Outcome(True, "status 0")
FAILED = Outcome(False, "status 1")
OWN = "tcp://h1:1"
OTHER = "tcp://h2:1"
LOG = logging.getLogger("test hooks")


class FakeLoop:
    """An event loop whose clock advances only in `run`."""

    def __init__(self):
        self.now_ns = 0
        self.timers = []
        self.numbers = itertools.count()

    def now(self):
        return self.now_ns

    def at(self, when_ns, callback):
        timer = Timer(callback)
        self.timers.append((when_ns, next(self.numbers), timer))
        return timer

    def after(self, delay_ns, callback):
        return self.at(self.now_ns + delay_ns, callback)

    def in_thread(self, name, call, on_done):
        self.after(0, lambda: on_done(call()))

    def run(self, duration_ms):
        end_ns = self.now_ns + duration_ms * MS
        while True:
            due = min((entry for entry in self.timers if entry[0] <= end_ns), default=None)
            if due is None:
                break
            self.timers.remove(due)
            self.now_ns = max(self.now_ns, due[0])
            due[2].fire()
        self.now_ns = end_ns


class FakeOutput:
    is_open = False

    def close(self):
        pass


class FakeProcess:
    """Replaces `HookProcess`. `started` lists the scripts that have passed their gate, in order."""

    started: ClassVar[list] = []
    spawn_fails = False
    pid = os.getpid()

    def __init__(self, loop, on_line, on_end, on_stuck=None):
        self.output = FakeOutput()
        self._on_line = on_line
        self._on_end = on_end
        self.on_stuck = on_stuck
        self.why = ""
        self.is_running = False
        self.line = ""
        self._loop = loop

    def start(self, script, environment, document, timeout_ns, on_spawn=None):
        self.timeout_ns = timeout_ns
        self.argv = script
        self.script = script[0]
        self.environment = environment
        self.input = document
        if FakeProcess.spawn_fails:
            self._loop.after(0, lambda: self._on_end(Outcome(False, "cannot start", was_spawned=False)))
        elif on_spawn:
            on_spawn(process_groups.of(self.pid))
        else:
            self.proceed()

    def proceed(self):
        if not self.why:
            self.is_running = True
            FakeProcess.started.append(self)

    def emit(self, line):
        self.line = shown_line(line) or self.line
        self._on_line(line)

    def exit(self, outcome=OK):
        self.is_running = False
        self._on_end(outcome._replace(line=self.line))

    def terminate(self, why):
        if not (self.is_running or self.why):  # the shell at the gate dies at once
            self._loop.after(0, lambda: self.exit(Outcome(False, f"signal 15 (SIGTERM), {why}")))
        self.why = why

    kill = terminate

    def abandon(self):
        self.is_running = False

    def reap(self):
        pass


def events():
    return [f"{process.input.event}({process.input.term})" for process in FakeProcess.started]


def running():
    return [process for process in FakeProcess.started if process.is_running]


def exit_all(outcome=OK):
    while running():
        running()[0].exit(outcome)


def node(names, retry=0, data_dir="/none"):
    hook = Script(("/bin/true",), 30 * SECOND, retry)
    events = tuple((name, hook) for name in names)
    return NodeConfig(
        "",
        Address("h1", 1),
        "h1",
        "h1",
        None,
        "h1",
        (),
        1,
        2,
        3,
        None,
        data_dir,
        False,
        None,
        "info",
        events,
        None,
        (),
        True,
        "x",
        "",
        None,
    )


class World:
    """The `Host` of a ready node. Patch `HookRunner.process_type` with `FakeProcess` first.

    `journal` is the journal on disk. Writes complete immediately unless `slow_writes` is a list, which then
    collects a completion callback for each. `done` gets an item for each completed shutdown.
    """

    def __init__(self, names, directory, retry=0, services=(), journal=None):
        self.loop = FakeLoop()
        self.lease_state = LeaseState.create()
        self.done = []
        self.notices = []
        self.journal = journal
        self.slow_writes = None
        self.node = node(names, retry, str(directory))._replace(services=services)
        self.context = NodeContext(self.loop, LOG, self.node)
        self.host = Host(
            self.context,
            self.notices.append,
            lambda: self.done.append(1),
            platform=Platform(save_journal=self._save),
        )
        self.host.attach(self.lease_state)
        self.host.recover(
            ipc.DirectoryOpened(
                "n1", journal and encode_journal(journal).decode(), same_lock=True, same_boot=True
            )
        )
        self.host.node_ready("n1")

    @property
    def report(self):
        return self.host.resources.report

    def _save(self, loop, data_dir, journal, on_done):
        def finish():
            self.journal = journal
            on_done("")

        if self.slow_writes is None:
            finish()
        else:
            self.slow_writes.append(finish)

    def lease(self, term, lease_s):
        end = clock.now().plus(lease_s * SECOND) if lease_s else Instant(0, 0)
        self.lease_state.publish(PublishedLease(1, term, True, end))

    def lead(self, term, lease_s=60, record=None):
        self.lease(term, lease_s)
        self.state("LEADER", term, OWN, record)

    def state(self, name, term, leader, record=None, **view_fields):
        """Send a `state` message. A leader's takeover record defaults to the number of its term."""
        if name == "LEADER":
            view = ClusterView(Role.LEADER, term, record or term, delay_ns=1 << 60, stop_limit_ns=1 << 60)
        else:
            view = ClusterView(Role.STANDBY if name == "FOLLOWER" and leader else Role.UNKNOWN, term)
        self.host.receive_state(
            ipc.StateChanged(name, "?", term, leader, "r", (), "", view._replace(**view_fields))
        )

    def close(self):
        self.host.close()
        self.lease_state.close()
