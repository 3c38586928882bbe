"""Flow control on the leader: data in flight is bounded, and heartbeats continue (pitfall 6.2)."""

from __future__ import annotations

import pytest
from support.in_memory.raft_leader import BODY, MS, Leader

from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.core import APPLY_STEP, Core
from raftctl.raft.inputs import (
    LEADER,
    Campaign,
    ChangeRequested,
    PeerConnected,
    Persisted,
    Proposed,
    ReadRequested,
    Received,
    Restored,
    TimerFired,
    Timing,
)
from raftctl.raft.leader import CHUNK_BYTES, UNCOMMITTED_LIMIT, PeerProgress
from raftctl.raft.messages import (
    COMMAND,
    CONFIGURATION,
    ENTRY_OVERHEAD,
    NOOP,
    ORIGIN,
    TAKEOVER,
    Append,
    AppendReply,
    Entry,
    HardState,
    Position,
)
from raftctl.raft.wire_format import encode_message
from raftctl.util.instants import LONG_AGO, Instant


def size(append):
    return sum(entry.size for entry in append.entries)


@pytest.fixture
def leader():
    return Leader()


def test_an_append_carries_at_most_a_chunk(leader):
    for request in range(100):
        leader.core.step(leader.now, Proposed(request, COMMAND, BODY))
    leader.give(TimerFired())
    assert max(size(append) for append in leader.sent) <= CHUNK_BYTES
    assert sum(size(append) for append in leader.sent) == 100 * (ENTRY_OVERHEAD + len(BODY))


def test_append_size_is_exact(leader):
    leader.propose(3)
    for append in leader.sent:
        assert len(encode_message(append)) == len(encode_message(append._replace(entries=()))) + size(append)


@pytest.mark.slow
def test_empty_entries_count_toward_the_in_flight_limit(leader, monkeypatch):
    monkeypatch.setattr(PeerProgress, "IN_FLIGHT_LIMIT", 1 << 18)
    for request in range(25_000):
        leader.core.step(leader.now, Proposed(request, COMMAND, b""))
    leader.give(TimerFired())
    assert max(len(encode_message(append)) for append in leader.sent) < CHUNK_BYTES + 100
    assert sum(map(size, leader.sent)) < PeerProgress.IN_FLIGHT_LIMIT + CHUNK_BYTES
    assert sum(len(append.entries) for append in leader.sent) < 16_000


def test_heartbeats_continue_at_the_in_flight_limit(leader):
    leader.propose(1000)
    limit = PeerProgress.IN_FLIGHT_LIMIT
    assert limit <= sum(map(size, leader.sent)) < limit + CHUNK_BYTES
    leader.sent.clear()
    leader.beat()
    leader.beat()
    assert [append.entries for append in leader.sent] == [(), ()]
    assert [append.round for append in leader.sent] == [2, 3]


def test_overtaken_entries_are_resent_only_when_presumed_lost(leader):
    """Regression: at 10 Mbit/s every heartbeat overtook a 250 KB value and caused a resend."""
    leader.propose(7)
    leader.sent.clear()
    for number in range(2, 52):
        assert {append.entries for append in leader.sent} <= {()}
        leader.beat()
        leader.give(Received("n2", 1, AppendReply(2, 1, number, False, 0, Position(2, 2))))
    assert leader.sent[-1].entries[0].index == 3


def test_acknowledged_rounds_are_discarded(leader):
    for number in range(2, 50):
        leader.beat()
        assert leader.sent[-1].round == number
        leader.give(Received("n2", 1, AppendReply(2, 1, number, True, 2, ORIGIN)))
    assert len(leader.core._state.leading.rounds._sent) == 1


@pytest.mark.parametrize("given", [TimerFired(), ReadRequested(7)])
def test_p2_a_round_never_waits_for_follower_disks(leader, given):
    """Entries are acknowledged only when durable, so they would delay the lease and reads."""
    leader.now = leader.now.plus(100 * MS)
    leader.core.step(leader.now, Proposed(1, COMMAND, BODY))
    leader.give(given)
    assert [(append.round, len(append.entries)) for append in leader.sent] == [(2, 0), (2, 1)]


def test_an_ack_lets_more_entries_be_sent(leader):
    leader.propose(1000)
    last = leader.sent[-1].entries[-1].index
    leader.give(Received("n2", 1, AppendReply(2, 1, 1, True, last, ORIGIN)))
    assert leader.sent[-1].entries[-1].index > last


def test_acknowledged_entries_are_no_longer_in_flight(leader):
    leader.propose(5)
    progress = leader.core.progress["n2"]
    last = leader.core.view().last_index
    each = progress.in_flight_bytes // 5
    for answered in range(1, 6):
        leader.give(Received("n2", 1, AppendReply(2, 1, 1, True, last - 5 + answered, ORIGIN)))
        assert progress.in_flight_bytes == (5 - answered) * each


def test_a_new_connection_is_probed_before_pipelining(leader):
    leader.propose(1000)
    leader.sent.clear()
    leader.give(PeerConnected("n2", 2, 1))
    leader.propose(1)
    assert len(leader.sent) == 1 and size(leader.sent[0]) <= CHUNK_BYTES


