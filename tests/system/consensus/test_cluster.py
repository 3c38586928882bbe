"""Core behavior of real clusters: bootstrap, elections, replication, failover and membership changes."""

from __future__ import annotations

import contextlib
import json
import os
import random
import shlex
import signal
import stat
import subprocess
import threading
from concurrent import futures

import pytest
from support.live.cluster import (
    PROGRAM,
    SHORT_ELECTIONS,
    WAIT_TIMEOUT_S,
    Cluster,
    Host,
    free_ports,
    has_exited,
    raftctl,
    wait_for,
)
from support.live.proxy import Proxy
from support.man_pages import example

from raftctl.util.exit_status import DONE, NO_LEADER


def cold_start(cluster: Cluster, seed: int) -> Host:
    """Start the stopped hosts in random order; return the leader once all others follow it."""
    hosts = list(cluster.hosts)
    random.Random(seed).shuffle(hosts)
    for host in hosts:
        if host.supervisor is None:
            host.start()
    leader = cluster.leader()

    def settled():
        found = sorted((host.request("state") for host in cluster.hosts), key=lambda one: one["state"])
        states = [one["state"] for one in found]
        return found[-1] if states == ["FOLLOWER"] * (len(hosts) - 1) + ["LEADER"] else None

    assert wait_for(settled, "one leader, all others followers")["leaseMs"] > 0
    return leader


@pytest.fixture(scope="module")
def seven(tmp_path_factory):
    """A cluster of the maximum size, shared by tests that do not change its membership."""
    with Cluster(tmp_path_factory.mktemp("seven"), 7, heartbeat="2 seconds") as cluster:
        cold_start(cluster, 7)
        yield cluster


@pytest.mark.rounds(3)
def test_cold_start_in_random_order_gives_exactly_one_leader(tmp_path, seed):
    with Cluster(tmp_path, 3) as cluster:
        cold_start(cluster, seed)


def test_value_written_on_one_node_is_readable_on_another(seven):
    leader = seven.leader()
    first, second, *_ = [host for host in seven.hosts if host is not leader]
    put = raftctl("-c", first.config, "put", "color", "blue")
    assert put.returncode == 0, put.stderr
    got = raftctl("-c", second.config, "get", "color")
    assert (got.returncode, got.stdout) == (0, b"blue")
    assert raftctl("-c", second.config, "get", "no such key").returncode == 1
    raw = bytes(range(256))
    assert raftctl("-c", leader.config, "put", "bytes", "-", input=raw).returncode == 0
    assert raftctl("-c", first.config, "get", "bytes").stdout == raw
    assert raftctl("-c", first.config, "keys").stdout == b"bytes\ncolor\n"
    assert raftctl("-c", first.config, "put", "color", "red", "--if-absent").returncode == 1
    assert raftctl("-c", first.config, "del", "color").returncode == 0
    assert leader.request("get", key="color")["error"]["code"] == "not_found"


def test_example_that_distributes_a_file_keeps_it_without_a_quorum(tmp_path):
    put, get = example("raftctl.1", "raftctl get motd").replace("/etc/", "etc/").splitlines()
    motd = tmp_path / "etc" / "motd"
    motd.parent.mkdir()

    def run(host, line):
        script = f'raftctl() {{ {shlex.join([*PROGRAM, "-c", host.config])} "$@"; }}\n{line}'
        return subprocess.call(["sh", "-c", script], cwd=tmp_path, timeout=WAIT_TIMEOUT_S)

    with Cluster(tmp_path, 2) as cluster:
        leader = cluster.start().leader()
        (follower,) = (host for host in cluster.hosts if host is not leader)
        motd.write_text("published\n")
        assert run(leader, put) == DONE
        motd.write_text("local\n")
        assert run(follower, get) == DONE
        assert motd.read_text() == "published\n"
        assert not list(tmp_path.glob("motd*")), "another user may control root's working directory"
        leader.kill()
        motd.write_text("local\n")
        assert run(follower, get) == NO_LEADER
        assert motd.read_text() == "local\n"


