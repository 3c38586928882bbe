"""What a standby reports that it lacks, with a fake systemctl and real files."""

from __future__ import annotations

import os

import pytest
from support.fakes.hook_processes import LOG, MS, FakeLoop, node
from support.fakes.systemctl import FakeSystemctl

from raftctl import ipc
from raftctl.failover.model import Report, State
from raftctl.preflight import standby_check
from raftctl.resources.context import NodeContext
from raftctl.supervisor import readiness_watch

APP = "app.service"
POLL_MS = readiness_watch.POLL_NS // MS
ABSENT = "/usr/sbin/raftctl-absent"


def command(path, key="ExecStart", arguments="", ignores_errors="no"):
    """Return a command as systemd 252 shows it."""
    return (
        f"{key}={{ path={path} ; argv[]={path}{arguments} ; ignore_errors={ignores_errors} ; "
        "start_time=[n/a] ; stop_time=[n/a] ; pid=0 ; code=(null) ; status=0/0 }"
    )


class Standby:
    """`program` does not exist, in a directory that has another file."""

    def __init__(self, directory):
        self.directory = directory
        self.systemd = FakeSystemctl(directory / "fake")
        self.program = directory / "app"
        self.loop = FakeLoop()
        self.context = NodeContext(self.loop, LOG, node((), 0, str(directory))._replace(services=(APP,)))
        self.watch = readiness_watch.ReadinessWatch(self.context)

    def define(self, *lines, unit=APP):
        self.systemd.write(f"more-{unit}", "\n".join(lines))

    def list(self, *units):
        self.context.config = self.context.config._replace(services=units)

    def install(self):
        self.program.touch(0o755)

    def gaps(self, polls=1):
        self.loop.run(polls * POLL_MS)
        return self.context.reports.current(ipc.Readiness).gaps


@pytest.fixture
def standby(tmp_path, monkeypatch):
    made = Standby(tmp_path)
    monkeypatch.setenv("PATH", f"{made.systemd.directory}:{os.environ['PATH']}")
    monkeypatch.setattr(standby_check, "_VOLATILE", ("/run",))  # the test's own files are in /tmp
    monkeypatch.setattr(readiness_watch, "GENERATED_UNITS", str(tmp_path / "generator"))
    return made


