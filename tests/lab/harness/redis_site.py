"""Two servers and a witness with Debian's Redis, whose last save takes SAVE_S, for `saves`."""

import contextlib
import glob
import json
import os
import shlex
import threading
import time
from pathlib import Path

from harness import mixed_versions, repository
from harness.hosts import HOSTS, expect, in_parallel, load_lab, wait_for

*SERVERS, WITNESS = HOSTS
REDIS = "redis-server.service"
VIP = "10.77.0.50"
SAVE_S = 8
LIMIT_S = 120
# Redis sleeps for a second after each key that it saves. Its other settings are Debian's.
_SLOW_SAVE = "echo 'rdb-key-save-delay 1000000' >> /etc/redis/redis.conf"
_READ_DUMP = """\
test -e /var/lib/redis/dump.rdb || exit 0
unshare -n redis-server --port 0 --unixsocket /run/dump.sock --dir /var/lib/redis --save '' >&2 &
until [ "$(redis-cli -s /run/dump.sock ping)" = PONG ]; do sleep 0.1; done
redis-cli -s /run/dump.sock smembers writes && redis-cli -s /run/dump.sock shutdown nosave"""
_SAMPLE_S = 0.02
_cgroups = load_lab().cgroups


def is_running(host):
    """Return whether Redis has a process on `host` that is not frozen. Asks only this machine's kernel."""
    for group in _cgroups(host):
        for path in glob.glob(f"{group}/host/*/system.slice/{REDIS}/"):
            for each in (Path(path), Path(path, "raftctl-frozen")):
                with contextlib.suppress(OSError):
                    has_processes = (each / "cgroup.procs").read_text()
                    if has_processes and "frozen 0" in (each / "cgroup.events").read_text():
                        return True
    return False


def running():
    """Return the servers on which Redis runs."""
    return [host for host in SERVERS if is_running(host)]


@contextlib.contextmanager
def never_two_copies():
    """Fail if Redis runs on both servers at any time during the block."""
    is_over = threading.Event()
    overlaps = []

    def watch():
        while not is_over.wait(_SAMPLE_S):
            # The third reading excludes a handover between the first two.
            if running() == SERVERS and is_running(SERVERS[0]):
                overlaps.append(time.monotonic())

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        is_over.set()
        watcher.join()
    expect(not overlaps, f"Redis ran on both servers for {overlaps and overlaps[-1] - overlaps[0]} s")


class RedisSite:
    """Fresh hosts with this checkout, the secret, and a stopped and disabled Redis. See `install`.

    `leader` and `standby` are as of `settle`. `archive` is from `repository.download`, or None if the hosts
    already have Redis.
    """

    def __init__(self, lab, archive):
        self.lab = lab
        self.leader = self.standby = ""
        self._acknowledged = {host: set() for host in SERVERS}

        def prepare(host):
            lab.install_program(host)
            if host in SERVERS:
                if archive:
                    repository.add(lab, host, archive)
                    repository.install(lab, host, "redis-server")
                self.run(host, f"systemctl disable --now {REDIS} && {_SLOW_SAVE}")
                self.run(host, "rm -f /var/lib/redis/dump.rdb && sync")

        in_parallel(prepare, HOSTS)

    def run(self, host, line, status=0, quiet=False):
        return self.lab.run(host, line, status=status, quiet=quiet, limit_s=2 * LIMIT_S).strip()

    def on(self, hosts, line, status=0):
        """Run a shell command on all `hosts` at once, and return their outputs."""
        return in_parallel(lambda host: self.run(host, line, status), hosts)

    def write_units(self, units):
        """Give both servers `units`, which maps paths in /etc/systemd/system to their text."""
        writes = [
            f"printf %s {shlex.quote(text)} | install -D -m 644 /dev/stdin /etc/systemd/system/{name}"
            for name, text in units.items()
        ]
        self.on(SERVERS, " && ".join([*writes, "systemctl daemon-reload", "sync"]))

    def configure(self, hosts=HOSTS, **keys):
        """Write the file, with a VIP and Redis unless `keys` replaces them. None omits one."""
        config = {"clusterNodes": SERVERS, "witness": WITNESS, "vip": VIP, "services": [REDIS], **keys}
        config = {key: value for key, value in config.items() if value is not None}
        config = {key: value for key, value in config.items() if value is not None}
        in_parallel(lambda host: self.lab.write(host, {"config.json": (json.dumps(config), 0o644)}), hosts)

    def install(self, old=(), options="", **keys):
        """Install raftctl as in `configure`, with the previous release on the hosts in `old`, and settle."""
        for host in old:
            self.use_release(host, mixed_versions.OLD)
        self.configure(**keys)
        self.on(HOSTS, f"raftctl svcinstall --now {options} && sync")
        self.settle()

    def use_release(self, host, name):
        """Replace the program with `mixed_versions.OLD` or `NEW`. An installed host needs `svcrestart`."""
        mixed_versions.pack_versions(self.lab.directory)
        self.lab("push", os.path.join(self.lab.directory, name), f"{host}:/opt/")
        self.run(host, f"python3 /opt/{name} pack --compile -o /usr/local/bin/raftctl && sync")

    def status(self, host=WITNESS):
        return json.loads(self.run(host, "raftctl status --json", None, quiet=True) or "{}")

    def problems(self, host=WITNESS):
        return {problem["code"] for problem in self.status(host).get("problems", ())}

    def settle(self, allowed=()):
        """Wait until the resources run, without a problem whose code is not in `allowed`."""

        def active():
            reply = self.status()
            codes = {problem["code"] for problem in reply.get("problems", ())}
            is_well = reply and codes <= {"versions_differ", "leader_flapping", *allowed}
            rows = [row for row in reply["members"] if row["report"]] if is_well else ()
            return [row["name"] for row in rows if row["report"]["resources"]["state"] == "running"]

        (self.leader,) = wait_for("the resources run without a problem", active, LIMIT_S)
        (self.standby,) = set(SERVERS) - {self.leader}

    def write(self, host, count=200):
        """Make `count` acknowledged writes to the Redis on `host`, which then needs SAVE_S to save."""
        first = len(self._acknowledged[host])
        values = range(first, first + count)
        padding = " ".join(f"pad{number} 1" for number in range(SAVE_S - 1))
        line = f"redis-cli mset {padding} && redis-cli sadd writes {' '.join(map(str, values))}"
        replies = self.run(host, line, quiet=True)
        expect(replies.split() == ["OK", str(count)], f"Redis on {host} has refused the writes: {replies}")
        self._acknowledged[host].update(values)

    def expect_saved(self, host):
        """Wait until Redis has ended on `host` or serves there, and expect all that it has acknowledged."""

        def read():
            state = self.run(host, f"systemctl is-active {REDIS}", None, quiet=True)
            if state in ("inactive", "failed"):
                return [self.run(host, _READ_DUMP, quiet=True)]
            ping = "timeout 1 redis-cli ping"
            is_serving = state == "active" and self.run(host, ping, None, quiet=True) == "PONG"
            return is_serving and [self.run(host, "redis-cli smembers writes", quiet=True)]

        (output,) = wait_for(f"Redis ends or serves on {host}", read, LIMIT_S)
        written = self._acknowledged[host]
        lost = written - set(map(int, output.split()))
        expect(written, f"nothing was written on {host}")
        expect(not lost, f"{host} has lost {len(lost)} of {len(written)} acknowledged writes")
