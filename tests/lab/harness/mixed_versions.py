"""Upgrades an older cluster to this checkout one host at a time, and rolls it back, for `packages`.

Each version is in the minority once. At both points the cluster fails over in both directions, and the
commands run on both versions. No acknowledged write may be lost, and the service may never run twice.
"""

import json
import math
import os
import shutil
import subprocess
import sys

from harness.counters import Counter
from harness.hosts import (
    ETC,
    HOSTS,
    RAFTCTL,
    SECRET,
    TOP,
    CannotRun,
    Failed,
    addresses,
    expect,
    in_parallel,
    wait_for,
)

# The release from which a rolling upgrade is supported.
PREVIOUS = "2.0.0"
_COMMITS = {
    PREVIOUS: "fa7c3efe129335fe6c85132be8b306388e28c9db",
    "1.6.19": "662d628803970fbae8ac146d47410327a55ccc4d",
}
OLD = f"{PREVIOUS}.pyz"
NEW = "checkout.pyz"
# The last release to accept the setups that are now refused. Sites that began with it may still have them.
LENIENT = "1.6.19.pyz"
FAILOVER_LIMIT_S = 60
PACKAGE_LIMIT_S = 240
WRITE_PAUSE_S = 0.1
# The wall clock times at which the service started and stopped, alternately.
RUNS = "/run/app.times"
APP = f"""\
[Service]
ExecStartPre=/bin/sh -c 'date +%%s.%%N >> {RUNS}'
ExecStart=/bin/sleep infinity
ExecStopPost=/bin/sh -c 'date +%%s.%%N >> {RUNS}'
"""


def pack_versions(directory, *others):
    """Create OLD, NEW and `others`, such as LENIENT, in `directory`, unless they exist.

    The source of a release stays in a subdirectory named after its version.
    """
    for name in OLD, NEW, *others:
        if not os.path.exists(os.path.join(directory, name)):
            source = TOP if name == NEW else _check_out(directory, name.removesuffix(".pyz"))
            pack = [sys.executable, os.path.join(source, "raftctl.py"), "pack", "--compile", "-o", name]
            subprocess.run(pack, cwd=directory, check=True)


def pack_previous(directory):
    """Return the path of OLD. Unlike `pack_versions`, this compiles nothing."""
    path = os.path.join(directory, OLD)
    if not os.path.exists(path):
        source = os.path.join(_check_out(directory, PREVIOUS), "raftctl.py")
        subprocess.run([sys.executable, source, "pack", "-o", path], check=True)
    return path


def pack_for_hosts(lab):
    """Create OLD and NEW with the hosts' bytecode, which each command would otherwise compile."""
    shutil.copy(os.path.join(lab.directory, "raftctl.pyz"), os.path.join(lab.directory, NEW))
    path = pack_previous(lab.directory)
    lab("push", path, f"{HOSTS[0]}:/opt/")
    lab.run(HOSTS[0], f"python3 /opt/{OLD} pack --compile -o /opt/compiled", quiet=True)
    lab("pull", f"{HOSTS[0]}:/opt/compiled", path)


def _check_out(directory, version):
    if shutil.which("git") is None:
        raise CannotRun(f"install git, which is needed to check out release {version}")
    archive = subprocess.run(
        ["git", "-C", TOP, "archive", _COMMITS[version]], capture_output=True, check=False
    )
    if archive.returncode:
        raise CannotRun(f"release {version} needs a full git clone: {archive.stderr.decode().strip()}")
    source = os.path.join(directory, version)
    os.mkdir(source)
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    return source


def install_file(lab, host, release):
    """Make a file of `pack_versions` the command `raftctl`. A running service still needs `svcrestart`."""
    lab("push", os.path.join(lab.directory, release), f"{host}:/opt/")
    lab.run(host, f"python3 /opt/{release} pack --compile -o /usr/local/bin/raftctl", quiet=True)


def install_package(lab, host, release=NEW):
    """Install a file of `pack_versions` as the Debian package, which restarts a running service."""
    lab("push", os.path.join(lab.directory, release), f"{host}:/opt/")
    line = f"python3 /opt/{release} pack --deb -o /root/r.deb && dpkg -i /root/r.deb"
    lab.run(host, line, limit_s=PACKAGE_LIMIT_S)


