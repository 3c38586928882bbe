"""Membership changes: admitting and removing nodes, and notifying them. Pure.

The core appends one change at a time (`raft/configuration.py`); the others are queued here.

Joining. A node sends JOIN, and each JOIN_REPLY says why it has not been admitted. The leader replies over its
own connection to the node, so a reply proves that the address is correct. It admits the node only if that
connection reached the instance that sent the JOIN. A member that lost its disk returns as a new instance at
the same address. A single entry replaces the old instance, but only after it has been silent for 10 ×
election max (P7).

Leaving. A voter is removed only on request, never for being unreachable. The last voter cannot be removed. A
removal starts only once a quorum of the remaining voters has just replied, because it could not be committed
otherwise (pitfall 3.8). It is refused if too many of them are disconnected, or silent for election max.
Forcing it skips both checks. A leader that is being removed first transfers leadership, and its successor
removes it (see `raft/configuration.py`).

Notifying. An admitted node that has no cluster yet gets WELCOME. A removed node gets a notice, because it
receives no more entries. Both are sent only after the change is committed: if a later leader lacked the
entry, a welcomed node would wait forever in a cluster that does not list it. The initial members get the
bootstrap configuration instead, as long as a member still has entry 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Callable, NamedTuple

from raftctl.cluster.hello import (
    JOIN_REPLY,
    RAFT,
    WELCOME,
    Outbound,
    is_address,
)
from raftctl.cluster.leadership.switchover import Switchovers
from raftctl.cluster.peers.relocation import relocated
from raftctl.cluster.records import decode_record, encode_record, sanitize
from raftctl.cluster.store.requests import (
    ClientRequests,
    NodeRequest,
    NodeRequestHandler,
    NodeResponse,
    refuse,
)
from raftctl.failover.causes import Cause, Reason
from raftctl.raft.configuration import Configuration, Member
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, ChangeRequested, PeerConnected, Rejected
from raftctl.raft.messages import Instance, is_id
from raftctl.raft.quorum import quorum_size
from raftctl.raft.wire_format import encode_message
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import Instant
from raftctl.util.limits import MEMBER_LIMIT
from raftctl.util.quantities import MILLISECOND, SECOND
from raftctl.util.refusals import Refusal, RefusalReason

JOIN_INTERVAL_NS = 500 * MILLISECOND
# A JOIN_REPLY that is not repeated within this time is dropped: it came from a previous leader.
_REPLY_TTL_NS = 3 * SECOND
# A leader dials a joining node within milliseconds. Report a problem after this long without a reply.
_REPLY_TIMEOUT_NS = 3 * SECOND


class JoinRequest(NamedTuple):
    """A request to admit `instance` at `address`.

    `is_successor`: the node was not told to join, but members have dialed it. It may be a member that lost
    its disk (P7), or a node that was removed earlier.
    """

    address: str
    instance: str
    is_successor: bool = False


class JoinReply(NamedTuple):
    """Why the leader has not admitted `instance`. If `is_final`, waiting will not help."""

    instance: str
    refusal: Refusal
    is_final: bool

    @property
    def is_uninvited(self) -> bool:
        """Whether the node tried to join as a successor, and no member has its address."""
        return self.is_final and self.refusal.reason is RefusalReason.UNINVITED


def encode_join(request: JoinRequest) -> bytes:
    """Return the body of a JOIN frame."""
    return encode_record(request)


def decode_join(body: bytes) -> JoinRequest:
    """Return the request in a JOIN frame; raise `ProtocolError` if it is malformed."""
    request = decode_record(JoinRequest, body)
    if not is_address(request.address) or not is_id(request.instance):
        raise ProtocolError("JOIN has an invalid address or instance")
    return request


def encode_join_reply(reply: JoinReply) -> bytes:
    """Return the body of a JOIN_REPLY frame."""
    return encode_record(reply)


def decode_join_reply(body: bytes) -> JoinReply:
    """Return the reply in a JOIN_REPLY frame; raise `ProtocolError` if it is malformed."""
    reply = decode_record(JoinReply, body, lenient=True)
    if not is_id(reply.instance):
        raise ProtocolError("JOIN_REPLY has an invalid instance")
    return reply._replace(refusal=sanitize(reply.refusal))


class JoinAttempt:
    """Tracks the replies to a node's JOIN requests, to explain why it is still waiting.

    Call only within a tick. `now` is in nanoseconds on a monotonic clock.
    """

    def __init__(self, own_address: str) -> None:
        self._address = own_address
        self._now = 0
        self._first_at: int | None = None
        self._was_contacted = False
        self._reply: JoinReply | None = None
        self._leader = ""
        self._replied_at = 0

    def sent(self, now: int) -> None:
        """Record that a JOIN was sent."""
        self._now = now
        self._first_at = now if self._first_at is None else self._first_at
        if now >= self._replied_at + _REPLY_TTL_NS:
            self._reply = None

    def contacted(self) -> None:
        """Record that a cluster member has dialed this node, which proves that its address is correct."""
        self._was_contacted = True

    def replied(self, now: int, leader: str, reply: JoinReply) -> None:
        """Handle a JOIN_REPLY from the address `leader`."""
        self._leader = leader
        self._reply = reply
        self._replied_at = now

    @property
    def refusal(self) -> Refusal | None:
        """The leader's refusal, if waiting will not help."""
        return self._reply.refusal if self._reply and self._reply.is_final else None

    def problem(self) -> str:
        """Return a phrase that explains why this node has not been admitted, or "" if that is unknown."""
        if self._reply:
            verb = "refused to admit this node" if self._reply.is_final else "has not admitted this node yet"
            return f"{abbreviate(self._leader)} {verb}: {self._reply.refusal.describe()}"
        if self._first_at is None or self._now < self._first_at + _REPLY_TIMEOUT_NS:
            return ""
        if self._was_contacted:  # the node that dialed may itself have been removed
            return "no reply from a leader yet; run raftctl status on a member"
        return (
            f"no member has connected to {self._address} yet; check that the cluster has a leader that "
            "can reach this address"
        )


