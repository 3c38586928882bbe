"""Writes that would exceed `storeLimit` are refused before they are proposed."""

from __future__ import annotations

import pytest

from raftctl.cluster.store.group_commit import HOLD_NS
from raftctl.cluster.store.requests import ClientRequests, NodeRequest, RequestKind
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.jobs import JOB_PREFIX
from raftctl.kv.locks import LOCK_PREFIX
from raftctl.kv.quota import OWN_ALLOWANCE, counted_bytes
from raftctl.kv.rules import RESTART_LOCK_KEY
from raftctl.kv.snapshot_format import Contents
from raftctl.kv.state_machine import Store
from raftctl.raft.inputs import LEADER, Accepted, Rejected, View
from raftctl.raft.messages import COMMAND, Entry
from raftctl.util import quantities
from raftctl.util.errors import UsageError
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason

KIB = 1024
NOW = Instant(0, 0)


class FakeLeader:
    """A leader with a 10 KiB store limit. Proposals stay in flight until `apply`."""

    def __init__(self):
        self.store = Store()
        self.proposed = []
        self.tokens = 0
        self.now = NOW
        self.requests = ClientRequests(
            self.store, lambda now, given: self.proposed.append(given), None, {}, 10 * KIB
        )
        self.leads(True)

    def leads(self, leads):
        view = View(LEADER if leads else "follower", 1, None, NOW, 0, 0, None)
        self.requests.observe_leader(NOW, view, "tcp://h1:8089" if leads else None)

    def call(self, body):
        """Return the error code of the response, or None if the command was proposed."""
        replies = self.replies(body)
        return replies[0][1].code if replies else None

    def replies(self, body):
        self.tokens += 1
        self.requests.submit(NOW, NodeRequest(self.tokens, RequestKind.PROPOSE, body))
        self.now = self.now.plus(HOLD_NS)
        self.requests.submit_batches(self.now)
        return tuple(self.requests.take_responses())

    def put(self, key, size):
        return self.call(encode_put(key.encode(), bytes(size)))

    def accept(self):
        """Accept all proposals, as the core would."""
        for given in self.proposed:
            self.requests.accepted([Accepted(given.request, 1, given.request)])

    def apply(self):
        self.accept()
        for given in self.proposed:
            self.requests.apply(Entry(1, given.request, COMMAND, given.body))
        self.proposed.clear()
        self.requests.take_responses()


@pytest.fixture
def leader():
    return FakeLeader()


def test_p9_a_write_over_the_limit_is_refused_with_the_current_size(leader):
    assert leader.put("a", 9 * KIB) is None
    leader.apply()
    ((_, answer),) = leader.replies(encode_put(b"b", bytes(2 * KIB)))
    assert (answer.code, leader.proposed) == ("store_full", [])
    assert answer.refusal == Refusal(RefusalReason.STORE_FULL, actual=9217, limit=10240)


def test_the_limit_is_exact(leader):
    assert leader.put("a", 10 * KIB - 1) is None
    leader.apply()
    assert leader.store.bytes == 10 * KIB
    assert leader.put("b", 0) == "store_full"
    assert leader.call(encode_delete(b"b")) is None


