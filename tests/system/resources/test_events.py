"""Event hooks on real processes: every event is delivered, and none delays `leader` or `follower` (P5)."""

from __future__ import annotations

import contextlib
import os
import signal

import pytest
from support.live.cluster import SHORT_ELECTIONS, Cluster, Host, free_ports, has_exited, raftctl, wait_for
from support.live.supervised import start_supervisor  # noqa: F401 (a fixture)

from raftctl.failover.notify.event_names import EVENTS
from raftctl.lease_state import LeaseState

HOOK = """#!/bin/sh
# A single write, because hooks from both queues append concurrently.
echo "$RAFTCTL_EVENT|$RAFTCTL_PREVIOUS_STATE|$RAFTCTL_STATE|$RAFTCTL_LEADER|$RAFTCTL_MEMBER|\
$RAFTCTL_MEMBERS" >> "${RAFTCTL_CONFIG%/*}/events"
"""
HANG = "exec sleep 600"


class EventLog:
    """The events that one host's hooks have recorded."""

    def __init__(self, host):
        self._path = os.path.join(host.directory, "events")
        self._read = 0

    def lines(self):
        try:
            with open(self._path, encoding="utf-8") as file:
                return [line.rstrip("\n").split("|") for line in file if line.endswith("\n")]
        except FileNotFoundError:
            return []

    def wait(self, event, **expected):
        """Wait for `event` with these fields, consuming it and all earlier events."""

        def find():
            for position, line in enumerate(self.lines()[self._read :], self._read + 1):
                found = dict(zip(("event", "previous", "state", "leader", "member", "members"), line))
                if found["event"] == event and all(found[name] == value for name, value in expected.items()):
                    self._read = position
                    return found
            return None

        return wait_for(
            find, lambda: f"{event} {expected} in {self._path}, which has {self.lines()[self._read :]}"
        )


@pytest.fixture
def hook(tmp_path):
    path = tmp_path / "hook.sh"
    path.write_text(HOOK)
    path.chmod(0o755)
    return str(path)


def assert_states_are_continuous(log):
    """Each state event must start from the previous one's state, or from UNINITIALIZED after a restart."""
    pairs = [(line[1], line[2]) for line in log.lines() if line[0] == "state"]
    assert all(after[0] in (before[1], "UNINITIALIZED") for before, after in zip(pairs, pairs[1:])), pairs
    assert all(line[1] != line[2] for line in log.lines() if line[0] in ("state", "leader", "follower"))


def test_p5_every_event_runs_its_hook_on_each_affected_host(tmp_path, hook):
    with Cluster(tmp_path, 3, events=dict.fromkeys(EVENTS, hook), **SHORT_ELECTIONS).start() as cluster:
        leader = cluster.leader()
        logs = {host: EventLog(host) for host in cluster.hosts}
        for host in cluster.hosts:
            logs[host].wait("join", member=host.address)
            logs[host].wait("leader change", leader=leader.address)
        logs[leader].wait("state", state="LEADER")

        # The leader's node dies. Its supervisor reports that, and another host takes over.
        leader.kill_node()
        logs[leader].wait("candidate", previous="LEADER", state="CANDIDATE")
        second = wait_for(lambda: next(iter(cluster.leaders()), None), "another leader")
        for host in cluster.hosts:
            logs[host].wait("leader change", leader=second.address)

        # Two of the three nodes freeze, then resume.
        others = [host.node_pid for host in cluster.hosts if host is not second]
        for pid in others:
            os.kill(pid, signal.SIGSTOP)
        logs[second].wait("quorum lost", leader="")
        for pid in others:
            with contextlib.suppress(ProcessLookupError):  # its supervisor may have killed it by now
                os.kill(pid, signal.SIGCONT)
        logs[second].wait("quorum regained")
        last = cluster.leader()

        # A fourth node joins and is removed again.
        fourth = Host(
            str(tmp_path),
            free_ports(1)[0],
            {**Cluster.SETTINGS, "join": last.address, "events": dict.fromkeys(EVENTS, hook)},
        )
        cluster.hosts.append(fourth)
        fourth.start()
        logs[fourth] = EventLog(fourth)
        for host in cluster.hosts:
            found = logs[host].wait("join", member=fourth.address)
            assert len(found["members"].split()) == 4
        wait_for(lambda: fourth.request("state").get("role") == "voter", "it is a voter")
        result = raftctl("-c", last.config, "remove", fourth.address)
        assert result.returncode == 0, result
        for host in cluster.hosts:
            found = logs[host].wait("leave", member=fourth.address)
            assert fourth.address not in found["members"].split()

        last = wait_for(lambda: next(iter(cluster.leaders()), None), "a leader")
        assert last.stop() == 0
        logs[last].wait("state", previous="LEADER", state="CANDIDATE")
        for host in cluster.hosts:
            assert_states_are_continuous(logs[host])


