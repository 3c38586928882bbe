"""A network power switch for fencing lab hosts: the fence script `off.sh` and the server that it calls."""

import subprocess
import threading

from harness.hosts import expect

PORT = 9998
# The script calls a server on the operator's machine, which forwards the request to PowerSwitch.
FENCE = f"""\
#!/bin/sh
[ "$(echo $RAFTCTL_MEMBER | nc -N -w 25 op {PORT})" = off ]
"""
SERVER = f"""
import socketserver, sys
class Switch(socketserver.StreamRequestHandler):
    def handle(self):
        print(self.rfile.readline().decode().strip(), flush=True)
        self.wfile.write(sys.stdin.readline().encode())
print("ready", flush=True)
socketserver.TCPServer(("", {PORT}), Switch).serve_forever()
"""


def find(lab, name):
    """Look up a host by name or IP address. Return its name and whether it is powered on."""
    rows = [line.split() for line in lab("status").stdout.splitlines()]
    return next((row[0], row[2] != "off") for row in rows if name in row[:2])


class PowerSwitch:
    """Serves fence requests by calling `kill(host)` if the host is on. Use as a context manager."""

    def __init__(self, lab, kill):
        self._lab = lab
        self._kill = kill
        self._thread = threading.Thread(target=self._serve, daemon=True)

    def __enter__(self):
        self._process = subprocess.Popen(
            [*self._lab.command, "run", "op", "--", "python3", "-c", SERVER],
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        expect(self._process.stdout.readline() == "ready\n", "the power switch did not start")
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()
        self._thread.join(10)

    def _serve(self):
        for member in self._process.stdout:
            host, is_on = find(self._lab, member.split("//")[1].split(":")[0])
            if is_on:
                self._kill(host)
            self._process.stdin.write("off\n")
            self._process.stdin.flush()
