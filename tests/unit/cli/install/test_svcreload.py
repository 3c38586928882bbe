"""The unit's ExecReload= while the node is down. tests/system/install/test_apply.py covers a running node."""

import os
import signal

import pytest
from support.samples.config_files import SINGLE, write_config

from raftctl.cli.main import main


@pytest.mark.parametrize("priority, status, signals", [(1, 0, [(4711, signal.SIGHUP)]), (-1, 2, [])])
def test_without_a_node_only_a_valid_file_reaches_the_supervisor(
    tmp_path, monkeypatch, priority, status, signals
):
    sent = []
    monkeypatch.setenv("MAINPID", "4711")
    monkeypatch.setattr(os, "kill", lambda *args: sent.append(args))
    keys = {"address": SINGLE["address"], "dataDir": "data", "priority": priority}
    assert main(["-c", write_config(tmp_path, keys), "svcreload"]) == status
    assert sent == signals
