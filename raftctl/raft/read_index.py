"""ReadIndex (dissertation §6.4): a read waits for a quorum to acknowledge a round sent after it arrived.

A *round* is a numbered batch of heartbeats, and also the starting point of a lease (P2, pitfall 8.1).
Periodic rounds go to all peers. Rounds for reads go only to enough voters for a quorum.
"""

from __future__ import annotations

from raftctl.util.instants import Instant


class Reads:
    """The pending reads of one leadership."""

    def __init__(self) -> None:
        self.waiting: list[tuple[int, bool]] = []  # (request, needs_store), waiting for the next round
        self._in_round: list[tuple[int, int, int]] = []  # (request, round, index), in order of rounds

    def add(self, request: int, *, needs_store: bool) -> None:
        self.waiting.append((request, needs_store))

    def join_round(self, number: int, commit_index: int) -> None:
        """Bind all waiting reads to round `number`, with `commit_index` as their read index."""
        if self.waiting:
            self._in_round += [
                (request, number, commit_index if needs_store else 0) for request, needs_store in self.waiting
            ]
            self.waiting = []

    def take_confirmed(self, quorum_round: int) -> list[tuple[int, int]]:
        """Take (request, index) for each read whose round a quorum has acknowledged."""
        if not self._in_round:
            return []
        confirmed = [(request, index) for request, number, index in self._in_round if number <= quorum_round]
        self._in_round = self._in_round[len(confirmed) :]
        return confirmed

    def drop(self) -> list[int]:
        """Remove and return all pending requests."""
        dropped = [request for request, _, _ in self._in_round] + [request for request, _ in self.waiting]
        self._in_round = []
        self.waiting = []
        return dropped


class Rounds:
    """The send times of one leadership's rounds, which are numbered from 1.

    An acknowledgment of a round proves that the peer became sticky after that time.
    """

    def __init__(self) -> None:
        self.current = 0
        self._sent: dict[int, Instant] = {}

    def begin(self, now: Instant) -> int:
        """Start a round and return its number."""
        self.current += 1
        self._sent[self.current] = now
        return self.current

    def sent_at(self, number: int) -> Instant | None:
        """Return when round `number` was first sent, or None if it is too old to matter."""
        return self._sent.get(number)

    def forget_before(self, number: int) -> None:
        """Discard the rounds before `number`, the latest that a quorum has acknowledged."""
        for old in list(self._sent):
            if old >= number:
                return
            del self._sent[old]
