"""Finishes a rolling upgrade by raising the cluster's format level (kv/format_level.py). Pure.

Invariant: *the level is raised only if every member has reported that it supports the new level.* A
disconnected member counts as not having reported. An older release that starts later is refused by its peers
(`admission.py`), or refuses to open its data directory.
"""

from __future__ import annotations

from raftctl.cluster.hello import Outbound
from raftctl.cluster.store.requests import (
    ClientRequests,
    NodeRequest,
    NodeRequestHandler,
    NodeResponse,
    refuse,
)
from raftctl.kv.format_level import encode_level
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Proposed, Rejected
from raftctl.raft.messages import LEVEL, Instance
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason
from raftctl.version import FORMAT_LEVEL


class Upgrades(NodeRequestHandler):
    """Handles requests to finish an upgrade. Call only within a tick."""

    def __init__(self, own: Instance, core: Core, reached: dict[str, Outbound]) -> None:
        """`reached` holds the established connections by address."""
        self._own = own
        self._core = core
        self._reached = reached
        self._queue: dict[int, NodeRequest] = {}

    def submit(self, request: NodeRequest) -> None:
        self._queue[request.token] = request

    def withdraw(self, token: int) -> bool:
        return self._queue.pop(token, None) is not None

    def _highest(self) -> tuple[int, Refusal | None]:
        """Return the highest level that any member supports, and why it cannot be adopted, or None."""
        known = {found.hello.instance: found.hello.max_level for found in self._reached.values()}
        known[self._own] = FORMAT_LEVEL
        members = self._core.configuration.members
        highest = max([known.get(member.instance, 0) for member in members], default=0)
        name = self._core.name
        unreachable = [name(member.instance) for member in members if member.instance not in known]
        older = [name(member.instance) for member in members if known.get(member.instance, highest) < highest]
        if unreachable:
            return highest, Refusal(RefusalReason.RELEASE_UNKNOWN, " and ".join(unreachable))
        if older:
            return highest, Refusal(RefusalReason.RELEASE_TOO_OLD, " and ".join(older), limit=highest)
        return highest, None

    def next_level(self, level: int) -> int:
        """Return the level that a request would adopt, or 0 if it would leave `level` unchanged."""
        highest, refusal = self._highest()
        return 0 if refusal or highest <= level else highest

    def advance(self, now: Instant, level: int, requests: ClientRequests) -> None:
        """Process the queued requests. `level` is the store's current format level."""
        queue = self._queue
        self._queue = {}
        for token in queue:
            highest, refusal = self._highest()
            if self._core.role != LEADER:
                requests.reject(Rejected(token))
            elif refusal:
                requests.complete(token, refuse(refusal))
            elif highest <= level:
                requests.complete(token, NodeResponse(None, 0, b"%d" % level))
            else:
                self._core.step(now, Proposed(token, LEVEL, encode_level(highest)))
