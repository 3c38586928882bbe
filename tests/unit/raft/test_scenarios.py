"""Runs each file in tests/scenarios/cases and compares its trace.

With RAFTCTL_REWRITE=1 (`python3 tests/run scenarios --rewrite`), the traces are regenerated instead.
"""

from __future__ import annotations

import os

import pytest
from scenarios.runner import difference, rewrite, scenario_files

FILES = scenario_files()


@pytest.mark.parametrize("path", FILES, ids=[path.stem for path in FILES])
def test_p1_p2_p3_the_trace_matches(path):
    if os.environ.get("RAFTCTL_REWRITE") == "1":
        rewrite(path)
    found = difference(path)
    assert not found, f"the trace differs:\n{found}"


def test_scenarios_are_found():
    assert len(FILES) >= 50


def test_every_scenario_starts_with_a_comment():
    assert [path.name for path in FILES if not path.read_text(encoding="utf-8").startswith("# ")] == []


def test_handwritten_lines_fit_in_110_columns():
    long = [
        f"{path.name}:{number}"
        for path in FILES
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if len(line) > 110 and not line.startswith(" ")
    ]
    assert long == []
