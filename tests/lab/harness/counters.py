"""Counters that detect lost writes, each incremented continuously by a process on a lab host.

Every increment is a compare-and-swap on the previous one, so the loss of an acknowledged write is noticed at
the next write. At any time a key must hold either the last acknowledged number or the one in flight.
"""

import subprocess
import threading
import time

from harness.hosts import SOCKET, expect

END_LIMIT_S = 20

# Arguments: socket, key, lowest and highest valid value, latest revision, pause in seconds. Prints the three
# numbers before and after each write, and "failed REASON" after a failed request; any other output describes
# a violation. Exits when stdin is closed.
PROGRAM = """\
import json, os, socket, sys, threading, time
path, key = sys.argv[1:3]
low, high, newest = map(int, sys.argv[3:6])
pause = float(sys.argv[6])
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()

def call(sock, replies, **request):
    sock.sendall(json.dumps(dict(request, key=key, timeoutMs=3000)).encode() + b"\\n")
    reply = json.loads(replies.readline())
    if reply["ok"] or reply["error"]["code"] == "not_found":
        return int(reply.get("value", 0)), reply.get("revision", 0)
    raise ValueError(reply["error"]["code"])

def count(sock, replies):
    global low, high, newest
    value, revision = call(sock, replies, action="get")
    if not low <= value <= high:
        sys.exit(print(f"{key} is {value}, expected {low} to {high}", flush=True))
    while True:
        low, high = value, max(high, value + 1)
        print(low, high, newest, flush=True)
        _, revision = call(sock, replies, action="put", value=str(value + 1), ifRev=revision)
        if revision <= newest:
            sys.exit(print(key, "has revision", revision, "after", newest, flush=True))
        value, newest = value + 1, revision
        low = value
        print(low, high, newest, flush=True)
        time.sleep(pause)

while True:
    try:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(10)
            sock.connect(path)
            count(sock, sock.makefile())
    except (OSError, ValueError) as error:
        print("failed", error, flush=True)
        time.sleep(0.1)
"""


class Counter:
    """One key and the process that increments it."""

    def __init__(self, lab, host, pause_s=0.0):
        self.key = f"of-{host}"
        self.low = 0
        self.high = 0
        self.newest = 0
        self._lab = lab
        self._host = host
        self._pause_s = pause_s
        self.violation = None  # a description, once one is detected
        self.failures = []  # the error code or exception of each failed request
        self.longest_stall_s = 0.0  # between two acknowledged writes
        self._process = self._thread = None
        self._initial = 0

    @property
    def has_replies(self):
        """True if a write has been acknowledged since start()."""
        return self.low > self._initial

    def start(self, path=SOCKET, newest=0):
        """Start or restart counting. Every new revision must be greater than `newest`."""
        self.stop()
        self._initial = self.low
        numbers = (self.low, self.high, max(self.newest, newest), self._pause_s)
        self._process = subprocess.Popen(
            [
                *self._lab.command,
                "run",
                self._host,
                "--",
                "python3",
                "-c",
                PROGRAM,
                path,
                self.key,
                *map(str, numbers),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._thread = threading.Thread(target=self._read, args=(self._process.stdout,), daemon=True)
        self._thread.start()

    def _read(self, lines):
        acknowledged_s = None
        for line in lines:
            fields = line.split()
            if not line.endswith("\n"):
                return  # its host lost power
            if fields[0] == "failed":
                self.failures.append(" ".join(fields[1:]))
                continue
            if not all(map(str.isdigit, fields)):
                self.violation = line
                return
            self.low, self.high, self.newest = map(int, fields)
            if self.low == self.high:
                now_s = time.monotonic()
                self.longest_stall_s = max(self.longest_stall_s, now_s - (acknowledged_s or now_s))
                acknowledged_s = now_s

    def stop(self):
        """Stop the process, if any. A write may still be in flight."""
        if self._process is None:
            return
        self._process.stdin.close()
        self._process.wait(END_LIMIT_S)
        self._thread.join(END_LIMIT_S)
        self._process.stdout.close()
        self._process = None

    def verify(self, value, low=None):
        """Fail unless `value` is valid for the key. `low` overrides the last acknowledged number."""
        low = self.low if low is None else low
        expect(self.violation is None, self.violation)
        expect(low <= value <= self.high, f"{self.key} is {value}, expected {low} to {self.high}")

    def continue_from(self, value):
        """Continue from `value` after an expected loss of writes."""
        self.low = self.high = value