@pytest.mark.slow
def test_a_removed_program_is_reported_within_a_minute_until_it_is_back(standby):
    standby.define(command(standby.program, arguments=" -g daemon on; master_process on;"))
    standby.install()
    assert not standby.gaps()
    standby.program.unlink()
    assert standby.gaps(40_000 // POLL_MS) == (f"{APP} runs {standby.program}, which does not exist",)
    standby.install()
    assert not standby.gaps()


@pytest.mark.slow
def test_a_program_that_is_being_replaced_is_not_reported(standby):
    standby.define(command(standby.program))
    for _ in range(2):
        standby.install()
        assert not standby.gaps()
        standby.program.unlink()
        assert not standby.gaps() and not standby.gaps()


def test_only_a_change_makes_a_healthy_standby_ask_systemd_again(standby):
    standby.define(command("sh"))
    assert not standby.gaps()
    queries = standby.systemd.query_count()
    standby.define(command(ABSENT))
    assert not standby.gaps(6) and standby.systemd.query_count() == queries
    (standby.directory / "generator").mkdir()
    assert standby.gaps(3)


def test_a_unit_that_was_edited_without_a_daemon_reload_is_not_reported(standby):
    standby.define(command(standby.program))
    standby.install()
    assert not standby.gaps()
    standby.define(command("sh"))
    standby.program.unlink()
    assert not standby.gaps(4)


def test_neither_the_active_host_nor_a_witness_checks(standby):
    standby.define(command(ABSENT))
    standby.watch.follow(Report(State.RUNNING, record=5))
    assert not standby.gaps(4)
    standby.watch.follow(Report())
    standby.list()
    assert not standby.gaps(4) and not standby.systemd.query_count()


def test_no_poll_begins_while_the_last_one_hangs(standby):
    threads = []
    standby.loop.in_thread = lambda *arguments: threads.append(arguments)
    assert not standby.gaps(10) and len(threads) == 1 and not standby.systemd.query_count()


def test_a_silent_systemd_is_no_evidence(standby):
    standby.systemd.write("unresponsive")
    standby.systemd.write("stays-unresponsive")
    assert not standby.gaps(4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "lines, is_reported",
    [
        ([command("raftctl-absent")], True),
        ([command(ABSENT, "ExecStartPre"), command("sh")], True),
        ([command("sh", "ExecStartPre"), command(ABSENT), "BindPaths="], True),
        ([command("sh", "ExecStartPre"), command("/raftctl-absent/app")], False),
        ([command(ABSENT, ignores_errors="yes")], False),
        ([command("/run/raftctl-absent")], False),
        ([command(ABSENT), "RootDirectory=/srv/jail"], False),
        ([command(ABSENT), "RootImage=/srv/app.raw"], False),
        ([command(ABSENT), "BindReadOnlyPaths=/srv:/usr/sbin:rbind"], False),
        ([command("raftctl-absent"), "ExecSearchPath=/srv"], False),
    ],
)
def test_a_program_counts_only_if_the_unit_cannot_start_without_that_file(standby, lines, is_reported):
    standby.define(*lines)
    assert bool(standby.gaps()) == is_reported


def test_a_program_must_be_executable(standby):
    standby.define(command(standby.program))
    standby.program.touch(0o644)
    assert standby.gaps() == (f"{APP} runs {standby.program}, which is not executable",)


@pytest.mark.slow
@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("where, is_reported", [("data", False), ("dat", True)])
def test_a_program_may_link_to_a_mount_that_starts_with_the_units(standby, is_listed, where, is_reported):
    standby.program.symlink_to(standby.directory / "data/app")
    standby.define(command(standby.program), "" if is_listed else "Requires=data.mount")
    standby.define(f"Where={standby.directory / where}", unit="data.mount")
    standby.list(*["data.mount"] * is_listed, APP)
    assert bool(standby.gaps()) == is_reported


@pytest.mark.parametrize("name, is_reported", [("fuse", False), ("bin", True)])
def test_an_empty_directory_may_be_a_mount_point(standby, name, is_reported):
    (standby.directory / name).mkdir()
    standby.define(command(standby.directory / name / "app"))
    assert bool(standby.gaps()) == is_reported


@pytest.mark.slow
@pytest.mark.parametrize(
    "units, kind, own, other, is_reported",
    [
        (("other.service", APP), "oneshot", "", "", False),
        (("other.service", APP), "notify", "", "", True),
        ((APP, "other.service"), "oneshot", "", "", True),
        ((APP, "other.service"), "oneshot", "After=other.service", "", False),
        ((APP,), "oneshot", "Wants=other.service", "", False),
        ((APP,), "oneshot", "Wants=other.service", f"After={APP}", True),
    ],
)
def test_only_an_earlier_oneshot_may_create_a_program(standby, units, kind, own, other, is_reported):
    standby.list(*units)
    standby.define(command(standby.program), own)
    standby.define(other, unit="other.service")
    standby.systemd.write("type-other.service", kind)
    assert bool(standby.gaps()) == is_reported


@pytest.mark.parametrize("is_wanted", [False, True])
def test_debians_postgresql_needs_the_server_of_each_cluster_that_starts(standby, is_wanted):
    part = "postgresql@8.1-main.service"
    arguments = " --skip-systemctl-redirect 8.1-main start"
    standby.define(command("/usr/bin/pg_ctlcluster", arguments=arguments, ignores_errors="yes"), unit=part)
    standby.define(f"Wants={part}" * is_wanted)
    standby.systemd.write(f"parts-{APP}", part)
    gap = f"{part} runs /usr/lib/postgresql/8.1/bin/postgres, which does not exist"
    assert standby.gaps() == (gap,) * is_wanted


@pytest.mark.slow
@pytest.mark.parametrize(
    "key, load, state, why",
    [
        ("Requires", "not-found", "inactive", "does not exist"),
        ("BindsTo", "masked", "inactive", "is masked"),
        ("Requires", "not-found", "active", ""),
        ("Wants", "not-found", "inactive", ""),
    ],
)
def test_an_indirectly_required_unit_must_exist(standby, key, load, state, why):
    standby.define("Requires=helper.service")
    standby.define(f"{key}=db.service {APP}", unit="helper.service")
    standby.systemd.write("load-db.service", load)
    standby.systemd.write("db.service", state)
    assert standby.gaps() == (f"helper.service requires db.service, which {why}",) * bool(why)
