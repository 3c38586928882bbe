"""`raftctl lock` on real nodes: the command's session is gone before anyone else gets the lock."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path

import pytest
from support.live.cluster import SHORT_ELECTIONS, WAIT_TIMEOUT_S, Cluster, has_exited, wait_for
from support.live.escaping_programs import Daemon

from raftctl.util import process_groups
from raftctl.util.exit_status import INTERRUPTED_BY_CLUSTER

# For tests that wait for the lock to expire.
SHORT_TTL = ("--ttl", "4")
# Only SIGKILL ends this shell and its child.
STUBBORN = "trap '' TERM; sleep 600 & echo $$ $! > pids; wait"
# Fails if one of the processes in the file `pids` is running.
ALONE = "for pid in $(cat pids); do ! grep -qs '^State:.[^ZX]' /proc/$pid/status || exit 99; done"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("lock"), 3) as cluster:
        cluster.start().leader()
        yield cluster


class Job:
    """Runs shell scripts in the test's directory, under a lock that no other test uses."""

    def __init__(self, directory):
        self.directory = directory
        self.name = directory.name
        self.processes = []
        self.pids = []

    def start(self, host, script, *options):
        self.processes.append(
            host.spawn(
                "lock",
                *options,
                self.name,
                "--",
                "sh",
                "-c",
                f'cd "$0" || exit; {script}',
                str(self.directory),
            )
        )
        return self.processes[-1]

    def run(self, host, script, *options):
        return self.start(host, script, *options).wait(WAIT_TIMEOUT_S)

    def hold(self, host, script, *options):
        """Start a script, and wait until it has written the file `pids`."""
        process = self.start(host, script, *options)
        path = self.directory / "pids"
        wait_for(lambda: path.exists() and path.read_text().endswith("\n"), "the command runs")
        self.pids = list(map(int, path.read_text().split()))
        return process

    def row(self, host):
        rows = host.read_json("lock", "--list")["locks"]
        return next((row for row in rows if row["name"] == self.name), None)

    def revision(self, host):
        return host.request("get", key=f"raftctl/lock/{self.name}").get("revision", 0)

    def enforcer(self, holder):
        with open(f"/proc/{holder.pid}/task/{holder.pid}/children", encoding="ascii") as file:
            (pid,) = set(map(int, file.read().split())) - set(self.pids)
        return pid

    def prepared(self, waiter):
        """Wait for the enforcer of `waiter` and the process that is to run its command, and return both."""
        find_children = process_groups.child_finder()

        def find():
            return [(pid, child) for pid in find_children(waiter.pid) for child in find_children(pid)]

        def has_reconnected():
            if Path(f"/proc/{waiter.pid}/stat").read_text().rpartition(")")[2].split()[0] != "S":
                return False
            return sum(path.is_socket() for path in Path(f"/proc/{waiter.pid}/fd").iterdir()) > 1

        found = wait_for(find, "the waiter has forked")[0]
        wait_for(has_reconnected, "the waiter has a socket to its enforcer and one to the node")
        return found


@pytest.fixture
def job(tmp_path):
    job = Job(tmp_path)
    yield job
    for process in job.processes:
        process.kill()
        process.wait(WAIT_TIMEOUT_S)
    for pid in job.pids:
        with contextlib.suppress(ProcessLookupError):
            if not has_exited(pid):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.smoke
def test_holders_exclude_each_other_and_get_growing_tokens(cluster, job):
    script = "mkdir held && echo $RAFTCTL_LOCK_TOKEN >> tokens && sleep 0.1 && rmdir held"
    processes = [job.start(host, script) for host in cluster.hosts * 2]
    assert [process.wait(WAIT_TIMEOUT_S) for process in processes] == [0] * 6
    tokens = list(map(int, (job.directory / "tokens").read_text().split()))
    assert len(tokens) == 6 and tokens == sorted(set(tokens))


@pytest.mark.parametrize("killed", [None, 0, 1], ids=["nothing", "enforcer", "command"])
def test_waiter_forks_in_advance_and_again_if_that_is_killed(cluster, job, killed):
    holder = job.hold(cluster.hosts[0], "echo $$ > pids; exec sleep 600")
    waiter = job.start(cluster.hosts[1], f"{ALONE}; echo $$ $RAFTCTL_LOCK_TOKEN > ran")
    prepared = job.prepared(waiter)
    revision = job.revision(cluster.hosts[0])
    if killed is not None:
        os.kill(prepared[killed], signal.SIGKILL)
        wait_for(lambda: all(map(has_exited, prepared)), "both processes exit")
    holder.terminate()
    assert waiter.wait(WAIT_TIMEOUT_S) == 0
    pid, token = map(int, (job.directory / "ran").read_text().split())
    assert (pid == prepared[1]) == (killed is None) and token > revision


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_waiter_that_is_ended_leaves_no_process_and_runs_nothing(cluster, job, number):
    job.hold(cluster.hosts[0], "echo $$ > pids; exec sleep 600")
    waiter = job.start(cluster.hosts[1], "touch ran")
    prepared = job.prepared(waiter)
    waiter.send_signal(number)
    assert waiter.wait(WAIT_TIMEOUT_S) == -number
    wait_for(lambda: all(map(has_exited, prepared)), "both processes exit")
    assert not (job.directory / "ran").exists()


