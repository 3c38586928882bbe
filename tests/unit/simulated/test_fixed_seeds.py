"""Runs the short form of every simulation profile with fixed seeds."""

from __future__ import annotations

import os

import pytest
from simulation.profiles import PROFILES, SHORT
from simulation.series import run_series

pytestmark = pytest.mark.slow

# These profiles together cover the most, and get 150 seeds each. `tests/run simulation` runs the full set.
MAIN_PROFILES = (
    "bootstrap_races",
    "connections",
    "crashes",
    "disks",
    "mix",
    "opposed",
    "partitions",
    "pauses",
    "reconfiguration",
    "release",
    "skewed",
    "transfers",
)
# With those, the README's command runs a profile for each guarantee.
SMOKE_PROFILES = (*MAIN_PROFILES, "units", "database_failovers", "networks")


@pytest.mark.parametrize(
    "profile, seeds",
    [
        *(
            pytest.param(name, range(1, 2), id=name, marks=[pytest.mark.smoke] * (name in SMOKE_PROFILES))
            for name in sorted(PROFILES)
        ),
        *(
            pytest.param(
                name, range(2, 151 if name in MAIN_PROFILES else 4), id=f"{name}-long", marks=pytest.mark.long
            )
            for name in sorted(PROFILES)
        ),
    ],
)
def test_p1_p2_p3_p4_p7_hold_in_fixed_seeds(profile, seeds, capsys):
    status = run_series([profile + SHORT], seeds, min(len(seeds), os.cpu_count() or 1))
    output = capsys.readouterr().out
    assert status == 0, output
    assert f"{len(seeds)} runs of 1 profiles" in output


@pytest.mark.long
@pytest.mark.parametrize("first", [1, 26, 51, 76])
def test_p6_holds_in_any_combination_of_features(first, capsys):
    status = run_series(["swarm"], range(first, first + 25), os.cpu_count() or 1)
    assert status == 0, capsys.readouterr().out


@pytest.mark.long
def test_p4_leader_is_elected_in_time_with_slow_disks_or_network(capsys):
    """99 of 100 runs must elect within 3 × election max, and all within 10 ×.

    For a longer series: `tests/run simulation --profile slow_syncs --profile slow_network --runs 500`.
    """
    status = run_series(["slow_syncs" + SHORT, "slow_network" + SHORT], range(1, 101), os.cpu_count() or 1)
    output = capsys.readouterr().out
    assert status == 0, output
    assert output.count(" of 100 runs, worst case ") == 2, output