# A new instance may replace the member at its address after this many `election max` of silence.
REPLACED_AFTER_ELECTIONS = 10
# The leader tracks at most this many joining nodes. Any others retry after 0.5 s.
MAX_JOINERS = 16
# After this long without a JOIN, a node is forgotten and no longer dialed.
_JOINER_TTL_NS = 20 * JOIN_INTERVAL_NS


class _Joiner(NamedTuple):
    instance: str
    at: Instant
    needs_reply: bool  # its last JOIN has not been answered
    is_successor: bool


class Additions:
    """Admits joining nodes as learners, and promotes learners to voters. Call only within a tick."""

    def __init__(self, heartbeat_ns: int, election_max_ns: int) -> None:
        self._heartbeat_ns = heartbeat_ns
        self._silence_ns = REPLACED_AFTER_ELECTIONS * election_max_ns
        self._joiners: dict[str, _Joiner] = {}

    @property
    def targets(self) -> tuple[str, ...]:
        """Addresses to dial so that the joining nodes there can be verified."""
        return tuple(self._joiners)

    def submit(self, now: Instant, request: JoinRequest) -> None:
        """Handle a JOIN."""
        address = request.address
        if address in self._joiners or len(self._joiners) < MAX_JOINERS:
            self._joiners[address] = _Joiner(request.instance, now, True, request.is_successor)

    def forget(self) -> None:
        """Forget all joining nodes after losing leadership. They will retry with the next leader."""
        self._joiners.clear()

    def is_busy(self, configuration: Configuration) -> bool:
        """Return True if a node is waiting to be admitted, or a learner to be promoted."""
        return bool(self._joiners) or any(not member.voter for member in configuration.members)

    def advance(
        self, now: Instant, core: Core, reached: dict[str, Outbound], places: Mapping[Instance, str]
    ) -> tuple[Configuration | None, list[tuple[str, JoinReply]]]:
        """Return the configuration to propose now (or None), and (address, reply) for each refused node.

        Each JOIN gets at most one reply. `reached` holds the established connections by address. `places`
        maps instances, including this leader, to their current addresses.
        """
        configuration = core.configuration
        replies = []
        wanted = self._promote(now, core) if core.may_change else None
        for address, joiner in list(self._joiners.items()):
            if configuration.find(joiner.instance) or now.since(joiner.at) > _JOINER_TTL_NS:
                del self._joiners[address]
            elif address in reached and reached[address].hello.instance == joiner.instance:
                former = replaced_at(configuration, address, places)
                reply = self._refuse(now, core, former, joiner)
                if reply and joiner.needs_reply:
                    replies.append((address, reply))
                self._joiners[address] = joiner._replace(needs_reply=False)
                if reply is None and wanted is None and core.may_change:
                    wanted = configuration
                    if former:  # members that have moved may be waiting for its address
                        wanted = wanted.replaced(without=former.instance)
                        wanted = relocated(wanted, places) or wanted
                    wanted = wanted.replaced(with_member=Member(joiner.instance, address, False))
        return wanted, replies

    def _promote(self, now: Instant, core: Core) -> Configuration | None:
        for member in core.configuration.members:
            if not member.voter and self._has_caught_up(now, core, member):
                return core.configuration.replaced(with_member=member._replace(voter=True))
        return None

    def _has_caught_up(self, now: Instant, core: Core, member: Member) -> bool:
        progress = core.progress.get(member.instance)
        if progress is None or progress.last_ack is None:
            return False
        return (
            progress.match_index >= core.caught_up_index
            and now.since(progress.last_ack) <= 2 * self._heartbeat_ns
        )

    def _refuse(self, now: Instant, core: Core, former: Member | None, joiner: _Joiner) -> JoinReply | None:
        """Return why `joiner` cannot be admitted in place of `former`, or None if it can."""
        if former is None and joiner.is_successor:
            # A missing address proves nothing in an uncommitted configuration, or a deposed leader's.
            is_known = core.is_settled and now.within(core.view().lease_end)
            return JoinReply(joiner.instance, Refusal(RefusalReason.UNINVITED), is_final=is_known)
        if former is None and len(core.configuration.members) >= MEMBER_LIMIT:
            refusal = Refusal(RefusalReason.CLUSTER_FULL, limit=MEMBER_LIMIT)
            return JoinReply(joiner.instance, refusal, is_final=True)
        if former and _silence(now, core, former.instance) <= self._silence_ns:
            refusal = Refusal(RefusalReason.PREDECESSOR_ALIVE, limit=self._silence_ns)
            return JoinReply(joiner.instance, refusal, is_final=False)
        return None


