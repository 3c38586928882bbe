"""raftctl keeps working after its working directory is removed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest
from support.live.cluster import PROGRAM, TOP, WAIT_TIMEOUT_S, Host, free_ports, raftctl, wait_for


@pytest.mark.parametrize("is_packed", [False, True])
def test_daemon_restarts_node_and_runs_hooks_after_directory_is_removed(tmp_path, is_packed):
    """The program and the configuration file are given as relative paths."""
    host = Host(str(tmp_path), free_ports(1)[0], {})
    directory = tmp_path / "release"
    directory.mkdir()
    host.settings["events"] = {"leader": ["/bin/sh", "-c", "pwd"]}
    host.write_config()
    program = os.path.join(TOP, "raftctl.py")
    if is_packed:
        program = str(tmp_path / "raftctl.pyz")
        assert raftctl("pack", "-o", program).returncode == 0
    program, config = (os.path.relpath(path, directory) for path in (program, host.config))
    host.supervisor = subprocess.Popen(
        [sys.executable, "-S", program, "-c", config, "start"],
        cwd=directory,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        assert host.node_pid
        wait_for(lambda: host.log_text().count("[Event: leader] /\n") == 1, "the hook has run")
        shutil.rmtree(directory)
        host.kill_node()
        wait_for(lambda: host.log_text().count("[Event: leader] /\n") == 2, "the hook has run again")
        assert host.stop() == 0
    finally:
        host.kill()


def test_commands_work_in_removed_directory(tmp_path):
    (tmp_path / "gone").mkdir()
    config = tmp_path / "config.json"
    config.write_text('{"address": "tcp://127.0.0.1:8089"}')
    script = 'cd "$0" && rmdir "$0" && exec "$@"'
    for command in ("check-config", "svcinstall --dry-run", "--version"):
        argv = ["/bin/sh", "-c", script, str(tmp_path / "gone"), *PROGRAM, "-c", str(config)]
        result = subprocess.run(
            argv + command.split(), capture_output=True, timeout=WAIT_TIMEOUT_S, check=False
        )
        assert result.returncode == 0, result.stderr
        (tmp_path / "gone").mkdir()
