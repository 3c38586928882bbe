"""HAProxy follows the leader of three nodes by using `/leader` as its health check."""

from __future__ import annotations

import contextlib
import http.client
import http.server
import os
import shutil
import socketserver
import subprocess
import threading
import time

import pytest
from support.live.cluster import Cluster, free_ports, wait_for

HAPROXY = shutil.which("haproxy", path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin")
pytestmark = pytest.mark.skipif(HAPROXY is None, reason="no haproxy on this machine (Debian package haproxy)")

# The backend from raftctl.json(5), with a shorter check interval, a timeout long enough for a busy machine,
# and all servers on localhost.
CONFIG = """\
global
    maxconn 100
defaults
    mode http
    timeout connect 1s
    timeout check 10s
    timeout client 5s
    timeout server 5s
frontend users
    bind 127.0.0.1:{front}
    default_backend reports
backend reports
    option httpchk GET /leader
    default-server check inter 100ms fall 1 rise 1 on-marked-down shutdown-sessions
{servers}
"""
# HAProxy's response while there is no leader.
NO_SERVER = 503
# What the one request in flight gets when its server is marked down: 502 or a truncated response.
SHUT_DOWN = {502, 0}


class Application(socketserver.ThreadingMixIn, http.server.HTTPServer):
    """Responds to every request with its name."""

    daemon_threads = True

    def __init__(self, name):
        body = name.encode()

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *args):
                """Suppress the access log."""

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()


@pytest.fixture
def balanced(tmp_path):
    """Yield the cluster and the port of HAProxy's frontend."""
    cluster = Cluster(tmp_path, 3)
    front, *webs = free_ports(4)
    with contextlib.ExitStack() as stack:
        servers = []
        for host, web in zip(cluster.hosts, webs):
            host.settings["http"] = f"127.0.0.1:{web}"
            host.write_config()
            application = stack.enter_context(Application(str(host.port)))
            stack.callback(application.shutdown)
            servers.append(f"    server h{host.port} 127.0.0.1:{application.server_port} port {web}")
        stack.enter_context(cluster)
        leader = cluster.start().leader()
        config = tmp_path / "haproxy.cfg"
        config.write_text(CONFIG.format(front=front, servers="\n".join(servers)))
        with open(tmp_path / "haproxy.log", "wb") as log:
            haproxy = stack.enter_context(
                subprocess.Popen(
                    [HAPROXY, "-db", "-f", str(config)], stdout=log, stderr=log, stdin=subprocess.DEVNULL
                )
            )
        stack.callback(haproxy.kill)
        wait_for(
            lambda: all(
                f"/h{host.port} is DOWN" in (tmp_path / "haproxy.log").read_text()
                for host in cluster.hosts
                if host is not leader
            ),
            "HAProxy has marked the followers down",
        )
        yield cluster, front


def fetch(front):
    """Send one request through HAProxy; return (status, body), or (0, error) if there is no response."""
    connection = http.client.HTTPConnection("127.0.0.1", front, timeout=10)
    try:
        with contextlib.closing(connection):
            connection.request("GET", "/")
            reply = connection.getresponse()
            return reply.status, reply.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return 0, repr(error)


def test_p2_load_balancer_follows_the_leader_after_a_crash(balanced):
    cluster, front = balanced
    first = cluster.leader()
    for _ in range(20):
        assert fetch(front) == (200, str(first.port))
    first.kill_node()
    responses = []

    def another_host_responds():
        responses.append(fetch(front))
        return responses[-1][0] == 200 and responses[-1][1] != str(first.port)

    wait_for(another_host_responds, "requests are answered by another host")
    second = cluster.leader()
    # The old host serves until its check fails, then none does, then the new one. They never alternate.
    statuses = [status for status, _ in responses]
    assert set(statuses) <= {200, NO_SERVER} | SHUT_DOWN, responses
    assert sum(status in SHUT_DOWN for status in statuses) <= 1, responses
    servers = [body for status, body in responses if status == 200]
    expected = [str(first.port), str(second.port)]
    assert sorted(set(servers), key=servers.index) in (expected, expected[1:])
    assert servers == sorted(servers, key=expected.index)
    end = time.monotonic() + 1
    while time.monotonic() < end:
        assert fetch(front) == (200, str(second.port))
