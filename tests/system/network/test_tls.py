"""Real clusters with a secret (P8): attackers on the path, key rotation, and hosts with the wrong key."""

from __future__ import annotations

import concurrent.futures
import contextlib
import json
import os
import pathlib
import socket
import ssl
import threading

import pytest
from support.keys import KEY_A, KEY_B, KEY_C, write_secret
from support.live.cluster import WAIT_TIMEOUT_S, Cluster, Host, free_ports, wait_for
from support.live.proxy import Proxy
from support.live.reloading import send_sighup

from raftctl.net.probe import probe
from raftctl.util.addresses import parse

# Larger than any other message, so that a proxy can pick out a write by its size.
LARGE_VALUE = "v" * 8000


def put(host, **values):
    for key, value in values.items():
        assert host.request("put", key=key, value=value)["ok"]


def give_keys(host, *keys):
    write_secret(os.path.join(host.directory, "secret"), *keys)


def reload_keys(host, *keys):
    """Replace the secret file of a running host, and wait until its node uses the new keys."""
    give_keys(host, *keys)
    send_sighup(host)
    wait_for(
        lambda: all(accepts(host, key, keys[0]) == (key in keys) for key in (KEY_A, KEY_B, KEY_C)),
        f"{host.address} presents {keys[0]} and accepts exactly {keys}",
    )


def accepts(host, presented, trusted):
    """Return True if a handshake with `host` succeeds for a peer that presents one key and trusts another."""
    keys = presented, trusted
    (result,) = probe([parse(host.address)], parse("tcp://127.0.0.1:1"), keys, WAIT_TIMEOUT_S).values()
    assert result.is_up
    return result.hello is not None


def new_cluster(directory, count, key=KEY_A):
    cluster = Cluster(directory, count)
    for host in cluster.hosts if key else ():
        give_keys(host, key)
    return cluster


@contextlib.contextmanager
def proxied(cluster):
    """Run `cluster` behind proxies. Its attribute `proxies` maps each host to the one in front of it."""
    with contextlib.ExitStack() as stack:
        cluster.proxies = {host: stack.enter_context(Proxy(host)) for host in cluster.hosts}
        yield stack.enter_context(cluster).start()


def connections(cluster):
    return [connection for proxy in cluster.proxies.values() for connection in proxy.connections]


def wait_until_healthy(cluster):
    """Wait until all hosts are connected to each other; return the leader and a follower."""
    leader = cluster.leader()

    def is_healthy(host):
        status = host.request("status")
        rows = [row for row in status.get("members", ()) if row["role"] == "voter" and row["connected"]]
        return len(rows) == len(cluster.hosts) and not status["problems"]

    wait_for(
        lambda: all(map(is_healthy, cluster.hosts)),
        lambda: f"a healthy cluster: {[host.request('status') for host in cluster.hosts]}",
    )
    return leader, next(host for host in cluster.hosts if host is not leader)


@contextlib.contextmanager
def undisturbed(cluster):
    """Yield the leader and a follower. The block must not cause a restart or an election."""

    def identities():
        return [
            (state["pid"], state["term"], state["leader"])
            for state in (host.request("state") for host in cluster.hosts)
        ]

    leader, follower = wait_until_healthy(cluster)
    before = identities()
    yield leader, follower
    wait_until_healthy(cluster)
    put(follower, still="works")
    assert identities() == before


