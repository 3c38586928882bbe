"""The supervisor's early warnings about hooks that cannot run."""

from __future__ import annotations

import logging
import threading

from raftctl.failover.model import Script
from raftctl.supervisor import script_check
from raftctl.supervisor.script_check import ScriptCheck
from raftctl.util.quantities import SECOND


class Node:
    fence = None
    alert = None
    monitors = ()

    def __init__(self, **events):
        self.events = tuple((event, Script((str(path),), SECOND, 0)) for event, path in events.items())


def run_check(checker, node, log):
    checker.start([(node, log)])
    checker._thread.join(10)


def test_unrunnable_hook_is_logged_for_its_node(tmp_path, caplog):
    valid = tmp_path / "valid.sh"
    valid.write_text("#!/bin/sh\n")
    run_check(ScriptCheck(), Node(leader=valid, follower=tmp_path / "none.sh"), logging.getLogger("n1"))
    ((name, level, message),) = caplog.record_tuples
    assert (name, level) == ("n1", logging.WARNING) and f"{tmp_path}/none.sh" in message


def test_no_check_starts_while_another_is_hung(monkeypatch):
    unblock = threading.Event()
    checked = []

    def problems(node, as_root):
        checked.append(node)
        unblock.wait(10)
        return []

    monkeypatch.setattr(script_check, "problems", problems)
    checker = ScriptCheck()
    for _ in range(3):
        checker.start([(Node(), logging.getLogger("n1"))])
    unblock.set()
    checker._thread.join(10)
    assert len(checked) == 1
