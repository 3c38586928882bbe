"""The driver for `replication` in a supervisor's `Host`, with fake processes and a real file (P10)."""

from __future__ import annotations

import contextlib
import json

import pytest
from support.fakes.hook_processes import LOG, OK, FakeLoop, FakeProcess, node, running

from raftctl import ipc
from raftctl.config import locate
from raftctl.config.schema import Replication
from raftctl.failover.database.agent_protocol import AgentAnswer
from raftctl.failover.database.findings import DatabaseFinding, FindingKind
from raftctl.failover.database.following import NOTHING_SAVED, LocalData
from raftctl.failover.database.rules import (
    AgentKind,
    DatabaseReport,
    DatabaseRole,
    DataSample,
    PrimaryRecord,
    ReplicationView,
    Verb,
)
from raftctl.failover.database.scheduler import VerbRun
from raftctl.failover.model import Emergency, Script
from raftctl.failover.notify.events import Facts
from raftctl.resources import emergency
from raftctl.resources.context import NodeContext
from raftctl.resources.database import driver, local_data
from raftctl.resources.process import HookRunner
from raftctl.resources.settings import configured_resources
from raftctl.supervisor.host import Host
from raftctl.util.installation import child_program
from raftctl.util.quantities import SECOND

SERVING = ReplicationView(
    PrimaryRecord("h2", "p2", 3, (DataSample("new", 200),)), source="tcp://[fd00::2]:8089"
)


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(HookRunner, "process_type", FakeProcess)
    monkeypatch.setattr(FakeProcess, "started", [])
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "run" / "raftctl"))
    agent = Replication(Script(("/agent", "-q"), 30 * SECOND))

    def start(data=None, *, same_lock=True, is_renumbered=False, replication=agent):
        if data:
            local_data.write(str(tmp_path), data)
        context = NodeContext(FakeLoop(), LOG, node([], 0, str(tmp_path))._replace(replication=replication))
        host = cleanup.enter_context(contextlib.closing(Host(context, print, print)))
        host.recover(ipc.DirectoryOpened("n1", None, same_lock, same_boot=False, is_renumbered=is_renumbered))
        host.node_ready("n1")
        host.resources.database.on_view(SERVING)
        context.loop.run(0)
        return context

    with contextlib.ExitStack() as cleanup:
        yield start


def answer(context, line):
    """End the running verb, and return the next one's arguments."""
    (process,) = running()
    process.emit(line)
    process.exit(OK)
    context.loop.run(0)
    return [each.argv[2:] for each in running()]


def test_a_host_without_the_key_runs_nothing_and_reports_nothing(start, tmp_path):
    context = start(replication=None)
    context.loop.run(5000)
    assert FakeProcess.started == [] and context.reports.current(DatabaseReport) is None
    assert not (tmp_path / local_data.FILE_NAME).exists()


@pytest.mark.parametrize(("same_lock", "verb"), [(True, ("follow", "fd00::2")), (False, ("save",))])
def test_p10_the_file_in_a_copied_directory_does_not_vouch_for_the_data(start, same_lock, verb):
    assert answer(start(LocalData("p2"), same_lock=same_lock), "replica unknown") == [verb]


def test_a_disk_that_a_reboot_has_renumbered_causes_no_copy(start):
    context = start(LocalData("p2"), same_lock=False, is_renumbered=True)
    assert answer(context, "replica unknown") == [("follow", "fd00::2")]


@pytest.mark.parametrize("text", ["", "[]", '{"follows": 2}', "[" * 100_000])
def test_p10_a_damaged_file_makes_the_host_save(start, tmp_path, text):
    (tmp_path / local_data.FILE_NAME).write_text(text)
    assert answer(start(), "replica unknown") == [("save",)]


def test_a_copy_shows_its_progress_and_is_reported_until_it_is_removed(start, tmp_path):
    context = start()
    sent = []
    context.reports.attach(lambda message: sent.append(message) or True)
    answer(context, "replica unknown")
    running()[0].emit("12%")
    context.loop.run(1000)
    assert [each.progress for each in sent if isinstance(each, DatabaseReport)][-1] == "12%"
    copy = tmp_path / "copy"
    copy.touch()
    answer(context, str(copy))
    context.loop.run(1000)
    assert json.loads((tmp_path / local_data.FILE_NAME).read_text())["copies"] == [str(copy)]
    copy.unlink()
    context.loop.run(1000)
    assert context.reports.current(DatabaseReport).saved == ()


