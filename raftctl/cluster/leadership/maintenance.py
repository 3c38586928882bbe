"""Maintenance mode: while the cluster is paused, raftctl does not start, stop or move resources (P6).

Pure. A pause is a log entry (`kv/takeover_record.py`). The active host, which runs the resources, journals it
and from then on leaves them running even without a lease or a daemon (`failover/controller.py`). Its silence
therefore no longer proves that they have stopped. After a pause, no other host starts them until the active
host has confirmed the resume or is known to be off (`takeover.py`).

During a pause, the leader transfers leadership back to the active host as soon as that host is eligible. That
way `state` reports the right host, and the resources keep running after the resume.

A pause request waits until the leader has started its resources. It completes only when the supervisor has
applied the pause, because only then is it safe for the operator to restart anything.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from raftctl.cluster.leadership.switchover import Switchovers
from raftctl.cluster.leadership.takeover import SILENT_NS
from raftctl.cluster.store.requests import NodeRequest, NodeRequestHandler, NodeResponse, refuse
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Report
from raftctl.kv.takeover_record import Pause, Record, decode, encode_pause
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Proposed
from raftctl.raft.messages import TAKEOVER, Instance
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import Malformed, ProtocolError
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND
from raftctl.util.refusals import Refusal, RefusalReason

# The interval between attempts to transfer leadership back to the active host.
_RETURN_INTERVAL_NS = 2_000_000_000
_RETURN_REASON = "the cluster is paused, and its resources are on another host"

_TIMEOUT = struct.Struct("!I")
_MAX_TIMEOUT_MS = 999_999


def encode_pause_request(entry: bytes, timeout_ms: int) -> bytes:
    """Return the body of a PAUSE request: an `entry` from `encode_pause`, and the client's timeout."""
    return _TIMEOUT.pack(timeout_ms) + entry


class _Queued(NamedTuple):
    """A request to pause or resume.

    `limit` is the client's timeout in ns, and `until` is the deadline, which `advance` sets. The leader
    tracks the deadline itself, because it is not notified when another node's client times out.
    """

    wanted: Pause
    limit: int
    until: Instant | None = None


class _Proposal(NamedTuple):
    """The last pause or resume that this leader appended, with its term and request."""

    term: int
    is_on: bool
    token: int


class PauseContext(NamedTuple):
    """The leader's view of the resources.

    `record` and `pause` are the applied state, and `report` is from the local supervisor. `runs_at` is the
    address of the active host, or "". `is_current`: this node holds the lease and has applied everything that
    earlier leaders committed, so no node has newer state. `has_settled`: no takeover or switchover is in
    progress, and this leader's resources have started or failed.
    """

    record: Record
    pause: Pause
    report: Report | None
    runs_at: str
    is_current: bool
    has_settled: bool


def _has_failed_stop(record: Record) -> bool:
    return record.stop_failures > 0 and not record.done


