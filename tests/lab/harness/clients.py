"""Clients of real nodes, whose history is checked for linearizability by the simulator's checker.

Each client is a process that sends one request at a time to the command socket. It logs every request and
reply with the wall clock, which all lab hosts share. The log survives if the client is killed.
"""

import json
import subprocess
import sys
import threading

from simulation.clients import DONE, REFUSED, UNKNOWN, Operation
from simulation.history import find_violation  # noqa: F401  (used by tests/lab/power)
from simulation.linearizability import FOREVER

# Arguments: socket, name, keys. Prints a JSON line before each request and another after its reply.
PROGRAM = """\
import json, random, socket, sys, time
path, name, keys = sys.argv[1], sys.argv[2], sys.argv[3].split(",")
rng, seen, number = random.Random(name), dict.fromkeys(keys, 0), 0
def log(**fields):
    print(json.dumps(dict(fields, at=time.time_ns())), flush=True)
with socket.socket(socket.AF_UNIX) as sock:
    sock.connect(path)
    replies = sock.makefile()
    while True:
        number += 1
        kind, key = rng.choice(("put", "put", "cas", "del", "get", "get", "get")), rng.choice(keys)
        request = {"action": "put" if kind == "cas" else kind, "key": key, "timeoutMs": 3000}
        if kind in ("put", "cas"):
            request["value"] = "%s-%d" % (name, number)
        if kind == "cas":
            request.update({"ifRev": seen[key]} if seen[key] else {"ifAbsent": True})
        log(kind=kind, key=key, value=request.get("value"), expected=seen[key])
        sock.sendall(json.dumps(request).encode() + b"\\n")
        reply = json.loads(replies.readline())
        log(reply=reply)
        error = reply.get("error") or {}
        seen[key] = reply.get("revision", error.get("revision", 0)) if kind != "del" else 0
        time.sleep(rng.random() * 0.02)
"""
# These errors reveal the state of the key. Any other, except unknown_outcome, means that nothing happened.
_CONCLUSIVE_ERRORS = ("not_found", "compare_failed")


class Client:
    """A client process. `prefix` is the argv prefix that runs it on another host."""

    def __init__(self, prefix, socket, name, keys):
        python = "python3" if prefix else sys.executable
        self._process = subprocess.Popen(
            [*prefix, python, "-I", "-S", "-c", PROGRAM, socket, name, ",".join(keys)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._lines = []
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self):
        for line in self._process.stdout:
            self._lines.append(line)

    @property
    def has_replies(self):
        return len(self._lines) > 1

    def count_replies(self):
        return len(self._lines) // 2

    def stop(self):
        """Kill the client and return its operations."""
        self._process.kill()
        self._process.wait()
        self._thread.join(10)
        self._process.stdout.close()
        return operations(self._lines)


def operations(lines):
    """Parse a client's log. The last line may be truncated, and the last request may have no reply."""
    found = []
    request = None
    for line in lines:
        if not line.endswith("\n"):
            break
        record = json.loads(line)
        if "reply" in record:
            found.append(operation(request, record["reply"], record["at"]))
            request = None
        else:
            request = record
    if request is not None:
        found.append(operation(request, None, FOREVER))
    return found


def operation(request, reply, end):
    """Build an Operation from a logged request and its reply, which is None if it never arrived."""
    kind = "delete" if request["kind"] == "del" else request["kind"]
    error = (reply or {}).get("error") or {}
    code = error.get("code")
    outcome = DONE if reply and (code is None or code in _CONCLUSIVE_ERRORS) else REFUSED
    if kind != "get" and (reply is None or code == "unknown_outcome"):
        outcome = UNKNOWN
    value = (reply or {}).get("value")
    return Operation(
        kind,
        request["key"].encode(),
        request["at"],
        end,
        outcome,
        (reply or {}).get("revision", error.get("revision", 0)),
        request["value"].encode() if request.get("value") is not None else None,
        value.encode() if value is not None else None,
        request["expected"] if kind == "cas" else None,
        code if outcome == DONE else None,
    )
