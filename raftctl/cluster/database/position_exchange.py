"""Carries the state of each server's database to all members, outside the log (P10). Pure.

A server sends a POSITION frame after each report of its supervisor, and about once a second. A leader that
needs fresh positions puts a new *question* into its frames. The others then begin a new *poll*, which makes
their supervisors run `position`, and name the question once they have the result.
"""

from __future__ import annotations

import functools
from typing import Annotated, NamedTuple, Optional

from raftctl.cluster.hello import POSITION
from raftctl.cluster.peers.transport import Transport
from raftctl.cluster.records import decode_record, encode_record
from raftctl.failover.database.findings import FindingKind, summarize
from raftctl.failover.database.rules import DatabaseReport, UnfitReason
from raftctl.failover.database.sync_state import SyncState
from raftctl.raft.messages import Instance, sanitize_text
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.limits import MEMBER_LIMIT
from raftctl.util.quantities import SECOND

# A node advances at least every 1.25 s, so this outlasts one lost frame.
_HEARD_NS = 2_500_000_000
# These keep a frame within the size of a record.
_TEXT_LIMIT = 200
_COPY_LIMIT = 16
_NAME_LIMIT = 8
_END_OF_TIME = 2.0**40


class PositionFrame(NamedTuple):
    """The body of a POSITION frame."""

    report: DatabaseReport = DatabaseReport()
    unfit: Optional[UnfitReason] = None
    lag_ms: Optional[int] = None
    is_host_eligible: Annotated[bool, "isWilling"] = False
    """Nothing but its database can keep the sender from leading."""
    stopped: int = 0
    """The sender's `Report.stopped_through`."""
    question: str = ""
    is_urgent: bool = False
    answers: str = ""
    """The last question that preceded the position in `report`."""


def _clean(report: DatabaseReport) -> DatabaseReport:
    """Return `report` within the limits, and safe to display."""

    def clean(text: str) -> str:
        return sanitize_text(text[:_TEXT_LIMIT])

    return report._replace(
        position=report.position._replace(history=clean(report.position.history)),
        follows=clean(report.follows),
        since=min(max(report.since, 0.0), _END_OF_TIME),
        progress=clean(report.progress),
        error=clean(report.error),
        saved=tuple(map(clean, report.saved[-_COPY_LIMIT:])),
        sync=SyncState(report.sync.mode, report.sync.waits[:_NAME_LIMIT]),  # only its own node needs the rest
        findings=tuple(
            summarize(each.kind, each.names, has_more=each.has_more)
            for each in report.findings[: len(FindingKind)]
        ),
    )


@functools.lru_cache(MEMBER_LIMIT)  # an idle server repeats its frame
def _decode(body: bytes) -> PositionFrame:
    frame = decode_record(PositionFrame, body, lenient=True)
    return frame._replace(report=_clean(frame.report), question=frame.question[:_TEXT_LIMIT])


class PositionExchange:
    """Call only within a tick. `report` is this host's latest, and `heard` has the peers' recent frames."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self.report = DatabaseReport()
        self.reported_at: Instant | None = None
        self.poll = 0
        self.unanswered_since: Instant | None = None  # when the oldest poll without a report began
        self.question = ""
        self.heard: dict[Instance, PositionFrame] = {}
        self._heard_until: dict[Instance, Instant] = {}
        self._asked = ("", 0)  # the last question, and the poll that it began
        self._sent: PositionFrame | None = None
        self._repeat_at = LONG_AGO

    def receive_report(self, now: Instant, report: DatabaseReport) -> None:
        self.report = report
        self.reported_at = now
        if report.poll >= self.poll:
            self.unanswered_since = None

    def begin_poll(self, now: Instant) -> int:
        """Have the supervisor run `position`. Return the poll of the reports that are taken from now on."""
        # The supervisor may still report a poll of the previous node process.
        self.poll = max(self.poll + 1, now.boot // 1000)
        self.unanswered_since = self.unanswered_since or now
        return self.poll

    def ask(self, now: Instant, term: int) -> int:
        """Begin a poll on this leader and on all other servers."""
        self.question = f"{term}.{self.begin_poll(now)}"
        return self.poll

    def connected(self, address: str) -> None:
        if self._sent:
            self._transport.to(address, POSITION, encode_record(self._sent))

    def receive(self, now: Instant, instance: Instance, body: bytes) -> PositionFrame:
        """Handle a POSITION frame of a member; raise `ProtocolError` if it is malformed."""
        frame = self.heard[instance] = _decode(body)
        self._heard_until[instance] = now.plus(_HEARD_NS)
        if frame.question not in ("", self._asked[0]):
            self._asked = frame.question, self.begin_poll(now)
        return frame

    def expire(self, now: Instant) -> None:
        for instance, until in list(self._heard_until.items()):
            if now.reached(until):
                del self.heard[instance], self._heard_until[instance]

    def send(self, now: Instant, frame: PositionFrame) -> PositionFrame:
        """Complete `frame`, send it if it has changed or is due again, and return it."""
        question, number = self._asked
        answers = question if self.report.poll >= number else ""
        frame = frame._replace(report=_clean(frame.report), question=self.question, answers=answers)
        if frame != self._sent or now.reached(self._repeat_at):
            self._sent = frame
            self._repeat_at = now.plus(SECOND * 9 // 10)
            self._transport.announce(POSITION, encode_record(frame))
        return frame
