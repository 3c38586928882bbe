"""The public Python client: its imports, errors and watches."""

from __future__ import annotations

import json
import pickle
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.fakes.daemon import FakeDaemon
from support.fakes.peer_sockets import DEADLINE_S
from support.paths import TOP

from raftctl import client
from raftctl.client import Daemon
from raftctl.util.errors import OutcomeUnknown, RaftctlError


@pytest.mark.slow
def test_client_avoids_slow_imports():
    code = "import sys, raftctl.client; print(*sorted(sys.modules))"
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", f"import sys; sys.path.insert(0, {str(TOP)!r}); {code}"],
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    loaded = set(done.stdout.split())
    heavy = {
        "argparse",
        "hmac",
        "hashlib",
        "logging",
        "threading",
        "subprocess",
        "ssl",
        "socketserver",
        "random",
    }
    assert loaded & heavy == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("no_leader", client.Unavailable),
        ("stopping", client.Unavailable),
        ("bad_request", client.NothingChanged),
        ("unknown_outcome", OutcomeUnknown),
    ],
)
def test_public_client_tells_what_became_of_a_failed_write(tmp_path, code, expected):
    with FakeDaemon(put={"code": code}) as daemon, client.connect(daemon.config(tmp_path)) as cluster:
        with pytest.raises(expected) as caught:
            cluster.put("k", "v")
        assert type(caught.value) is expected and len(daemon.requests) == 1


@pytest.mark.slow
@pytest.mark.parametrize("code", ["no_leader", "bad_request", "compare_failed", "unknown_outcome"])
def test_errors_of_the_public_client_survive_pickling(tmp_path, code):
    """A process pool hangs if it cannot unpickle a worker's exception."""
    with (
        FakeDaemon(put={"code": code, "reason": "why", "revision": 7}) as daemon,
        client.connect(daemon.config(tmp_path)) as cluster,
        pytest.raises(RaftctlError) as caught,
    ):
        cluster.put("k", "v")
    error = caught.value
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


def test_watch_discards_a_reply_that_ends_between_two_pages():
    def reply(version, *, more):
        page = {"entries": [{"key": "k", "value": "v", "revision": version}], "more": more}
        head = {"ok": True, "stream": "entries", "version": str(version), "agesMs": {}, "unchangedMs": 0}
        return f"{json.dumps(head)}\n{json.dumps(page)}\n".encode()

    def serve():
        for replies in ([reply(1, more=False), reply(2, more=True)], [reply(3, more=False)]):
            with server.accept()[0] as sock:
                for data in replies:
                    sock.recv(65536)
                    sock.sendall(data)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        server.settimeout(DEADLINE_S)
        pool.submit(serve)
        with client.Client(Daemon((("tcp", *server.getsockname()),), ""), DEADLINE_S) as cluster:
            states = cluster.watch("k")
            assert [next(states), next(states)] == [[("k", b"v", 1)], [("k", b"v", 3)]]