def test_held_lock_is_listed_and_refused_until_a_signal_ends_the_command(cluster, job):
    first, second, _ = cluster.hosts
    holder = job.hold(first, "echo $$ > pids; exec sleep 600")
    row = job.row(second)
    assert (row["pid"], row["ttlMs"], row["expired"]) == (holder.pid, 15000, False)
    assert job.run(second, "touch ran", "-n") == 1
    assert job.run(second, "touch ran", "-w", "0.2", "-E", "42") == 42
    holder.terminate()
    assert holder.wait(WAIT_TIMEOUT_S) == 128 + signal.SIGTERM
    assert job.row(second) is None
    assert job.run(second, "exit 7", "-n") == 7
    assert not (job.directory / "ran").exists()


def test_lock_is_renewed_until_the_process_group_is_empty(cluster, job):
    host = cluster.hosts[0]
    holder = job.hold(host, "(until [ -e finish ]; do sleep 0.05; done; touch done) & echo $$ > pids; exit 3")
    wait_for(lambda: has_exited(job.pids[0]), "the command has exited")
    before = wait_for(lambda: job.revision(host), "the lock is readable")
    wait_for(lambda: job.revision(host) > before, "a renewal")
    assert job.run(cluster.hosts[1], "true", "-n") == 1
    (job.directory / "finish").touch()
    assert job.run(cluster.hosts[1], "test -e done") == 0
    assert holder.wait(WAIT_TIMEOUT_S) == 3


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_lock_covers_another_process_group_in_the_session_of_its_command(cluster, job, number):
    script = """timeout 600 sh -c 'echo $0 $$ > pids; exec sleep 600' $$ &"""
    holder = job.hold(cluster.hosts[0], script, *SHORT_TTL)
    wait_for(lambda: has_exited(job.pids[0]), "the command has exited")
    assert job.run(cluster.hosts[1], "true", "-n") == 1
    holder.send_signal(number)
    assert job.run(cluster.hosts[1], ALONE) == 0


def test_killed_holder_loses_the_processes_that_outlived_its_command(cluster, job):
    holder = job.hold(cluster.hosts[0], "sleep 600 & echo $$ $! > pids")
    wait_for(lambda: has_exited(job.pids[0]), "the command has exited")
    holder.kill()
    wait_for(lambda: has_exited(job.pids[1]), "its child is gone")


def test_interrupt_stops_a_script_and_releases_the_lock(cluster, job):
    holder = job.hold(cluster.hosts[0], "sh -c 'echo $$ > pids; exec sleep 600'; touch ran")
    holder.send_signal(signal.SIGINT)
    assert holder.wait(WAIT_TIMEOUT_S) == -signal.SIGINT
    assert job.row(cluster.hosts[0]) is None
    assert not (job.directory / "ran").exists()


def test_killed_holder_loses_its_command_and_nonblock_gets_past_it(cluster, job):
    holder = job.hold(cluster.hosts[0], STUBBORN, *SHORT_TTL)
    os.killpg(holder.pid, signal.SIGKILL)
    wait_for(lambda: all(map(has_exited, job.pids)), "the command is gone")
    wait_for(lambda: job.row(cluster.hosts[1])["expired"], "the lock has expired")
    assert job.run(cluster.hosts[1], "true", "-n") == 0


def test_command_of_a_stopped_holder_is_gone_before_the_takeover(cluster, job):
    holder = job.hold(cluster.hosts[0], STUBBORN, *SHORT_TTL)
    os.killpg(holder.pid, signal.SIGSTOP)
    assert job.run(cluster.hosts[1], ALONE) == 0
    holder.send_signal(signal.SIGCONT)
    assert holder.wait(WAIT_TIMEOUT_S) == INTERRUPTED_BY_CLUSTER


def test_holder_terminates_the_command_if_the_enforcer_is_killed(cluster, job):
    holder = job.hold(cluster.hosts[0], STUBBORN)
    os.kill(job.enforcer(holder), signal.SIGKILL)
    assert job.run(cluster.hosts[1], ALONE) == 0
    assert holder.wait(WAIT_TIMEOUT_S) == INTERRUPTED_BY_CLUSTER


