"""Hosts behind a stand-in for ssh, each with its own network, /etc, /run, /usr/local and /var/lib.

They run real daemons, which a stand-in for systemctl starts. Requires root.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from support.live.namespaces import Network

# A host is down while it has the file `down`. Its file `profile` is the login shell's.
_SSH = """#!/bin/sh
[ "$2" != -G ] || exit 0
echo "$@" >> {top}/ssh.log
while [ "$1" != -- ]; do shift; done
cd {top}/"$2" && [ ! -e down ] || {{ echo "ssh: connect to host $2: No route to host" >&2; exit 255; }}
shift 2
exec 3<&0
$(cat enter) unshare --mount sh -ec 'for each in etc run usr/local var/lib; do mount --bind $each /$each; done
    . ./profile; exec sh -c "$*"' sh "$@" <&3 &
wait $!
"""
_SYSTEMCTL = """#!/bin/sh
is_active() { kill -0 "$(cat /run/main.pid 2> /dev/null)" 2> /dev/null; }
stop() { is_active && kill "$(cat /run/main.pid)"; flock /run/main.lock rm -f /run/main.pid; }
start() {
    is_active && return
    command=$(sed -n 's/^ExecStart=//p' /etc/systemd/system/raftctl.service)
    setsid flock -F /run/main.lock $command < /dev/null >> /run/journal 2>&1 &
    echo $! > /run/main.pid
    until /usr/local/bin/raftctl state > /dev/null 2>&1; do is_active || exit 1; sleep 0.1; done
}
case $1 in
start | stop) $1 ;;
restart) stop; start ;;
is-active) is_active && echo active || { echo inactive; exit 3; } ;;
esac
"""
_LIMIT_S = 200


class SshHosts:
    """`names` are the hosts' addresses. The operator has the directory `site`, and runs `program`."""

    def __init__(self, top: Path, network: Network, program: Path) -> None:
        self.top = top
        self.program = program
        self.names = [network.ip(number) for number in range(network.count)]
        self.site = top / "site"
        self.site.mkdir()
        self.config: dict[str, object] = {}
        self.configure(clusterNodes=self.names[:-1], witness=self.names[-1])
        write(top / "ssh", _SSH.format(top=shlex.quote(str(top))), 0o755)
        for number, name in enumerate(self.names):
            for path in ("etc/systemd/system", "run/systemd/system", "usr/local/bin", "var/lib"):
                (top / name / path).mkdir(parents=True)
            for path in ("passwd", "group", "nsswitch.conf"):
                shutil.copy(f"/etc/{path}", top / name / "etc")
            write(top / name / "enter", " ".join(network.inside(number)))
            write(top / name / "profile", "printf 'Welcome, {friend}\\nno newline'")
            write(top / name / "usr/local/sbin/systemctl", _SYSTEMCTL, 0o755)
            write(top / name / "usr/local/sbin/groupadd", "#!/bin/sh", 0o755)

    def close(self) -> None:
        for path in self.top.glob("*/run/main.pid"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(path.read_text()), signal.SIGTERM)
            subprocess.run(["flock", path.with_suffix(".lock"), "true"], timeout=_LIMIT_S, check=True)

    def configure(self, **keys: object) -> None:
        self.config = {key: value for key, value in {**self.config, **keys}.items() if value is not None}
        write(self.site / "config.json", json.dumps(self.config))

    def etc(self, name: str) -> Path:
        return self.top / name / "etc/raftctl"

    def read_all(self) -> dict[str, dict[str, bytes]]:
        """Return the files in each host's /etc/raftctl, but for the record of the deployment."""
        paths = {name: sorted(self.etc(name).glob("[!.]*")) for name in self.names}
        return {name: {path.name: path.read_bytes() for path in found} for name, found in paths.items()}

    def run(self, name: str, command: str) -> bytes:
        argv = [self.top / "ssh", "--", name, f"PATH=/usr/bin:/bin {command}"]
        return subprocess.check_output(argv, timeout=_LIMIT_S).partition(b"no newline")[2]

    def status(self) -> dict:
        return json.loads(self.run(self.names[0], "/usr/local/bin/raftctl status --json"))

    def start(self, *options: str, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, self.program, "deploy", self.site, *options],
            env={**os.environ, "RAFTCTL_SSH": shlex.quote(str(self.top / "ssh"))},
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def deploy(self, *options: str, status: int = 0) -> str:
        """Run the command, check its exit status, and return both of its streams."""
        process = self.start(*options)
        text, _ = process.communicate(timeout=_LIMIT_S)
        assert process.returncode == status, text
        return text


def write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)
