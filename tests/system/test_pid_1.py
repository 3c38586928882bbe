"""`start` as the first process of a container that has no init."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.paths import TOP

UNSHARE = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]


def test_pid_1_elects_a_leader_and_stops_cleanly_on_sigterm(tmp_path):
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this host does not allow PID namespaces")
    argv = ["timeout", "-s", "KILL", "60", *UNSHARE, sys.executable, "-m", "raftctl", "start", "--local", "1"]
    with subprocess.Popen(
        argv, cwd=TOP, env={**os.environ, "TMPDIR": str(tmp_path)}, text=True, stdout=subprocess.PIPE
    ) as process:
        assert any("LEADER" in line for line in process.stdout)
        os.kill(only_child(only_child(process.pid)), signal.SIGTERM)
        assert process.wait() == 0


def only_child(pid):
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
