"""The lab's counters detect lost writes and decreasing revisions."""

from __future__ import annotations

import json
import socketserver
import sys
import threading
from types import SimpleNamespace

import pytest
from support.paths import TOP

sys.path.insert(0, str(TOP / "tests" / "lab"))

from harness.counters import Counter
from harness.hosts import Failed, wait_for

# A stand-in for `lab run HOST -- COMMAND` that runs the command locally.
HERE = ["sh", "-c", 'shift 3; exec "$@"', "lab"]


class Node(socketserver.ThreadingUnixStreamServer):
    """A fake node with one key. `fault(node)` is called after the fifth write."""

    daemon_threads = True

    def __init__(self, path, fault):
        self.value = 0
        self.revision = 0
        self.writes = 0
        self.fault = fault
        super().__init__(path, Requests)

    def reply(self, request):
        if request["action"] == "get":
            return {"ok": True, "value": str(self.value), "revision": self.revision}
        if request["ifRev"] != self.revision:
            return {"ok": False, "error": {"code": "compare_failed"}}
        self.value = int(request["value"])
        self.revision = self.revision + 1
        self.writes = self.writes + 1
        reply = {"ok": True, "revision": self.revision}
        if self.writes == 5:
            self.fault(self)
        return reply


class Requests(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(json.dumps(self.server.reply(json.loads(line))).encode() + b"\n")


def lose_a_write(node):
    node.value = node.value - 1
    node.revision = node.revision - 1


def reset_revision(node):
    node.revision = -9


@pytest.fixture
def counter():
    counter = Counter(SimpleNamespace(command=HERE), "h1")
    yield counter
    counter.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault, message",
    [
        (lambda node: None, None),
        (lose_a_write, "of-h1 is 4, expected 5 to 6"),
        (reset_revision, "of-h1 has revision -8 after 5"),
    ],
)
def test_p3_counter_detects_violations(tmp_path, counter, fault, message):
    with Node(str(tmp_path / "socket"), fault) as node:
        threading.Thread(target=node.serve_forever, daemon=True).start()
        counter.start(str(tmp_path / "socket"))
        if message:
            wait_for(message, lambda: counter.violation)
            with pytest.raises(Failed, match=message):
                counter.verify(counter.low)
        else:
            wait_for("the counter advances", lambda: counter.low > 20)
            counter.stop()
            counter.verify(node.value)
            with pytest.raises(Failed, match="of-h1 is 3, expected "):
                counter.verify(3)
        node.shutdown()
