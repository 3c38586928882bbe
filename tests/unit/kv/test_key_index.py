"""The store finds a prefix without a scan, and its index always matches its keys."""

from __future__ import annotations

import random

import pytest
from support.in_memory.snapshotting import by_role, three, write

from raftctl.kv import key_index, state_machine
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.key_index import KeyIndex
from raftctl.kv.snapshot_format import Contents, Loader
from raftctl.kv.state_machine import Store


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_index_agrees_with_a_scan_while_the_store_grows_and_empties(monkeypatch, seed):
    monkeypatch.setattr(key_index, "_RUN", 2)
    rng = random.Random(seed)

    def text(least):
        return "".join(rng.choices("ab\x01\U0010ffff", k=rng.randint(least, 3))).encode()

    store = Store()
    for index in range(1, 1500):
        key = text(1)
        condition = rng.choice([None, None, 0])
        is_growing = index // 500 != 1
        is_put = rng.random() < (0.8 if is_growing else 0.01)
        store.apply(index, encode_put(key, b"v", condition) if is_put else encode_delete(key, condition))
        if index % 200 == 0:
            loader = Loader(rng.choice([None, KeyIndex()]))
            loader.feed(b"".join(store.image().slices()))
            store = Store(loader.finish(), loader.index)
        limit = rng.choice([None, 3])
        for prefix, after in ((b"", text(0)), (text(0), b""), (text(0), text(0))):
            matches = sorted(key for key in store.items() if key.startswith(prefix) and key > after)
            assert store.keys(prefix, after, limit) == matches[:limit]


class CountedKey(bytes):
    comparisons = 0

    def __lt__(self, other):
        CountedKey.comparisons += 1
        return super().__lt__(other)

    def __gt__(self, other):
        CountedKey.comparisons += 1
        return super().__gt__(other)


@pytest.fixture(scope="module")
def large():
    keys = [CountedKey(b"%05d" % number) for number in range(20_000)]
    return Store(Contents({key: (b"v", 1) for key in keys}, 1, 0))


def test_small_prefix_of_a_large_store_takes_few_comparisons_and_copies_only_its_keys(large):
    CountedKey.comparisons = 0
    found = large.keys(b"1234")
    assert len(large.select(found)) == len(found) == 10
    assert 0 < CountedKey.comparisons < 50


def test_a_page_does_not_visit_the_keys_behind_it(large):
    CountedKey.comparisons = 0
    assert large.keys(b"", b"00100", 2) == [b"00101", b"00102"]
    assert CountedKey.comparisons < 50


def test_runs_stay_short_and_empty_ones_are_dropped():
    index = KeyIndex()
    keys = [b"%05d" % number for number in range(5000)]
    for key in keys:
        index.add(key)
    assert max(map(len, index._runs)) < 2 * key_index._RUN
    for key in keys:
        index.remove(key)
    assert index._runs == [[]]


def test_installed_snapshot_is_indexed_as_it_arrives_and_not_sorted_in_one_tick(monkeypatch):
    world = three()
    leader, away, _other = by_role(world)
    away.kill()
    write(world, leader, 40)
    away.start()
    away.tick()
    before = away.store
    monkeypatch.setattr(state_machine, "KeyIndex", lambda keys: pytest.fail("all keys were sorted at once"))
    world.run(3000)
    assert away.store is not before
    assert away.store.keys(b"") == sorted(leader.store.items())