class MixedCluster:
    """Three hosts with a VIP, a service and a writer each."""

    def __init__(self, lab):
        self.lab = lab
        self.subnet = addresses(lab)[0].split("//")[1].rsplit(".", 1)[0]
        self.vips = [f"{self.subnet}.50"]
        self.counters = [Counter(lab, host, WRITE_PAUSE_S) for host in HOSTS]

    def _config(self):
        keys = {"clusterNodes": HOSTS, "vip": self.vips, "services": ["app.service"]}
        return {"config.json": (json.dumps(keys), 0o644)}

    def install(self, host):
        """Install and start the old version."""
        lab = self.lab
        lab("push", *(os.path.join(lab.directory, name) for name in (OLD, NEW)), f"{host}:/opt/")
        lab.write(host, {**self._config(), "secret": SECRET, "app.service": (APP, 0o644)})
        lab.run(host, f"touch {RUNS} && mv {ETC}app.service /etc/systemd/system/ && systemctl daemon-reload")
        lab.run(host, f"cp /opt/{OLD} /opt/raftctl.pyz && {RAFTCTL} svcinstall --now")

    def status(self, host):
        return json.loads(self.lab.run(host, f"{RAFTCTL} status --json", status=None, quiet=True))

    def resources(self, host):
        """Return whether the service, and then each VIP, is on the host."""
        words = self.lab.run(host, "systemctl is-active app; ip -o address", quiet=True).split()
        present = {word.partition("/")[0] for word in words}
        return [name in present for name in ("active", *self.vips)]

    def wait_for_resources(self, candidates):
        """Wait until one of `candidates` has all the resources, and check that no other host has any."""
        owner = wait_for(
            f"the resources run on one of {candidates}",
            lambda: next((host for host in candidates if all(self.resources(host))), None),
            FAILOVER_LIMIT_S,
        )
        for host in set(HOSTS) - {owner}:
            expect(not any(self.resources(host)), f"both {owner} and {host} have resources")
        return owner

    def is_healthy(self, host):
        return {problem["code"] for problem in self.status(host)["problems"]} <= {"versions_differ"}

    def settle(self):
        """Wait until the cluster is healthy and every host has written again. Return the leader."""
        before = {counter: counter.low for counter in self.counters}
        wait_for(
            "a write from every host",
            lambda: all(counter.violation or counter.low > low for counter, low in before.items()),
        )
        for counter in self.counters:
            expect(counter.violation is None, counter.violation)
        wait_for("no problems", lambda: all(in_parallel(self.is_healthy, HOSTS)), FAILOVER_LIMIT_S)
        return self.wait_for_resources(HOSTS)

    def replace(self, host, version):
        """Upgrade or roll back a host as raftctl-operations(7) describes."""
        print(f"==> {host} changes to {version}", flush=True)
        self.lab.run(host, f"cp /opt/{version} /opt/raftctl.new && mv /opt/raftctl.new /opt/raftctl.pyz")
        before = self.status(host)["state"]["incarnation"]
        self.lab.run(host, f"{RAFTCTL} svcrestart && {RAFTCTL} apply")
        expect(self.status(host)["state"]["incarnation"] > before, f"{host} did not restart")
        self.settle()

    def fail_over(self, leader, successor):
        """Cut off the leader. The third host is drained, so that it votes but cannot take over."""
        print(f"==> failover from {leader} to {successor}", flush=True)
        self.lab.switch("cut", leader)
        self.wait_for_resources([successor])
        self.lab.switch("heal")
        expect(self.settle() == successor, f"the resources did not stay on {successor}")

    def check_apply(self, leader):
        """Add a VIP without an election."""
        term = self.status(leader)["state"]["term"]
        self.vips.append(f"{self.subnet}.{50 + len(self.vips)}")
        in_parallel(lambda host: self.lab.write(host, self._config()), HOSTS)
        in_parallel(lambda host: self.lab.run(host, f"{RAFTCTL} apply"), HOSTS)
        self.settle()
        expect(self.status(leader)["state"]["term"] == term, "apply caused an election")

    def check_once(self, leader):
        job = f"job-{self.status(leader)['state']['term']}"
        line = f"{RAFTCTL} once {job} --per week -- hostname"
        ran = "".join(in_parallel(lambda host: self.lab.run(host, line), HOSTS)).split()
        expect(ran == [leader], f"the job ran on {ran}")

    def check_lock(self, holder, rival):
        lab = self.lab
        hold = "touch /run/held; while test -e /run/held; do sleep 0.1; done"
        lab.run(holder, f"systemd-run -q {RAFTCTL} lock shared -- sh -c '{hold}'")
        wait_for("the lock is held", lambda: lab.run(holder, "ls /run/held", status=None, quiet=True))
        lab.run(rival, f"{RAFTCTL} lock -n -E 42 shared -- true", status=42)
        lab.run(holder, "rm /run/held")
        lab.run(rival, f"{RAFTCTL} lock -w 10 shared -- true")

    def exercise(self):
        """Fail over and run the commands, while the first host's version differs from that of the others."""
        first, second, third = HOSTS
        self.lab.run(first, f"{RAFTCTL} transfer {first} && {RAFTCTL} drain {third}")
        self.wait_for_resources([first])
        for former, leader in ((first, second), (second, first)):
            self.fail_over(former, leader)
            self.lab.run(former, f"{RAFTCTL} status")
            self.check_apply(leader)
            self.check_once(leader)
            self.check_lock(former, leader)
        self.lab.run(second, f"{RAFTCTL} undrain {third}")

    def verify(self):
        """Check the counters, which must have stopped, and that the runs of the service did not overlap."""
        runs = []
        for host, counter in zip(HOSTS, self.counters):
            counter.verify(int(self.lab.run(host, f"{RAFTCTL} get {counter.key}")))
            times = [float(line) for line in self.lab.run(host, f"cat {RUNS}", quiet=True).split()]
            runs += [(start, stop, host) for start, stop in zip(times[::2], [*times[1::2], math.inf])]
        runs.sort()
        for former, later in zip(runs, runs[1:]):
            expect(former[1] < later[0], f"the service ran twice: {former}, {later}")


def upgrade_and_roll_back(lab):
    """Run the test on fresh hosts. Raises Failed or CannotRun."""
    pack_for_hosts(lab)
    cluster = MixedCluster(lab)
    in_parallel(cluster.install, HOSTS)
    try:
        for counter in cluster.counters:
            counter.start()
        cluster.settle()
        for version in (NEW, OLD):
            cluster.replace(HOSTS[0], version)
            cluster.exercise()
            for host in HOSTS[1:]:
                cluster.replace(host, version)
    except Failed:
        for host in HOSTS:
            lab.run(host, f"{RAFTCTL} status; journalctl -u raftctl -n 20 --no-pager", status=None)
        raise
    finally:
        for counter in cluster.counters:
            counter.stop()
    cluster.verify()
