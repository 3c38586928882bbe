"""Closed-loop clients that put, compare-and-set, delete and get at random hosts, and record the history."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.util.error_codes import ErrorCode
from simulation.leases import Confirmed

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.world import World

MS = 1_000_000
KEYS = (b"a", b"b", b"c")
TIMEOUT_MS = (200, 1500)
GRACE_MS = 500

# Outcomes. An UNKNOWN operation may have taken effect, or may still do so.
DONE = "done"
REFUSED = "refused"
UNKNOWN = "unknown"


class Operation(NamedTuple):
    """One operation in a client history.

    `revision`, `value` and `code` come from the response. `written` is the value of a put, `expected` the
    revision of a compare-and-set, and `cluster_id` that of the node that received the request.
    """

    kind: str
    key: bytes
    begin: int
    end: int
    outcome: str
    revision: int
    written: bytes | None
    value: bytes | None
    expected: int | None
    code: str | None
    cluster_id: str = ""


class _Pending(NamedTuple):
    client: int
    kind: str
    key: bytes
    begin: int
    written: bytes | None
    expected: int | None  # the revision for "cas", the term for "state"
    process: Process


class Clients:
    def __init__(self, world: World, count: int) -> None:
        self._world = world
        self._rng = world.rng.child("clients")
        self._count = count
        self._token = 0
        self._pending: dict[int, _Pending] = {}
        self._revisions: dict[bytes, int] = dict.fromkeys(KEYS, 0)
        self._stopped = self._members_only = False
        self.history: list[Operation] = []
        self.done = 0

    def start(self) -> None:
        for client in range(self._count):
            self._world.after(self._rng.between(0, 500 * MS), self._send_request, client)

    def use_members_only(self) -> None:
        """Stop sending requests to nodes that are joining or were removed, since they cannot serve any."""
        self._members_only = True

    def stop(self) -> None:
        """Stop sending requests. The outcome of all pending ones is unknown."""
        self._stopped = True
        for token, pending in list(self._pending.items()):
            pending.process.post(("expire", token))
            self._end(token, NodeResponse(ErrorCode.UNKNOWN_OUTCOME))

    def _send_request(self, client: int) -> None:
        rng = self._rng
        kind = rng.choice(("put", "put", "cas", "delete", "get", "get", "state"))
        processes = [
            host.process
            for host in self._world.hosts
            if host.process
            and (kind != "state" or host.process.reports_leader)
            and not (self._members_only and host.process.published and host.process.published.waiting_for)
        ]
        if self._stopped:
            return
        if not processes:
            self._think(client)
            return
        self._token += 1
        process = rng.choice(processes)
        token = self._token
        key = rng.choice(KEYS) if kind != "state" else b""
        written = f"v{token}".encode() if kind in ("put", "cas") else None
        expected = self._revisions[key] if kind == "cas" else None
        if kind == "state":
            expected = process.published.view.term
        self._pending[token] = _Pending(client, kind, key, self._world.now, written, expected, process)
        if kind in ("get", "state"):
            request = NodeRequest(token, RequestKind.READ, key)
        elif kind == "delete":
            request = NodeRequest(token, RequestKind.PROPOSE, encode_delete(key, None))
        else:
            request = NodeRequest(token, RequestKind.PROPOSE, encode_put(key, written or b"", expected))
        process.post(("request", request))
        timeout = rng.between(TIMEOUT_MS[0] * MS, TIMEOUT_MS[1] * MS)
        self._world.after(timeout, self._time_out, token)

    def _time_out(self, token: int) -> None:
        pending = self._pending.get(token)
        if pending:
            pending.process.post(("expire", token))
            # A frozen process does not respond, so its client gives up without a result.
            self._world.after(GRACE_MS * MS, self._end, token, NodeResponse(ErrorCode.UNKNOWN_OUTCOME))

    def on_response(self, process: Process, token: int, response: NodeResponse) -> None:
        self._end(token, response)

    def process_exited(self, process: Process) -> None:
        for token in [token for token, pending in self._pending.items() if pending.process is process]:
            self._end(token, NodeResponse(ErrorCode.UNKNOWN_OUTCOME))

    def _end(self, token: int, response: NodeResponse) -> None:
        pending = self._pending.pop(token, None)
        if pending is None:
            return
        if pending.kind == "state":
            self._record_state_reply(pending, response)
            return
        outcome = _OUTCOMES.get(response.code, DONE)
        if outcome == UNKNOWN and pending.kind == "get":
            outcome = REFUSED
        if outcome == DONE:
            self.done += 1
            self._revisions[pending.key] = response.revision
        self.history.append(
            Operation(
                pending.kind,
                pending.key,
                pending.begin,
                self._world.now,
                outcome,
                response.revision,
                pending.written,
                response.value,
                pending.expected,
                response.code,
                pending.process.machine.cluster_id,
            )
        )
        self._think(pending.client)

    def _record_state_reply(self, pending: _Pending, response: NodeResponse) -> None:
        """Record a LEADER reply to `state` if a later quorum round confirmed it and it still holds (P2)."""
        process = pending.process
        is_leftover = self._world.checkers.is_leftover(process)
        if (
            response.code is None
            and process.reports_leader
            and process.published.view.term == pending.expected
            and not is_leftover
        ):
            self._world.checkers.leases.confirmed(
                Confirmed(pending.begin, self._world.now, process.host.name, pending.expected or 0)
            )
        self._think(pending.client)

    def _think(self, client: int) -> None:
        profile = self._world.profile
        low, high = profile.healed_think_ms if self._members_only else profile.think_ms
        self._world.after(self._rng.between(low * MS, high * MS), self._send_request, client)


_OUTCOMES = {
    ErrorCode.NO_LEADER: REFUSED,
    ErrorCode.BUSY: REFUSED,
    ErrorCode.STORE_FULL: REFUSED,
    ErrorCode.STOPPING: REFUSED,
    ErrorCode.REFUSED: REFUSED,
    ErrorCode.CLUSTER_CONFLICT: REFUSED,
    ErrorCode.TIMEOUT: REFUSED,
    ErrorCode.UNKNOWN_OUTCOME: UNKNOWN,
}
