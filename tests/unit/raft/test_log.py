"""The in-memory log, before and after compaction."""

from __future__ import annotations

import pytest

from raftctl.raft.log import ENTRY_COST, Log
from raftctl.raft.messages import COMMAND, CONFIGURATION, ORIGIN, Entry, Position
from raftctl.util.errors import InvariantError

TERMS = (1, 1, 2, 2, 2, 4, 4, 5)


def log_of(terms=TERMS, configurations=(1, 4)):
    return Log(
        Entry(term, index, CONFIGURATION if index in configurations else COMMAND, b"x" * index)
        for index, term in enumerate(terms, 1)
    )


def compacted(upto):
    log = log_of()
    log.compact(upto)
    return log


@pytest.mark.parametrize("upto", range(len(TERMS) + 1))
def test_compaction_preserves_everything_from_the_base_on(upto):
    whole = log_of()
    log = compacted(upto)
    assert (log.base, log.last, log.last_index) == (whole.position(upto), whole.last, 8)
    for index in range(upto, 9):
        assert log.position(index) == whole.position(index) and log.term_at(index) == whole.term_at(index)
        assert log.between(index, 8) == whole.between(index, 8)
        assert log.chunk(index, 9) == whole.chunk(index, 9)
        assert log.holds(whole.position(index)) and not log.holds(Position(9, index))
    for index in range(upto + 1, 9):
        assert log.entry(index) is not None and log.entry(index).index == index
    assert log.size == sum(len(entry.body) + ENTRY_COST for entry in log.between(upto, 8))


@pytest.mark.parametrize("upto", range(len(TERMS) + 1))
def test_last_not_newer_is_exact_after_the_base_and_an_upper_bound_below(upto):
    whole = log_of()
    log = compacted(upto)
    for index in range(11):
        for term in range(7):
            true = whole.last_not_newer(index, term)
            found = log.last_not_newer(index, term)
            assert found == true if true >= upto else true <= found < max(upto, 1)


def test_compacted_positions_match_but_cannot_be_read():
    log = compacted(5)
    assert log.holds(Position(1, 2)) and log.holds(ORIGIN) and not log.holds(Position(1, 5))
    for access in (
        lambda: log.entry(5),
        lambda: log.position(4),
        lambda: log.between(4, 8),
        lambda: log.truncate_from(5),
    ):
        with pytest.raises(InvariantError):
            access()


@pytest.mark.parametrize("log", [Log(), log_of(), compacted(5), compacted(8)])
@pytest.mark.parametrize("lookup", [Log.position, Log.term_at])
def test_an_index_past_the_end_has_no_term(log, lookup):
    with pytest.raises(InvariantError):
        lookup(log, log.last_index + 1)


@pytest.mark.parametrize("upto", range(6))
def test_a_compacted_log_can_be_truncated_and_extended(upto):
    whole = log_of()
    log = compacted(upto)
    for one in (whole, log):
        one.truncate_from(6)
        one.append(Entry(7, 6, COMMAND, b"new"))
    assert log.between(upto, 6) == whole.between(upto, 6) and log.last == Position(7, 6)
    assert log.last_not_newer(6, 5) == 5
    assert log.size == sum(len(entry.body) + ENTRY_COST for entry in log.between(upto, 6))
    with pytest.raises(InvariantError):
        log.append(Entry(6, 7, COMMAND, b""))


def test_configuration_index_follows_truncation_and_compaction():
    log = log_of()
    assert [log.configuration_index(index) for index in (0, 1, 3, 4, 8)] == [0, 1, 1, 4, 4]
    log.truncate_from(4)
    assert log.configuration_index(8) == 1
    log = compacted(1)
    assert [log.configuration_index(index) for index in (3, 4)] == [0, 4]
    log.compact(4)
    assert log.configuration_index(8) == 0


def test_a_log_can_start_after_a_base():
    log = Log([Entry(4, 8, COMMAND, b"")], Position(3, 7))
    assert (log.last, log.term_at(7), log.last_not_newer(8, 3)) == (Position(4, 8), 3, 7)
    with pytest.raises(InvariantError):
        Log([Entry(2, 8, COMMAND, b"")], Position(3, 7))
    with pytest.raises(InvariantError):
        Log([Entry(4, 9, COMMAND, b"")], Position(3, 7))
