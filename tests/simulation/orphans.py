"""Nodes whose supervisor was killed, and the `after-stop` process that they turn into (P6).

See `server/supervisor_channel.py`. `after-stop` may run seconds late or not at all; then the next start of
the service cleans up. In about a third of all cases the node dies with its supervisor and peers are not
notified.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable

from raftctl.cluster.hello import PEER, RAFT, Hello
from raftctl.cluster.leadership.takeover import ORPHANED_TTL_NS
from raftctl.failover.journal import parse_journal
from raftctl.failover.model import Notice, Recover
from raftctl.raft.messages import Message, Release, TimeoutNow
from raftctl.raft.wire_format import encode_message
from simulation.supervisor import Supervisor
from simulation.watchdogs import Resets

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.node import Process

MS = 1_000_000
EXIT_MS = (0, 5)
# Time for the node to read the supervisor's last messages and notice its death.
READ_MS = (1, 5)
ARRIVAL_MS = (40, 400)
LATE_ARRIVAL_MS = (400, 10_000)


class Orphan:
    """A host from the death of its supervisor until its application stops or restarts.

    `notified` lists the processes that received its ORPHANED notice or the RELEASE that follows.
    Stop-before-start is guaranteed only for them, since a node that was partitioned or started later cannot
    know.
    """

    def __init__(self, host: Host) -> None:
        self.host = host
        self.world = host.world
        self._rng = host.rng.child(f"orphan {host.starts}")
        self.notified: list[Process] = []
        self.in_pause = host.has_journaled_pause  # later leaders learn from the log that it keeps running
        self.is_awaited = True  # the service cannot restart until cleanup is over
        self._after_stop: AfterStop | None = None

    def begin(self) -> None:
        process = self.host.process
        self.world.after(self._rng.between(READ_MS[0] * MS, READ_MS[1] * MS), process.post, ("orphaned",))
        process.on_exit = self._node_ended

    def _node_ended(self, process: Process) -> None:
        """Schedule `after-stop` if the node released its term, or otherwise the next start."""
        if not self.is_awaited:
            return
        may_be_late = self.world.profile.watchdog is not Resets.FORBIDDEN
        late = LATE_ARRIVAL_MS if may_be_late and self._rng.chance(0.5) else ARRIVAL_MS
        span = self._rng.between(late[0] * MS, late[1] * MS)
        runs = process.machine.leadership.has_resigned and self._rng.chance(0.7)
        self.world.left_behind_until = max(self.world.left_behind_until, self.world.now + span)
        self.world.trace(self.host.name, f"{'after-stop' if runs else 'next start'} in {span // MS} ms")
        self.world.after(span, self._run if runs else self._over, process)

    def _run(self, process: Process) -> None:
        if not self.is_awaited:
            self._over(process)  # the host has lost power since
            return
        if self.host.is_frozen:
            self.world.after(10 * MS, self._run, process)
            return
        self._after_stop = AfterStop(self.host, process)
        self._after_stop.run(lambda: self._over(process))

    def _over(self, process: Process) -> None:
        self.is_awaited = False
        if self._after_stop:
            self._after_stop.end()
        self.host.start_later()

    def lose_power(self) -> None:
        self.is_awaited = False
        if self._after_stop:
            self._after_stop.end(is_killed=True)


class AfterStop(Supervisor):
    """The counterpart of the `after-stop` command, for the node that ran as `process`."""

    def __init__(self, host: Host, process: Process) -> None:
        super().__init__(host, "after-stop")
        self._known = process

    def run(self, done: Callable[[], None]) -> None:
        """Release the term and recover from the journal; then call `done`."""
        process = self._known
        text = self.host.journal
        term = process.machine.core.view().term
        self.world.trace(self.host.name, f"after-stop releases term {term}")
        self.world.checkers.released(process, term)
        self._notify_peers(RAFT, term, encode_message(Release(process.instance, process.incarnation, term)))
        self.parts.resources.post(Recover(process.instance, parse_journal(text) if text else None))
        self.stop(done, orderly=False)


def record_delivery(process: Process, hello: Hello, message: Notice | Message) -> None:
    """Record that `process` has received a notice or a Raft message."""
    sender = process.world.host_at(hello.address)
    if sender is None or sender.orphan is None or hello.role != PEER:
        return
    if message is Notice.ORPHANED:
        process.world.left_behind_until = process.world.now + ORPHANED_TTL_NS
    if message is Notice.ORPHANED or isinstance(message, (Release, TimeoutNow)):
        sender.orphan.notified.append(process)
