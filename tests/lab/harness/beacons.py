"""What the programs that measure failover times share.

A *beacon* is the unit beacon@KIND, which reports to `failovers.HeartbeatListener` as HOST/KIND.
beacon@vip runs all the time, but reports only while its host has the address.
"""

import random
import time

from harness import failovers

# A node that has just started refuses to vote for one election timeout.
STARTUP_S = 3
# The longest heartbeat or monitor interval of the programs that are compared.
_PERIOD_S = 1

_BEACON = """\
import os, socket, sys, time
kind, run, out = sys.argv[1], "", socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

def report(event):
    line = f"{{time.time_ns()}} {{socket.gethostname()}}/{{kind}} {{run}} {{event}}"
    out.sendto(line.encode(), ("10.77.0.100", {port}))

while True:
    try:
        if kind == "vip":
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
                probe.bind(("{vip}", 0))
        run = run or os.urandom(8).hex()
        report("beat")
    except OSError:
        run = ""
    time.sleep(0.01)
"""
_UNIT = """\
[Service]
ExecStart=/usr/bin/python3 -S /etc/raftctl/beacon.py %i
[Install]
WantedBy=multi-user.target
"""
_START = "mv /etc/raftctl/beacon@.service /etc/systemd/system/ && systemctl enable --now beacon@vip"


def install(lab, host, vip):
    """Install the beacons on a host, and start beacon@vip."""
    beacon = _BEACON.format(port=failovers.PORT, vip=vip)
    lab.write(host, {"beacon.py": (beacon, 0o644), "beacon@.service": (_UNIT, 0o644)})
    lab.run(host, _START, quiet=True)


def host_of(beacon):
    return beacon.partition("/")[0]


def wait_for_random_phase():
    """Keep the next fault from having a fixed distance to the last heartbeat."""
    time.sleep(random.uniform(0, _PERIOD_S))