@pytest.mark.parametrize("size", [10 * KIB, 2 * OWN_ALLOWANCE], ids=["full", "over a lowered limit"])
@pytest.mark.parametrize("key", [JOB_PREFIX + "job", LOCK_PREFIX + "lock", RESTART_LOCK_KEY.decode()])
def test_a_full_store_accepts_our_own_keys(leader, key, size):
    for number in range(1, 9):
        leader.store.apply(number, encode_put(b"%d" % number, bytes(size // 8 - 1)))
    assert (leader.put(key, 200), leader.put("raftctl", 0)) == (None, "store_full")


def test_our_own_keys_take_no_room_from_other_keys(leader):
    assert leader.put("raftctl/restart", 20) is None
    leader.apply()
    assert leader.put("a", 10 * KIB - 1) is None


def fill_allowance(leader):
    size = OWN_ALLOWANCE // 4 - len("raftctl/0")
    assert [leader.put(f"raftctl/{number}", size) for number in range(4)] == [None] * 4


def test_our_own_keys_count_against_the_limit_beyond_their_allowance(leader):
    fill_allowance(leader)
    assert leader.put("raftctl/a", 10 * KIB - len("raftctl/a")) is None
    assert leader.put("raftctl/b", 0) == "store_full"
    leader.apply()
    assert leader.put("raftctl/b", 0) == leader.put("b", 0) == "store_full"
    assert leader.call(encode_delete(b"raftctl/0")) is None
    leader.apply()
    assert leader.put("raftctl/b", 200 * KIB) is None


def test_losing_leadership_releases_the_allowance(leader):
    fill_allowance(leader)
    leader.leads(False)
    leader.leads(True)
    fill_allowance(leader)


def test_a_store_from_a_snapshot_counts_like_one_that_applied_the_log():
    store = Store()
    writes = (b"raftctl/a", b"old"), (b"raftctl/a", b"longer"), (b"b", b"value")
    for index, (key, value) in enumerate(writes, 1):
        store.apply(index, encode_put(key, value))
    loaded = Store(Contents(store.items(), store.applied, store.bytes))
    assert counted_bytes(loaded) == counted_bytes(store) == len("bvalue")


def test_proposals_in_flight_count_once(leader):
    assert [leader.put(f"k{number}", 3 * KIB) for number in range(4)] == [None, None, None, "store_full"]
    leader.accept()
    assert leader.put("k9", 3 * KIB) == "store_full"
    leader.apply()
    assert leader.put("k9", 3 * KIB) == "store_full" and leader.put("k9", KIB - 100) is None


def test_a_full_store_accepts_writes_that_do_not_grow_it(leader):
    leader.put("a", 9 * KIB)
    leader.apply()
    assert leader.put("a", 9 * KIB) is None and leader.put("a", 5 * KIB) is None
    assert leader.put("a", 12 * KIB) == "store_full"
    assert leader.call(encode_delete(b"a")) is None
    leader.apply()
    assert leader.store.bytes == 0 and leader.put("b", 9 * KIB) is None


def test_a_store_over_a_lowered_limit_can_shrink(leader):
    leader.store.apply(1, encode_put(b"a", bytes(30 * KIB)))
    assert leader.put("b", 1) == "store_full" and leader.put("a", 20 * KIB) is None


def test_a_refused_proposal_releases_its_reservation(leader):
    for _ in range(5):
        assert leader.put("a", 9 * KIB) is None
        leader.requests.reject(Rejected(leader.proposed.pop().request, Refusal(RefusalReason.BUSY)))
        leader.requests.take_responses()


def test_losing_leadership_releases_all_reservations(leader):
    assert leader.put("a", 9 * KIB) is None
    leader.accept()
    leader.leads(False)
    leader.leads(True)
    assert leader.put("b", 9 * KIB) is None


@pytest.mark.parametrize(
    "value, size",
    [
        ("64 MiB", 64 << 20),
        ("1GiB", 1 << 30),
        ("512 kib", 512 << 10),
        (70000, 70000),
        ("70000", 70000),
        (" 5 B ", 5),
        (0, 0),
    ],
)
def test_parse_size(value, size):
    assert quantities.parse_size(value) == size


@pytest.mark.parametrize(
    "value, error",
    [
        ("64 MB", "is not a size"),
        ("", "is not a size"),
        (-1, "is not a size"),
        (True, "is not a size"),
        (1.5, "is not a size"),
        ("1.5 MiB", "is not a size"),
    ],
)
def test_p9_an_invalid_size_is_rejected_with_a_hint(value, error):
    with pytest.raises(UsageError, match=error):
        quantities.parse_size(value)


@pytest.mark.parametrize(
    "size, text", [(64 << 20, "64 MiB"), (1 << 30, "1 GiB"), (1500, "1500 B"), (3072, "3 KiB")]
)
def test_render_size(size, text):
    assert quantities.render_size(size) == text