def test_state_has_exact_output_and_exit_status(seven):
    leader = seven.leader()
    assert raftctl("-c", leader.config, "state").stdout == b'{ "state": "LEADER" }\n'
    assert raftctl("-c", leader.config, "state", "--is", "leader").returncode == 0
    other = next(host for host in seven.hosts if host is not leader)
    result = raftctl("-c", other.config, "state", "--is", "leader")
    assert (result.returncode, result.stdout) == (1, b"")
    assert json.loads(raftctl("-c", other.config, "state", "--json").stdout)["leader"] == leader.address
    assert leader.address.encode()[6:] in raftctl("-c", other.config, "status").stdout


@pytest.mark.smoke
def test_p4_new_leader_runs_its_hook_after_sigkill_and_after_sigterm(tmp_path):
    script = tmp_path / "hook.sh"
    script.write_text(
        "#!/bin/sh\n"
        'echo "$RAFTCTL_EVENT $RAFTCTL_TERM $RAFTCTL_ADDRESS" >> "$(dirname "$0")/ran"\n'
        "echo hook output\n"
    )
    script.chmod(script.stat().st_mode | stat.S_IXUSR)
    ran = tmp_path / "ran"
    events = {"leader": str(script), "follower": str(script)}
    with Cluster(tmp_path, 3, events=events) as cluster:
        old = cold_start(cluster, 4)
        first = old.request("state")["term"]
        wait_for(
            lambda: ran.exists() and f"leader {first} {old.address}\n" in ran.read_text(),
            "the first leader's hook",
        )
        assert old.request("put", key="k", value="v")["ok"]
        old.kill_node()
        new = cluster.leader()
        term = new.request("state")["term"]
        assert term > first
        wait_for(lambda: f"leader {term} {new.address}\n" in ran.read_text(), "the new leader's hook")
        assert new.request("get", key="k")["value"] == "v"
        new.wait_for_log("[Event: leader] hook output")
        if new is not old:
            wait_for(
                lambda: any(
                    line.startswith("follower") and line.endswith(old.address)
                    for line in ran.read_text().splitlines()
                ),
                "the old leader's hook",
            )
        pid = new.node_pid
        assert new.stop() == 0
        assert has_exited(pid)
        cluster.leader()

        def has_run_elsewhere():
            ran_so_far = [line.split() for line in ran.read_text().splitlines()]
            return any(
                event == "leader" and int(later) > term and address != new.address
                for event, later, address in ran_so_far
            )

        wait_for(has_run_elsewhere, "the successor's hook")


def test_second_daemon_on_the_same_directory_exits_with_6(seven):
    host = seven.leader()
    second = raftctl("-c", host.config, "start")
    assert second.returncode == 6
    assert host.state() == "LEADER"


@pytest.mark.unforked
def test_node_inherits_the_interpreter_options_of_its_supervisor(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        pid = cluster.start().leader().node_pid
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            arguments = os.fsdecode(file.read()).split("\0")
    assert "-S" in arguments[: arguments.index(PROGRAM[-1])]


def test_node_exits_when_its_supervisor_dies(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.hosts[0]
        host.start()
        cluster.leader()
        pid = host.node_pid
        host.supervisor.kill()
        host.supervisor.wait()
        host.supervisor = None
        wait_for(lambda: has_exited(pid), "the node has exited")


def test_join_to_a_full_cluster_exits_with_1_and_reports_the_reason(tmp_path, seven):
    follower = next(host for host in seven.hosts if host is not seven.leader())
    with Cluster(tmp_path, 0) as lone:
        eighth = Host(str(tmp_path), free_ports(1)[0], Cluster.SETTINGS)
        lone.hosts.append(eighth)
        lone.start().leader()
        joined = raftctl("-c", eighth.config, "join", follower.address)
        assert joined.returncode == 1, joined.stderr
        assert follower.name in joined.stderr.decode() and "7 members" in joined.stderr.decode()
        assert eighth.state() == "LEADER"


@pytest.fixture
def proxied(tmp_path):
    """Yield a running cluster of three named hosts, and the proxies in front of them."""
    cluster = Cluster(tmp_path, 3)
    for number, host in enumerate(cluster.hosts):
        host.settings["name"] = f"n{number}"
        host.write_config()
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(host)) for host in cluster.hosts]
        yield stack.enter_context(cluster).start(), proxies


