"""The terms that a supervisor's real parts write for the keeper (P6.4)."""

import contextlib
import logging
import os
import signal
from pathlib import Path

import pytest
from support.fakes.hook_processes import node
from support.fakes.systemctl import FakeSystemctl

from raftctl.config import locate
from raftctl.failover.model import ClusterView, NodeReady, PromiseChecked, Recover, Role, Signal, State
from raftctl.failover.notify.events import Facts
from raftctl.failover.units.keeper_terms import LeasedUnits, PromiseTerms, Terms
from raftctl.resources.context import NodeContext
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.manager import Platform, ResourceManager
from raftctl.resources.systemd.guards import StartFlag
from raftctl.resources.systemd.keeper_file import LeaseFile
from raftctl.resources.systemd.keeper_renewal import LeaseRenewal
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import HOUR, SECOND

pytestmark = pytest.mark.slow
GROUPS = (("app.service", "worker.service"), ("db.service",))


class LastingLease(LeaseWatch):
    left_ns = HOUR
    facts = Facts()


class Supervisor:
    def __init__(self, directory):
        config = node([], 0, str(directory))._replace(services=("db.service", "app.service"))
        self.file = LeaseFile(config)
        self.file.create(SECOND)
        self.loop = Loop()
        self.manager = ResourceManager(
            NodeContext(self.loop, logging.getLogger("renewal"), config),
            LastingLease(self.loop, lambda: None),
            lambda notice: None,
            lambda: None,
            platform=Platform(save_journal=lambda loop, path, journal, done: loop.after(0, lambda: done(""))),
        )
        self.loop.on_signal = lambda number: self.manager.reap()
        self.loop.catch([signal.SIGCHLD])

    def reach(self, state):
        deadline_ns = self.loop.now() + 60 * SECOND
        self.loop.run(lambda: self.manager.report.state is state or self.loop.now() > deadline_ns)
        assert self.manager.report.state is state

    def lead(self):
        view = ClusterView(Role.LEADER, 1, 1, delay_ns=HOUR, stop_limit_ns=9 * HOUR)
        for event in Recover("n1", None), NodeReady("n1"), view:
            self.manager.post(event)
        self.reach(State.RUNNING)


@pytest.fixture
def supervisor(tmp_path, monkeypatch):
    fake = FakeSystemctl(tmp_path / "bin")
    fake.write("parts-app.service", "worker.service")
    monkeypatch.setenv("PATH", f"{fake.directory}:{os.environ['PATH']}")
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "run"))
    made = Supervisor(tmp_path)
    with contextlib.closing(made.loop), contextlib.closing(made.manager):
        yield made


def test_p6_the_terms_of_running_units_name_their_groups_and_outlast_the_supervisor(supervisor):
    supervisor.lead()
    supervisor.manager.close()
    assert supervisor.file.read().groups == GROUPS


def test_the_terms_end_with_the_units_and_are_removed_with_the_supervisor(supervisor):
    supervisor.lead()
    supervisor.manager.post(ClusterView(Role.STANDBY, 2))
    assert supervisor.file.read().groups == GROUPS
    supervisor.reach(State.STOPPED)
    assert supervisor.file.read().groups == ()
    supervisor.manager.close()
    assert supervisor.file.read() is None


def test_p6_a_supervisor_that_has_not_read_the_journal_leaves_the_terms_alone(supervisor):
    inherited = Terms(SECOND, SECOND, SECOND, GROUPS)
    supervisor.file.update(Terms(), inherited)
    supervisor.manager.post(Signal.TICK)
    supervisor.manager.close()
    assert supervisor.file.read() == inherited


def test_p6_a_promise_is_kept_only_while_a_keeper_reads_its_pipe_and_the_terms_have_it(
    supervisor, monkeypatch
):
    def refuse(*arguments):
        raise OSError("full")

    file = supervisor.file
    posted = []
    context = NodeContext(supervisor.loop, logging.getLogger("renewal"), node([], 0, "/"))
    lease = LastingLease(supervisor.loop, lambda: None)
    renewal = LeaseRenewal(context, lease, posted.append, StartFlag("raftctl"), file, dict)
    units = LeasedUnits(("app.service",), SECOND, promise=PromiseTerms(SECOND, ("10.0.0.50",)))
    pipe = Path(file.directory, "promise")
    os.mkfifo(pipe)
    renewal.follow(units)
    assert file.read().promise is None, "the keeper of 2.0.0 would take it for units"
    with pipe.open("r+b", buffering=0):
        with monkeypatch.context() as patch:
            patch.setattr(os, "posix_fallocate", refuse)
            renewal.follow(units)
        assert posted == [PromiseChecked(is_kept=False)]
        renewal.follow(units)
    renewal.follow(units)
    assert [each.is_kept for each in posted] == [False, True, False]
    assert file.read().promise == units.promise, "the next keeper must find it"


def test_p6_a_stop_that_the_keeper_has_begun_is_finished_although_the_lease_is_back(supervisor):
    supervisor.lead()
    with Path(supervisor.file.path).open("r+") as file:
        file.write("1")
    supervisor.manager.post(Signal.TICK)
    assert supervisor.manager.report.state is State.STOPPING
    assert not supervisor.file.read().has_expired
