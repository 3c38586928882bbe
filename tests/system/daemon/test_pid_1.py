"""`start` as the first process of a container that has no init."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.paths import TOP

UNSHARE = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]


@pytest.mark.parametrize("has_address", [True, False], ids=["leading", "waiting for its address"])
def test_pid_1_elects_a_leader_and_stops_cleanly_on_sigterm(tmp_path, has_address):
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this host does not allow PID namespaces")
    config = tmp_path / "config.json"
    # No host has these addresses (RFC 5737).
    config.write_text(json.dumps({"clusterNodes": ["203.0.113.1", "203.0.113.2"], "insecure": True}))
    arguments = ["start", "--local", "1"] if has_address else ["-c", str(config), "start"]
    with subprocess.Popen(
        ["timeout", "-s", "KILL", "60", *UNSHARE, sys.executable, "-m", "raftctl", *arguments],
        cwd=TOP,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        assert any(("LEADER" if has_address else "; waiting") in line for line in process.stdout)
        os.kill(only_child(only_child(process.pid)), signal.SIGTERM)
        assert process.wait() == 0
    # `start --local` removes its directory only after its nodes have stopped.
    assert list(tmp_path.iterdir()) == [config]


def only_child(pid):
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