def request_during_restart(proxies, restarted, receiver, action, **fields):
    """Return the reply to a request that is sent after `restarted` is up, but before it has any peer."""
    assert restarted.stop() == 0
    for proxy in proxies:
        proxy.gate.clear()
    restarted.start()
    wait_for(restarted.state, "the node responds")
    with futures.ThreadPoolExecutor() as pool:
        reply = pool.submit(receiver.request, action, **fields)
        # Nothing shows that a request is waiting, so leave time for one that does not wait to fail.
        futures.wait([reply], timeout=0.3)
        for proxy in proxies:
            proxy.gate.set()
        return reply.result()


def test_transfer_succeeds_right_after_the_target_starts_or_is_undrained(proxied):
    """A script may send the transfer before the leader has learned of either event."""
    cluster, proxies = proxied
    leader = cluster.leader()
    successor = next(host for host in cluster.hosts if host is not leader)
    reply = request_during_restart(proxies, successor, leader, "transfer", to=successor.address)
    assert reply["leader"] == successor.address
    assert cluster.leader() is successor
    assert leader.request("drain")["ok"]
    assert successor.request("undrain", member=leader.address)["ok"]
    assert successor.request("transfer", to=leader.address)["leader"] == leader.address
    # This time the request goes to the restarted node, which knows no leader yet.
    reply = request_during_restart(proxies, successor, successor, "transfer", to=successor.address)
    assert reply["leader"] == successor.address


def test_drain_by_name_succeeds_right_after_either_node_starts(proxied):
    """A node starts serving clients slightly before it learns the names of its peers."""
    cluster, proxies = proxied
    leader = cluster.leader()
    receiver, drained = (host for host in cluster.hosts if host is not leader)
    for restarted, action in ((drained, "drain"), (receiver, "undrain")):
        reply = request_during_restart(proxies, restarted, receiver, action, member=drained.settings["name"])
        assert reply["ok"], reply
        assert drained.request("state")["drained"] == (action == "drain")