# --- Event hooks alongside `leader` and `follower`


def both(supervisor, *labels):
    """Wait for one hook from each queue, in either order."""
    found = {hook.label: hook for hook in (supervisor.hook(), supervisor.hook())}
    return [found[label] for label in labels]


def test_p5_leader_and_follower_run_while_an_event_hook_hangs(start_supervisor):
    supervisor = start_supervisor(events=("leader", "follower", "stop", "start", "state"))
    node = supervisor.node().start_up()
    supervisor.hook("start(0)").exit()
    node.follow(1)
    follower, hanging = both(supervisor, "follower(1)", "state(1)")
    follower.exit()
    node.lead(2)
    supervisor.hook("leader(2)").exit()
    supervisor.signal()
    node.acknowledge_stop()
    supervisor.hook("follower(2)").exit()
    supervisor.hook("stop(2)").exit()
    node.finish_stop()
    hanging.wait_closed()
    assert supervisor.wait() == 0
    log = supervisor.log()
    assert "[Event: state] failed: signal 15 (SIGTERM), the node has exited" in log
    assert log.count("[Event: state] dropped: the node is shutting down") == 2
    assert log.index("node exited, status 0") < log.index("[Event: state] failed")


def test_p5_queued_events_run_in_order_and_the_latest_are_kept(start_supervisor):
    """The state flaps 100 times while a hook is slow (pitfall 9.5)."""
    supervisor = start_supervisor(events=("state", "candidate"))
    node = supervisor.node().start_up()
    node.follow(1)
    slow = supervisor.hook("state(1)")
    for term in range(2, 102):
        node.state("CANDIDATE", term)
        node.follow(term)
    supervisor.wait_for_messages(4 + 1 + 2 * 100)  # the startup messages, then the state changes
    slow.exit()
    ran = []
    while not ran or ran[-1] != "state(101)" or ran.count("state(101)") < 2:
        hook = supervisor.hook()
        ran.append(hook.label)
        hook.exit()
    terms = [int(label.partition("(")[2][:-1]) for label in ran]
    assert terms == sorted(terms) and "candidate(101)" in ran and len(ran) == 32
    supervisor.signal()
    node.acknowledge_stop()
    node.finish_stop()
    assert supervisor.wait() == 0
    log = supervisor.log()
    assert log.count("] dropped: the queue is full, 32 events are waiting") + len(ran) == 100 * 3


def test_p5_second_stop_signal_kills_a_running_event_hook(start_supervisor):
    supervisor = start_supervisor(events=("state",))
    node = supervisor.node().start_up()
    node.follow(1)
    hanging = supervisor.hook("state(1)")
    supervisor.signal()
    node.acknowledge_stop()
    supervisor.signal()
    hanging.wait_closed()
    node.finish_stop()
    assert supervisor.wait() == 0
    assert "[Event: state] failed: signal 9 (SIGKILL), killed after a second stop signal" in supervisor.log()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root refuses scripts")
def test_root_refuses_a_world_writable_event_script(tmp_path, hook):
    """Pitfall 11.3."""
    os.chmod(hook, 0o777)
    with Cluster(tmp_path, 1, events={"leader change": hook}).start() as cluster:
        host = cluster.leader()
        host.wait_for_log("[Event: leader change] failed: status 126")
        host.wait_for_log(f"{hook} is writable by others")
        assert host.state() == "LEADER" and not EventLog(host).lines()


# --- Supervisor crash


