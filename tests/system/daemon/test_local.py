"""`raftctl start --local 3` as a new user would run it."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import threading

import pytest
from support.live.cluster import PROGRAM, WAIT_TIMEOUT_S, WITH_SITE, has_exited, wait_for

# A sitecustomize module. Once the cluster's directory exists, startup pauses until standard input is closed.
PAUSE_AFTER_MKDIR = """
import os, sys
real_mkdir = os.mkdir

def mkdir(path, *args, **options):
    real_mkdir(path, *args, **options)
    if os.path.dirname(path) == os.environ["TMPDIR"]:
        os.mkdir = real_mkdir
        real_mkdir("paused")
        os.read(0, 1)

if "--local" in sys.argv:
    os.mkdir = mkdir
"""


class Local:
    def __init__(self, directory, *args):
        self.lines = []
        self.process = subprocess.Popen(
            [*PROGRAM, "start", "--local", *args],
            cwd=directory,
            text=True,
            bufsize=1,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            self.lines.append(line.rstrip("\n"))

    @property
    def text(self):
        return "\n".join(self.lines)

    def stop(self, number=signal.SIGINT):
        self.process.send_signal(number)
        status = self.process.wait(WAIT_TIMEOUT_S)
        self._reader.join(WAIT_TIMEOUT_S)
        self.process.stdout.close()
        return status


def leaders(local):
    """Return (name, PID) for each leader announced so far, oldest first."""
    matches = re.findall(r"^(n\d) \(\S+\) is LEADER, term \d+, process (\d+)", local.text, re.MULTILINE)
    return [(name, int(pid)) for name, pid in matches]


def run(command, directory):
    return subprocess.run(
        shlex.split(command), cwd=directory, capture_output=True, timeout=WAIT_TIMEOUT_S, check=False
    )


@pytest.mark.smoke
def test_local_cluster_prints_working_commands_fails_over_and_cleans_up(tmp_path):
    local = Local(tmp_path, "3")
    try:
        pasted = wait_for(
            lambda: re.findall(r"^\s*(\S.* -c \S+ .*)$", local.text, re.MULTILINE), "the commands"
        )
        assert len(pasted) == 3
        leader, pid = wait_for(lambda: leaders(local), "the first leader")[0]
        config = re.search(r"-c (\S+)", pasted[0]).group(1)
        base = [*map(shlex.quote, WITH_SITE), "-c", config]

        def leads(name, pid):
            out = run(" ".join([*base, "state", "--node", name, "--json"]), tmp_path).stdout
            return b'"LEADER"' in out and f'"pid": {pid}'.encode() in out

        wait_for(lambda: leads(leader, pid), "a leader")
        put, get = (next(line for line in pasted if f" {action} " in line) for action in ("put", "get"))
        assert run(put, tmp_path).returncode == 0
        assert run(get, tmp_path).returncode == 0
        # The printed names are valid on every node.
        assert run(" ".join([*base, "--node", "n1", "wait", "member=n3"]), tmp_path).returncode == 0
        os.kill(pid, signal.SIGKILL)
        wait_for(lambda: leaders(local)[-1][1] != pid, "the next leader")
        wait_for(lambda: leads(*leaders(local)[-1]), "another leader")
    finally:
        status = local.stop()
    assert status in (0, -signal.SIGINT)
    assert not os.path.exists(os.path.dirname(config))
    assert has_exited(pid)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_during_startup_leaves_nothing_behind(tmp_path, number):
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    (tmp_path / "sitecustomize.py").write_text(PAUSE_AFTER_MKDIR)
    environment = dict(os.environ, TMPDIR=str(temporary), PYTHONPATH=str(tmp_path))
    process = subprocess.Popen(
        [*WITH_SITE, "start", "--local", "3"],
        env=environment,
        cwd=tmp_path,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    wait_for((tmp_path / "paused").exists, "startup has paused")
    process.send_signal(number)
    process.stdin.close()
    assert (process.wait(WAIT_TIMEOUT_S), list(temporary.iterdir())) == (0, [])
