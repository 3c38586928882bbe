"""Which runs of the resources count, and what survives a restart."""

import threading
from types import SimpleNamespace

import pytest

from raftctl.failover.model import Report, State
from raftctl.ipc import MonitorVerdict
from raftctl.server import last_run

TERM = 7
RUNNING = Report(state=State.RUNNING, record=1)


class Node:
    """A recorder and its handle. The clocks count the polls."""

    def __init__(self, directory, monkeypatch):
        self.now_s = 1000
        clocks = SimpleNamespace(time=lambda: self.now_s, monotonic=lambda: self.now_s)
        monkeypatch.setattr(last_run, "time", clocks)
        self.config = SimpleNamespace(data_dir=str(directory))
        self.latest = SimpleNamespace(view=SimpleNamespace(term=TERM))
        self.supervisor = SimpleNamespace(monitors=MonitorVerdict(TERM))
        self.restart()

    def restart(self):
        self.last_run_at = 0
        self.recorder = last_run.LastRunRecorder(self)
        return self.last_run_at

    def run(self, seconds, report=RUNNING):
        self.resources = report
        for _ in range(seconds):
            self.now_s += 1
            self.recorder.poll()
            for thread in threading.enumerate():
                if thread.name == "last-run":
                    thread.join()
        return self.last_run_at


@pytest.fixture
def node(tmp_path, monkeypatch):
    return Node(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    "change", [{"state": State.STOPPED}, {"waiting_for": ("web.service",)}, {"restarts": 1}, {"record": 2}]
)
def test_a_run_counts_only_after_five_seconds_without_a_break(node, change):
    node.run(4)
    node.run(1, RUNNING._replace(**change))
    assert [node.run(5), node.run(1)] == [0, 1011]


@pytest.mark.parametrize("verdict", [MonitorVerdict(TERM - 1), MonitorVerdict(TERM, passed=False)])
def test_a_run_counts_only_once_its_own_monitors_have_passed(node, verdict):
    node.supervisor.monitors = verdict
    assert [node.run(30), node.restart()] == [0, 0]


def test_the_file_is_written_once_a_minute(node):
    assert [node.run(100), node.run(5, Report()), node.restart()] == [1100, 1100, 1066]


@pytest.mark.parametrize("content", ["", "-5\n", "9" * 400])
def test_a_damaged_file_is_replaced(node, tmp_path, content):
    (tmp_path / "last-run").write_text(content)
    assert [node.restart(), node.run(6), node.restart()] == [0, 1006, 1006]


def test_an_unusable_file_costs_one_warning_for_reading_and_one_for_writing(node, tmp_path, caplog):
    (tmp_path / "last-run").mkdir()
    assert [node.restart(), node.run(200)] == [0, 1200]
    assert len(caplog.records) == 2