def _silence(now: Instant, core: Core, peer: Instance) -> int:
    """Return the nanoseconds since `peer` last replied to this leader, or else since the election."""
    return now.since(core.last_ack(peer) or core.led_since)


def replaced_at(known: Configuration, address: str, places: Mapping[Instance, str]) -> Member | None:
    """Return the member that a new instance at `address` replaces, or None.

    The member recorded at `address` may have moved to the address of another, lost member. In that case the
    lost member is replaced: until it is gone, the move cannot be recorded and the new instance cannot be
    admitted.
    """
    first = member = known.at_address(address)
    for _ in known.members:
        place = places.get(member.instance, member.address) if member else ""
        if member is None or place == member.address:
            return member or first
        member = known.at_address(place)
    return first


def encode_removal(address: str, *, forced: bool) -> bytes:
    """Return the body of a REMOVE request for the member at `address`."""
    return encode_record(Removal(address, forced))


class Removal(NamedTuple):
    """A request to remove a member. If `forced`, proceed even if too few other voters respond.

    A node that removes itself puts its instance in `address`, because the configuration may still assign its
    address to a lost member.
    """

    address: str
    forced: bool

    def member(self, configuration: Configuration) -> Member | None:
        return configuration.find(self.address) or configuration.at_address(self.address)


