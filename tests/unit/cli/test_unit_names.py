"""The name of a unit with a backslash survives hints, reports and the way from another host."""

import json
import shlex

import pytest
from support.fakes.daemon import FakeDaemon
from support.preflight import run_rules
from support.samples.config_files import SINGLE, write_config

from raftctl.cli import output
from raftctl.cli.cluster import history
from raftctl.cli.main import main
from raftctl.cluster.leader_changes import public
from raftctl.cluster.records import sanitize
from raftctl.config.loader import load
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.notify.history_entry import HistoryEntry, HistoryEvent
from raftctl.failover.units import status as unit_status
from raftctl.failover.units.status import Activity, UnitStatus
from raftctl.preflight import unit_view
from raftctl.util.refusals import Refusal, RefusalReason

MOUNT = r"srv-my\x2ddata.mount"


def last_command(text):
    return shlex.split(text.rpartition(": ")[2])


@pytest.mark.parametrize(
    "status",
    [
        UnitStatus(load="bad-setting"),
        UnitStatus(active=Activity.FAILED),
        UnitStatus(conditions_met=False),
        UnitStatus(),
    ],
)
def test_hint_for_a_failed_start_reaches_the_unit(status):
    assert last_command(unit_status.start_failure(MOUNT, status, "").detail) == ["systemctl", "status", MOUNT]


@pytest.mark.parametrize(("state", "verb"), [("masked", "unmask"), ("error", "status")])
def test_hint_for_a_unit_that_does_not_load_reaches_it(tmp_path, monkeypatch, state, verb):
    monkeypatch.setattr(unit_view, "query", lambda names: dict.fromkeys(names, UnitStatus(load=state)))
    (node,) = load(write_config(tmp_path, {**SINGLE, "services": MOUNT}), environ={}).nodes
    (text,) = run_rules({"unit-loaded"}, node)
    assert last_command(text) == ["systemctl", verb, MOUNT]


def test_name_from_another_host_is_unchanged_but_has_no_control_characters():
    text = f"{MOUNT}\x1b\x9b\\n"
    assert public(Cause(Reason.RESOURCE_FAILED, text)).subject == f"{MOUNT}???n"
    assert sanitize(Refusal(RefusalReason.START_FAILED, detail=text)).describe() == f"{MOUNT}???n"


def test_history_and_a_redrawn_status_show_the_name_unchanged(capfd, monkeypatch):
    entry = HistoryEntry("2027-01-02T03:04:05.000Z", HistoryEvent.LOST, cause=f"{MOUNT} failed\x1b")
    lines = history.describe([entry], str)
    assert lines[1].endswith(rf"  {MOUNT} failed\x1b")
    monkeypatch.setattr(output, "is_terminal", lambda: True)
    monkeypatch.setattr(output.os, "get_terminal_size", lambda _: output.os.terminal_size((200, 9)))
    output.redraw(lines)
    assert lines[1] in capfd.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--json",)])
def test_state_prints_no_control_characters_from_the_other_side(capfd, options):
    state = 'x\x1b[2J\n\x7f\x9b\u202e" }'
    with FakeDaemon(state={"state": state, "reason": state}) as daemon:
        assert main(["state", "127.0.0.1", str(daemon.port), *options]) == 0
    printed = capfd.readouterr().out
    assert printed[:-1].isprintable() and json.loads(printed)["state"] == state
