"""The pause of an upgrade is told from an operator's, whenever the command is killed."""

import os
import socket
import time

import pytest

from raftctl import actions
from raftctl.cli.install import upgrade_pause
from raftctl.net.permissions import user_name
from raftctl.observe.report import CheckSummary, MemberRow, PauseSummary, StateReply, StatusReply
from raftctl.util import clock
from raftctl.util.errors import TimedOut

CALLER = f"{user_name(os.geteuid())}@{socket.gethostname()}"


class Killed(BaseException):
    pass


class Daemon:
    """The command is killed once it has made `calls` requests."""

    def __init__(self, version="2.0.0", calls=-1):
        self.version, self.calls = version, calls
        self.pause = self.names = self.check = None

    def set_pause(self, by=CALLER, late_s=0):
        self.pause = PauseSummary(clock.wall_text(int(time.time()) + late_s), by[:64], "h1")

    @property
    def status(self):
        state = StateReply("LEADER", address="h1", check=self.check)
        return StatusReply(state, (MemberRow("h1", version=self.version),), self.pause)

    def call(self, action, request, timeout_s):
        self.calls -= 1
        if self.calls == -1:
            raise Killed
        if action is actions.PAUSE:
            is_new = not self.pause
            if is_new:
                self.set_pause()
            return actions.PauseReply(True, is_new, "h1")
        if action is actions.READ:
            return actions.ReadReply((actions.KeyValue("", self.names, 1),) if self.names else (), False)
        if action is actions.RESUME:
            self.pause = None
        elif action is not actions.STATUS:
            self.names = request.value if action is actions.PUT else None
        return self.status

    @property
    def is_upgrading(self):
        return upgrade_pause.is_on(self, self.status)


@pytest.fixture
def paused(monkeypatch):
    monkeypatch.setattr(upgrade_pause, "_END_S", 0)
    daemon = Daemon()
    assert upgrade_pause.begin(daemon) and daemon.is_upgrading
    return daemon


@pytest.mark.parametrize("calls", [2, 3, 4])
def test_p6_10_the_pause_of_a_killed_command_is_recognized(calls):
    daemon = Daemon(calls=calls)
    with pytest.raises(Killed):
        upgrade_pause.begin(daemon)
    assert daemon.is_upgrading
    daemon.set_pause("ann@h2")
    assert not daemon.is_upgrading


def test_p6_10_an_operator_who_was_quicker_keeps_the_pause():
    daemon = Daemon()
    daemon.set_pause(late_s=5)
    assert not upgrade_pause.begin(daemon) and not daemon.is_upgrading


def test_p6_10_the_same_users_next_pause_is_not_ended(paused):
    paused.set_pause(late_s=1)
    with pytest.raises(TimedOut):
        upgrade_pause.wait_for_end(lambda: paused)
    upgrade_pause.wait_for_end(lambda: paused)
    assert paused.pause and not paused.names


@pytest.mark.parametrize(
    ("version", "check", "ends"),
    [("2.0.0", None, True), ("2.0.0", CheckSummary(), False), ("2.1.0", None, False)],
)
def test_the_command_ends_the_pause_only_for_an_old_node_that_can_lead(paused, version, check, ends):
    paused.version, paused.check = version, check
    with pytest.raises(TimedOut):
        upgrade_pause.wait_for_end(lambda: paused)
    assert (paused.pause is None, paused.names is None) == (ends, ends)