class Removals(NodeRequestHandler):
    """The removal requests that this leader has not appended yet. Call only within a tick."""

    def __init__(
        self,
        own: str,
        heartbeat_ns: int,
        election_max_ns: int,
        pinned_to: Callable[[], Instance] = str,
        awaited: Callable[[], Instance] = str,
        name: Callable[[Instance], str] = str,
    ) -> None:
        """`own` is this node's instance. The callbacks are `Store.pinned_to`, `LeaderRole.awaited` and
        `Core.name`.
        """
        self._own = own
        self._heartbeat_ns = heartbeat_ns
        self._silence_ns = election_max_ns
        self._pinned_to = pinned_to
        self._awaited = awaited
        self._name = name
        self._queue: dict[int, Removal] = {}

    def submit(self, request: NodeRequest) -> None:
        """Queue a REMOVE request until `advance`, `forget` or `withdraw` removes it."""
        self._queue[request.token] = decode_record(Removal, request.body)

    def withdraw(self, token: int) -> bool:
        """Drop a request that has timed out. Return True if it had not been appended yet."""
        return self._queue.pop(token, None) is not None

    @property
    def is_busy(self) -> bool:
        return bool(self._queue)

    def forget(self) -> list[int]:
        """Drop all requests after losing leadership, and return their tokens so they can be rerouted."""
        tokens = list(self._queue)
        self._queue.clear()
        return tokens

    def advance(
        self, now: Instant, core: Core, reached: dict[str, Outbound]
    ) -> tuple[list[tuple[int, NodeResponse]], tuple[int, Member] | None]:
        """Return (token, response) for each refused removal, and (token, member) for the one to start now.

        The latter is None if no removal can start. Each request is returned only once.
        """
        responses = []
        to_remove = None
        # A missing member proves nothing in an uncommitted configuration, or in that of a deposed leader.
        is_current = core.is_settled and now.within(core.view().holds_until)
        for token, removal in list(self._queue.items()):
            member = removal.member(core.configuration)
            refusal = self._check(now, core, removal, member, reached)
            if refusal and (is_current or member):
                responses.append((token, refuse(refusal)))
            elif member and not refusal and not to_remove and self._may_start(now, core, removal, member):
                to_remove = token, member
            else:
                continue
            del self._queue[token]
        return responses, to_remove

    def _may_start(self, now: Instant, core: Core, removal: Removal, member: Member) -> bool:
        """Return True if a change may start, and a quorum of the remaining voters has just replied.

        Otherwise the request waits until they reply, or until `_check` counts them as silent.
        """
        remaining = [voter for voter in core.configuration.voters if voter != member.instance]
        acks = (now if voter == self._own else core.last_ack(voter) for voter in remaining)
        recent = sum(ack is not None and now.since(ack) <= 2 * self._heartbeat_ns for ack in acks)
        return core.may_change and (removal.forced or recent >= quorum_size(remaining))

    def _check(
        self,
        now: Instant,
        core: Core,
        removal: Removal,
        member: Member | None,
        reached: dict[str, Outbound],
    ) -> Refusal | None:
        if member is None:
            return Refusal(RefusalReason.NOT_MEMBER, removal.address)
        place = reached_at(member.instance, reached) or member.address
        if removal.address == member.address != place:
            return Refusal(RefusalReason.MEMBER_MOVED, member.address, place)
        name = self._name(member.instance)
        if member.instance == self._pinned_to():
            return Refusal(RefusalReason.MEMBER_PAUSED, name)
        if member.instance == self._awaited():
            return Refusal(RefusalReason.MEMBER_MAY_BE_ACTIVE, name)
        remaining = [voter for voter in core.configuration.voters if voter != member.instance]
        if not remaining:
            return Refusal(RefusalReason.LAST_VOTER, name)
        # The connection to a frozen host stays open, and that to a dead one takes seconds to time out.
        connected = sum(
            voter == self._own
            or (reached_at(voter, reached) is not None and _silence(now, core, voter) <= self._silence_ns)
            for voter in remaining
        )
        if connected >= quorum_size(remaining) or removal.forced:
            return None
        return Refusal(RefusalReason.QUORUM_AT_RISK, actual=connected, limit=quorum_size(remaining))


