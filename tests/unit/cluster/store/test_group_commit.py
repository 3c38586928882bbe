"""Group commit: how requests are batched, and how long they may be held."""

from __future__ import annotations

import pytest

from raftctl.cluster.store.group_commit import HOLD_NS, RETURN_NS, Batch
from raftctl.util.instants import Instant


def at(ns: int) -> Instant:
    return Instant(10**9 + ns, 10**9 + ns)


@pytest.fixture
def batch():
    return Batch()


def submit(batch, ns, *tokens):
    batch.held.update(dict.fromkeys(tokens))
    return list(batch.take(at(ns)))


def complete(batch, ns, *tokens):
    """Complete `tokens` at `ns`, and return the time until the next tick is due, or None."""
    for token in tokens:
        del batch.in_flight[token]
    due = batch.end_tick(at(ns))
    return None if due is None else at(ns).until(due)


def test_single_client_never_waits(batch):
    for number in range(1, 5):
        assert submit(batch, number * 1000, number) == [number]
        assert complete(batch, number * 1000 + 500, number) is None


def test_requests_of_one_tick_share_a_batch(batch):
    assert submit(batch, 0, 1, 2, 3) == [1, 2, 3]


def test_held_requests_wait_for_the_clients_of_the_previous_batch(batch):
    assert submit(batch, 0, 1) == [1]
    assert submit(batch, 10, 2) == submit(batch, 20, 3) == []
    assert batch.end_tick(at(20)) == at(HOLD_NS)
    assert complete(batch, 1000, 1) == 500
    assert submit(batch, 1050) == []
    assert submit(batch, 1100, 4) == [2, 3, 4]


def test_next_batch_starts_once_all_previous_clients_have_returned(batch):
    submit(batch, 0, 1, 2, 3)
    assert complete(batch, 1000, 1, 2, 3) is None
    assert submit(batch, 1100, 4) == submit(batch, 1200, 5) == []
    assert submit(batch, 1300, 6) == [4, 5, 6]


@pytest.mark.parametrize(("took_ns", "waits_ns"), [(1000, 500), (100 * RETURN_NS, RETURN_NS)])
def test_departed_clients_cause_one_bounded_delay(batch, took_ns, waits_ns):
    submit(batch, 0, 1, 2)
    assert complete(batch, took_ns, 1, 2) is None
    assert submit(batch, took_ns, 3) == []
    assert complete(batch, took_ns) == waits_ns
    assert submit(batch, took_ns + waits_ns - 1) == []
    assert submit(batch, took_ns + waits_ns) == [3]
    assert complete(batch, 3 * took_ns, 3) is None
    assert submit(batch, 3 * took_ns, 4) == [4]


def test_slow_quorum_holds_requests_for_at_most_two_milliseconds(batch):
    submit(batch, 0, 1)
    assert submit(batch, 100, 2) == submit(batch, HOLD_NS - 1, 3) == []
    assert list(batch.take(at(HOLD_NS))) == [2, 3]
    # Request 1 is still in flight, but no longer holds up later batches.
    assert complete(batch, 200 + HOLD_NS, 2, 3) is None
    assert submit(batch, 300 + HOLD_NS, 4) == []
    assert list(batch.take(at(2 * HOLD_NS))) == [4]
