"""A sample application for lab hosts. It sends heartbeats to `failovers.HeartbeatListener`.

Depending on the seed, it is managed by hooks, by the `services` key, or by `raftctl lead`.
"""

import random

from harness.failovers import PORT
from harness.hosts import ETC, RAFTCTL, install

# Exits one second after SIGTERM, or not at all while /run/hangs exists.
PROGRAM = f"""\
import os, signal, socket, time
out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
host, run = socket.gethostname(), os.urandom(8).hex()
signaled = []
signal.signal(signal.SIGTERM, lambda *_: signaled.append(time.monotonic()))

def report(event):
    try:
        out.sendto(f"{{time.time_ns()}} {{host}} {{run}} {{event}}".encode(), ("10.77.0.100", {PORT}))
    except OSError:
        pass

while not signaled or time.monotonic() < signaled[0] + 1 or os.path.exists("/run/hangs"):
    report("beat")
    time.sleep(0.005)
report("end")
"""
HOOK = """\
#!/bin/sh
case $RAFTCTL_EVENT in
leader) systemctl start reports ;;
follower) [ ! -e /run/refuses ] && systemctl stop reports ;;
esac
"""
UNITS = {
    "hooks": "[Service]\nExecStart=/usr/bin/python3 /etc/raftctl/application.py\n",
    "lead": f"""\
[Unit]
StartLimitIntervalSec=0
[Service]
ExecStart=/usr/bin/{RAFTCTL} lead --restart -- /usr/bin/python3 /etc/raftctl/application.py
Restart=always
RestartSec=500ms
[Install]
WantedBy=multi-user.target
""",
}
UNITS["services"] = UNITS["hooks"]
# The configuration for each way of managing the application.
EVENTS = {
    "hooks": {"leader": "role.sh", "follower": {"run": "role.sh", "timeout": "2.5 s"}},
    "lead": {},
    "services": {},
}
SETTINGS = {"hooks": {}, "lead": {}, "services": {"services": "reports"}}


def arguments(parser):
    parser.add_argument(
        "--by",
        choices=sorted(EVENTS),
        help="what starts and stops the application (default: chosen by the seed)",
    )


def choose_manager(options):
    by = options.by or random.Random(options.seed).choice(sorted(EVENTS))
    print(f"the application is managed by {by}", flush=True)
    return by


def install_with(lab, host, by, files):
    """Install raftctl and the application. `files` maps names in /etc/raftctl to (text, mode)."""
    install(
        lab,
        host,
        {
            "role.sh": (HOOK, 0o755),
            "application.py": (PROGRAM, 0o644),
            "reports.service": (UNITS[by], 0o644),
            **files,
        },
        before=f"ln -sf {ETC}reports.service /etc/systemd/system/",
        after="systemctl enable --now reports; sync" if by == "lead" else "sync",
    )