def reached_at(instance: str, reached: dict[str, Outbound]) -> str | None:
    """Return the address at which `instance` is connected, or None."""
    return next((address for address, found in reached.items() if found.hello.instance == instance), None)


class MemberChanges:
    """Proposes membership changes one at a time and notifies the affected nodes. Call only within a tick."""

    def __init__(
        self,
        core: Core,
        additions: Additions,
        removals: Removals,
        switchovers: Switchovers,
        requests: ClientRequests,
        reached: dict[str, Outbound],
        own: Member,
    ) -> None:
        """`reached` holds the established connections by address. `own` has this node's current address."""
        self._own = own
        self._core = core
        self._additions = additions
        self._removals = removals
        self._switchovers = switchovers
        self._requests = requests
        self._reached = reached
        self._must_notify = True  # set when the membership changes or a peer connects

    @property
    def is_busy(self) -> bool:
        """Whether a membership change is waiting to be proposed."""
        return (
            self._additions.is_busy(self._core.configuration)
            or self._removals.is_busy
            or self._core.role == LEADER
            and self._relocated() is not None
        )

    def _relocated(self) -> Configuration | None:
        """Return the configuration with the members' current addresses, or None if no member has moved."""
        return relocated(self._core.configuration, self._peer_addresses())

    def _peer_addresses(self) -> dict[Instance, str]:
        places = {found.hello.instance: address for address, found in self._reached.items()}
        return {**places, self._own.instance: self._own.address}

    def connected(self) -> None:
        """Handle a new connection: the peer may need a WELCOME or a removal notice."""
        self._must_notify = True

    def advance(
        self, now: Instant, cluster_id: str, initial: Configuration | None
    ) -> list[tuple[str, int, bytes]]:
        """Propose the next change, and return the frames to send as (address, kind, body).

        `initial` is the bootstrap configuration, or None if this node no longer has entry 1.
        """
        if self._core.role != LEADER:
            self._additions.forget()
            self._must_notify = True  # the next leader may admit a node that is already connected here
            for token in self._removals.forget():
                self._requests.reject(Rejected(token))
            return []
        moved = self._relocated() if self._core.may_change else None
        if moved:
            self._core.step(now, ChangeRequested(0, moved))
        wanted, replies = self._additions.advance(now, self._core, self._reached, self._peer_addresses())
        frames = [(address, JOIN_REPLY, encode_join_reply(reply)) for address, reply in replies]
        if wanted is not None:
            self._core.step(now, ChangeRequested(0, wanted))
            self._must_notify = True
        responses, to_remove = self._removals.advance(now, self._core, self._reached)
        for token, response in responses:
            self._requests.complete(token, response)
        if to_remove:
            self._remove(now, *to_remove)
        return frames + self._notify(now, cluster_id, initial)

    def _remove(self, now: Instant, token: int, member: Member) -> None:
        if member.instance == self._own.instance:  # its successor removes it
            self._switchovers.request(token, None, cause=Cause(Reason.REMOVED))
            return
        wanted = self._core.configuration.replaced(without=member.instance)
        self._core.step(now, ChangeRequested(token, wanted))
        self._must_notify = True

    def _notify(
        self, now: Instant, cluster_id: str, initial: Configuration | None
    ) -> list[tuple[str, int, bytes]]:
        """Return the pending WELCOME frames for admitted nodes and notices for removed nodes."""
        if not self._must_notify or not self._core.is_settled:
            return []
        self._must_notify = False
        frames = []
        for address, (generation, hello) in self._reached.items():
            if self._core.configuration.find(hello.instance) is None:
                notice = self._core.removal_notice(hello.instance)
                if notice:
                    frames.append((address, RAFT, encode_message(notice)))
            elif hello.fresh and not hello.cluster_id and not (initial and initial.find(hello.instance)):
                # The node has ignored all Raft messages so far: restart replication to it.
                self._core.step(now, PeerConnected(hello.instance, generation, hello.incarnation))
                frames.append((address, WELCOME, cluster_id.encode("ascii")))
        return frames
