"""The simulator notices a broken rule, and shrinks the run that shows it."""

from __future__ import annotations

import pytest
from simulation import run as simulated
from simulation.shrink import shrink

from raftctl.cluster.leadership.takeover import Takeover
from raftctl.raft import leader

pytestmark = pytest.mark.slow


def test_a_standby_that_cannot_take_over_fails_even_a_run_without_faults(monkeypatch):
    assert simulated.run("units-short", 1, plan=()).violation is None
    monkeypatch.setattr(Takeover, "_lacks_proof", lambda self, record: True)
    assert simulated.run("units-short", 1, plan=()).rule == "no takeover after the last power loss"


@pytest.mark.parametrize("profile", ["crashes", "units-short"])
def test_violation_is_reported_and_shrunk(profile, monkeypatch):
    monkeypatch.setattr(leader, "quorum_index", lambda held, voters: max(held.values()))
    runs = (simulated.run(profile, seed) for seed in range(1, 30))
    broken = next(result for result in runs if result.violation)
    assert broken.rule == "P3: committed without a quorum of disks"
    assert broken.lines
    enough = shrink(broken)
    assert len(enough) < len(broken.plan)
    assert simulated.run(profile, broken.seed, plan=enough).rule == broken.rule
