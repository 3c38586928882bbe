"""The command `pause`."""

from __future__ import annotations

import pytest
from support.fakes.daemon import FakeDaemon
from support.samples.facts import row

from raftctl.observe.report import DatabaseRow, PauseSummary, StateReply, StatusReply
from raftctl.observe.restart_recovery import name_pause
from raftctl.util import codec
from raftctl.util.errors import TimedOut
from raftctl.util.exit_status import DONE

pytestmark = pytest.mark.slow

PAUSED = {"paused": True, "changed": True, "runsAt": None}


def waiting_for(count, error=None):
    return codec.encode(
        StatusReply(StateReply("LEADER"), (row("h1", database=DatabaseRow(waits_for=count, error=error)),))
    )


def test_p10_pause_returns_once_commits_wait_for_nobody(cli):
    daemon = FakeDaemon(pause=PAUSED, status=[waiting_for(2), waiting_for(1), waiting_for(0)])
    assert cli(daemon, "pause", "--json")[0] == DONE
    assert [each["action"] for each in daemon.requests].count("status") >= 3


@pytest.mark.parametrize(
    "reply", [waiting_for(1), waiting_for(0, "sync: status 1")], ids=["listed", "failed"]
)
def test_p10_pause_fails_if_commits_go_on_waiting(cli, reply):
    status, _, errors = cli(FakeDaemon(pause=PAUSED, status=reply), "pause", "--timeout", "1s")
    assert status == TimedOut.exit_status and "commits still wait" in errors


UPGRADE = PauseSummary("2027-01-02T03:04:05.000Z", "root@h1")


@pytest.mark.parametrize(("pause", "attempts"), [(UPGRADE, 2), (None, 2), (UPGRADE._replace(by="ann@h2"), 1)])
def test_p6_10_pause_does_not_settle_for_the_pause_of_an_upgrade(cli, pause, attempts):
    daemon = FakeDaemon(
        pause=[{**PAUSED, "changed": False}, PAUSED],
        read={"entries": [{"key": "", "value": name_pause(UPGRADE), "revision": 1}], "more": False},
        status=codec.encode(StatusReply(StateReply("LEADER"), pause=pause)),
    )
    assert cli(daemon, "pause", "--json")[0] == DONE
    assert [each["action"] for each in daemon.requests].count("pause") == attempts
