"""When the files of "same" are read, and what is reported while that hangs."""

from __future__ import annotations

import itertools
import time

import pytest
from support.fakes.hook_processes import LOG, SECOND, FakeLoop
from support.keys import KEY_A, KEY_B

from raftctl.config.schema import NodeConfig
from raftctl.ipc import FileDigests
from raftctl.resources.context import NodeContext
from raftctl.resources.file_watch import FileWatch
from raftctl.util.addresses import Address


class Site(FakeLoop):
    """`threads` has what finishes each scan. They run at once, unless `is_hung`."""

    def __init__(self, path):
        super().__init__()
        self.file = path
        self.file.write_text("a")
        self.threads = []
        self.is_hung = False
        self.report = FileDigests()
        self.context = NodeContext(self, LOG, NodeConfig("", Address("h1", 1), secrets=(KEY_A,)))
        self.watch = FileWatch(self.context)
        self.context.reports.attach(lambda report: setattr(self, "report", report))

    def in_thread(self, name, call, on_done):
        self.threads.append(lambda: on_done(call()))
        if not self.is_hung:
            self.after(0, self.threads[-1])

    def configure(self, **fields):
        self.context.config = self.context.config._replace(**fields)
        self.watch.reload()
        self.run(0)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "thread_time_ns", lambda: 0)
    return Site(tmp_path / "file")


def test_nothing_is_read_without_a_path_or_a_secret(site):
    site.configure(same=("!*.bak",))
    site.configure(same=(str(site.file),), secrets=())
    site.run(100_000)
    assert not site.threads


def test_edit_is_noticed_within_ten_seconds_and_a_reload_at_once(site):
    site.configure(same=(str(site.file),))
    before = site.report
    site.file.write_text("b")
    site.run(10_000)
    assert site.report.digests.keys() == before.digests.keys() and site.report != before
    site.configure(secrets=(KEY_A, KEY_B))
    assert len(site.report.keys) == 2
    site.configure(same=())
    site.run(100_000)
    assert (site.report, len(site.threads)) == (FileDigests(), 3)


def test_reading_takes_a_thousandth_of_the_time(site, monkeypatch):
    monkeypatch.setattr(time, "thread_time_ns", itertools.count(0, SECOND // 10).__next__)
    site.configure(same=(str(site.file),))
    site.run(999_000)
    assert len(site.threads) == 10


def test_hung_scan_is_reported_and_not_repeated(site):
    site.configure(same=(str(site.file),))
    before = site.report
    site.is_hung = True
    site.run(1000_000)
    site.configure()
    assert (list(site.report.errors), site.report.digests, len(site.threads)) == ([str(site.file)], {}, 2)
    site.threads[-1]()
    assert site.report == before


def test_edit_of_the_list_replaces_a_hung_scan(site):
    site.is_hung = True
    site.configure(same=("/hung",))
    site.is_hung = False
    site.configure(same=(str(site.file),))
    site.threads[0]()
    assert (list(site.report.digests), site.report.errors) == ([str(site.file)], {})