def test_command_and_its_descendants_are_gone_before_the_takeover_if_the_daemon_is_gone(cluster, job):
    leader = cluster.leader()
    host = next(host for host in cluster.hosts if host is not leader)
    # The command obeys SIGTERM. Its child, in another process group, does not.
    holder = job.hold(
        host, "setsid sh -c 'trap \"\" TERM; echo $PPID $$ > pids; exec sleep 600' & wait", *SHORT_TTL
    )
    host.kill()
    try:
        assert job.run(leader, ALONE) == 0
        assert holder.wait(WAIT_TIMEOUT_S) == INTERRUPTED_BY_CLUSTER
    finally:
        host.start()


@pytest.fixture
def daemon(tmp_path):
    with contextlib.closing(Daemon(tmp_path)) as made:
        yield made


# Fails if the daemon is running.
NO_DAEMON = "flock -n alive true"


@pytest.mark.parametrize(
    "victim, number, manner",
    [
        ("lock", signal.SIGKILL, "obey"),
        ("lock", signal.SIGKILL, "hop"),
        ("lock", signal.SIGSTOP, "ignore"),
        ("enforcer", signal.SIGKILL, "obey"),
        ("enforcer", signal.SIGKILL, "hop"),
    ],
)
def test_daemon_is_gone_before_the_takeover_of_a_lost_lock(cluster, job, daemon, victim, number, manner):
    holder = job.start(cluster.hosts[0], daemon.script(manner), *SHORT_TTL)
    job.pids = [daemon.wait_until_started()[0]]
    os.kill(holder.pid if victim == "lock" else job.enforcer(holder), number)
    assert job.run(cluster.hosts[1], NO_DAEMON) == 0
    assert manner == "hop" or daemon.signals() == ["TERM"]


def test_daemon_is_gone_if_the_lock_is_lost_while_the_enforcer_is_stopped(cluster, job, daemon):
    host = cluster.hosts[0]
    holder = job.start(host, daemon.script("obey"))
    job.pids = [daemon.wait_until_started()[0]]
    os.kill(job.enforcer(holder), signal.SIGSTOP)
    assert host.raftctl("del", f"raftctl/lock/{job.name}").returncode == 0
    assert holder.wait(WAIT_TIMEOUT_S) == INTERRUPTED_BY_CLUSTER
    assert not daemon.is_running() and daemon.has_cleaned_up()


def test_daemon_outlives_a_normal_exit_and_does_not_hold_the_lock(cluster, job, daemon):
    assert job.run(cluster.hosts[0], daemon.script("obey", "exit 3")) == 3
    assert job.run(cluster.hosts[1], NO_DAEMON + " || exit 7", "-n") == 7
    assert not (job.directory / "signals").exists()


def test_exit_is_noticed_although_the_enforcer_was_stopped(cluster, job):
    holder = job.hold(cluster.hosts[0], "echo $$ > pids; exec sleep 600", *SHORT_TTL)
    os.kill(job.enforcer(holder), signal.SIGSTOP)
    os.kill(job.pids[0], signal.SIGUSR1)
    assert holder.wait(WAIT_TIMEOUT_S) == 128 + signal.SIGUSR1


def test_orphans_are_reaped_while_the_command_runs(cluster, job):
    job.hold(cluster.hosts[0], "echo $$ $(setsid true & echo $!) > pids; exec sleep 600")
    wait_for(lambda: not process_groups.parent(job.pids[1]), "the orphan is reaped")


@pytest.fixture
def prompt_cluster(tmp_path_factory):
    """A cluster whose election after the loss of a host fits into a lock's TTL many times."""
    with Cluster(tmp_path_factory.mktemp("prompt"), 3, **SHORT_ELECTIONS) as cluster:
        yield cluster.start()


def test_holder_and_waiter_survive_a_leader_change(prompt_cluster, job):
    cluster = prompt_cluster
    leader = cluster.leader()
    first, second = (host for host in cluster.hosts if host is not leader)
    holder = job.hold(first, "echo $$ > pids; until [ -e finish ]; do sleep 0.05; done", "--ttl", "20")
    waiter = job.start(second, ALONE)

    def revision():
        return job.revision(first)

    acquired = wait_for(revision, "the lock is readable")
    wait_for(lambda: revision() > acquired, "a renewal")
    leader.kill()
    try:
        cluster.leader()
        elected = wait_for(revision, "the lock is readable")
        wait_for(lambda: revision() > elected, "a renewal under the new leader")
        assert waiter.poll() is None
        (job.directory / "finish").touch()
        assert (holder.wait(WAIT_TIMEOUT_S), waiter.wait(WAIT_TIMEOUT_S)) == (0, 0)
    finally:
        leader.start()
