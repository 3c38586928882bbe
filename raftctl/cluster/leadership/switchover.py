"""Switchover: the leader stops its resources and then transfers leadership (P6). Pure.

A switchover starts when an operator requests it (`raftctl transfer`), when this host's check fails, or when
the core recommends one (`Move`). The transfer itself is in `raft/leadership_transfer.py`.

While its resources are stopping, the node is still the Raft leader but does not report LEADER. The switchover
is canceled if the stop fails or the successor does not catch up. An automatic switchover continues even after
a failed stop; the next leader then waits for proof that the resources are gone.

The leader's view of a member can be stale: the member may have just started or been undrained. A TRANSFER
that names a successor therefore waits up to one election max for it before changing anything.

With a replicated database, a switchover first waits for the successor's database (`promotion.py`).

A TAKEN_OVER request completes when the new leader's resources have started. A RERUN request is a switchover
to the leader itself: it stops the resources and starts them again under a new takeover record.
"""

from __future__ import annotations

from typing import NamedTuple

from raftctl.cluster.database.promotion import CatchUp, Promotions
from raftctl.cluster.leadership.takeover import Takeover
from raftctl.cluster.records import decode_record, encode_record
from raftctl.cluster.store.requests import NodeRequest, NodeRequestHandler, NodeResponse, RequestKind, refuse
from raftctl.failover.causes import Cause, Reason
from raftctl.kv.takeover_record import Pause, Record
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Rejected, Transfer
from raftctl.raft.messages import Instance, sanitize_text
from raftctl.util.error_codes import ErrorCode
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason

# Added to the stop timeout, to allow for killing processes and committing the record.
SLACK_NS = 10_000_000_000
_LOST = Refusal(RefusalReason.LEADERSHIP_LOST)
_NOT_ELIGIBLE = (RefusalReason.SUCCESSOR_INELIGIBLE, RefusalReason.NO_SUCCESSOR)
_BY_OPERATOR = "switchover requested by an operator"
_RERUN = "resource restart requested by an operator"
_TRANSFER = Cause(Reason.TRANSFER, "an operator")


class _TransferBody(NamedTuple):
    to: Instance
    by: str
    drains: bool
    is_optional: bool = False


def encode_transfer(to: Instance, by: str, *, drains: bool = False, is_optional: bool = True) -> bytes:
    """Return the body of a TRANSFER request to `to`, or "" for any. `is_optional` is as in `_Queued`."""
    return encode_record(_TransferBody(to, by, drains, is_optional))


def _decode_transfer(body: bytes) -> tuple[Instance | None, Cause, bool]:
    to, by, drains, is_optional = decode_record(_TransferBody, body)
    reason = Reason.DRAINED if drains else Reason.TRANSFER
    return to or None, Cause(reason, sanitize_text(by) or _TRANSFER.subject), is_optional


class _Queued(NamedTuple):
    token: int
    to: Instance | None
    why: str
    cause: Cause | None
    may_wait: bool = False  # whether to wait for `to` to become ready
    until: Instant | None = None  # the deadline of that wait, once it has started
    catch_up: CatchUp | None = None  # the wait for its database
    is_optional: bool = False  # nothing forces the resources to move, so a database must lose nothing


class _Current(NamedTuple):
    token: int
    to: Instance | None
    term: int
    deadline: Instant
    why: str
    is_transferring: bool = False  # the core has taken over and will report the result


def _check_rerun(core: Core, own: Instance) -> Refusal | None:
    ineligible = core.why_ineligible(own) if core.role == LEADER else None
    return Refusal(RefusalReason.LEADER_INELIGIBLE, detail=ineligible.describe()) if ineligible else None


