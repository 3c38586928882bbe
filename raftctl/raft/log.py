"""The in-memory Raft log.

The log holds every entry after its *base*, the last included index and term of Raft §7. Entries up to the
base are in a snapshot. They are committed, so they match the log of every later leader (Leader Completeness).
Durability is tracked in `core_state.py`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from raftctl.raft.messages import CONFIGURATION, ENTRY_OVERHEAD, ORIGIN, Entry, Position
from raftctl.util.errors import require

# Approximate memory overhead of an entry, in bytes.
ENTRY_COST = 200


class Log:
    """Consecutive entries starting at `base.index + 1`, with non-decreasing terms."""

    def __init__(self, entries: Iterable[Entry] = (), base: Position = ORIGIN) -> None:
        self.base = base
        self.last_index = base.index
        self._entries: list[Entry] = []
        self._run_terms: list[int] = [base.term]  # the term of each run of entries
        self._run_starts: list[int] = [base.index]  # the first index of each run
        self._configurations: list[int] = []  # indexes of the CONFIGURATION entries
        self.size = 0  # approximate bytes in memory
        for entry in entries:
            self.append(entry)

    @property
    def last(self) -> Position:
        return Position(self._run_terms[-1], self.last_index)

    def term_at(self, index: int) -> int:
        """Return the term of the entry at `index`. Raise like `position`."""
        is_in_last_run = self._run_starts[-1] <= index <= self.last_index
        return self._run_terms[-1] if is_in_last_run else self.position(index).term

    def position(self, index: int) -> Position:
        """Return the position of entry `index`. Raise `InvariantError` below the base or past the end."""
        if index > self.last_index:
            require(False, "index past the end of the log", index, self.last_index)
        if index >= self._run_starts[-1]:
            return Position(self._run_terms[-1], index)
        return self.base if index == self.base.index else Position(self.entry(index).term, index)

    def entry(self, index: int) -> Entry:
        require(index > self.base.index, "entry has been compacted", index, self.base)
        return self._entries[index - self.base.index - 1]

    def holds(self, position: Position) -> bool:
        """Return True if the log contains an entry with this term and index.

        By Log Matching, all earlier entries then match too. Positions below the base are committed, and
        always match.
        """
        term, index = position
        if index == self.last_index:  # fast path: the append follows the last entry
            return term == self._run_terms[-1]
        return index < self.base.index or index < self.last_index and self.term_at(index) == term

    def append(self, entry: Entry) -> None:
        term, index, kind, body = entry
        if index != self.last_index + 1:
            require(False, "entry does not follow the log", index, self.last_index)
        if term != self._run_terms[-1]:
            require(term > self._run_terms[-1], "term decreased in the log", entry.position, self.last)
            self._run_terms.append(term)
            self._run_starts.append(index)
        if kind == CONFIGURATION:
            self._configurations.append(index)
        self._entries.append(entry)
        self.last_index = index
        self.size += len(body) + ENTRY_COST

    def truncate_from(self, index: int) -> None:
        """Remove entry `index`, which must be after the base, and all later entries."""
        require(index > self.base.index, "truncation of compacted entries", index, self.base)
        first = index - self.base.index - 1
        self.size -= _size(self._entries[first:])
        del self._entries[first:]
        self.last_index = index - 1
        while self._run_starts[-1] >= index:
            self._run_starts.pop()
            self._run_terms.pop()
        while self._configurations and self._configurations[-1] >= index:
            self._configurations.pop()

    def compact(self, upto: int) -> None:
        """Discard the entries up to and including `upto`, which becomes the new base."""
        count = upto - self.base.index
        self.base = self.position(upto)
        self.size -= _size(self._entries[:count])
        del self._entries[:count]
        runs = bisect_right(self._run_starts, upto)
        self._run_terms = [self.base.term] + self._run_terms[runs:]
        self._run_starts = [upto] + self._run_starts[runs:]
        self._configurations = self._configurations[bisect_right(self._configurations, upto) :]

    def configuration_index(self, index: int) -> int:
        """Return the index of the last CONFIGURATION entry up to `index`, or 0 if the log has none."""
        found = bisect_right(self._configurations, index)
        return self._configurations[found - 1] if found else 0

    def between(self, after: int, upto: int) -> tuple[Entry, ...]:
        """Return the entries in the range (`after`, `upto`]. `after` must not be below the base."""
        base = self.base.index
        if after < base:
            require(False, "entries have been compacted", after, self.base)
        return tuple(self._entries[after - base : upto - base]) if upto > after else ()

    def chunk(self, after: int, byte_limit: int) -> tuple[Entry, ...]:
        """Return as many entries following `after` as fit in `byte_limit`, but at least one if any exist."""
        first = end = after - self.base.index
        while end < len(self._entries):
            byte_limit -= ENTRY_OVERHEAD + len(self._entries[end].body)
            if byte_limit < 0 and end > first:
                break
            end += 1
        return tuple(self._entries[first:end])

    def last_not_newer(self, index: int, term: int) -> int:
        """Return the highest index <= `index` whose term is <= `term`.

        After a rejected append, both sides use this to skip whole terms (Raft §5.3; `findConflictByTerm` in
        etcd). Terms below the base are unknown, so there the result is only an upper bound.
        """
        index = min(index, self.last_index)
        run = bisect_right(self._run_terms, term)
        if run == len(self._run_terms):
            return index
        return max(min(index, self._run_starts[run] - 1), 0)


def _size(entries: list[Entry]) -> int:
    return sum(len(entry.body) + ENTRY_COST for entry in entries)
