"""Checks that a node with a hung disk stops holding the lease and campaigning in time (pitfall 5.5).

The bound is computed independently of the node: 2 s, doubled for each earlier hang of this process to at most
16 s, plus a heartbeat and a tick. The last two count from the end of a freeze, if there was one. A leader may
keep its lease beyond that, until it has known for 2 s that the others can replace it (P3.6).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftctl.raft.messages import PreVote, Vote
from raftctl.util.instants import Instant, later

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.world import World

MS = 1_000_000
FIRST_NS = 2000 * MS
LONGEST_NS = 16_000 * MS
TICK_NS = 30 * MS


class _Disk:
    """A write in flight, submitted at `since`."""

    def __init__(self, since: Instant) -> None:
        self.since = since
        self.timeout = FIRST_NS
        self.replaceable_since: Instant | None = None


def _is_replaceable(process: Process) -> bool:
    """Return True if a majority without this leader is ahead of its disk, responsive and not stuck itself."""
    core = process.machine.core
    now = process.now
    voters = core.configuration.voters
    ahead = [
        peer
        for peer, progress in core.progress.items()
        if peer in voters
        and progress.match_index > core.durable[1].index
        and now.since(progress.last_ack) < process.timing.election_min
        and not (progress.in_flight_bytes and now.since(progress.progressed_at) >= FIRST_NS // 2)
    ]
    return 2 * len(ahead) > len(voters) and any(not core.why_no_transfer(now, peer) for peer in ahead)


class HungDisks:
    def __init__(self, world: World) -> None:
        self._world = world
        self._writing: dict[str, _Disk] = {}  # process → its write in flight
        self._before: dict[str, int] = {}  # process → hang threshold for its next write

    def writing(self, process: Process) -> None:
        """Record that a write was submitted."""
        disk = self._writing[process.key] = _Disk(process.now)
        disk.timeout = self._before.get(process.key, FIRST_NS)

    def written(self, process: Process) -> None:
        """Record that the write is durable."""
        disk = self._writing.pop(process.key)
        if process.now.since(disk.since) >= disk.timeout:
            self._before[process.key] = min(2 * disk.timeout, LONGEST_NS)

    def process_exited(self, process: Process) -> None:
        self._writing.pop(process.key, None)
        self._before.pop(process.key, None)

    def after_tick(self, process: Process) -> None:
        disk = self._writing.get(process.key)
        if disk is None:
            return
        if not (process.has_lease and _is_replaceable(process)):
            disk.replaceable_since = None
            return
        disk.replaceable_since = disk.replaceable_since or process.now
        # The leader notices both the start and the end of those 2 s at a heartbeat.
        if process.now.since(disk.replaceable_since) > FIRST_NS + 2 * (process.timing.heartbeat + TICK_NS):
            self._check_not_hung(process, "keeps its leadership")

    def sending(self, process: Process, message: Any) -> None:
        if isinstance(message, (PreVote, Vote)):
            self._check_not_hung(process, "campaigns")

    def _check_not_hung(self, process: Process, what: str) -> None:
        disk = self._writing.get(process.key)
        if disk is None:
            return
        end = disk.since.plus(disk.timeout)
        if process.host.resumed_at and not process.host.resumed_at.within(end):
            end = later(end, process.host.resumed_at)  # a frozen node could not see the completion
        if process.now.reached(end.plus(process.timing.heartbeat + TICK_NS)):
            self._world.fail(
                "P3: node with a hung disk " + what,
                f"{process.host.name}, blocked for {process.now.since(disk.since) // MS} ms",
            )