class Pauses(NodeRequestHandler):
    """Handles pause and resume requests. Call only within a tick."""

    def __init__(self, own: Instance, core: Core, switchovers: Switchovers) -> None:
        self._own = own
        self._core = core
        self._switchovers = switchovers
        self._queue: dict[int, _Queued] = {}
        self._proposed: _Proposal | None = None
        self._next_return: Instant | None = None

    def submit(self, request: NodeRequest) -> None:
        """Queue a request built by `encode_pause_request`; raise `ProtocolError` if it is malformed."""
        try:
            # It is not in the log yet, so any index and term work.
            wanted = decode(1, 1, request.body[_TIMEOUT.size :])
        except Malformed as error:
            raise ProtocolError(f"malformed pause request: {error}") from error
        (timeout_ms,) = _TIMEOUT.unpack_from(request.body)
        if not isinstance(wanted, Pause) or timeout_ms > _MAX_TIMEOUT_MS:
            raise ProtocolError("pause request has an invalid entry type or timeout")
        self._queue[request.token] = _Queued(wanted, timeout_ms * MILLISECOND)

    def withdraw(self, token: int) -> bool:
        queued = self._queue.pop(token, None)
        return queued is not None and not self._has_proposed(is_on=queued.wanted.is_on)

    @property
    def is_busy(self) -> bool:
        """Whether a request is pending."""
        return bool(self._queue)

    def is_on_or_proposed(self, pause: Pause) -> bool:
        """Return True if `pause` is on, or if this leader has proposed a pause that is not applied yet."""
        return pause.is_on or self._has_proposed(is_on=True)

    def advance(self, now: Instant, context: PauseContext) -> list[tuple[int, NodeResponse | None]]:
        """Advance all requests, and return (token, response) for those that are finished.

        A response of None passes the request on to the next leader. A response's `revision` is the index of
        the entry that the request wrote, or 0 if it changed nothing.
        """
        record = context.record
        elsewhere = record.instance if not record.done and record.instance != self._own else None
        if self._core.role != LEADER:
            return self._abandon()
        if context.pause.is_on and elsewhere:
            self._return_to(now, elsewhere)
        responses: list[tuple[int, NodeResponse | None]] = []
        for token, queued in list(self._queue.items()):
            until = queued.until or now.plus(queued.limit)
            self._queue[token] = queued._replace(until=until)
            if now.reached(until):
                response: NodeResponse | None = NodeResponse(ErrorCode.UNKNOWN_OUTCOME)  # timed out
            else:
                response = (
                    self._decide(now, token, queued.wanted, context, elsewhere)
                    if context.is_current
                    else None
                )
            if response:
                responses.append((token, response))
                del self._queue[token]
        return responses

    def _decide(
        self, now: Instant, token: int, wanted: Pause, context: PauseContext, elsewhere: Instance | None
    ) -> NodeResponse | None:
        """Return the response to a request, or None if it must wait.

        `elsewhere` is the active host, unless that is this one.
        """
        newest = next(reversed(self._queue.values())).wanted
        has_changed = self._proposed is not None and self._proposed.token == token
        if wanted.is_on != newest.is_on:
            # The newest request wins; otherwise a pause and a resume would keep undoing each other. If this
            # request has appended its entry, the outcome is unknown: the newer one may fail to undo it.
            other = ("pause" if newest.is_on else "resume") + (f" by {newest.by}" if newest.by else "")
            code = ErrorCode.UNKNOWN_OUTCOME if has_changed else ErrorCode.REFUSED
            return NodeResponse(code, refusal=Refusal(RefusalReason.SUPERSEDED, detail=other))
        if wanted.is_on != context.pause.is_on:
            if not wanted.is_on and elsewhere and self._is_silent(now, elsewhere):
                return refuse(Refusal(RefusalReason.ACTIVE_HOST_UNREACHABLE, self._core.name(elsewhere)))
            if self._may_propose(now, wanted, elsewhere, has_settled=context.has_settled):
                self._propose(now, token, wanted)
            elif wanted.is_on and _has_failed_stop(context.record) and not self._has_proposed(is_on=True):
                return refuse(Refusal(RefusalReason.PAUSE_BLOCKED, self._core.name(context.record.instance)))
            return None
        if self._has_proposed(is_on=not wanted.is_on):
            return None  # an entry with the opposite effect is not applied yet
        if wanted.is_on and elsewhere and self._is_silent(now, elsewhere):
            return refuse(Refusal(RefusalReason.PAUSE_UNCONFIRMED, self._core.name(elsewhere)))
        if not self._has_taken_effect(context):
            return None
        return NodeResponse(None, context.pause.index if has_changed else 0, context.runs_at.encode("ascii"))

    def _abandon(self) -> list[tuple[int, NodeResponse | None]]:
        """Pass all requests on to the next leader, except one whose entry may already be in its log."""
        proposed = self._proposed
        self._proposed = None
        queue = self._queue
        self._queue = {}
        unknown = NodeResponse(ErrorCode.UNKNOWN_OUTCOME)
        return [(token, unknown if proposed and proposed.token == token else None) for token in queue]

    def _may_propose(
        self, now: Instant, wanted: Pause, elsewhere: Instance | None, *, has_settled: bool
    ) -> bool:
        if wanted.is_on:
            return has_settled and not elsewhere
        if elsewhere:
            # The active host must lead again first. A witness never takes over, so its resources move.
            return self._core.is_witness(elsewhere)
        # Do not resume while this node is stopping. It stops under the pause, so its resources keep running,
        # and the next leader would have to wait for this host.
        refusal = self._core.why_no_transfer(now, None)
        return refusal is None or refusal.reason is not RefusalReason.LEADER_STOPPING

    def _has_proposed(self, *, is_on: bool) -> bool:
        """Return True if `is_on` matches the last pause or resume that this leader appended in its term."""
        return self._proposed is not None and self._proposed[:2] == (self._core.term, is_on)

    def _propose(self, now: Instant, token: int, wanted: Pause) -> None:
        if not self._has_proposed(is_on=wanted.is_on):
            self._proposed = _Proposal(self._core.term, wanted.is_on, token)
            entry = encode_pause(wanted.at, wanted.by, is_on=wanted.is_on)
            self._core.step(now, Proposed(0, TAKEOVER, entry))

    def _return_to(self, now: Instant, host: Instance) -> None:
        """Start a switchover to the active host if it is eligible."""
        if self._switchovers.is_busy or (self._next_return and not now.reached(self._next_return)):
            return
        if not self._core.why_no_transfer(now, host):
            self._next_return = now.plus(_RETURN_INTERVAL_NS)
            self._switchovers.request(0, host, _RETURN_REASON, Cause(Reason.PAUSED))

    def _is_silent(self, now: Instant, host: Instance) -> bool:
        # Without an acknowledgement, count from the election: the host may just be starting.
        return now.reached((self._core.last_ack(host) or self._core.led_since).plus(SILENT_NS))

    def _has_taken_effect(self, context: PauseContext) -> bool:
        """Return True if the active host has applied the latest pause or resume."""
        record = context.record
        report = context.report
        if record.done:
            return True
        if record.instance == self._own:
            return (
                report is not None
                and report.pause_index == context.pause.index
                and record.is_managed != context.pause.is_on
            )
        # During a pause the active host soon leads again and responds itself, unless it is a witness.
        return not context.pause.is_on or self._core.is_witness(record.instance)
