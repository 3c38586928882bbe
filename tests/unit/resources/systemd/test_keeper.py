"""The keeper's script under a real shell, its terms, and how the supervisor starts it (P6.4)."""

import contextlib
import errno
import logging
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.fakes.hook_processes import node
from support.fakes.systemctl import FakeSystemctl
from support.live.cluster import wait_for

from raftctl import ipc
from raftctl.config import locate
from raftctl.config.schema import Replication
from raftctl.failover.model import Report, Script
from raftctl.failover.units.keeper_terms import HookTerms, PromiseTerms, Terms
from raftctl.failover.units.stop import KillReason
from raftctl.resources.context import NodeContext
from raftctl.resources.systemd import guards, keeper
from raftctl.resources.systemd.keeper_file import LeaseEndWriter, LeaseFile
from raftctl.storage.incidents import Incidents
from raftctl.util import clock
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import HOUR, SECOND

SCRIPT = Path(keeper.__file__).with_suffix(".sh")
MOUNT = r"srv-my\x2ddata.mount"
GROUPS = (("app.service", "ftp@*.service"), (MOUNT,))
ALL = f"app.service ftp@*.service {MOUNT}"
KILL_AFTER = SECOND * 6 // 10
# `list-units` prints the file `busy`, and `show` the file `job`.
SYSTEMCTL = """\
#!/bin/sh
cd "$(dirname "$0")"
case $1 in
list-units) cat busy ;;
show) cat job ;;
kill) printf '%s\\n' "$*" >> calls; [ ! -e errors ] || { cat errors >&2; exit 1; } ;;
*) printf '%s\\n' "$*" >> calls ;;
esac
"""


class Machine:
    def __init__(self, directory):
        self.directory = directory
        self.node = node([], 0, str(directory))
        self.file = LeaseFile(self.node)
        self.flag = Path(guards.flag_path(self.node.service_name))
        self.flag.parent.mkdir(parents=True)
        self.process = None

    def allow(self, *, is_leased):
        flag = guards.StartFlag(self.node.service_name)
        flag.is_leased = is_leased
        flag.allow("app.service")

    def publish(self, lease_ns, silent_ns=0, kill_after_ns=KILL_AFTER, groups=GROUPS, hooks=None):
        now_ns = clock.now().boot
        self.file.update(
            self.file.read(), Terms(now_ns + lease_ns, now_ns + silent_ns, kill_after_ns, groups, hooks=hooks)
        )

    def start(self, job="", busy=""):
        for name, text in ("systemctl", SYSTEMCTL), ("job", job), ("busy", busy), ("calls", ""):
            (self.directory / name).write_text(text)
        (self.directory / "systemctl").chmod(0o755)
        # Each nap is recorded, which shows that the script has looked at the terms and done nothing.
        (self.directory / "sleep").write_text('#!/bin/sh\necho "$1" >> "$0.log"\nexec /bin/sleep 0.01\n')
        (self.directory / "sleep").chmod(0o755)
        (self.directory / "sleep.log").touch()
        self.process = self.run_shell(SCRIPT.read_text(), start_new_session=True)

    def run_shell(self, script, **options):
        environment = keeper.script_environment("raftctl", str(self.directory))
        environment["PATH"] = f"{self.directory}:{os.environ['PATH']}"
        return subprocess.Popen(
            ["/bin/sh", "-c", script], cwd=self.file.directory, env=environment, **options
        )

    def calls(self):
        """Return the commands so far, once the script has had time for more."""
        naps = self.directory / "sleep.log"
        before = len(naps.read_text().split())
        wait_for(lambda: len(naps.read_text().split()) > before + 2, "three naps of the keeper")
        return (self.directory / "calls").read_text().splitlines()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "run"))
    made = Machine(tmp_path)
    made.file.create(KILL_AFTER)
    made.allow(is_leased=True)
    yield made
    if made.process:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(made.process.pid, signal.SIGKILL)
        made.process.wait()


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("shellcheck"), reason="shellcheck is not installed")
def test_shellcheck_finds_nothing_wrong_with_the_script():
    done = subprocess.run(["shellcheck", "--norc", SCRIPT], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("lease_end_s", "silent_at_s", "kill_after_s", "stop_at_s", "kill_at_s"),
    [
        (100, 90, 6, 100.5, 106),
        (100, 103, 6, 103, 106),
        (100, 110, 6, 110, 110),
        (100, 0, 60, 101, 160),
        (100, 100, 0, 100, 100),
    ],
)
def test_p6_the_script_and_the_simulator_have_the_same_deadlines(
    machine, lease_end_s, silent_at_s, kill_after_s, stop_at_s, kill_at_s
):
    terms = Terms(lease_end_s * SECOND, silent_at_s * SECOND, kill_after_s * SECOND, GROUPS)
    machine.file.update(machine.file.read(), terms)
    functions, _ = SCRIPT.read_text().split("\nwhile load; do\n")
    shell = machine.run_shell(f'{functions}\nload; echo "$stop_at $kill_at"', stdout=subprocess.PIPE)
    assert [int(ticks) / 100 for ticks in shell.communicate()[0].split()] == [stop_at_s, kill_at_s]
    assert (terms.stop_at_ns / SECOND, terms.kill_at_ns / SECOND) == (stop_at_s, kill_at_s)


