"""Takeover: a new leader waits for the previous host's resources to stop before it is promoted (P6).

Pure. The last takeover record (`kv/takeover_record.py`) names the host whose resources may be running.
`Takeover` waits for that host, and decides which record to propose and under which record the local resources
may start. Elections, reads and writes never wait for any of this. The supervisor tracks what runs on this
host (`failover/controller.py`), and planned moves are in `switchover.py`.

An unreachable host cannot report that its resources have stopped, so `Takeover` passes it to the fence hook
(`resources/fence.py`). A successful fence, or `fence confirm`, counts as that report.

During a pause (`maintenance.py`), no leader starts resources or waits for them to stop. The silence of the
active host proves nothing during the pause, nor afterward until that host reports that its resources depend
on the lease again (`Record.is_managed`).

`leadership.py` executes each `TakeoverPlan` and passes on the supervisor's `Report`.
"""

from __future__ import annotations

from typing import Callable, NamedTuple

from raftctl.failover.model import (
    FENCE_AFTER_FAILURES,
    NOTICE_INTERVAL_NS,
    Notice,
    Report,
    State,
    failure_notice,
)
from raftctl.failover.notices import decode_notice
from raftctl.kv import takeover_record
from raftctl.kv.takeover_record import (
    Pause,
    Record,
    encode_done,
    encode_managed,
    encode_open,
    encode_stop_failed,
)
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant, later

# How long a STOPPING notice stays valid: three notice intervals, so that a lost notice does no harm.
STOPPING_TTL_NS = 1_700_000_000
# In this time a live supervisor would have sent three notices, and its node would have acknowledged many
# heartbeats. Fencing cannot be undone, so nothing shorter counts as silence.
SILENT_NS = STOPPING_TTL_NS
# How long an ORPHANED notice stays valid: five times the 3 s that Python took to start on an overloaded host.
# This is no longer than a hook may take, and a leader waits the whole time only if the next process never
# reports.
ORPHANED_TTL_NS = 15_000_000_000
# A new Python process cannot start, read its files and connect any faster. A STOPPING notice that follows
# ORPHANED sooner than this therefore comes from the dead supervisor.
NEXT_PROCESS_NS = 30_000_000
# A waiting leader polls every `_POLL_INTERVAL_NS`. After a stall of more than `STALL_NS` (SIGSTOP, a busy
# host) it may have missed notices, so it waits another `STALL_GRACE_NS` before it considers a host silent.
_POLL_INTERVAL_NS = 100_000_000
STALL_NS = 250_000_000
STALL_GRACE_NS = 700_000_000
# A placeholder for the last record in a cluster that has never started any resources.
NO_RECORD = Record(0, 0, "", 0, 0, done=True)


class RemoteResources(NamedTuple):
    """Another host's resources under `record`, which may be running until `until`.

    `orphaned_at` is when its node reported the death of its supervisor, or None if STOPPING came last.
    """

    record: int
    until: Instant
    orphaned_at: Instant | None = None


class LeaderView(NamedTuple):
    """This node's state as Raft leader.

    `since`: when it was elected. `is_ready`: its no-op is applied. `is_eligible`: it holds the lease and is
    not stopping. `yield_reason`: why it declines promotion, or "". `pause`: the last pause or resume applied.
    """

    term: int
    since: Instant
    is_ready: bool
    is_eligible: bool = True
    yield_reason: str = ""
    pause: Pause = Pause()


class TakeoverPlan(NamedTuple):
    """The result of `Takeover.decide`. For the record indexes, 0 means none."""

    blocker: str = ""  # why promotion is blocked
    until: Instant | None = None  # when that wait ends at the latest, if known
    record: int = 0  # the open record under which this host may run resources
    propose: bytes | None = None  # the body of a TAKEOVER entry to propose
    report: int = 0  # this host's record, about which to send `notice` to the leader
    due: Instant | None = None  # when to call `decide` again
    allows_processes: bool = False  # whether `record` covers more than VIPs
    needs_proof: bool = False  # the wait ends only with proof that the resources have stopped
    fence: int = 0  # the open record whose host should be fenced
    notice: Notice = Notice.STOPPED


