"""A simulated node: a core with its clocks and disk, and the loop that carries out each `Ready`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Callable, TypeVar

from raftctl.raft import snapshot_transfer
from raftctl.raft.configuration import Configuration, decode
from raftctl.raft.core import Core
from raftctl.raft.inputs import (
    EligibilityChanged,
    Input,
    Ready,
    Restored,
    SnapshotTaken,
    TimerFired,
    Transfer,
    View,
)
from raftctl.raft.messages import COMMAND, NOOP, EligibilityReport, Entry, Release, SnapshotMark
from raftctl.util.instants import Instant
from scenarios.clock import Clock
from scenarios.disk import Disk

if TYPE_CHECKING:
    from scenarios.world import World

T = TypeVar("T")


class Node:
    """A process that can crash, be paused, and restart from the same disk."""

    def __init__(self, world: World, name: str, clock: Clock, disk: Disk) -> None:
        self.world = world
        self.name = name
        self.clock = clock
        self.disk = disk
        self.core: Core | None = None
        self.view: View | None = None
        self.incarnation = 0
        self.timing = world.timing
        self.draw = 0.5  # the value of every random number
        self.paused = False
        self.healthy = True
        priority = world.setup.priorities.get(name, 100)
        self.report = EligibilityReport(priority, preempt=name in world.setup.preempting)
        self.applied = 0
        self.store = b""  # the applied commands, concatenated
        self._inbox: list[Input] = []
        self._deadline: Instant | None = None
        self._timer = 0  # identifies the current timer
        self._traced = 0  # the last applied index traced, across restarts
        self.requests: dict[int, str] = {}

    @property
    def now(self) -> Instant:
        return self.clock.read(self.world.now_ns)

    @property
    def is_awake(self) -> bool:
        return self.core is not None and not self.paused

    @property
    def is_leased(self) -> bool:
        """True if this node would report LEADER now. Paused nodes count, as they may resume."""
        return self.view is not None and self.view.role == "leader" and self.now.within(self.view.lease_end)

    # --- life cycle

    def start(self) -> None:
        self.incarnation += 1
        self.healthy = True
        disk = self.disk
        restored = Restored(
            disk.hard_state, tuple(disk.entries[disk.base.index :]), disk.base, disk.marks, disk.commit_index
        )
        self._restore(disk.marks[-1] if disk.marks else None)
        self.core = Core(
            own=self.name,
            incarnation=self.incarnation,
            timing=self.timing,
            restored=restored,
            now=self.now,
            random=lambda: self.draw,
            report=self.report,
        )
        self._carry_out(self.core.ready(self.now))

    def crash(self) -> None:
        """Exit immediately, losing the write in flight."""
        self.disk.crash()
        self.core = self.view = self._deadline = None
        self.paused = False
        self._inbox = []
        self.requests = {}
        self._timer += 1
        self.world.network.node_down(self.name)

    def resume(self) -> None:
        """Process an overdue timer and then all queued inputs, in one batch (pitfall 7.3)."""
        self.paused = False
        late = self._deadline is not None and self.now.reached(self._deadline)
        inputs = self._inbox
        self._inbox = []
        self.process(([TimerFired()] if late else []) + inputs)
        if not late:
            self._arm(self._deadline)
        self.world.network.dial_all(self.name)

    # --- event loop

    def deliver(self, event: Input) -> None:
        if self.paused:
            self._inbox.append(event)
        else:
            self.process([event])

    def process(self, inputs: list[Input]) -> None:
        """Step the core through `inputs`, then carry out its effects."""
        core = self.core
        assert core is not None
        for event in inputs:
            self._guarded(lambda event=event: core.step(self.now, event))
            self.world.invariants.stepped(self)
            if isinstance(event, EligibilityChanged):
                self.healthy = event.may_lead
        self._carry_out(self._guarded(lambda: core.ready(self.now)))

    def _guarded(self, act: Callable[[], T]) -> T:
        try:
            return act()
        except Exception as error:
            raise self.world.invariants.core_raised(self, error) from error

    def _carry_out(self, ready: Ready) -> None:
        world = self.world
        self.view = self.core.view()
        for decision in ready.decisions:
            world.trace.note(world.now_ns, self.name, decision.cause, decision.effect)
        self._reply_to_all(ready)
        for target, message in ready.messages:
            world.invariants.sending(self, target, message)
            world.network.send(self.name, target, message)
        for target, wanted in ready.chunks:
            data = self.disk.snapshots[wanted.mark][
                wanted.offset : wanted.offset + snapshot_transfer.CHUNK_BYTES
            ]
            world.network.send(self.name, target, wanted._replace(data=data))
        if ready.write is not None:
            self.disk.submit(ready.write)
            self.sync_later()
        if ready.installed:
            self._restore(ready.installed)
        self._apply(ready.committed)
        for request, index in ready.reads:
            self._reply(request, f"served at {index}")
        self._arm(ready.deadline)
        world.invariants.stepped(self)
        if ready.move:
            # There are no resources to stop first.
            self.process([Transfer(None, *ready.move)])

    def _reply_to_all(self, ready: Ready) -> None:
        for accepted in ready.accepted:
            self._reply(accepted.request, f"appended {accepted.term}:{accepted.index}", keep=True)
        for request, refusal in ready.refused:
            self._reply(request, f"refused, {refusal.reason.value}")
        for done in ready.transferred:
            self._reply(done.request, f"done, successor {done.successor}")

    def _reply(self, request: int, effect: str, *, keep: bool = False) -> None:
        self.world.trace.note(self.world.now_ns, self.name, self.requests[request], effect)
        if not keep:
            del self.requests[request]

    def _restore(self, mark: SnapshotMark | None) -> None:
        self.applied = mark.position.index if mark else 0
        self.store = self.disk.snapshots[mark].rstrip(b" ") if mark else b""
        self._traced = max(self._traced, self.applied)
        self.world.invariants.applied(self)

    def take_snapshot(self, size: int) -> None:
        """Take a durable snapshot of the store, padded with spaces to `size` bytes."""
        assert self.core is not None
        if not self.core.may_snapshot:
            self.world.trace.add(f"{self.name} skips the snapshot while the older one is being sent")
            return
        data = self.store.ljust(size) or b" "
        mark = self.core.snapshot_mark(len(data))
        self.disk.keep(mark, data)
        self.deliver(SnapshotTaken(mark))

    def _apply(self, entries: Sequence[Entry]) -> None:
        shown = []
        for entry in entries:
            self.world.invariants.applying(self, entry)
            self.applied = entry.index
            self.store += entry.body + b"\n" if entry.kind == COMMAND else b""
            self.world.invariants.applied(self)
            if entry.index > self._traced and entry.kind != NOOP:
                shown.append(entry.body.decode() if entry.kind == COMMAND else describe(decode(entry.body)))
            self._traced = max(self._traced, entry.index)
        if shown:
            self.world.trace.note(
                self.world.now_ns,
                self.name,
                f"{entries[-1].position} committed",
                f"applies {', '.join(shown)}",
            )

    # --- disk and timer

    def sync_later(self) -> None:
        """Complete the write in flight after the disk's delay."""
        write = self.disk.in_flight
        delay = self.disk.delay_ns
        incarnation = self.incarnation
        if write is None or delay is None:
            return

        def synced() -> None:
            if self.incarnation == incarnation and self.disk.in_flight is write:
                self.deliver(self.disk.sync())

        self.world.at(self.world.now_ns + delay, synced)

    def rearm(self) -> None:
        """Reschedule the timer after a change of clock rates."""
        self._arm(self._deadline)

    def _arm(self, deadline: Instant | None) -> None:
        self._deadline = deadline
        self._timer += 1
        number = self._timer
        if deadline is None:
            return

        def fire() -> None:
            if self._timer == number and self.is_awake:
                self.process([TimerFired()])

        self.world.at(self.clock.true_time_of(self.world.now_ns, deadline), fire)

    @property
    def next_timer_ns(self) -> int | None:
        return None if self._deadline is None else self.clock.true_time_of(self.world.now_ns, self._deadline)

    def release_message(self) -> Release:
        """Return the RELEASE that the supervisor would send after reaping this process."""
        return Release(self.name, self.incarnation, self.disk.hard_state.term)


def describe(value: Configuration) -> str:
    """Format a configuration as `voters n1 n2, learners n3`."""
    voters = " ".join(member.instance for member in value.members if member.voter)
    learners = " ".join(member.instance for member in value.members if not member.voter)
    return f"voters {voters}" + (f", learners {learners}" if learners else "")