def test_p6_no_script_outlives_a_killed_supervisor(tmp_path):
    """Covers a hook from each queue, the check, and their children. One ignores SIGTERM (pitfall 9.4)."""

    def script(name, text):
        path = tmp_path / name
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)
        return str(path)

    pid_file = f"{tmp_path}/$RAFTCTL_EVENT"
    save_pid = f'echo $$ > "{pid_file}.new"; mv "{pid_file}.new" "{pid_file}.pid"'
    stubborn = script("stubborn", f"trap '' TERM; {save_pid}; while :; do sleep 1; done")
    check = script("check", f'[ -e "{tmp_path}/state.pid" ] || exit 0; sleep 600 & {save_pid}; {HANG}')
    leader = script("leader", f"{save_pid}; {HANG}")
    follower = script("follower", f"cd {tmp_path}; cut -d' ' -f3 /proc/$(cat state.pid)/stat >> follower_ran")
    events = {"leader": leader, "follower": follower, "state": stubborn}
    names = [tmp_path / f"{name}.pid" for name in ("leader", "state", "check")]
    settings = {"events": events, "check": {"run": check, "interval": "200 ms", "timeout": "10 min"}}
    with Cluster(tmp_path, 1, **settings).start() as cluster:
        host = cluster.hosts[0]
        wait_for(lambda: all(name.exists() for name in names), "all scripts are running")
        pids = [int(name.read_text()) for name in names]
        node = host.node_pid
        # A script may be ahead of the supervisor, which publishes its group only after starting it.
        wait_for(
            lambda: set(pids) <= published_groups(node),
            lambda: f"{pids} are in the lease state: {published_groups(node)}",
        )
        os.kill(host.supervisor.pid, signal.SIGKILL)
        host.supervisor.wait(20)
        host.supervisor = None
        wait_for((tmp_path / "follower_ran").exists, "follower runs")
        assert has_exited(pids[0])
        wait_for(lambda: has_exited(node), "the node has exited")
        assert [has_exited(pid) for pid in pids] == [True] * 3
        assert not processes_in_groups(pids)
        log = host.log_text()
        for pid in pids:
            assert f"terminating leftover process group {pid}" in log, log
        # `follower` waits for the `leader` hook's group, but not for the one that ignores SIGTERM.
        stubborn_state = (tmp_path / "follower_ran").read_text()
        assert stubborn_state in ("R\n", "S\n", "D\n")


def published_groups(node):
    """Return the process groups in the lease state, which the node terminates if its supervisor dies."""
    for name in os.listdir(f"/proc/{node}/fd"):
        path = f"/proc/{node}/fd/{name}"
        try:
            if not os.readlink(path).startswith("/memfd:raftctl-lease"):
                continue
        except FileNotFoundError:  # closed since the listing
            continue
        lease_state = LeaseState.attach(os.open(path, os.O_RDWR | os.O_CLOEXEC))
        try:
            return {group.number for group in sum(lease_state.groups(), ())}
        finally:
            lease_state.close()
    return set()


def processes_in_groups(numbers):
    """Return the PIDs in these process groups, ignoring zombies."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", encoding="ascii", errors="replace") as file:
                fields = file.read().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        if int(fields[2]) in numbers and fields[0] != "Z":
            found.append(int(name))
    return found


# --- hook test


def test_hook_test_runs_an_event_and_the_check_with_the_daemons_user_and_directory(tmp_path):
    script = tmp_path / "hook.sh"
    # The temporary name includes the PID, because the daemon may run the script at the same time.
    script.write_text(
        f"#!/bin/sh\n{{ id -u; pwd; }} > {tmp_path}/$RAFTCTL_EVENT.$$\n"
        f"cd {tmp_path} && mv $RAFTCTL_EVENT.$$ $RAFTCTL_EVENT\n"
    )
    script.chmod(0o755)
    settings = {"events": {"state": str(script)}, "check": {"run": str(script), "interval": "1 day"}}
    with Cluster(tmp_path, 1, **settings).start() as cluster:
        host = cluster.hosts[0]
        cluster.leader()
        for event in ("state", "check"):
            file = tmp_path / event
            by_daemon = wait_for(
                lambda file=file: file.exists() and file.read_text(), f"{event} by the daemon"
            )
            file.unlink()
            result = raftctl("-c", host.config, "hook", "test", event, "--json", cwd="/")
            assert result.returncode == 0, result
            assert file.read_text() == by_daemon
