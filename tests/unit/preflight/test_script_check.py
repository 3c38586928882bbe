"""The supervisor's reports about scripts that cannot run."""

from __future__ import annotations

import logging
import threading
from unittest.mock import Mock

import pytest
from support.samples.config_files import SINGLE, write_config

from raftctl.config.loader import load
from raftctl.failover.model import Report, State
from raftctl.ipc import UnusableScripts
from raftctl.preflight import script_check
from raftctl.preflight.script_check import ScriptCheck, find_unusable
from raftctl.resources.context import NodeContext
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import SECOND

MOUNTED = "/srv/absent/script"
SERVICES = {"services": ["srv-absent.mount"]}


def configure(directory, **keys):
    return load(write_config(directory, {**SINGLE, **keys}), environ={}).nodes[0]


class Checker:
    def __init__(self, loop, node):
        self.loop = loop
        self.reports = []
        self.context = NodeContext(loop, logging.getLogger("n1"), node)
        self.check = ScriptCheck(self.context)
        self.context.reports.attach(self.reports.append)

    def run_until(self, condition):
        expired = []
        timer = self.loop.after(30 * SECOND, lambda: expired.append(True))
        self.loop.run(lambda: bool(expired or condition()))
        timer.cancel()
        assert not expired

    def expect(self, *events):
        self.run_until(lambda: self.reports[-1] == UnusableScripts(events))


@pytest.fixture
def loop(monkeypatch):
    monkeypatch.setattr(script_check, "POLL_NS", SECOND // 100)
    created = Loop()
    yield created
    created.close()


def test_a_script_is_reported_and_logged_once_until_it_is_repaired(loop, tmp_path, caplog, monkeypatch):
    checked = []

    def find(node):
        checked.append(node)
        if len(checked) == 3:  # between two checks, because one that overlaps the repair can report anything
            (tmp_path / "role.sh").write_text("#!/bin/sh\n")
            (tmp_path / "role.sh").chmod(0o755)
        return find_unusable(node)

    monkeypatch.setattr(script_check, "find_unusable", find)
    checker = Checker(loop, configure(tmp_path, events={"follower": "role.sh"}, alert="role.sh"))
    checker.expect("follower", "alert")
    checker.expect()
    assert [f"{tmp_path}/role.sh" in message for message in caplog.messages] == [True, True]


def test_a_script_that_the_resources_have_not_provided_is_reported_while_they_run(loop, tmp_path, caplog):
    checker = Checker(loop, configure(tmp_path, monitor=MOUNTED, alert="absent", **SERVICES))
    checker.expect("alert")
    assert MOUNTED in caplog.text
    checker.check.follow(Report(State.RUNNING))
    checker.expect("monitor", "alert")
    checker.check.follow(Report(State.STOPPED))
    checker.expect("alert")


@pytest.mark.parametrize(
    ("keys", "is_excused"),
    [
        ({"monitor": MOUNTED, **SERVICES}, True),
        ({"monitor": MOUNTED, "events": {"leader": "/bin/true"}}, True),
        ({"events": {"leader": MOUNTED}, **SERVICES}, True),
        ({"monitor": "linked", **SERVICES}, True),
        ({"monitor": "uses-mounted", **SERVICES}, True),
        ({"monitor": MOUNTED}, False),
        ({"events": {"leader": MOUNTED}}, False),
        ({"events": {"state": MOUNTED}, **SERVICES}, False),
        ({"fence": MOUNTED, **SERVICES}, False),
        ({"monitor": "absent", **SERVICES}, False),
        ({"monitor": "/usr/lib/nagios/plugins/absent", **SERVICES}, False),
        ({"monitor": "crlf", **SERVICES}, False),
    ],
)
def test_a_standby_excuses_only_a_file_that_a_resource_may_provide(tmp_path, keys, is_excused):
    (tmp_path / "linked").symlink_to(MOUNTED)
    (tmp_path / "uses-mounted").write_text(f"#!{MOUNTED}\n")
    (tmp_path / "crlf").write_bytes(b"#!/bin/sh\r\n")
    node = configure(tmp_path, **keys)
    assert list(find_unusable(node).values()) == [is_excused]


def test_a_hung_check_blocks_nothing_and_no_other_starts_meanwhile(loop, tmp_path, monkeypatch):
    unblock = threading.Event()
    in_thread = Mock(wraps=loop.in_thread)
    monkeypatch.setattr(loop, "in_thread", in_thread)

    def hang(node):
        assert unblock.wait(30)
        return find_unusable(node)

    monkeypatch.setattr(script_check, "find_unusable", hang)
    checker = Checker(loop, configure(tmp_path, fence="absent"))
    checker.run_until(lambda: in_thread.called)
    checker.context.config = configure(tmp_path, alert="absent")
    checker.check.reload()
    after_next_poll = loop.after(2 * script_check.POLL_NS, lambda: None)
    checker.run_until(lambda: not after_next_poll.is_set)
    assert in_thread.call_count == 1
    unblock.set()
    checker.expect("alert")
    checker.check.close()
    assert UnusableScripts(("fence",)) not in checker.reports