@pytest.mark.slow
@pytest.mark.parametrize(("job", "mode"), [("", "replace"), ("57", "ignore-dependencies")])
def test_p6_the_keeper_stops_the_units_in_order_after_the_lease(machine, job, mode):
    machine.publish(HOUR, kill_after_ns=HOUR)
    machine.start(job)
    assert machine.calls() == [] and machine.flag.exists()
    machine.file.write_lease_end(clock.now().boot - HOUR // 2)
    assert machine.calls() == [f"stop --job-mode={mode} -- {' '.join(group)}" for group in GROUPS]
    assert machine.file.read().has_expired and not machine.flag.exists()


@pytest.mark.slow
def test_p10_the_keeper_demotes_the_database_after_the_lease_until_that_succeeds(machine, monkeypatch):
    monkeypatch.setenv("PASSWORD", "it's $ecret")
    runs = machine.directory / "runs"
    agent = machine.directory / "an agent"
    agent.write_text('#!/bin/sh\necho "$2 $PASSWORD$RAFTCTL_PLANNED" >> "$1"\n[ "$(wc -l < "$1")" = 2 ]\n')
    agent.chmod(0o755)
    script = keeper.demote_script(machine.node, Script((str(agent), str(runs)), HOUR))
    Path(machine.file.directory, "demote.sh").write_text(script)
    now_ns = clock.now().boot
    groups = (("app.service",), ("replication",))
    machine.file.update(machine.file.read(), Terms(now_ns + HOUR, now_ns, HOUR, groups))
    machine.start()
    assert machine.calls() == [] and not runs.exists()
    machine.file.write_lease_end(clock.now().boot - HOUR // 2)
    wait_for(lambda: runs.exists() and runs.read_text().count("\n") > 1, "two runs of demote")
    assert machine.calls() == ["stop --job-mode=replace -- app.service"]
    assert runs.read_text().splitlines() == ["demote it's $ecret"] * 2


@pytest.mark.slow
def test_p6_the_keeper_does_not_sleep_through_new_terms_before_a_distant_deadline(machine):
    machine.publish(-10 * SECOND, -SECOND, kill_after_ns=HOUR)
    machine.start()
    assert not any("KILL" in call for call in machine.calls())
    assert max(map(float, (machine.directory / "sleep.log").read_text().split())) < 1


@pytest.mark.slow
@pytest.mark.parametrize("ends_ns", [(HOUR, 2 * HOUR), (2 * HOUR, HOUR)])
def test_p6_the_keeper_sleeps_only_while_both_the_lease_and_the_last_renewal_last(machine, ends_ns):
    machine.publish(*ends_ns)
    machine.start()
    assert machine.calls() == []
    assert 1800 < float((machine.directory / "sleep.log").read_text().split()[0]) <= 3600.01


@pytest.mark.slow
def test_p6_the_keeper_kills_once_at_the_deadline_and_spares_mounts(machine):
    machine.publish(-KILL_AFTER, -SECOND)
    machine.start()
    assert machine.calls() == [
        "kill --signal=KILL --fail -- app.service ftp@*.service",
        f"stop --no-block --job-mode=ignore-dependencies -- {ALL}",
    ]


@pytest.mark.slow
def test_the_keeper_records_each_unit_that_it_has_hit_once(machine):
    now_ns = clock.now().boot
    groups = (("gone.service", "ftp@*.service", r"a\x2db.service"),)
    machine.file.update(machine.file.read(), Terms(now_ns - KILL_AFTER, now_ns - SECOND, KILL_AFTER, groups))
    (machine.directory / "errors").write_text("Failed to kill unit gone.service: No matching processes\n")
    machine.start(busy="other.service loaded active running It survives\n")
    incidents = Incidents(str(machine.directory))
    wait_for(lambda: os.path.exists(incidents.kills_path), "the record")
    assert len([call for call in machine.calls() if "KILL" in call]) > 1
    incidents.refresh()
    assert [each[1:] for each in incidents.kills] == [(r"a\x2db.service", KillReason.FROZEN_DAEMON.value)]


@pytest.mark.slow
def test_the_keeper_lets_a_cleanup_finish_and_then_kills_what_is_left(machine):
    machine.publish(-KILL_AFTER, -SECOND)
    machine.start(busy="app.service loaded deactivating stop-post stop The app\n")
    assert {call for call in machine.calls() if "KILL" in call} == {
        "kill --signal=KILL --fail -- ftp@*.service"
    }
    (machine.directory / "busy").write_text("")
    assert machine.calls()[-2] == "kill --signal=KILL --fail -- app.service ftp@*.service"


@pytest.mark.slow
def test_the_keeper_leaves_the_stop_to_a_supervisor_that_renews_the_terms(machine):
    machine.publish(-KILL_AFTER, HOUR)
    machine.start()
    assert machine.calls() == [] and not machine.file.read().has_expired


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1], ids=["by hand", "pause or emergency start"])
def test_the_keeper_leaves_units_alone_that_do_not_depend_on_the_lease(machine, size):
    machine.flag.write_bytes(bytes(size))
    machine.publish(-KILL_AFTER, -SECOND)
    machine.start()
    assert machine.calls() == []
    machine.flag.unlink()  # their own stop is not subject to these terms either
    assert machine.calls() == []