class Switchovers(NodeRequestHandler):
    """Runs this leader's switchovers, one at a time. Call only within a tick."""

    def __init__(self, own: Instance, wait_ns: int) -> None:
        """`wait_ns` is how long a TRANSFER waits for the successor that it names."""
        self._own = own
        self._wait_ns = wait_ns
        self._queue: list[_Queued] = []
        self._waiting: list[_Queued] = []
        self._watchers: list[int] = []
        self._current: _Current | None = None
        self.cause: Cause | None = None  # of the latest switchover; see `request`

    def submit(self, request: NodeRequest) -> None:
        if request.kind == RequestKind.RERUN:
            self.request(request.token, self._own, _RERUN)
            return
        if request.kind == RequestKind.TRANSFER:
            to, cause, is_optional = _decode_transfer(request.body)
            if to != self._own:
                self._queue.append(
                    _Queued(
                        request.token,
                        to,
                        _BY_OPERATOR,
                        cause,
                        may_wait=to is not None,
                        is_optional=is_optional,
                    )
                )
                return
        # TAKEN_OVER, or a transfer to the current leader, which succeeds so that the command is idempotent.
        self._watchers.append(request.token)

    def withdraw(self, token: int) -> bool:
        """Drop a request. Return True if it was waiting for a successor; a started switchover continues."""
        self._watchers = [watch for watch in self._watchers if watch != token]
        before = self._waiting
        self._waiting = [queued for queued in self._waiting if queued.token != token]
        return self._waiting != before

    def request(
        self, token: int, to: Instance | None, why: str = _BY_OPERATOR, cause: Cause | None = _TRANSFER
    ) -> None:
        """Queue a switchover to `to`, or to the best voter if `to` is None.

        `token` is 0 if no client is waiting. `why` goes to the log and the hooks. `cause` is what all hosts
        show for the leader change; None keeps the cause of the previous change.
        """
        is_optional = bool(token) or (cause is not None and cause.reason is Reason.PREEMPTED)
        self._queue.append(_Queued(token, to, why, cause, is_optional=is_optional))

    @property
    def is_busy(self) -> bool:
        """Whether a switchover is queued or in progress."""
        return bool(self._queue or self._current)

    @property
    def awaits_successor(self) -> bool:
        """Whether a request is waiting for its successor. Unlike `is_busy`, this blocks nothing else."""
        return bool(self._waiting)

    @property
    def reason(self) -> str:
        """The reason for the switchover in progress, or "" if there is none."""
        return self._current.why if self._current else ""

    @property
    def is_requested(self) -> bool:
        """Whether an operator has asked for the switchover in progress, directly or by draining this host."""
        is_drain = self.cause is not None and self.cause.reason is Reason.DRAINED
        return self._current is not None and (self._current.token != 0 or is_drain)

    def advance(
        self,
        now: Instant,
        core: Core,
        takeover: Takeover,
        record: Record,
        pause: Pause,
        promotions: Promotions,
    ) -> list[Rejected]:
        """Continue the current switchover or start the next one, and return the rejected requests."""
        if not (self._current or self._queue or self._waiting or self._watchers):
            return []  # the common case
        self._queue = self._waiting + self._queue
        self._waiting = []
        refused = self._reject_if_deposed(core.role == LEADER, core.term)
        for queued in self._queue:
            refusal = self._check(now, core, queued.to, record, pause)
            until = queued.until or now.plus(self._wait_ns)
            to = queued.to
            # An operator's transfer is judged by a fresh poll instead.
            if queued.is_optional and (to == self._own or not queued.token):
                refusal = refusal or promotions.loss_refusal
            if refusal is None and to != self._own and promotions.is_serving:
                result = promotions.catch_up(now, queued.catch_up, to, is_optional=queued.is_optional)
                if isinstance(result, CatchUp):
                    self._waiting.append(queued._replace(catch_up=result, may_wait=False, until=result.until))
                    continue
                if isinstance(result, Refusal):
                    refused.append(Rejected(queued.token, result))
                    continue
                to = result
            elif refusal and refusal.reason in _NOT_ELIGIBLE:
                refusal = promotions.explain(to) or refusal
            if refusal is None:
                limit = takeover.local_report.stop_limit_ns if takeover.local_report else 0
                self._current = _Current(queued.token, to, core.term, now.plus(limit + SLACK_NS), queued.why)
                self.cause = queued.cause
            elif (
                queued.may_wait
                and refusal.code is ErrorCode.REFUSED
                and refusal.reason is not RefusalReason.PAUSED
                and not now.reached(until)
            ):
                self._waiting.append(queued._replace(until=until))
            else:
                refused.append(Rejected(queued.token, refusal))
        self._queue.clear()
        return refused + self._continue(now, core, takeover, record)

    def _check(
        self, now: Instant, core: Core, to: Instance | None, record: Record, pause: Pause
    ) -> Refusal | None:
        """Return why a switchover to `to` cannot start now, or None if it can."""
        # During a pause, leadership may only return to the active host, and a rerun is refused.
        if pause.is_on and (record.done or to != record.instance or to == self._own):
            return Refusal(RefusalReason.PAUSED)
        if self._current:
            return Refusal(RefusalReason.TRANSFER_IN_PROGRESS)
        return _check_rerun(core, to) if to == self._own else core.why_no_transfer(now, to)

    def _reject_if_deposed(self, leads: bool, term: int) -> list[Rejected]:
        current = self._current
        refused = []
        if current and (not leads or current.term != term):
            self._current = None
            refused += [] if current.is_transferring else [Rejected(current.token, _LOST)]
        if not leads:
            refused += [Rejected(queued.token) for queued in self._queue]
            refused += [Rejected(token, _LOST) for token in self._watchers]
            self._queue.clear()
            self._watchers.clear()
        return refused

    def _continue(self, now: Instant, core: Core, takeover: Takeover, record: Record) -> list[Rejected]:
        current = self._current
        if current and not current.is_transferring:
            is_clear = takeover.is_clear(record, current.term)
            reason = None
            if takeover.has_failed(record):
                reason = RefusalReason.STOP_FAILED
            elif now.reached(current.deadline):
                reason = RefusalReason.STOP_TIMEOUT
            if is_clear and current.to == self._own:
                self._current = None
                self._watchers.append(current.token)
            elif is_clear or (reason and not current.token):
                self._current = current._replace(is_transferring=True)
                core.step(now, Transfer(current.token or None, current.to, current.why))
            elif reason:
                self._current = None
                return [Rejected(current.token, Refusal(reason))]
        if self._current and self._current.is_transferring and not core.is_transferring:
            self._current = None  # the core aborted the transfer and has reported that
        return []

    def due(self) -> Instant | None:
        """Return the deadline for the next call to `advance`, or None."""
        deadline = self._current.deadline if self._current and not self._current.is_transferring else None
        return min(filter(None, (deadline, *[queued.until for queued in self._waiting])), default=None)

    def take_responses(self, *, has_started: bool, failure: Refusal | None) -> list[tuple[int, NodeResponse]]:
        """Answer the clients that wait for this leader's resources, once they have started or failed."""
        if not self._watchers or not (has_started or failure):
            return []
        response = NodeResponse(None, 0, self._own.encode("ascii"))
        if failure:
            response = refuse(failure)
        responses = [(token, response) for token in self._watchers]
        self._watchers.clear()
        return responses
