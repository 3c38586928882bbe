"""The time limit of conftest.py, `wait_for`, and the exit status of a lab program that cannot run."""

import argparse
import os
import shutil
import subprocess
import sys

import pytest
from support.live.cluster import Host, Reply, wait_for
from support.paths import TOP

pytestmark = pytest.mark.slow

TESTS = TOP / "tests"


def test_a_hanging_test_fails_and_the_next_one_still_runs(tmp_path):
    shutil.copy(TESTS / "conftest.py", tmp_path)
    (tmp_path / "test_hang.py").write_text(
        "import threading\ndef test_hangs(): threading.Event().wait()\ndef test_next(): open('ran', 'w')\n"
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--time-limit=2", "--basetemp=base"],
        cwd=tmp_path,
        env=dict(os.environ, PYTEST_ADDOPTS=""),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 1
    assert "FAILED test_hang.py::test_hangs" in done.stdout
    assert (tmp_path / "ran").exists()


def test_a_missed_reply_neither_ends_a_wait_nor_satisfies_it(tmp_path):
    replies = [Host(str(tmp_path), 1, {}).request("status"), Reply(ok=False), Reply(ok=True, problems=[])]
    wait_for(lambda: not replies.pop(0)["problems"], "no problems")
    assert not replies


def test_a_misspelled_field_ends_a_wait():
    with pytest.raises(KeyError):
        wait_for(lambda: Reply(ok=True, problems=[])["porblems"], "a problem")


def test_a_lab_program_that_cannot_run_exits_nonzero(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(TESTS / "lab"))
    from harness import hosts

    (tmp_path / "lab").write_text("raise SystemExit('needs root')")
    monkeypatch.setattr(hosts, "LAB", str(tmp_path / "lab"))
    monkeypatch.setattr(hosts.signal, "signal", lambda number, handler: None)
    assert hosts.run_program("example", argparse.ArgumentParser(), [], lambda lab, options: None) == 2
