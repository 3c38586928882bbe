"""What the supervisor records about failed starts, with a fake systemctl and journalctl."""

from __future__ import annotations

import os
import threading

import pytest
from support.fakes.hook_processes import LOG, FakeLoop, node
from support.fakes.systemctl import FakeSystemctl
from support.live.cluster import WAIT_TIMEOUT_S

from raftctl.failover import model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Call, Op
from raftctl.resources import failed_starts
from raftctl.resources.context import NodeContext
from raftctl.resources.output import SHOWN_LIMIT
from raftctl.resources.settings import configured_resources, controller_settings
from raftctl.storage.incidents import Incidents

WEB = "web.service"
NOW = model.Now(0)
FAILED = Cause(Reason.RESOURCE_FAILED, WEB, "it did not start", "pw=x")


class Site:
    def __init__(self, directory):
        self.systemd = FakeSystemctl(directory / "bin")
        config = node(("leader",), 0, str(directory))._replace(services=(WEB,))
        self.context = NodeContext(FakeLoop(), LOG, config)
        self.starts = failed_starts.FailedStarts(self.context)

    def start(self, name, error=None):
        (resource,) = (each for each in configured_resources(self.context.config) if each.name == name)
        self.starts.observe(NOW, model.Signal.TICK, [Call(Op.START, resource)])
        actions = [model.LogFailure(error), Call(Op.STOP, resource, cause=error)] if error else []
        self.starts.observe(NOW, model.Completed(resource, Op.START, error), actions)

    def restart(self):
        """Restart the supervisor, and return the log of each failed start that it has left."""
        self.starts.close()
        self.starts = failed_starts.FailedStarts(self.context)
        incidents = Incidents(self.context.config.data_dir)
        incidents.refresh()
        assert not any("pw=x" in each.why for each in incidents.failed_starts)
        return {each.name: each.log for each in incidents.failed_starts}


@pytest.fixture
def site(tmp_path, monkeypatch):
    made = Site(tmp_path)
    monkeypatch.setenv("PATH", f"{made.systemd.directory}:{os.environ['PATH']}")
    monkeypatch.setattr(failed_starts, "_DELAY_S", 0)
    monkeypatch.setattr(failed_starts, "_EXIT_WAIT_S", WAIT_TIMEOUT_S)
    yield made
    made.starts.close()


def test_p5_a_failed_start_is_kept_with_its_last_lines_until_that_resource_starts(site):
    site.systemd.write(f"log-{WEB}", f"old\nfirst\n\x1b[2Jsecond\n{'x' * 9999}\n")
    site.start(WEB, FAILED)
    site.start("hooks", Cause(Reason.SCRIPT_FAILED, "leader", "status 1", "no disk"))
    assert site.restart() == {WEB: ("first", "[2Jsecond", "x" * SHOWN_LIMIT), "hooks": ("no disk",)}
    site.start(WEB)
    assert list(site.restart()) == ["hooks"]


def test_a_failed_start_is_recorded_without_the_journal(site):
    (site.systemd.directory / "journalctl").write_text("#!/bin/sh\necho 'No journal files' >&2; exit 1\n")
    site.start(WEB, FAILED)
    assert site.restart() == {WEB: ("pw=x",)}


def test_p5_a_start_that_fails_in_a_shutdown_is_not_recorded(site):
    site.systemd.write("more-reboot.target", "Job=7")
    site.start(WEB, FAILED)
    assert not site.restart()


@pytest.mark.parametrize("is_reload", [False, True])
def test_p5_a_failed_start_goes_with_its_resource(site, is_reload):
    site.start(WEB, FAILED)
    assert site.restart()
    config = site.context.config = site.context.config._replace(services=())
    event = model.Reload(controller_settings(config)) if is_reload else model.Recover("n1", None)
    site.starts.observe(NOW, event, [])
    assert not site.restart()


def test_p5_a_disk_that_hangs_does_not_block_the_event_loop(site, monkeypatch):
    is_released = threading.Event()
    waits = []
    monkeypatch.setattr(
        Incidents, "save_failed_starts", lambda *_: waits.append(is_released.wait(WAIT_TIMEOUT_S))
    )
    site.start(WEB, FAILED)
    is_released.set()
    site.restart()
    assert waits == [True]


def test_a_failed_write_is_logged(site, tmp_path, caplog):
    (tmp_path / "failed-starts").mkdir()
    site.start(WEB, FAILED)
    site.starts.close()
    assert "cannot update the failed starts" in caplog.text