def wait_for_mismatch(host, *others):
    """Wait until the status of `host` names exactly `others` (hosts or IP addresses) for a wrong key."""

    def named():
        problems = host.request("status").get("problems", ())
        return sorted(
            problem["problem"].partition(": ")[0]
            for problem in problems
            if problem["code"] == "secret_mismatch" and problem["hint"]
        )

    expected = sorted(other if isinstance(other, str) else parse(other.address).short for other in others)
    wait_for(lambda: named() == expected, lambda: f"a key mismatch in {host.request('status')}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = new_cluster(tmp_path_factory.mktemp("tls"), 3)
    for host, port in zip(cluster.hosts, free_ports(3)):
        host.settings["command_port"] = port
    with proxied(cluster):
        yield cluster


def test_p8_command_port_answers_queries_but_gives_no_access_to_the_store(cluster):
    leader = cluster.leader()
    put(leader, private="value")
    requests = [
        {"action": "state"},
        {"action": "status"},
        {"action": "get", "key": "private"},
        {"action": "put", "key": "private", "value": "changed"},
        {"action": "transfer"},
    ]
    with socket.create_connection(("127.0.0.1", leader.settings["command_port"]), WAIT_TIMEOUT_S) as sock:
        sock.sendall(b"".join(json.dumps(request).encode() + b"\n" for request in requests))
        with sock.makefile("rb") as replies:
            codes = [json.loads(replies.readline()).get("error", {}).get("code") for _ in requests]
    assert codes == [None, None, "not_allowed", "not_allowed", "not_allowed"]
    assert leader.raftctl("get", "private").stdout == b"value"  # through the unix socket


# --- eavesdropping


@pytest.fixture(scope="module")
def backup(cluster, tmp_path_factory):
    """A backup file. A cluster that is restored from it sends its contents to new members as a snapshot."""
    leader = cluster.leader()
    path = str(tmp_path_factory.mktemp("backup") / "backup")
    put(leader, snapshot_key="snapshot_value")
    assert leader.raftctl("backup", path).returncode == 0
    return path


@pytest.mark.parametrize("key", [KEY_A, None], ids=["with a secret", "without a secret"])
def test_p8_recorded_traffic_reveals_data_only_without_a_secret(tmp_path, backup, key):
    cluster = new_cluster(tmp_path, 2, key)
    assert cluster.hosts[0].raftctl("restore", backup).returncode == 0
    with proxied(cluster):
        leader, follower = wait_until_healthy(cluster)
        put(leader, replicated_key="replicated_value")
        # A rejected write is never replicated, so only the forwarded request contains it.
        rejected = follower.request("put", key="replicated_key", value="forwarded_value", ifAbsent=True)
        assert rejected["error"]["code"] == "compare_failed"
        wait_for(lambda: follower.request("get", key="snapshot_key", stale=True).get("ok"), "the snapshot")
        known = [
            "snapshot_key",
            "snapshot_value",
            "replicated_key",
            "replicated_value",
            "forwarded_value",
            leader.request("state")["clusterId"],
            leader.address,
            follower.address,
        ]
    recording = b"".join(connection.sent + connection.received for connection in connections(cluster))
    assert [text for text in known if text.encode() in recording] == ([] if key else known)


# --- active attacks

ATTACKS = {
    "alter": lambda data: data[:2000] + bytes([data[2000] ^ 1]) + data[2001:],
    "replay": lambda data: data + data,
    "drop a byte": lambda data: data[:2000] + data[2001:],
    "drop a message": lambda data: b"",
}


def attack_write(proxy, attack, host, key):
    """Write `key` through `host`, attack that write at `proxy`, and wait for its connection to close."""
    attacked = []

    def tamper(connection, data):
        if len(data) < len(LARGE_VALUE):
            return data
        proxy.tamper = None
        attacked.append(connection)
        return ATTACKS[attack](data)

    proxy.tamper = tamper
    reply = host.request("put", key=key, value=LARGE_VALUE)
    wait_for(lambda: attacked and attacked[0].is_closed, "a node closes the attacked connection")
    return reply


@pytest.mark.parametrize("attack", ATTACKS)
def test_p8_attack_on_replication_only_closes_the_connection(cluster, attack):
    key = f"replicated, {attack}"
    with undisturbed(cluster) as (leader, follower):
        assert attack_write(cluster.proxies[follower], attack, leader, key)["ok"]
        stored = wait_for(lambda: follower.request("get", key=key, stale=True).get("value"), "the retry")
        assert stored == LARGE_VALUE


@pytest.mark.parametrize("attack", ATTACKS)
def test_p8_attack_on_forwarded_write_only_closes_the_connection(cluster, attack):
    key = f"forwarded, {attack}"
    with undisturbed(cluster) as (leader, follower):
        before = leader.request("put", key="marker", value="")["revision"]
        reply = attack_write(cluster.proxies[leader], attack, follower, key)
        assert reply["ok"] or reply["error"]["code"] == "unknown_outcome"
        writes = leader.request("put", key="marker", value="")["revision"] - before - 1
        outcome = writes, leader.request("get", key=key).get("value")
        # The original of a replayed message is authentic, so it may take effect, but only once.
        assert outcome == (0, None) or (attack == "replay" and outcome == (1, LARGE_VALUE))


def test_p8_replayed_connection_is_closed_and_changes_nothing(cluster):
    with undisturbed(cluster) as (leader, follower):
        proxy = cluster.proxies[leader]
        put(follower, replayed="old")
        revision = leader.request("put", key="replayed", value="new")["revision"]
        for recording in [bytes(one.sent) for one in proxy.connections if not one.is_closed]:
            with (
                socket.create_connection(proxy.target, WAIT_TIMEOUT_S) as sock,
                contextlib.suppress(ConnectionError),
            ):
                sock.sendall(recording)
                while sock.recv(65536):
                    pass
        assert leader.request("put", key="marker", value="")["revision"] == revision + 1
        assert leader.request("get", key="replayed")["value"] == "new"


def impersonate(sock, key_file, *, is_server):
    """Present the key in `key_file` and trust anyone. Return the plaintext received, or the error."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.load_cert_chain(key_file)
    sock.settimeout(WAIT_TIMEOUT_S)
    try:
        with context.wrap_socket(sock, server_side=is_server) as wrapped:
            return wrapped.recv(65536)
    except ssl.SSLError as error:
        return error.reason
    except OSError as error:
        return error


def test_p8_proxy_with_its_own_certificate_is_rejected_by_both_sides(cluster, tmp_path):
    key_file = tmp_path / "attacker"
    results = []
    write_secret(key_file, KEY_C)
    with undisturbed(cluster) as (leader, follower):
        proxy = cluster.proxies[follower]
        proxy.intercept = lambda connection: results.append(
            (
                impersonate(connection.dialer, key_file, is_server=True),
                impersonate(connection.listener, key_file, is_server=False),
            )
        )
        try:
            proxy.cut()
            wait_for_mismatch(leader, follower)
            put(leader, during="the attack")
            wait_for(lambda: results, "both handshakes have ended")
        finally:
            proxy.intercept = None
    assert set(results) == {("TLSV1_ALERT_UNKNOWN_CA", "TLSV1_ALERT_UNKNOWN_CA")}


# --- rotation and failover


class Writer:
    """Writes new keys through `host`, one after the other, until `stop` is set."""

    def __init__(self, host, stop):
        self.host = host
        self._stop = stop
        self.acknowledged = []
        self.errors = []

    def run(self):
        while not self._stop.is_set():
            key = f"{self.host.port}/{len(self.acknowledged) + len(self.errors)}"
            # If the leader's reply is lost with its connection, a forwarded write ends only by expiring.
            reply = self.host.request("put", key=key, value="v", timeoutMs=10_000)
            if reply["ok"]:
                self.acknowledged.append(key)
            else:
                self.errors.append(reply["error"]["code"])

    def wait_for_progress(self):
        count = len(self.acknowledged)
        wait_for(lambda: len(self.acknowledged) > count + 1, lambda: f"more writes; errors: {self.errors}")


@contextlib.contextmanager
def writing_through(*hosts):
    stop = threading.Event()
    writers = [Writer(host, stop) for host in hosts]
    with concurrent.futures.ThreadPoolExecutor(len(writers)) as pool:
        running = [pool.submit(writer.run) for writer in writers]
        try:
            yield writers
        finally:
            stop.set()
        for future in running:
            future.result()


def assert_release_is_delivered(cluster):
    """Kill the leader's node. Its supervisor must reach both peers."""
    leader, _ = wait_until_healthy(cluster)
    term = leader.request("state")["term"]
    leader.kill_node()
    peers = ", ".join(f"{host.name} was notified" for host in cluster.hosts if host is not leader)
    leader.wait_for_log(f"released term {term}: {peers}")
    assert cluster.leader().request("state")["term"] > term


@pytest.mark.smoke
def test_p4_supervisor_sends_release_over_tls(cluster):
    assert_release_is_delivered(cluster)


def test_p8_key_is_rotated_under_writes_without_failover(tmp_path):
    """Pitfall 10.5."""
    with proxied(new_cluster(tmp_path, 3)) as cluster:
        with undisturbed(cluster) as (leader, follower), writing_through(leader, follower) as writers:
            old_connections = connections(cluster)
            for keys in ((KEY_A, KEY_B), (KEY_B, KEY_A), (KEY_B,)):
                assert not any(writer.errors for writer in writers)
                for host in cluster.hosts:
                    reload_keys(host, *keys)
                    for writer in writers:
                        writer.wait_for_progress()
            wait_for(lambda: all(one.is_closed for one in old_connections), "the old key is out of use")
        # A forwarded write that is in flight when its connection closes cannot safely be sent again.
        assert writers[0].errors == [] and set(writers[1].errors) <= {"unknown_outcome"}
        assert_release_is_delivered(cluster)
        stored = cluster.leader().raftctl("keys").stdout.decode().splitlines()
        assert {key for writer in writers for key in writer.acknowledged} <= set(stored)


# --- hosts with the wrong key


def test_member_with_wrong_key_is_named_on_both_sides(cluster):
    _, follower = wait_until_healthy(cluster)
    others = [host for host in cluster.hosts if host is not follower]
    assert follower.stop() == 0  # a reload would refuse the key
    give_keys(follower, KEY_C)
    follower.start()
    try:
        wait_for_mismatch(follower, *others)
        for host in others:
            wait_for_mismatch(host, follower)
        reload_keys(follower, KEY_B)  # it has no quorum to lose
    finally:
        reload_keys(follower, KEY_A)
    wait_until_healthy(cluster)


def test_wrong_key_is_named_during_bootstrap_and_when_a_listed_host_joins(tmp_path):
    with Cluster(tmp_path, 2) as cluster:
        first, second = cluster.hosts
        give_keys(first, KEY_A)
        give_keys(second, KEY_B)
        cluster.start()
        wait_for_mismatch(first, second)
        wait_for_mismatch(second, first)
        assert second.stop() == 0
        wait_for_mismatch(first)
        assert first.raftctl("bootstrap").returncode == 0
        assert cluster.leader() is first
        second.start()
        wait_for_mismatch(first, second)
        wait_for_mismatch(second, first)
        reload_keys(second, KEY_A)
        wait_until_healthy(cluster)


def test_join_reports_a_wrong_key_and_succeeds_with_the_right_one(tmp_path):
    with Cluster(tmp_path, 0) as cluster:
        cluster.hosts += [Host(str(tmp_path), port, Cluster.SETTINGS) for port in free_ports(2)]
        target, joiner = cluster.hosts
        give_keys(target, KEY_A)
        give_keys(joiner, KEY_B)
        cluster.start()
        wait_for(lambda: len(cluster.leaders()) == 2, "each host leads a cluster of its own")
        put(target, k="v")
        # The command reports why it is waiting, and keeps trying until its timeout.
        with joiner.spawn("join", target.address) as command:
            errors = pathlib.Path(joiner.directory, "stderr")
            wait_for(lambda: "wrong key" in errors.read_text(), errors.read_text)
            wait_for_mismatch(target, "127.0.0.1")  # the target knows the joiner by no other name
            assert len(cluster.leaders()) == 2
            reload_keys(joiner, KEY_A)
            assert command.wait(WAIT_TIMEOUT_S) == 0, errors.read_text()
        assert joiner.raftctl("get", "k").stdout == b"v"
        wait_for_mismatch(target)


def test_p3_recover_probes_the_other_members_over_tls(tmp_path):
    with Cluster(tmp_path, 2) as cluster:
        survivor, other = cluster.hosts
        for host in cluster.hosts:
            give_keys(host, KEY_A)
        wait_until_healthy(cluster.start())
        assert survivor.stop() == 0
        recover = "recover", "--yes", "--lost", other.address
        refused = survivor.raftctl(*recover)
        assert refused.returncode == 1 and b"its node is running" in refused.stderr
        give_keys(survivor, KEY_B)
        refused = survivor.raftctl(*recover)
        assert refused.returncode == 1 and b"wrong key" in refused.stderr
        other.kill()
        assert survivor.raftctl(*recover).returncode == 0
