"""Tracks the last contact with each peer, and whether a quorum is reachable, for the hooks.

A follower's Raft state does not track the other members, so every frame and handshake counts here. Contacts
are keyed by instance, not by address, because a wiped host is a different member.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Callable

from raftctl.cluster.hello import PEER, Hello
from raftctl.cluster.visible_state import NodeStatus
from raftctl.net.dialer import SILENT_ELECTIONS
from raftctl.raft.configuration import Member
from raftctl.raft.messages import ORIGIN
from raftctl.raft.quorum import quorum_size
from raftctl.util.addresses import abbreviate
from raftctl.util.instants import Instant
from raftctl.util.quantities import MILLISECOND

# Larger than any cluster. The limit keeps transient instances from filling the memory.
_LIMIT = 64
# The minimum time between two checks.
_CHECK_INTERVAL_NS = 100_000_000


class Contacts:
    """The time of the last contact with each instance, and its name. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._latest: dict[str, tuple[Instant, str]] = {}

    def record(self, hello: Hello, now: Instant) -> None:
        """Record a message or handshake. If the table is full, evict the least recent contact."""
        if hello.role != PEER:
            return  # a supervisor, whose node has exited
        with self._lock:
            if len(self._latest) >= _LIMIT and hello.instance not in self._latest:
                del self._latest[min(self._latest, key=lambda instance: self._latest[instance][0])]
            self._latest[hello.instance] = now, hello.name

    def age_ms(self, instance: str, now: Instant) -> int | None:
        """Return the time since the last contact with `instance`, or None if there was none."""
        contact = self._latest.get(instance)
        return None if contact is None else max(now.since(contact[0]), 0) // MILLISECOND

    def silent(
        self, members: Sequence[Member], now: Instant, limit_ns: int, name: Callable[[str], str]
    ) -> dict[str, str]:
        """Return address → description for the `members` that have been silent for `limit_ns`."""
        ages = {member.address: self.age_ms(member.instance, now) for member in members}
        return {
            address: name(address) + (" never seen" if age_ms is None else f" silent for {age_ms} ms")
            for address, age_ms in ages.items()
            if age_ms is None or age_ms * MILLISECOND >= limit_ns
        }

    def name(self, instance: str) -> str:
        """Return the name that `instance` reported, or ""."""
        contact = self._latest.get(instance)
        return "" if contact is None else contact[1]


class Quorum:
    """Tracks whether a majority of the voters is reachable. Use only in a tick.

    A voter counts if its last contact was within `SILENT_ELECTIONS` × `election max`, because a healthy
    connection can be silent for that long.

    A node that is in contact with a leader counts as having a quorum, because a leader without one steps down
    (see `raft/leader.py`).
    """

    def __init__(
        self, own: str, contacts: Contacts, election_max_ns: int, name: Callable[[str], str] = abbreviate
    ) -> None:
        self._name = name
        self._own = own
        self._contacts = contacts
        self._silence_ns = SILENT_ELECTIONS * election_max_ns
        self._voter_since: dict[str, Instant] = {}
        self._checked: Instant | None = None
        self._last_failed = False
        # None if not known yet, or if this node is not in a cluster.
        self.has_quorum: bool | None = None
        self.reason = ""

    def check(self, now: Instant, status: NodeStatus) -> bool:
        """Check the quorum again; return whether `has_quorum` has changed.

        The quorum is lost after two failed checks at least `_CHECK_INTERVAL_NS` apart, and regained at the
        first successful check.
        """
        is_recent = self._checked is not None and now.since(self._checked) < _CHECK_INTERVAL_NS
        if self.has_quorum is not False and is_recent:
            return False
        self._checked = now
        before = self.has_quorum
        result = self._evaluate(now, status)
        # One failed check is not enough: a process that was suspended has not read its pending frames yet.
        is_first_failure = result is False and not self._last_failed
        self._last_failed = result is False
        if not is_first_failure:
            self.has_quorum = result
        return self.has_quorum != before

    def _evaluate(self, now: Instant, status: NodeStatus) -> bool | None:
        view = status.view
        voters = [member for member in view.configuration.members if member.voter]
        own = view.configuration.find(self._own)
        if own is None or view.removed != ORIGIN:
            self._voter_since.clear()
            return None
        self._voter_since = {voter.instance: self._voter_since.get(voter.instance, now) for voter in voters}
        others = [voter for voter in voters if voter.instance != self._own]
        silent = self._contacts.silent(others, now, self._silence_ns, self._name)
        reachable = len(voters) - len(silent)
        needed = quorum_size(view.configuration.voters)
        details = f": {', '.join(silent.values())}" if silent else ""
        self.reason = f"{reachable} of {len(voters)} voters are reachable, {needed} are needed{details}"
        if reachable >= needed or status.leader_address not in (None, own.address, *silent):
            return True
        # New voters that have not had time to connect do not count against the quorum.
        new = sum(
            1
            for voter in others
            if now.since(self._voter_since[voter.instance]) < self._silence_ns
            and self._contacts.age_ms(voter.instance, now) is None
        )
        return self.has_quorum if reachable + new >= needed else False
