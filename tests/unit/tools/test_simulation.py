"""The simulator's command line and its linearizability checker."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from simulation.clients import DONE, UNKNOWN, Operation
from simulation.history import find_violation
from simulation.linearizability import unexplained
from support.paths import TOP

pytestmark = pytest.mark.slow


def simulation(*arguments, **environment):
    return subprocess.run(
        [sys.executable, "tests/simulation", *arguments],
        cwd=TOP,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=240,
        check=False,
        env=dict(os.environ, **environment),
    )


def test_run_depends_only_on_its_seed():
    one, other = (simulation("--profile", "mix", "--seed", "7", PYTHONHASHSEED=seed).stdout for seed in "12")
    assert one == other and "digest" in one
    assert simulation("--profile", "mix", "--seed", "8").stdout != one


def test_interrupted_series_reports_its_progress():
    process = subprocess.Popen(
        [sys.executable, "tests/simulation", "--profile", "bootstrap", "--runs", "1000", "--jobs", "1"],
        cwd=TOP,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    deadline = time.monotonic() + 60
    while not Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text():
        assert time.monotonic() < deadline, "no worker has started"
        time.sleep(0.01)
    process.terminate()
    try:
        output, _ = process.communicate(timeout=60)
    finally:
        process.kill()
    assert process.returncode == 2, output
    assert "stopped: " in output and "of 1000 runs completed (bootstrap " in output


def operation(
    kind, begin, end, revision, *, written=None, value=None, expected=None, outcome=DONE, code=None
):
    return Operation(kind, b"k", begin, end, outcome, revision, written, value, expected, code)


LINEAR = [
    operation("put", 0, 5, 10, written=b"x"),
    operation("get", 4, 9, 10, value=b"x"),
    operation("cas", 6, 12, 14, written=b"y", expected=10),
    operation("get", 13, 20, 14, value=b"y"),
]


@pytest.mark.parametrize(
    "extra, diagnosis",
    [
        (operation("get", 13, 20, 10, value=b"x"), "began after"),
        (operation("get", 3, 20, 10, value=b"y"), "which wrote"),
        (operation("get", 3, 20, 11, value=b"z"), "never written"),
        (operation("put", 30, 40, 12, written=b"z"), "began after"),
        (operation("put", 3, 40, 14, written=b"z"), "two changes"),
        (operation("cas", 3, 40, 15, written=b"z", expected=10), "came before it"),
    ],
)
def test_nonlinearizable_history_is_detected(extra, diagnosis):
    assert find_violation(LINEAR) is None
    assert diagnosis in (find_violation(LINEAR + [extra]) or "")


@pytest.mark.parametrize(
    "extra, fits_a_delete",
    [
        (operation("get", 13, 20, 0, code="not_found"), True),
        (operation("delete", 13, 20, 0, code="not_found"), True),
        (operation("cas", 13, 20, 0, written=b"z", expected=10, code="compare_failed"), True),
        (operation("cas", 13, 20, 14, written=b"z", expected=14, code="compare_failed"), False),
        (operation("cas", 13, 20, 20, written=b"z", expected=0), True),
    ],
)
def test_search_detects_violations_that_revisions_do_not_reveal(extra, fits_a_delete):
    assert unexplained(LINEAR) is None
    assert "no order explains" in (find_violation(LINEAR + [extra]) or "")
    unknown = operation("delete", 12, 12, 0, outcome=UNKNOWN)
    assert (unexplained(LINEAR[:3] + [unknown, extra]) is None) == fits_a_delete


def test_search_copes_with_many_unknown_outcomes():
    lost = [operation("put", 0, 1, 0, written=b"%d" % number, outcome=UNKNOWN) for number in range(20)]
    seen = [
        operation("put", 2, 9, 20, written=b"x"),
        operation("put", 3, 9, 21, written=b"y"),
        operation("get", 4, 8, 20, value=b"x"),
    ]
    assert unexplained(lost + seen) is None


def test_write_applied_twice_is_detected():
    unknown = operation("put", 15, 16, 0, written=b"z", outcome=UNKNOWN)
    once = LINEAR + [unknown, operation("get", 30, 40, 21, value=b"z")]
    assert find_violation(once) is None
    twice = once + [operation("get", 50, 60, 22, value=b"z")]
    assert "had revision 21 before" in (find_violation(twice) or "")


def test_deleted_key_is_absent_and_cannot_be_deleted_again():
    deleted = operation("delete", 21, 22, 20)
    gone = operation("get", 23, 24, 0, code="not_found")
    assert find_violation(LINEAR + [deleted, gone, operation("delete", 25, 26, 0, code="not_found")]) is None
    assert "no order explains" in (find_violation(LINEAR + [deleted, operation("delete", 25, 26, 30)]) or "")


def test_unknown_outcome_may_or_may_not_take_effect():
    lost = operation("put", 2, 3, 0, written=b"z", outcome=UNKNOWN)
    assert find_violation(LINEAR + [lost]) is None
    assert find_violation(LINEAR + [lost, operation("get", 30, 40, 20, value=b"z")]) is None
