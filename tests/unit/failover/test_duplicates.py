"""An added unit does not start beside a copy on another server (P6.16). The stories have whole clusters."""

from __future__ import annotations

import pytest
from support.in_memory.controller import Host, S

from raftctl.failover.checks.monitors import waiting_state
from raftctl.failover.model import (
    Change,
    ChangeAction,
    ChangeState,
    Duplicates,
    Kind,
    PeerDuplicates,
    Report,
    Resource,
    State,
    UnitsChecked,
)

VIP = Resource(Kind.VIP, "vip", 2 * S)
DB, WEB = (Resource(Kind.UNIT, name, 90 * S) for name in ("db", "web"))
CLEAR = PeerDuplicates("h2", Duplicates(checked=("db",)), is_heard=True)
RUNNING = PeerDuplicates("h2", Duplicates(checked=("db",), running=("db",)), is_heard=True)


def adding(peer, *, runs_here=False):
    host = Host(WEB)
    host.settle()
    host.lead()
    host.settle()
    host.see(peers=(peer,))
    host.reload(WEB, DB)
    host.post(UnitsChecked(("db",), ("db",) * runs_here))
    return host


def test_a_unit_that_runs_nowhere_starts_with_the_last_answer():
    host = adding(PeerDuplicates("h2"))
    assert (host.take(), host.report.to_check, host.report.duplicates.wanted) == ([], ("db",), ("db",))
    host.see(peers=(CLEAR,))
    assert host.take() == ["start db"]


def test_a_server_that_cannot_answer_is_not_waited_for():
    assert adding(PeerDuplicates("h2", can_answer=False)).take() == ["start db"]


def test_the_wait_for_an_answer_outlasts_a_slow_daemon_reload_but_has_a_limit():
    host = adding(PeerDuplicates("h2"))
    assert (host.wait(29.9), host.wait(0.1)) == ([], ["start db"])


def test_the_leader_keeps_its_own_copy_and_holds_up_no_successor():
    host = adding(RUNNING, runs_here=True)
    assert (host.take(), host.report.duplicates.wanted) == (["start db"], ())


@pytest.mark.parametrize(("wanted", "calls"), [((VIP, WEB, DB), ["start vip"]), ((), ["stop web"])])
def test_a_copy_blocks_no_other_edit(wanted, calls):
    host = adding(RUNNING)
    assert (host.wait(3600), host.changes) == ([], ["add db: blocked"])
    assert host.report.blocking_duplicate == ("db", "h2")
    host.reload(*wanted)
    assert host.settle() == calls


def test_apply_does_not_wait_for_the_monitor_of_a_blocked_unit():
    report = Report(State.RUNNING, changes=(Change("db", ChangeAction.ADD, ChangeState.BLOCKED),))
    assert waiting_state(report) is ChangeState.BLOCKED


def test_a_replaced_unit_serves_until_its_replacement_can_start():
    host = adding(RUNNING)
    host.reload(DB)
    assert (host.wait(3600), host.changes) == ([], ["remove web: blocked", "add db: blocked"])
    host.see(peers=(CLEAR,))
    assert host.settle() == ["stop web", "start db"]


def test_apply_waits_for_the_additions_before_a_blocked_one():
    host = adding(RUNNING)
    host.reload(VIP, WEB, DB)
    assert (host.take(), host.changes) == (["start vip"], ["add vip: in_progress", "add db: blocked"])
