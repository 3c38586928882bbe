"""The lease state that a node and its supervisor share."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.util.errors import InvariantError
from raftctl.util.instants import Instant
from raftctl.util.process_id import Group


def test_read_returns_the_latest_published_lease():
    lease_state = LeaseState.create()
    other = LeaseState.attach(os.dup(lease_state.fd))
    assert other.read() == PublishedLease(0, 0, False, Instant(0, 0))
    for term in range(1, 5):
        state = PublishedLease(2, term, term % 2 == 0, Instant(term * 10**15, 2**62))
        other.publish(state)
        assert lease_state.read() == state
    lease_state.close()
    other.close()


def test_writer_killed_during_publish_leaves_the_previous_value_intact():
    """Try every prefix of the stores in `publish`: the slot byte by byte, then the counter."""
    lease_state = LeaseState.create()
    before = PublishedLease(3, 8, True, Instant(5, 5))
    after = PublishedLease(3, 9, False, Instant(6, 6))
    lease_state.publish(before)
    old = bytes(lease_state._memory)
    lease_state.publish(after)
    new = bytes(lease_state._memory)
    changed = [i for i in range(64, len(new)) if old[i] != new[i]]
    for count in range(len(changed) + 1):
        lease_state._memory[:] = old
        for at in changed[:count]:
            lease_state._memory[at : at + 1] = new[at : at + 1]
        assert lease_state.read() == before
    lease_state._memory[:] = new
    assert lease_state.read() == after
    lease_state.close()


def test_half_written_value_is_never_returned():
    """The test with a real writer hits this moment only by luck."""
    lease_state = LeaseState.create()
    term = b"the term"
    lease_state.publish(PublishedLease(3, int.from_bytes(term, sys.byteorder), True, Instant(5, 5)))
    lease_state._memory[lease_state._memory.find(term, 0)] = 0
    with pytest.raises(InvariantError):
        lease_state.read()
    lease_state.close()


@pytest.mark.slow
def test_reader_never_sees_a_torn_value():
    lease_state = LeaseState.create()
    os.set_inheritable(lease_state.fd, True)
    writer = subprocess.Popen(
        [
            sys.executable,
            "-c",
            "import sys\n"
            "from raftctl.lease_state import PublishedLease, LeaseState\n"
            "from raftctl.util.instants import Instant\n"
            "lease_state = LeaseState.attach(int(sys.argv[1]))\n"
            "for n in range(1, 20001): lease_state.publish(PublishedLease(n, n, True, Instant(n, n)))",
            str(lease_state.fd),
        ],
        pass_fds=(lease_state.fd,),
        env={"PYTHONPATH": str(Path(__file__).parents[2])},
    )
    seen = 0
    while seen < 20000:
        state = lease_state.read()
        assert state.incarnation == state.term == state.lease_end.boot == state.lease_end.raw >= seen
        seen = state.term
        assert writer.poll() in (None, 0)
    assert writer.wait() == 0
    lease_state.close()


def test_lease_state_is_close_on_exec_and_cannot_shrink():
    lease_state = LeaseState.create()
    assert not os.get_inheritable(lease_state.fd)
    with pytest.raises(OSError):
        os.ftruncate(lease_state.fd, 8)
    lease_state.close()


def test_node_attaches_to_a_lease_state_from_another_release(monkeypatch):
    """This happens when the node dies between an upgrade and the restart of the service."""
    resource = Group(5, 6)
    state = PublishedLease(1, 2, True, Instant(3, 4))
    with monkeypatch.context() as patch:
        patch.setattr("raftctl.lease_state.GROUPS_LIMIT", 9)
        supervisors = LeaseState.create()
        supervisors.publish_groups([resource], [Group(7, 8)])
    assert os.fstat(supervisors.fd).st_size == 704
    nodes = LeaseState.attach(os.dup(supervisors.fd))
    nodes.publish(state)
    assert (supervisors.read(), nodes.groups()) == (state, ((resource,), (Group(7, 8),)))
    supervisors.close()
    nodes.close()


def test_corrupt_or_foreign_file_is_an_invariant_error():
    lease_state = LeaseState.create()
    lease_state._memory[64:1344] = b"\xff" * 1280
    with pytest.raises(InvariantError):
        lease_state.read()
    lease_state.close()
    reader, writer = os.pipe()
    with pytest.raises(InvariantError):
        LeaseState.attach(reader)
    os.close(reader)
    os.close(writer)
