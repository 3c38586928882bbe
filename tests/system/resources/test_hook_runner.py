"""`raftctl hook test` uses a fixed service environment, not that of the running daemon."""

from __future__ import annotations

import json
import os
import pathlib
import shutil
import subprocess
import tempfile

import pytest
from support.live.cluster import TOP, WAIT_TIMEOUT_S, Cluster, raftctl, wait_for

from raftctl.cli.install.hook_runner import SERVICE_PATH

SCRIPT = """#!/bin/sh
{ id -u; id -G; pwd; umask; ulimit -n; \
env | grep -v '^RAFTCTL_\\|^_=\\|^PWD=\\|^OLDPWD=\\|^SHLVL=' | sort; } \
> "$(dirname "$0")/$RAFTCTL_EVENT.$RAFTCTL_TERM.new"
cd "$(dirname "$0")" && mv $RAFTCTL_EVENT.$RAFTCTL_TERM.new $RAFTCTL_EVENT.$RAFTCTL_TERM
"""


def write_script(directory):
    script = directory / "hook.sh"
    script.write_text(SCRIPT)
    script.chmod(0o755)
    return script


def test_tested_hook_inherits_nothing_from_the_running_daemon(tmp_path):
    script = write_script(tmp_path)
    with Cluster(tmp_path, 1, events={"leader": str(script)}) as cluster:
        host = cluster.hosts[0]
        os.environ["DAEMON_ONLY"] = "x y"
        old_umask = os.umask(0o027)
        try:
            host.start()
        finally:
            os.umask(old_umask)
            del os.environ["DAEMON_ONLY"]
        term = cluster.leader().request("state")["term"]
        by_daemon = wait_for(
            lambda: (tmp_path / f"leader.{term}").exists() and (tmp_path / f"leader.{term}").read_text(),
            "the daemon's own hook",
        )
        result = raftctl("-c", host.config, "hook", "test", "leader", "--json", cwd=tmp_path, umask=0o077)
        assert result.returncode == 0, result
        lines = (tmp_path / "leader.0").read_text().splitlines()
        assert (lines[0], lines[2], lines[3]) == (str(os.geteuid()), "/", "0022")
        assert f"PATH={SERVICE_PATH}" in lines and "DAEMON_ONLY=x y" not in lines
        assert "DAEMON_ONLY=x y" in by_daemon


@pytest.fixture
def public_directory():
    """A directory that every user can access, unlike pytest's `tmp_path`."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        os.chmod(name, 0o1777)
        yield pathlib.Path(name)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_runs_the_hook_as_the_service_user(public_directory):
    directory = public_directory
    python = shutil.which("python3", path="/usr/bin:/usr/local/bin")
    if python is None:
        pytest.skip("no system-wide Python that other users can run")
    script = write_script(directory)
    config = directory / "config.json"
    config.write_text(
        json.dumps(
            {
                "address": "tcp://127.0.0.1:8089",
                "dataDir": str(directory / "data"),
                "user": "nobody",
                "events": {"follower": str(script)},
            }
        )
    )
    result = subprocess.run(
        [python, os.path.join(TOP, "raftctl.py"), "-c", str(config), "hook", "test", "follower"],
        capture_output=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result
    lines = (directory / "follower.0").read_text().splitlines()
    assert lines[0] != "0" and lines[2] == "/" and "USER=nobody" in lines
