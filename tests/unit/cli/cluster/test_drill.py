"""The verdict of a drill, when the resources stop or move after they have passed."""

from __future__ import annotations

import pytest
from support.samples.facts import address, report, row

from raftctl import actions
from raftctl.cli.cluster import drill
from raftctl.failover.model import State
from raftctl.ipc import MonitorVerdict
from raftctl.observe.report import StateReply, StatusReply
from raftctl.util.exit_status import DONE, NO


class Daemon:
    """The resources follow each transfer. `script` has their host in the next replies; "" is none."""

    def __init__(self, after_transfer):
        self._after_transfer = after_transfer
        self._script = ["h1"]

    def call(self, action, request, timeout_s):
        if action is actions.TRANSFER:
            name = "h1" if request == actions.TransferRequest(address("h1")) else "h2"
            self._script = [name, name, *self._after_transfer]
            self._after_transfer = []
        elif action is actions.STATUS:
            active = self._script.pop(0) if self._script[1:] else self._script[0]
            rows = tuple(self._row(name, is_active=name == active) for name in ("h1", "h2"))
            return StatusReply(StateReply("FOLLOWER", address=address("h1")), rows)
        return actions.FenceTestReply(()) if action is actions.FENCE_TEST else actions.HistoryReply(())

    def _row(self, name, *, is_active):
        found = report("LEADER" if is_active else "FOLLOWER", last_run_at=1 + is_active)
        resources = found.resources._replace(state=State.RUNNING if is_active else State.STOPPED)
        found = found._replace(resources=resources, monitors=MonitorVerdict(found.term, passed=True))
        return row(name, is_leader=is_active, report=found)


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (["h2"], DONE),
        (["", "", "h2"], DONE),
        ([""], NO),
        (["h2", "h2", ""], NO),
        (["", "", "h1"], NO),
        (["h2", "h2", "h1"], NO),
    ],
)
def test_a_drill_passes_only_while_the_resources_run_where_it_has_left_them(
    hosts, expected, monkeypatch, capfd
):
    monkeypatch.setattr(drill, "PROOF_S", 0)
    monkeypatch.setattr(drill, "_PATIENCE_S", 60 if any(hosts[-1:]) else 0)
    assert drill._Drill(Daemon(hosts), 60).run(None, stays=True) == expected
    assert ("drill passed" in capfd.readouterr().out) == (expected == DONE)