class Takeover:
    """Decides when this host may take over the resources from another. Call only within a tick."""

    def __init__(
        self,
        own: Instance,
        delay: int,
        name: Callable[[Instance], str],
        *,
        needs_proof: bool = False,
        last_ack: Callable[[Instance], Instant | None] = lambda instance: None,
    ) -> None:
        """`delay` is this node's `takeover delay` in ns, and `name` returns an instance's display name.

        If `needs_proof`, silence never counts as evidence that another host's resources have stopped.
        `last_ack` returns when an instance last acknowledged this leader, or None.
        """
        self._own = own
        self._delay = delay
        self._name = name
        self._needs_proof = needs_proof
        self._last_ack = last_ack
        self.host: Report | None = None
        self._authorized = 0  # the last record under which the supervisor was told to start
        self._granted = 0  # the term in which the wait ended
        self._proposed: tuple[int, int, int, bytes | None] = (0, 0, 0, None)
        self._remote: dict[Instance, RemoteResources] = {}
        self._stopped: dict[Instance, int] = {}
        self._failed: dict[Instance, tuple[int, int]] = {}  # (record, failed stops) as reported
        self._term = 0  # the term in which this node leads; 0 on a follower
        # (term, record) of the last successful fence. A later leader needs new proof, because the host may
        # have come back and continued under the same record.
        self._fenced = (0, 0)
        self._reported = (0, LONG_AGO)
        # While waiting: the term, the time of the last poll, and the end of the last stall.
        self._polled: tuple[int, Instant, Instant] = (0, LONG_AGO, LONG_AGO)

    def receive_notice(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a stop notice from a member or its supervisor; may raise `ProtocolError`."""
        notice, index = decode_notice(body)
        if notice is Notice.STOPPED:
            self._stopped[instance] = max(self._stopped.get(instance, 0), index)
            self._forget(instance, index)
            return
        if notice in (Notice.STOP_FAILED, Notice.RETRY_FAILED):
            failures = FENCE_AFTER_FAILURES if notice is Notice.RETRY_FAILED else 1
            self._failed[instance] = max(self._failed.get(instance, (0, 0)), (index, failures))
            return
        before = self._remote.get(instance, RemoteResources(0, LONG_AGO))
        if index < before.record:
            return  # superseded by notices about a later record
        if notice is Notice.ORPHANED:
            self._remote[instance] = RemoteResources(index, now.plus(ORPHANED_TTL_NS), orphaned_at=now)
        elif (
            index > before.record
            or before.orphaned_at is None
            or now.since(before.orphaned_at) >= NEXT_PROCESS_NS
        ):
            self._remote[instance] = RemoteResources(index, now.plus(STOPPING_TTL_NS))

    def confirm_fenced(self, term: int, index: int) -> None:
        """Record that the leader of `term` has proof that the host of the open record `index` is off."""
        self._fenced = max(self._fenced, (term, index))

    def _forget(self, instance: Instance, index: int) -> None:
        if instance in self._remote and self._remote[instance].record <= index:
            del self._remote[instance]

    def has_failed(self, last: Record) -> bool:
        """Return True if this host failed to stop its resources, and any later leader will know that."""
        if self.is_own(last):
            return last.stop_failures > 0 and not self._has_stopped(last)
        return self.host is not None and self.host.stop_failures > 0

    def orphaned_record(self, last: Record) -> int:
        """Return the record whose resources a dead supervisor has left running on this host, or 0.

        A supervisor reports a record before it starts anything under it, so `idle` means that nothing is
        running.
        """
        host = self.host
        if host is not None and host.idle:
            return 0
        if self.is_own(last):
            return last.index
        return host.record if host else 0

    def decide(self, now: Instant, last: Record, leadership: LeaderView | None) -> TakeoverPlan:
        """Decide whether to wait, fence or start, given the last applied takeover record.

        `leadership` is None on a follower.
        """
        self._term = leadership.term if leadership else 0
        if last.done:
            self._forget(last.instance, last.index)
        if leadership is None:
            return self._follow(now, last)
        if not leadership.is_ready:
            return TakeoverPlan("waiting for its first log entry to be applied")
        is_active = leadership.is_eligible and not leadership.yield_reason
        if is_active and last.term == leadership.term:
            # The record has just been opened: its resources have yet to start.
            self._authorized = max(self._authorized, last.index)
        done = self._stop_entry(last)
        if self._stop_failures(last):
            self._granted = 0  # the failure may have been reported after the takeover delay had expired
        end = self._wait_deadline(now, last, leadership) if self._granted != leadership.term else None
        lacks_proof = self.awaits(last, leadership.term) and self._lacks_proof(last)
        if end is not None or lacks_proof:
            may_fence = is_active and not leadership.pause.is_on
            fence = self._to_fence(now, last, leadership, is_late=end is None) if may_fence else 0
            poll_at = now.plus(_POLL_INTERVAL_NS)
            why = self._describe_wait(
                now, last, is_paused=lacks_proof and leadership.pause.is_on, is_silent=fence > 0
            )
            return TakeoverPlan(
                why,
                None if lacks_proof else end,
                propose=self._once(leadership, last, done),
                due=poll_at if end is None else min(end, poll_at, key=now.until),
                needs_proof=lacks_proof,
                fence=fence,
            )
        self._granted = leadership.term
        if done or not is_active:
            return TakeoverPlan(leadership.yield_reason, propose=self._once(leadership, last, done))
        if self.is_own(last):
            self._authorized = last.index
            change = self._managed_entry(last, leadership.pause) or self._extend_entry(last)
            return TakeoverPlan(
                record=self._authorized,
                propose=self._once(leadership, last, change),
                allows_processes=last.allows_processes,
            )
        if leadership.pause.is_on or not self.host:
            return TakeoverPlan()
        if self.host.has_resources:
            return TakeoverPlan(propose=self._once(leadership, last, self._open_entry(self.host, 0)))
        # The other host's resources count as stopped. Close its record, because no new record replaces it and
        # a pause would keep it open.
        close = None if last.done else encode_done(last.index)
        return TakeoverPlan(propose=self._once(leadership, last, close))

    def _stop_entry(self, last: Record) -> bytes | None:
        """Return an entry that records the result of the stop under `last`, unless the log already has it."""
        if self._has_stopped(last):
            return encode_done(last.index)
        failures = self._stop_failures(last)
        return encode_stop_failed(last.index, failures) if failures > last.stop_failures else None

    def _stop_failures(self, last: Record) -> int:
        """Return how often the stop under the open record `last` is known to have failed."""
        if last.done:
            return 0
        if self.is_own(last):
            return max(last.stop_failures, self.host.stop_failures if self.host else 0)
        index, failures = self._failed.get(last.instance, (0, 0))
        return max(last.stop_failures, failures if index == last.index else 0)

    def _open_entry(self, host: Report, delay: int) -> bytes:
        """Return an entry that opens a record for this host, with a takeover delay of at least `delay`."""
        own = self._delay if host.stop_limit_ns else 0
        return encode_open(self._own, max(own, host.vip_expiry_ns, delay), host.stop_limit_ns)

    def _extend_entry(self, last: Record) -> bytes | None:
        """Return an entry that extends this host's open record if its stop timeout has increased."""
        if self.host is None or self.host.stop_limit_ns <= last.limit:
            return None
        return self._open_entry(self.host, last.delay)

    def _managed_entry(self, last: Record, pause: Pause) -> bytes | None:
        """Return the entry that marks this host's record `is_managed` again after a pause, if that is due."""
        host = self.host
        if last.is_managed or pause.is_on or host is None or host.pause_index != pause.index:
            return None
        return encode_managed(last.index, pause.index)

    def _follow(self, now: Instant, last: Record) -> TakeoverPlan:
        """On a follower, keep reporting the result of this host's stop until the record reflects it."""
        if not self.is_own(last) or not self._stop_entry(last):
            return TakeoverPlan()
        index, again = self._reported
        if index != last.index or now.reached(again):
            again = now.plus(NOTICE_INTERVAL_NS)
            self._reported = last.index, again
            notice = Notice.STOPPED if self._has_stopped(last) else failure_notice(self._stop_failures(last))
            return TakeoverPlan(report=last.index, due=again, notice=notice)
        return TakeoverPlan(due=again)

    def is_own(self, last: Record) -> bool:
        """Return True if `last` is open and belongs to this host."""
        return not last.done and last.instance == self._own

    def awaits(self, last: Record, term: int) -> bool:
        """Return True if the leader of `term` is waiting for another host's resources under `last`."""
        return not last.done and last.instance != self._own and self._granted != term

    def _lacks_proof(self, last: Record) -> bool:
        """Return True if the resources under `last` may keep running however long their host is silent."""
        return self._needs_proof or not last.is_managed or self._stop_failures(last) > 0

    def _to_fence(self, now: Instant, last: Record, leadership: LeaderView, *, is_late: bool) -> int:
        """Return the index of `last` if its host should be fenced, or 0.

        `is_late`: the host has used up its time to stop, so signs of life no longer protect it.
        """
        if not self.awaits(last, leadership.term) or self._has_stopped(last):
            return 0
        instance = last.instance
        index = last.index
        remote = self._remote.get(instance)
        ack = self._last_ack(instance)
        is_stopping = remote is not None and remote.record == index and not now.reached(remote.until)
        is_responsive = ack is not None and not now.reached(ack.plus(SILENT_NS))
        is_silent = now.reached(self._silence_start(now, leadership, SILENT_NS))
        failures = self._stop_failures(last)
        if failures:
            is_late = failures >= FENCE_AFTER_FAILURES  # a responsive host gets one retry
        return index if is_late or (is_silent and not is_stopping and not is_responsive) else 0

    def _has_stopped(self, last: Record) -> bool:
        """Return True if the resources under the open record `last` have stopped or never started."""
        if last.done:
            return False
        if last.index == self._stopped.get(last.instance) or (self._term, last.index) == self._fenced:
            return True
        if last.instance != self._own or self.host is None or not self.host.idle:
            return False
        # Nothing can have started under a record that this supervisor never received.
        return last.index <= self.host.stopped_through or self._authorized < last.index

    def _may_have_started(self, last: Record) -> bool:
        """Return True if this host's open record is in use, other than by a previous run's leftovers."""
        host = self.host
        return self._authorized == last.index or (
            host is not None
            and not host.idle
            and host.record == last.index
            and host.state not in (State.STOPPING, State.STOP_FAILED)
        )

    def _wait_deadline(self, now: Instant, last: Record, leadership: LeaderView) -> Instant | None:
        """Return when the wait for other hosts' resources ends at the latest, or None if there is no wait."""
        end = self._record_deadline(now, last, leadership)
        orphaned = self._orphaned_elsewhere(now, last)
        deadline = leadership.since.plus(max(self._delay, ORPHANED_TTL_NS))
        if orphaned is None or now.reached(deadline):
            return end
        orphaned_end = min(orphaned[0], deadline)
        return orphaned_end if end is None else later(end, orphaned_end)

    def _orphaned_elsewhere(self, now: Instant, last: Record) -> tuple[Instant, Instance] | None:
        """Return (until, host) for resources that may still be running under an earlier record, or None.

        This happens if a leader that had just started missed their notices and opened the next record.
        """
        return max(
            [
                (remote.until, instance)
                for instance, remote in self._remote.items()
                if instance != self._own and not now.reached(remote.until) and instance != last.instance
            ],
            default=None,
        )

    def _record_deadline(self, now: Instant, last: Record, leadership: LeaderView) -> Instant | None:
        """Return when the wait for the resources under `last` ends at the latest, or None."""
        if last.done or (last.instance == self._own and self._may_have_started(last)):
            return None
        delay = max(last.delay, self._delay) if last.allows_processes else last.delay
        deadline = leadership.since.plus(max(last.limit, delay))
        end = min(self._silence_start(now, leadership, delay), deadline, key=now.until)
        if not now.reached(end):
            return end
        if last.instance == self._own and self.host and not self.host.idle:
            return None if now.reached(deadline) else deadline  # the supervisor reports them as running
        index, until, _ = self._remote.get(last.instance, RemoteResources(0, now))
        if index != last.index or now.reached(until) or now.reached(deadline):
            return None
        return until if now.until(until) < now.until(deadline) else deadline

    def _silence_start(self, now: Instant, leadership: LeaderView, delay: int) -> Instant:
        """Return when a host's silence starts to count as evidence that its resources have stopped.

        That is `delay` after the election, or later if this node stalled for more than `STALL_NS`.
        """
        term, last_poll, resumed_at = self._polled
        if term != leadership.term:
            last_poll = resumed_at = leadership.since
        if now.since(last_poll) > STALL_NS:
            resumed_at = now
        self._polled = leadership.term, now, resumed_at
        end = leadership.since.plus(delay)
        return end if resumed_at == leadership.since else later(end, resumed_at.plus(STALL_GRACE_NS))

    def _describe_wait(self, now: Instant, last: Record, *, is_paused: bool, is_silent: bool) -> str:
        if is_paused:
            return f"the cluster is paused, and its resources are on {self._name(last.instance)}"
        if self._stop_failures(last) and not self.is_own(last):
            return f"{self._name(last.instance)} failed to stop its resources"
        if is_silent and self._lacks_proof(last):
            return f"waiting for confirmation that {self._name(last.instance)} is off"
        orphaned = self._orphaned_elsewhere(now, last)
        instance = orphaned[1] if orphaned else last.instance
        if instance == self._own:
            return "waiting for this host's previous resources to stop"
        return f"waiting for {self._name(instance)} to stop its resources"

    def _once(self, leadership: LeaderView, last: Record, body: bytes | None) -> bytes | None:
        """Return `body`, or None if this leader has already proposed it."""
        key = leadership.term, leadership.pause.index, last.index, body
        if body is None or key == self._proposed:
            return None
        self._proposed = key
        return body

    def is_clear(self, last: Record, term: int) -> bool:
        """Return True if this host is idle and has no record that is open or was proposed in `term`."""
        is_idle = self.host is None or self.host.idle
        return is_idle and not self.is_own(last) and not self._opens(last, term)

    def is_settled(self, last: Record, term: int) -> bool:
        """Return True if neither the result of this host's stop nor a new record awaits commit."""
        if self.is_own(last):
            return self._stop_entry(last) is None
        return not self._opens(last, term)

    def _opens(self, last: Record, term: int) -> bool:
        """Return True if the leader of `term` has proposed to open a record after `last`."""
        in_term, _, after_index, body = self._proposed
        is_open = body is not None and body[0] == takeover_record.OPEN
        return is_open and (in_term, after_index) == (term, last.index)