def test_p10_the_primary_of_an_emergency_that_has_only_just_begun_is_not_demoted(start, tmp_path):
    context = start()
    emergency.write(str(tmp_path), Emergency(configured_resources(context.config), 1.0, 5))
    assert answer(context, "primary own 1") == [] and local_data.read(str(tmp_path)).was_emergency_primary

    # The command undoes its start.
    local_data.write(str(tmp_path), LocalData(is_diverged=True))
    emergency.delete(str(tmp_path))
    context.loop.run(2000)
    assert not context.reports.current(DatabaseReport).was_emergency_primary


def test_polls_that_survive_sigkill_count_as_failures_and_do_not_pile_up(start):
    context = start(LocalData("p2"))
    answer(context, "replica new 200")
    answer(context, "")
    context.loop.run(600_000)
    assert len(running()) == 8 and all(each.why for each in running())
    report = context.reports.current(DatabaseReport)
    assert report.position.role is DatabaseRole.DOWN and "timed out" in report.error


def test_a_save_is_told_the_primary_and_may_make_no_copy(start):
    context = start()
    assert answer(context, "replica unknown") == [("save",)]
    assert running()[0].environment["RAFTCTL_SOURCE"] == "fd00::2"
    answer(context, NOTHING_SAVED)
    assert answer(context, "replica unknown") == [("follow", "fd00::2")]
    assert running()[0].environment["RAFTCTL_DISCARD"] == "1"
    assert context.reports.current(DatabaseReport).saved == ()


@pytest.mark.parametrize(
    ("path", "kind"), [("/agent", AgentKind.OTHER), ("/etc/raftctl/postgres-agent", AgentKind.CUSTOM)]
)
def test_only_a_script_with_the_name_of_the_builtin_agent_is_called_custom(start, path, kind):
    context = start(replication=Replication(Script((path,), 30 * SECOND)))
    assert context.reports.current(DatabaseReport).agent is kind
    assert [each.argv for each in running()] == [(path, "position")]


def test_a_builtin_agent_is_polled_in_its_process_and_copies_in_another(start, monkeypatch):
    calls = []

    def resident(find_agent, call, on_answer, *arguments):
        calls.append((call, on_answer))
        return FakeProcess(*arguments)

    monkeypatch.setattr(driver, "ResidentCall", resident)
    context = start(replication=Replication(Script(("/etc/postgres-agent",), SECOND), is_builtin=True))
    call, on_answer = calls[0]
    found = (DatabaseFinding(FindingKind.SETTINGS, ("work_mem",)),)
    on_answer(AgentAnswer(call.number, is_replaying=True, findings=found))
    answer(context, "replica unknown")
    report = context.reports.current(DatabaseReport)
    assert (report.agent, report.is_replaying, report.findings) == (AgentKind.BUILTIN, True, found)
    assert [each.argv for each in running()] == [(*child_program(), "postgres-agent", "save")]
    assert [call.verb for call, _ in calls] == ["position"]


def test_p10_a_long_position_is_read_to_its_end(start):
    context = start(LocalData("p2"))
    acked = tuple((f"{number:032x}", 123_456_789_012) for number in range(5))
    line = "replica new 200 waits= acked=" + ",".join(f"{name}:{offset}" for name, offset in acked)
    assert len(line) > 200
    (process,) = running()
    process.emit(line)
    process.exit(OK._replace(line=line[:200]))
    assert context.reports.current(DatabaseReport).sync.acked == acked


def test_the_agent_is_judged_by_the_limit_in_the_configuration(start):
    context = start(replication=Replication(Script(("/agent", "-q"), SECOND), sync_limit=1))
    answer(context, "replica new 200 waits= acked=")
    assert context.reports.current(DatabaseReport).sync.limit == 1


@pytest.mark.parametrize(
    ("run", "replicas", "kept"),
    [(VerbRun(Verb.SYNC, replicas=("a", "b")), "a b", ""), (VerbRun(Verb.SAVE, is_kept=True), "", "1")],
)
def test_a_custom_agent_gets_the_protocol_in_its_environment(tmp_path, run, replicas, kept):
    _, environment, _ = driver.prepare_verb(
        node([], 0, str(tmp_path)), Script(("/agent",), SECOND), Facts(), run
    )
    found = [environment[f"RAFTCTL_{name}"] for name in ("PROTOCOL", "REPLICAS", "KEPT")]
    assert found == ["2", replicas, kept]
