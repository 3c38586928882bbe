"""The active host goes back to its previous program if an upgrade fails in its pause."""

import os
import zipfile
from unittest import mock

import pytest

from raftctl.cli.deploy import host_state, host_upgrade
from raftctl.cli.install import pyz
from raftctl.cli.install.rolling_restart import IN_PLACE_VARIABLE
from raftctl.observe.report import MemberRow, StateReply, StatusReply
from raftctl.util.errors import RaftctlError

STATUS = StatusReply(StateReply("LEADER", address="h1", leader="h1"), (MemberRow("h1", version="2.0.0"),))


def install(program, version):
    with zipfile.ZipFile(program.path, "w") as file:
        file.writestr("raftctl/version.py", f'__version__ = "{version}"')


@pytest.fixture
def program(tmp_path, monkeypatch):
    monkeypatch.setattr(host_upgrade, "PREVIOUS", str(tmp_path / "previous"))
    for name in "run_systemctl", "install_service", "finish", "upgrade_pause", "can_restart_in_place":
        monkeypatch.setattr(host_upgrade, name, mock.Mock())
    monkeypatch.setattr(host_state, "find_daemon", mock.Mock())
    program = host_state.HostProgram((), str(tmp_path / "raftctl"), "")
    install(program, "2.0.0")
    return program


def fail(program, error):
    previous = host_upgrade.find_previous(program, None, STATUS)
    with pytest.raises(type(error)), host_upgrade.in_place(program, previous, "raftctl", None):
        assert IN_PLACE_VARIABLE in os.environ
        install(program, "2.1.0")
        raise error
    assert IN_PLACE_VARIABLE not in os.environ


@pytest.mark.parametrize(
    ("status", "is_paused", "version"),
    [
        (None, True, "2.0.0"),
        (RaftctlError("it does not answer"), True, "2.0.0"),
        (STATUS._replace(state=StateReply("CANDIDATE")), False, "2.0.0"),
        (STATUS, True, "2.0.0"),
        (STATUS, False, "2.1.0"),
    ],
)
def test_only_a_daemon_that_has_ended_the_pause_stays(program, monkeypatch, status, is_paused, version):
    monkeypatch.setattr(host_state, "ask_status", mock.Mock(side_effect=[status]))
    host_upgrade.upgrade_pause.is_on.return_value = is_paused
    fail(program, RaftctlError("svcrestart has failed"))
    assert pyz.read_version(program.path) == version
    assert host_upgrade.upgrade_pause.wait_for_end.called == (version == "2.0.0")


def test_the_previous_program_outlasts_an_interruption(program, monkeypatch):
    monkeypatch.setattr(host_state, "ask_status", lambda: None)
    fail(program, KeyboardInterrupt())
    fail(program, RaftctlError("svcrestart has failed"))
    assert pyz.read_version(program.path) == "2.0.0"


def test_there_is_no_pause_without_a_program_to_go_back_to(program):
    install(program, "2.1.0")
    assert not host_upgrade.find_previous(program, None, STATUS)