def test_follower_and_leader_both_report_a_frozen_or_dead_member(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        leader = cold_start(cluster, 1)
        follower, other = [host for host in cluster.hosts if host is not leader]
        pid = other.node_pid
        for host in (follower, leader):
            wait_for(
                lambda host=host: host.request("status").get("tolerates") == 1,
                f"{host.port} has reached all members",
            )

        def degraded_status():
            found = follower.request("status")
            return found if found.get("tolerates") == 0 else None

        os.kill(pid, signal.SIGSTOP)
        try:
            rows = wait_for(degraded_status, "the frozen node is unreachable")["members"]
            assert next(row for row in rows if row["address"] == other.address)["problemCode"]
        finally:
            with contextlib.suppress(ProcessLookupError):  # its supervisor may have killed it by now
                os.kill(pid, signal.SIGCONT)
        wait_for(lambda: follower.request("status").get("tolerates") == 1, "it is reachable again")
        other.kill()

        def only_dead_row(host):
            reply = host.request("status")
            failed = [row for row in reply["members"] if row["problemCode"]]
            return (reply, failed[0]) if [row["problemCode"] for row in failed] == ["peer_down"] else None

        for host in (follower, leader):
            reply, row = wait_for(
                lambda host=host: only_dead_row(host), f"{host.port} reports the dead member"
            )
            assert row["address"] == other.address
            assert row["lastContactMs"] is not None and not row["connected"]
            assert reply["tolerates"] == 0
            (problem,) = reply["problems"]
            assert problem["code"] == "peer_down" and problem["hint"].endswith(f"remove {other.address[6:]}")
        known = next(row for row in follower.request("status")["members"] if row["address"] == leader.address)
        assert known["lastContactMs"] is not None
        output = raftctl("-c", follower.config, "status").stdout.decode()
        assert f"\nproblem: {other.address[6:]}: " in output


def test_bootstrap_forms_a_cluster_without_the_missing_node(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        for host in cluster.hosts[:2]:
            host.start()
        missing = cluster.hosts[2].name

        def reason():
            return cluster.hosts[0].request("state").get("reason", "")

        wait_for(
            lambda: all(part in text for text in [reason()] for part in (missing, "2 of 3")),
            lambda: f"the reason names the missing node: {reason()}",
        )
        result = raftctl("-c", cluster.hosts[0].config, "bootstrap")
        assert result.returncode == 0, result.stderr
        cluster.leader()


def test_removed_member_can_rejoin_and_leader_can_leave(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        leader = cold_start(cluster, 3)
        gone, stays = [host for host in cluster.hosts if host is not leader]
        assert raftctl("-c", leader.config, "put", "k", "v").returncode == 0
        result = raftctl("-c", stays.config, "remove", gone.address)
        assert result.returncode == 0, result.stderr
        assert gone.name.encode() in result.stdout
        wait_for(lambda: gone.state() == "UNINITIALIZED", "the node learns of its removal")
        status = json.loads(raftctl("-c", gone.config, "status", "--json").stdout)
        assert status["problems"][0]["code"] == "removed" and status["members"] == []
        again = raftctl("-c", stays.config, "remove", gone.address)
        assert (again.returncode, again.stdout) == (1, b"")
        assert gone.address.encode() in again.stderr
        joined = raftctl("-c", gone.config, "join", leader.address, "--discard-data")
        assert joined.returncode == 0, joined.stderr
        assert raftctl("-c", gone.config, "get", "k").stdout == b"v"
        leader = cluster.leader()
        left = raftctl("-c", leader.config, "leave")
        assert left.returncode == 0, left.stderr
        others = [host for host in cluster.hosts if host is not leader]
        wait_for(lambda: sorted(host.state() for host in others) == ["FOLLOWER", "LEADER"], "a successor")
        wait_for(lambda: leader.state() == "UNINITIALIZED", "the old leader learns of its removal")
        again = raftctl("-c", leader.config, "leave")
        assert again.returncode == 0, again.stderr
        assert all(host.request("status")["votersNeeded"] == 2 for host in others)


def test_join_returns_once_the_node_votes_and_all_but_the_last_voter_can_leave(tmp_path):
    with Cluster(tmp_path, 2) as cluster:
        leader = cold_start(cluster, 2)
        follower = next(host for host in cluster.hosts if host is not leader)
        lone = Host(str(tmp_path), free_ports(1)[0], Cluster.SETTINGS)
        cluster.hosts.append(lone)
        lone.start()
        wait_for(lambda: lone.state() == "LEADER", "a cluster of one")
        joined = raftctl("-c", lone.config, "join", follower.address)
        assert joined.returncode == 0, joined.stderr
        assert lone.address.encode() in joined.stdout
        assert lone.request("state")["role"] == "voter"
        assert lone.state() == "FOLLOWER"
        assert raftctl("-c", lone.config, "leave").returncode == 0
        assert lone.request("state")["role"] == "none"
        again = raftctl("-c", lone.config, "join", follower.address)
        assert again.returncode == 0, again.stderr
        assert raftctl("-c", lone.config, "leave").returncode == 0
        left = raftctl("-c", follower.config, "leave")
        assert left.returncode == 0, left.stderr
        assert [row["address"] for row in leader.request("status")["members"]] == [leader.address]
        assert raftctl("-c", leader.config, "state").stdout == b'{ "state": "LEADER" }\n'
        refused = raftctl("-c", leader.config, "leave")
        assert refused.returncode == 1 and b"last voter" in refused.stderr


def standalone_hosts(tmp_path, count):
    """Return hosts that each form their own cluster, grouped in a `Cluster` only for cleanup."""
    cluster = Cluster(tmp_path, 0)
    settings = Cluster.SETTINGS
    cluster.hosts += [Host(str(tmp_path), port, settings) for port in free_ports(count)]
    return cluster


def test_join_accepts_another_address_of_a_member_even_if_that_starts_later(tmp_path):
    with standalone_hosts(tmp_path, 2) as cluster:
        member, new = cluster.hosts
        alias = f"localhost:{member.port}"
        new.start()
        cluster.leader()
        with new.spawn("join", alias) as joining:
            wait_for(lambda: new.request("state").get("joining"), "the node tries to join")
            member.start()
            assert joining.wait(WAIT_TIMEOUT_S) == 0
        assert cluster.leader() is member
        assert new.raftctl("join", alias).returncode == 0


def test_p3_failed_join_keeps_the_store_and_the_leadership(tmp_path):
    with standalone_hosts(tmp_path, 1) as cluster:
        (host,) = cluster.start().hosts
        wait_for(lambda: host.state() == "LEADER", "a cluster of one")
        assert raftctl("-c", host.config, "put", "k", "v").returncode == 0
        unused_address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
        refused = raftctl("-c", host.config, "join", unused_address)
        assert refused.returncode == 1 and b"--discard-data" in refused.stderr
        failed = raftctl("-c", host.config, "join", "--discard-data", "--timeout", "3", unused_address)
        assert failed.returncode == 4 and "connection refused" in failed.stderr.decode().splitlines()[-1]
        assert raftctl("-c", host.config, "state").stdout == b'{ "state": "LEADER" }\n'
        host.kill()
        host.start()
        wait_for(lambda: host.state() == "LEADER", "the same cluster")
        assert raftctl("-c", host.config, "get", "k").stdout == b"v"


def test_p3_two_nodes_joining_each_other_form_one_cluster(tmp_path):
    with standalone_hosts(tmp_path, 2) as cluster:
        hosts = cluster.start().hosts
        wait_for(lambda: [host.state() for host in hosts] == ["LEADER"] * 2, "two clusters of one")
        joins = [
            subprocess.Popen(
                [*PROGRAM, "-c", host.config, "join", other.address],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
            for host, other in (hosts, hosts[::-1])
        ]
        errors = [join.communicate(timeout=WAIT_TIMEOUT_S)[1] for join in joins]
        # The later request also succeeds if the other node has already joined.
        assert sorted(join.returncode for join in joins) in ([0, 1], [0, 0]), errors
        cluster.leader()
        assert all(host.request("state")["role"] == "voter" for host in hosts)


def _write_until(host: Host, name: str, acknowledged: list, stop: threading.Event) -> None:
    number = 0
    while not stop.is_set():
        reply = host.request("put", key=f"{name}-{number}", value=str(number))
        if reply.get("ok"):
            acknowledged.append((f"{name}-{number}", str(number)))
        number += 1


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    """Three hosts that are killed repeatedly.

    Keep the tests that use them last, so that these hosts do not idle during other tests.
    """
    with Cluster(tmp_path_factory.mktemp("killed"), 3, **SHORT_ELECTIONS) as cluster:
        yield cluster


@pytest.mark.rounds(2)
def test_p3_kill_9_of_all_nodes_under_load_loses_no_acknowledged_write(killed, seed):
    acknowledged: list = []
    stop = threading.Event()
    cold_start(killed, seed)
    writers = [
        threading.Thread(
            target=_write_until, args=(killed.hosts[number % 3], f"w{seed}-{number}", acknowledged, stop)
        )
        for number in range(8)
    ]
    for writer in writers:
        writer.start()
    wanted = 50 + random.Random(seed).randrange(400)
    wait_for(lambda: len(acknowledged) > wanted, "writes")
    for host in killed.hosts:
        host.kill()
    stop.set()
    for writer in writers:
        writer.join()
    leader = cold_start(killed, -seed)
    for key, value in acknowledged:
        assert leader.request("get", key=key).get("value") == value, key
