"""The supervisor's view of the configuration file and the unit on disk."""

from types import SimpleNamespace

import pytest
from support.config_files import SINGLE, write_config
from support.install_host import World

from raftctl.config import installed_unit, locate
from raftctl.config.loader import load
from raftctl.supervisor import config_watch
from raftctl.util.event_loop import Timer


class Watched(World):
    """A host with a unit, and a watch that polls on demand."""

    def __init__(self, directory):
        super().__init__(directory)
        self.is_outdated = False
        self._polls = []
        self._found = []
        self.write_unit()

    def write_unit(self, settings=""):
        self.unit.write_text(
            f"{installed_unit.MARKER}\n{installed_unit.ORIGIN}{self.config}\n[Service]\n{settings}\n"
        )

    def start(self):
        loop = SimpleNamespace(
            in_thread=lambda name, call, on_done: on_done(call()),
            after=lambda delay_ns, call: self._polls.append(call) or Timer(),
        )
        nodes = load(self.config, environ={}, as_root=True).nodes
        config_watch.ConfigWatch(loop, nodes, lambda files, _: self._found.append(files)).refresh()

    def poll(self):
        self._polls.pop()()
        return self._found[-1]


@pytest.fixture
def host(tmp_path, monkeypatch):
    made = Watched(tmp_path)
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(made.units))
    monkeypatch.setattr(config_watch, "run_child", lambda args, limit_s: {"isOutdated": made.is_outdated})
    made.start()
    return made


def test_an_edit_that_outdates_the_unit_is_noticed(host):
    assert not host.poll().is_unit_outdated
    host.is_outdated = True
    write_config(host.directory, {**SINGLE, "hardened": True})
    assert host.poll().is_unit_outdated


def test_a_rewritten_unit_needs_a_restart_only_for_settings_of_the_process(host):
    host.write_unit("TimeoutStopSec=500")
    assert not host.poll().has_new_sandbox
    host.write_unit("NoNewPrivileges=yes")
    assert host.poll().has_new_sandbox


def test_unchanged_files_are_not_parsed_again(host):
    first = host.poll()
    assert host.poll() is first
