"""A smoke test of `tests/run rounds`: one round with hooks and one with `lead` (P6)."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.paths import TOP

ROUNDS = str(TOP / "tests" / "rounds")


@pytest.mark.long
def test_p6_one_application_at_a_time_in_a_few_rounds(tmp_path):
    found = subprocess.run(
        [
            sys.executable,
            ROUNDS,
            "--rounds",
            "2",
            "--seed",
            "1",
            "--delay",
            "5",
            "--only",
            "^(kill -9 of the node|partition of the leader)$",
        ],
        env=dict(os.environ, TMPDIR=str(tmp_path)),
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert found.returncode == 0, found.stdout + found.stderr
    faults = ["kill -9 of the node"] + ["partition of the leader"] * ("skipping" not in found.stdout)
    last = [line[:45].rstrip() for line in found.stdout.splitlines()[-4:]]
    assert (last[0], last[2]) == ("application by lead, fault", "application by hooks, fault")
    assert last[1] in faults and last[3] in faults
    assert "OVERLAP" not in found.stdout