@pytest.mark.slow
def test_the_keeper_exits_when_the_terms_are_removed(machine):
    machine.start()
    assert machine.calls() == []
    machine.file.remove()
    assert machine.process.wait(60) == 0


def test_the_supervisor_does_not_overwrite_what_the_node_has_written_in_the_meantime(machine):
    machine.file.update(Terms(), Terms(SECOND, SECOND, KILL_AFTER, GROUPS))
    before = machine.file.read()
    LeaseEndWriter(machine.file).publish(5 * SECOND, 2 * SECOND)
    machine.file.update(before, before._replace(groups=GROUPS[1:]))
    assert machine.file.read() == Terms(7 * SECOND, SECOND, KILL_AFTER, GROUPS[1:])


def test_p6_the_node_writes_when_its_lease_has_ended(machine):
    writer = LeaseEndWriter(machine.file)
    for now_s, lease_s, end_s in (5, 2, 7), (6, 0, 6), (9, 0, 6):
        writer.publish(now_s * SECOND, lease_s * SECOND)
        assert machine.file.read().lease_end_ns == end_s * SECOND


def test_the_node_does_not_write_a_renewal_that_the_keeper_could_not_see():
    written = []
    writer = LeaseEndWriter(SimpleNamespace(write_lease_end=written.append))
    for now_ms in range(1000):
        writer.publish(now_ms * SECOND // 1000, 2 * SECOND)
    assert 50 < len(written) <= 100


def test_groups_that_do_not_fit_leave_the_old_ones_in_force_with_new_times(machine, monkeypatch):
    def refuse(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    machine.publish(0)
    monkeypatch.setattr(os, "posix_fallocate", refuse)
    with pytest.raises(OSError, match="No space"):
        machine.file.update(machine.file.read(), Terms(HOUR, HOUR, KILL_AFTER, (("new.service",), *GROUPS)))
    assert machine.file.read() == Terms(HOUR, HOUR, KILL_AFTER, GROUPS)


@pytest.mark.slow
def test_a_keeper_that_is_not_running_is_reported_and_started_again(machine, monkeypatch):
    def run_until(condition):
        deadline_ns = loop.now() + 60 * SECOND
        loop.run(lambda: condition() or loop.now() > deadline_ns)
        assert condition()

    fake = FakeSystemctl(machine.directory / "bin")
    fake.write("systemd-run", "echo refused >&2; exit 1")
    monkeypatch.setenv("PATH", f"{fake.directory}:{os.environ['PATH']}")
    monkeypatch.setattr(keeper, "CHECK_NS", SECOND // 20)
    machine.file.remove()
    loop = Loop()
    context = NodeContext(loop, logging.getLogger("keeper"), machine.node)
    created = []
    unit = keeper.KeeperUnit(context, lambda: created.append(machine.file.read()))
    loop.on_signal = lambda number: unit.reap()
    loop.catch([signal.SIGCHLD])
    with contextlib.closing(loop), contextlib.closing(unit):
        unit.follow(Report(units=("app.service",)))
        failed = ipc.KeeperStatus("systemd-run has failed: refused")
        run_until(lambda: context.reports.current(ipc.KeeperStatus) == failed and len(fake.calls()) > 1)
        assert [terms.groups for terms in created] == [()]
        with open(os.path.join(machine.file.directory, "alive"), "r+b", buffering=0):
            run_until(lambda: context.reports.current(ipc.KeeperStatus) == ipc.KeeperStatus())


def test_p10_a_host_with_only_a_database_gets_a_keeper_that_can_demote_it(machine, monkeypatch):
    fake = FakeSystemctl(machine.directory / "bin")
    fake.write("systemd-run", "exit 0")
    monkeypatch.setenv("PATH", f"{fake.directory}:{os.environ['PATH']}")
    script = Path(machine.file.directory, "demote.sh")
    config = machine.node._replace(replication=Replication(Script(("/bin/echo",), HOUR)))
    loop = Loop()
    unit = keeper.KeeperUnit(NodeContext(loop, logging.getLogger("keeper"), config), lambda: None)
    deadline_ns = loop.now() + 60 * SECOND
    loop.at(deadline_ns, lambda: None)
    with contextlib.closing(loop), contextlib.closing(unit):
        unit.follow(Report())
        loop.run(lambda: script.exists() or loop.now() >= deadline_ns)
        wait_for(fake.calls, "the start of the keeper")
    assert subprocess.run(["sh", script], capture_output=True, check=True).stdout == b"demote\n"
    assert not script.stat().st_mode & 0o077, "it has the service's environment"


def start_promising(machine, ip='[ "$2" = /dev/null ] || cat >> flushed'):
    """Start a keeper with a stand-in for `ip`. It leaves the files `flushed` and `demoted`."""
    directory = Path(machine.file.directory)
    os.mkfifo(directory / "promise")
    (machine.directory / "ip").write_text(f"#!/bin/sh\n{ip}\n")
    (machine.directory / "ip").chmod(0o755)
    assert not machine.file.can_keep_promise(has_database=False)
    machine.start()
    machine.calls()
    return directory


def promise(machine, lease_ns, halt_after_ns):
    """The supervisor keeps the rest of the keeper waiting."""
    now_ns = clock.now().boot
    made = PromiseTerms(halt_after_ns, ("10.0.0.50", "fd00::50"))
    terms = Terms(now_ns + lease_ns, now_ns + HOUR, HOUR, (("replication",),), promise=made)
    machine.file.update(machine.file.read(), terms)
    assert machine.file.read().promise == made


@pytest.mark.slow
def test_p6_the_keeper_keeps_a_promise_whatever_the_supervisor_says(machine):
    directory = start_promising(machine)
    wait_for(lambda: machine.file.can_keep_promise(has_database=False), "the keeper's pipe")
    assert not machine.file.can_keep_promise(has_database=True)
    (directory / "demote.sh").write_text("echo >> demoted")
    assert machine.file.can_keep_promise(has_database=True)
    promise(machine, -SECOND, HOUR)
    assert machine.calls() == [] and not machine.file.read().has_expired
    promise(machine, -SECOND, SECOND)  # this must wake it
    flushed = "address flush to 10.0.0.50 dynamic\naddress flush to fd00::50 dynamic\n"
    wait_for(lambda: (directory / "demoted").exists(), "the demotion")
    wait_for(lambda: (directory / "flushed").exists() and (directory / "flushed").read_text(), "the removal")
    assert machine.calls() == [] and machine.file.read().has_expired
    assert ((directory / "flushed").read_text(), (directory / "demoted").read_text()) == (flushed, "\n")


@pytest.mark.slow
def test_p6_the_keeper_removes_no_vip_of_an_emergency_start(machine):
    machine.allow(is_leased=False)
    promise(machine, -SECOND, SECOND)
    directory = start_promising(machine)
    assert machine.calls() == [] and not (machine.file.read().has_expired or (directory / "flushed").exists())


@pytest.mark.slow
def test_p6_a_keeper_without_ip_takes_no_promise(machine):
    start_promising(machine, ip="exit 127")
    assert machine.calls() == [] and not machine.file.can_keep_promise(has_database=False)


@pytest.mark.slow
def test_the_keeper_does_not_take_a_promise_for_a_unit(machine):
    now_ns = clock.now().boot
    terms = Terms(now_ns - HOUR // 2, 0, HOUR, (("app.service",),), promise=PromiseTerms(HOUR))
    machine.file.update(machine.file.read(), terms)
    machine.start()
    assert machine.calls() == ["stop --job-mode=replace -- app.service"]


END_DAEMON = "kill --kill-who=main --signal=KILL -- raftctl.service"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("main_pid", "grace_ns", "calls"), [("7", 0, [END_DAEMON]), ("8", 0, []), ("7", HOUR, [])]
)
def test_p6_the_keeper_kills_only_the_silent_supervisor_that_owes_a_stop(machine, main_pid, grace_ns, calls):
    machine.publish(-SECOND, -SECOND, groups=(), hooks=HookTerms(grace_ns, pid=7))
    machine.start(job=main_pid)
    wait_for(lambda: len(machine.calls()) >= len(calls), "the kill")
    assert machine.calls() == calls


@pytest.mark.slow
def test_p6_the_keeper_stops_and_then_kills_the_hook_units_if_no_cleanup_does(machine):
    hooks = HookTerms(0, 1000 * SECOND, ("feeds.service",), 7)
    machine.publish(-500 * SECOND, -500 * SECOND, groups=(), hooks=hooks)
    assert machine.file.read().hooks == hooks
    machine.start(job="7")
    wait_for(lambda: machine.calls() == [END_DAEMON, "stop --no-block -- feeds.service"], "the stop")
    machine.file.write_lease_end(clock.now().boot - 1000 * SECOND)
    kill = "kill --signal=KILL --fail -- feeds.service"
    wait_for(lambda: kill in (machine.directory / "calls").read_text(), "the kill")


@pytest.mark.slow
def test_p6_a_keeper_that_has_overslept_waits_a_second_before_it_kills(machine):
    machine.publish(HOUR)
    machine.start(job="7")
    machine.calls()
    machine.process.send_signal(signal.SIGSTOP)
    machine.publish(-SECOND, -SECOND, hooks=HookTerms(0, pid=7))
    time.sleep(1.5)
    woke_s = time.monotonic()
    machine.process.send_signal(signal.SIGCONT)
    wait_for(lambda: "kill" in (machine.directory / "calls").read_text(), "a kill")
    assert time.monotonic() - woke_s > 0.9