def test_a_long_log_is_applied_in_steps_and_reads_wait_for_it():
    first = Entry(1, 1, CONFIGURATION, encode(configuration("c", [Member("n1", "n1", True)])))
    entries = (first, *(Entry(1, index, COMMAND, b"") for index in range(2, 3 * APPLY_STEP)))
    now = Instant(0, 0)
    core = Core(
        own="n1",
        incarnation=1,
        timing=Timing(100 * MS, 500 * MS, 1000 * MS),
        restored=Restored(HardState(1), entries),
        now=now,
        random=lambda: 0.0,
    )
    readies = []
    for given in (TimerFired(), Persisted(1), Persisted(2), ReadRequested(7), TimerFired(), TimerFired()):
        core.step(now, given)
        readies.append(core.ready(now))
    assert [len(ready.committed) for ready in readies] == [0, 0] + [APPLY_STEP] * 3 + [0]
    assert [ready.deadline == now for ready in readies[2:]] == [True, True, False, False]
    assert [ready.reads for ready in readies[3:]] == [(), ((7, 3 * APPLY_STEP),), ()]


@pytest.mark.slow
def test_proposals_over_the_uncommitted_limit_are_refused(leader):
    count = UNCOMMITTED_LIMIT // (ENTRY_OVERHEAD + len(BODY)) + 1
    leader.propose(count + 10)
    assert (leader.accepted, leader.refused) == (count, 10)
    leader.give(Proposed(0, TAKEOVER, b""))  # exempt from the limit (P6)
    assert (leader.accepted, leader.refused) == (count + 1, 10)
    assert leader.core.view().last_index == 3 + count


def test_committed_entries_do_not_count_toward_the_limit(leader):
    learner = Member("n3", "n3", False)
    leader.give(ChangeRequested(1, leader.core.configuration.replaced(with_member=learner)))
    leader.propose(2)
    leader.acknowledge(leader.core.view().last_index)
    assert leader.core._state.leading.uncommitted_bytes == 0


@pytest.mark.slow
def test_overwritten_entries_do_not_count_toward_the_limit(leader):
    leader.propose(UNCOMMITTED_LIMIT // len(BODY))
    entries = (Entry(3, 3, NOOP, b""),)
    leader.give(Received("n2", 1, Append(3, 1, 500 * MS, 1, Position(2, 2), 2, entries)))
    leader.now = leader.now.plus(500 * MS)
    leader.win(4)
    leader.refused = 0
    leader.propose(10)
    assert leader.refused == 0


def test_p7_only_committed_entries_count_as_acknowledged(leader):
    leader.core.step(leader.now, Proposed(1, COMMAND, BODY))
    write = leader.core.ready(leader.now).write
    leader.core.step(leader.now, Received("n2", 1, AppendReply(2, 1, 1, True, 3, ORIGIN)))
    assert leader.core.progress["n2"].match_index == 3
    assert leader.core.acknowledged == (("n2", 2),)  # a later leader could still truncate entry 3
    leader.core.step(leader.now, Persisted(write.number))
    assert leader.core.acknowledged == (("n2", 3),)


def test_p7_a_rolled_back_peer_is_not_probed_in_a_loop(leader):
    leader.propose(1)
    leader.acknowledge(3)
    leader.give(PeerConnected("n2", 2, 2))
    leader.sent.clear()
    for _ in range(3):
        leader.give(Received("n2", 1, AppendReply(2, 2, 1, False, 0, Position(2, 2))))
    assert leader.sent == []
    assert leader.core.progress["n2"].match_index == 3
    leader.beat()
    assert len(leader.sent) == 1


def test_campaign_does_not_depose_the_leader(leader):
    """The input can arrive after the election is over."""
    leader.now = leader.now.plus(10 * MS)
    leader.give(Campaign())
    assert (leader.core.role, leader.core.term) == (LEADER, 2)


def test_a_lease_renewal_is_distinguished_from_a_new_lease(leader):
    def answer(number):
        leader.core.step(leader.now, Received("n2", 1, AppendReply(2, 1, number, True, 2, ORIGIN)))
        return leader.core.ready(leader.now)

    leader.beat()
    assert answer(2).renews_lease
    leader.beat()
    leader.now = leader.core.view().lease_end.plus(MS)  # suspended, so no timer fired
    found = answer(3)
    assert found.view and leader.now.within(found.view.lease_end) and not found.renews_lease


def test_p2_an_old_ack_reveals_that_the_lease_expired_during_a_suspend(leader):
    """A lease expires by either clock but the timer waits for both, so the ack arrives first."""
    leader.now = Instant(leader.now.boot + 10_000 * MS, leader.now.raw + 10 * MS)
    leader.acknowledge(2)
    assert leader.core.view().lease_end == LONG_AGO


def test_a_commit_brings_a_distant_heartbeat_forward_once():
    leader = Leader(heartbeat_ms=240)
    leader.propose(1)
    leader.acknowledge(3)
    leader.beat()
    assert [message.commit for message in leader.sent] == [3]
    leader.beat()
    leader.beat()
    assert len(leader.sent) == 1


def test_a_commit_long_after_the_last_heartbeat_is_announced_at_once():
    leader = Leader(heartbeat_ms=240)
    leader.beat()
    leader.propose(1)
    leader.acknowledge(3)
    leader.give(TimerFired())
    assert [message.commit for message in leader.sent] == [3]
