"""The HTTP endpoints of real nodes, as seen by load balancers, Prometheus and hostile clients."""

from __future__ import annotations

import contextlib
import json
import os
import socket

import pytest
from support.live.cluster import SHORT_ELECTIONS, wait_for
from support.live.web import WAIT_TIMEOUT_S, fetch, web_cluster

CONNECTIONS = 300


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with web_cluster(tmp_path_factory.mktemp("http"), 3) as created:
        created.start().leader()
        yield created


def leader_among(hosts):
    return [host for host in hosts if fetch(host, "/leader") == (200, b"LEADER\n")]


@pytest.mark.smoke
def test_p2_only_the_leader_returns_200_and_all_are_live_and_ready(cluster):
    leader = cluster.leader()
    wait_for(lambda: leader_among(cluster.hosts) == [leader], "only the leader returns 200")
    for host in cluster.hosts:
        assert fetch(host, "/live") == (200, b"LIVE\n")
        wait_for(lambda host=host: fetch(host, "/ready") == (200, b"READY\n"), "READY")
        assert fetch(host, "/ready", "HEAD") == (200, b"")
        assert fetch(host, "/leader", "HEAD")[0] == (200 if host is leader else 503)
        assert fetch(host, "/nothing")[0] == 404
        assert fetch(host, "/leader", "POST")[0] == 405


def test_status_and_metrics_agree_with_the_command_socket(cluster):
    leader = cluster.leader()
    state = leader.request("state")
    found = json.loads(fetch(leader, "/status")[1])
    assert found["state"]["state"] == "LEADER" and found["state"]["term"] == state["term"]
    assert [row["address"] for row in found["members"]] == [host.address for host in cluster.hosts]
    text = fetch(leader, "/metrics")[1].decode()
    for line in ("raftctl_up 1", "raftctl_is_leader 1", f"raftctl_term {state['term']}"):
        assert line in text.splitlines()
    count = float(
        next(line.split()[1] for line in text.splitlines() if line.startswith("raftctl_sync_seconds_count"))
    )
    assert count > 0


def test_overview_page_shows_the_leader_and_the_history(cluster):
    leader = cluster.leader()
    page = wait_for(
        lambda: [text for text in [fetch(cluster.hosts[0], "/")[1].decode()] if "<ol>" in text],
        "the history in the page",
    )[0]
    name = leader.request("state")["name"]
    assert f'<h1 class="long">{name} ' in page and f"<b>{name}</b>" in page
    for path in ("/", "/status"):
        assert fetch(leader, path, Host="evil.example")[0] == 421


def test_p8_idle_connections_and_garbage_affect_neither_http_nor_leadership(cluster):
    """Pitfall 11.2."""
    leader = cluster.leader()
    before = leader.request("state")["term"]
    with contextlib.ExitStack() as stack:
        for number in range(CONNECTIONS):
            sock = stack.enter_context(socket.create_connection(("127.0.0.1", leader.web), WAIT_TIMEOUT_S))
            if number % 3 == 0:
                with contextlib.suppress(OSError):
                    sock.sendall((b"GET /lea", bytes(range(256)), b"\x16\x03\x01")[number // 3 % 3])
        assert fetch(leader, "/leader") == (200, b"LEADER\n")
        threads = os.listdir(f"/proc/{leader.node_pid}/task")
        assert len(threads) < 64 + 32 + 40
    after = leader.request("state")
    assert (after["state"], after["term"]) == ("LEADER", before)


def test_graceful_shutdown_returns_503_and_then_closes_the_port(tmp_path):
    script = tmp_path / "slow.sh"
    may_exit = tmp_path / "may_exit"
    script.write_text(f"#!/bin/sh\nwhile [ ! -e {may_exit} ]; do sleep 0.1; done\n")
    script.chmod(0o700)
    with web_cluster(tmp_path, 1, events={"stop": str(script), "follower": str(script)}) as cluster:
        host = cluster.start().leader()
        wait_for(lambda: fetch(host, "/leader")[0] == 200, "200 from the leader")
        host.supervisor.terminate()
        wait_for(lambda: fetch(host, "/leader")[0] == 503, "503 while the stop hooks run")
        assert fetch(host, "/ready") == (503, b"STOPPING\n")
        may_exit.touch()
        assert host.supervisor.wait(WAIT_TIMEOUT_S) == 0
        host.supervisor = None
        with pytest.raises(ConnectionRefusedError):
            fetch(host, "/live")


def test_node_leads_while_its_http_port_is_in_use_and_listens_once_it_is_free(tmp_path):
    with web_cluster(tmp_path, 1) as cluster:
        host = cluster.hosts[0]
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", host.web))
            taken.listen()
            host.start()
            cluster.leader()
            host.wait_for_log(' WARNING "http"')
            lines = [line for line in host.log_text().splitlines() if ' WARNING "http"' in line]
            assert len(lines) == 1 and "address in use" in lines[0]
            assert "not_listening" in host.problem_codes()
        wait_for(lambda: is_up(host), "the HTTP server is listening")
        assert fetch(host, "/leader")[0] == 200


def is_up(host):
    try:
        return fetch(host, "/live")[0] == 200
    except ConnectionRefusedError:
        return False


def test_leader_endpoint_moves_to_a_follower_when_the_leader_dies(tmp_path):
    with web_cluster(tmp_path, 3, **SHORT_ELECTIONS) as cluster:
        leader = cluster.start().leader()
        others = [host for host in cluster.hosts if host is not leader]

        def changes():
            lines = fetch(others[0], "/metrics")[1].decode().splitlines()
            name = "raftctl_leader_changes_total "
            return float(next(line for line in lines if line.startswith(name)).split()[1])

        before = changes()
        assert before >= 1
        leader.kill()
        wait_for(lambda: leader_among(others), "another leader")
        wait_for(lambda: changes() > before, "the leader change is counted")
