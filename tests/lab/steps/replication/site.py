"""A site with a replicated database, its clients and its checks, for `replication`.

The data is a set of integers. Clients add to it through the VIP all the time, and note what was acknowledged.
Whatever depends on the database is in a subclass of `Database`.
"""

import concurrent.futures
import contextlib
import ctypes
import functools
import glob
import itertools
import json
import math
import os
import re
import shlex
import shutil
import socket
import subprocess
import threading
import time
from pathlib import Path

from harness import repository
from harness.hosts import (
    BOOT_LIMIT_S,
    HOSTS,
    SECRET,
    SOCKET,
    Failed,
    expect,
    in_parallel,
    load_lab,
    wait_for,
)

VIP = "10.77.0.50"
PASSWORD = "lab-Passw0rd"
MAX_LAG_S = 10
# What a failover may lose, by the manual.
LOSS_BOUND_S = MAX_LAG_S + 4
LIMIT_S = 90
# Problems that only recall the faults which a step has caused.
_HISTORY = {"leader_flapping", "unit_killed", "versions_differ"}
_BLOCK = """
table bridge replication {{
    set blocked {{ type ifname; }}
    chain forward {{
        type filter hook forward priority 0;
        iifname "port-op" accept
        oifname "port-op" accept
        oifname @blocked tcp sport {port} drop
    }}
}}
"""
_lab = load_lab()


class Database:
    """What the lab must know about a database. Commands are shell lines, which root runs on a server."""

    recipe = ""  # its name for `raftctl recipe`, which writes it to /root/RECIPE
    agent = ""  # the value of "replication"
    packages = ()
    program = ""  # a command that exists only if the packages are installed
    unit = ""  # the systemd unit of the database's processes
    port = 0
    copies = ""  # a glob pattern for the paths that `save` prints
    unsynced_s = 0.0  # a crash may take this much of the latest writes from the primary's own disk
    cascades = False  # a replica can catch up with a former primary that has restarted read-only
    can_wait = False  # commits wait for replicas, unless "synchronous" is 0

    start = ""  # starts the database as the package's installation does
    seed = ""  # before the recipe, on a host that is to hold data: creates the set, with the value 0
    set_up = ""  # the manual's commands after `raftctl recipe`, with PASSWORD; also lets `connect` in
    erase = ""  # with the unit stopped: leaves the files of a database without data
    damage = ""  # with the unit stopped: leaves files with which the database does not start
    promote_by_hand = ""
    deny_room = ""  # leaves no room for a copy, but enough for raftctl and the database
    restore_room = ""  # reverses that, and fails if a `save` has left files behind
    log = ""  # prints the end of the database's own log
    steps = ()  # further steps, like those in common_steps.py

    def add(self, value):
        """Return a command that adds `value` to the local database, and fails unless that is acknowledged."""
        raise NotImplementedError

    def fill(self, megabytes):
        """Return a command that adds other data of that size to the local primary."""
        raise NotImplementedError

    def read_copy(self, path):
        """Return a command that prints the values in a saved copy, separated by white space."""
        raise NotImplementedError

    def connect(self, connection):
        """Log in on a connected socket, and return a session. The caller closes the socket.

        A session has `add(value)`, `values()`, which returns a set, and `is_primary()`. All four raise
        OSError unless the database confirms the request.
        """
        raise NotImplementedError


def installs(step):
    """Mark a step that installs a site of its own, and may leave it in any state."""
    step.installs = True
    return step


@functools.cache
def _operator_thread():
    def enter():
        with open(f"/run/netns/{_lab.OPERATOR_SPACE}", "rb") as space:
            expect(ctypes.CDLL(None).setns(space.fileno(), 0) == 0, "cannot enter the operator's network")

    return concurrent.futures.ThreadPoolExecutor(1, initializer=enter)


@contextlib.contextmanager
def session(database, address, timeout_s=5.0, connect_s=None):
    """Connect to a database from the operator's machine. Raises OSError."""
    with _operator_thread().submit(socket.socket).result() as connection:
        connection.settimeout(connect_s or timeout_s)
        connection.connect((address, database.port))
        connection.settimeout(timeout_s)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield database.connect(connection)


def is_on(host):
    return _lab.is_on(host)


def cut_at_once(pairs):
    """Cut all the pairs of hosts in one step. Between two, a primary could rightly drop its replica."""
    _lab.drop([*pairs, *(pair[::-1] for pair in pairs)])


def _in_proc(host):
    """Return the directory of the host's init process in /proc, which can be read even if that is frozen."""
    for group in _lab.cgroups(host)[:1]:
        with contextlib.suppress(OSError):
            for pid in Path(group, "host/payload/init.scope/cgroup.procs").read_text().split():
                return Path("/proc", pid)
    return Path("/nonexistent")


def has_vip(host):
    with contextlib.suppress(OSError):
        routes = (_in_proc(host) / "net/fib_trie").read_text()
        return bool(re.search(rf"\|-- {VIP}\n(\s+/.*\n)*?\s+/32 host LOCAL", routes))
    return False


def holders():
    return list(filter(has_vip, HOSTS))


class Clients:
    """Two clients that write through the VIP, and an observer that looks for two primaries with the VIP.

    One client keeps its connection until it fails, so it finds a former primary that still accepts writes.
    The other keeps reconnecting, so it finds the new one.
    """

    def __init__(self, site):
        self._site = site
        self._numbers = itertools.count(1)
        self._is_over = threading.Event()
        self.is_writing = True
        self.acknowledged = {}  # value → (sent, acknowledged), in the order of the acknowledgments
        self.overlaps = []
        self.broken = 0  # how often the lasting connection was closed, or a write on it refused
        jobs = (lambda: self._write(0.02, None), lambda: self._write(0.1, 5), self._observe)
        self._threads = [threading.Thread(target=job, daemon=True) for job in jobs]
        for thread in self._threads:
            thread.start()

    def add_beside(self, host):
        """Add a client that stays on the side of `host` in any partition, and waits long for each reply."""
        self._threads.append(threading.Thread(target=self._write_beside, args=(host,), daemon=True))
        self._threads[-1].start()

    def _write_beside(self, host):
        while not self._is_over.wait(0.2):
            with contextlib.suppress(OSError), session(self._site.database, _lab.ipv4(host), 20, 1) as client:
                while not self._is_over.wait(0.1) and not client.is_primary():
                    pass
                while not self._is_over.wait(0.04):
                    if self.is_writing:
                        value, sent = next(self._numbers), time.monotonic()
                        client.add(value)
                        self.acknowledged[value] = sent, time.monotonic()

    def stop(self):
        self._is_over.set()
        for thread in self._threads:
            thread.join()

    def _write(self, pause_s, per_connection):
        while not self._is_over.wait(0.02):
            try:
                with session(self._site.database, VIP, 0.5, 0.1) as client:
                    for value in itertools.islice(self._numbers, per_connection):
                        if self.is_writing:
                            sent = time.monotonic()
                            client.add(value)
                            self.acknowledged[value] = sent, time.monotonic()
                        if self._is_over.wait(pause_s):
                            return
            except OSError as error:
                self.broken += not (per_connection or isinstance(error, socket.timeout))

    def _observe(self):
        while not self._is_over.wait(0.05):
            found = holders()
            primaries = [host for host in found if self._site.is_primary(host)] if found[1:] else []
            # The second reading excludes a handover between the first ones.
            if primaries[1:] and self._site.is_primary(primaries[0]) and holders() == found:
                self.overlaps.append(primaries)

    def since(self, moment):
        """Return the values of the acknowledged writes that were sent after `moment`."""
        return [value for value, (sent, _) in self.acknowledged.copy().items() if sent > moment]

    def longest_gap_s(self, moment):
        times = sorted(end for _, end in self.acknowledged.copy().values() if end > moment)
        return max(after - before for before, after in zip([moment, *times], [*times, time.monotonic()]))


class Site:
    """Three hosts with the database on `servers`. `primary` and `replicas` are as of `settle`."""

    def __init__(self, lab, database, megabytes=0, release=None, trials=20):
        self.lab = lab
        self.trials = trials
        self.database = database
        self.megabytes = megabytes
        self.limit_s = LIMIT_S + megabytes // 2
        self.servers, self.replicas, self.primary = [], [], ""
        self.config = {}
        self.clients = None
        self.saved = set()  # the values in the copies that `settle` has found since the last `verify`
        self.copies = []  # their hosts
        self.cleared = set()  # the codes of the past failures that `settle` has cleared
        has_packages = self.run(HOSTS[0], f"command -v {database.program}", None)
        self._archive = (
            None if has_packages else repository.download(lab, HOSTS[0], database.packages, release)
        )
        self._in_switch(_BLOCK.format(port=database.port))
        self._is_used = False

    # --- installation

    def install_program(self):
        """Give all hosts the command `raftctl`."""
        program = os.path.join(self.lab.directory, "raftctl")
        shutil.copy(f"{program}.pyz", program)
        in_parallel(lambda host: self.lab("push", program, f"{host}:/usr/local/bin/"), HOSTS)

    def prepare(self, servers=HOSTS[:2], with_data=HOSTS[:1]):
        """Start with fresh hosts that have the command `raftctl`, and a standalone database on `servers`."""
        self.close()
        self.heal()
        if self._is_used:
            self.power_off(*filter(is_on, HOSTS))
            self.lab("boot", *HOSTS, "--wiped", limit_s=BOOT_LIMIT_S)
        self._is_used = True
        self.servers, self.config, self.saved, self.copies = list(servers), {}, set(), []
        self.install_program()

        def prepare(host):
            self.lab.write(host, {"secret": SECRET})
            if host in servers:
                if self._archive:
                    repository.add(self.lab, host, self._archive)
                    repository.install(self.lab, host, " ".join(self.database.packages))
                self.run(host, self.database.start)
            if host in with_data:
                self.run(host, self.database.seed)
                if self.megabytes:
                    self.run(host, self.database.fill(self.megabytes))

        in_parallel(prepare, HOSTS)

    def follow_recipe(self):
        recipe = self.database.recipe
        self.on(self.servers, f"raftctl recipe {recipe} /root/{recipe} && {self.database.set_up}")

    def configure(self, **keys):
        """Change keys in config.json on all hosts. None removes a key."""
        witness = next((host for host in HOSTS if host not in self.servers), None)
        usual = {"clusterNodes": self.servers, "witness": witness, "vip": VIP}
        merged = {**usual, "replication": self.database.agent, **self.config, **keys}
        self.config = merged
        self.write_config(json.dumps({key: value for key, value in merged.items() if value is not None}))

    def write_config(self, text):
        self.on(HOSTS, f"echo {shlex.quote(text)} > /etc/raftctl/config.json && sync -f /etc")

    def start(self, **keys):
        self.configure(**keys)
        self.on(HOSTS, "raftctl svcinstall --now && sync -f /etc")
        self.clients = Clients(self)

    def install(self, servers=HOSTS[:2], **keys):
        """Install as a user does who has data on the first host."""
        self.prepare(servers)
        self.follow_recipe()
        self.start(**keys)
        self.settle()
        self.verify(may_copy=True)

    def close(self):
        if self.clients:
            self.clients.stop()
        self.clients = None

    # --- commands and faults

    def run(self, host, line, status=0):
        self.lab.log(f"    {time.strftime('%T')} {host}# {line[:200]}")
        return self.ask(host, line, status)

    def ask(self, host, line, status=0):
        """Like `run`, without the log."""
        return self.lab.run(host, line, status=status, quiet=True, limit_s=2 * self.limit_s).strip()

    def succeeds(self, host, line):
        return self.run(host, f"{{ {line}; }} > /dev/null && echo yes", None) == "yes"

    def on(self, hosts, line, status=0):
        return in_parallel(lambda host: self.run(host, line, status), hosts)

    def power_off(self, *hosts):
        if hosts:
            self.lab.switch("kill", *hosts)

    def shut_down(self, *hosts):
        self.on(hosts, "systemctl poweroff", None)
        self.wait("the shutdown", lambda: not any(map(is_on, hosts)))

    def boot(self, *hosts):
        self.lab.switch("boot", *hosts)

    def isolate(self, host):
        """Cut `host` off from the other hosts, but not from the clients."""
        self.lab.log(f"    {time.strftime('%T')} isolate {host}")
        cut_at_once([(host, other) for other in HOSTS if other != host])

    def block(self, host):
        """Drop what other databases send to `host`. raftctl's own traffic passes."""
        self.lab.log(f"    {time.strftime('%T')} block the replication to {host}")
        self._in_switch(f'add element bridge replication blocked {{ "port-{host}" }}')

    def unblock(self):
        self.lab.log(f"    {time.strftime('%T')} unblock the replication")
        self._in_switch("flush set bridge replication blocked")

    def heal(self):
        self.unblock()
        self._in_switch("flush set bridge lab cuts")

    def signal_database(self, host, name):
        self.run(host, f"systemctl kill -s {name} {self.database.unit}")

    def signal_raftctl(self, host, number):
        """Signal all processes of the service from outside the host, which is quicker than a command."""
        self.lab.log(f"    {time.strftime('%T')} signal {number} to raftctl on {host}")
        group = Path(_lab.cgroups(host)[0], "host/payload/system.slice/raftctl.service/cgroup.procs")
        for pid in group.read_text().split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), number)

    def erase(self, host):
        """Start the database on `host` again without its data."""
        unit = self.database.unit
        self.run(host, f"systemctl stop {unit} && {self.database.erase} && systemctl start {unit}")

    @contextlib.contextmanager
    def all_on_disk(self):
        """Suspend the writes during the block, and begin it once a crash cannot lose any."""
        self.clients.is_writing = False
        time.sleep(self.database.unsynced_s + 0.5)
        try:
            yield
        finally:
            self.clients.is_writing = True

    def _in_switch(self, rules):
        command = ["ip", "netns", "exec", _lab.SWITCH, "nft", "-f", "-"]
        subprocess.run(command, input=rules, text=True, check=True)

    # --- observations

    def wait(self, what, condition):
        return wait_for(what, condition, self.limit_s)

    def status(self, host=None):
        """Return the daemon's reply, or {}. Starting `raftctl status` for each poll is too slow."""
        host = host or next(filter(is_on, reversed(HOSTS)))
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as daemon:
            daemon.settimeout(5)
            daemon.connect(f"{_in_proc(host)}/root{SOCKET}")
            daemon.sendall(b'{"action": "status"}\n')
            return json.loads(daemon.makefile().readline() or "{}")
        return {}

    def problems(self, host=None):
        """Return the problems of `status`, with their hints."""
        found = self.status(host).get("problems", ())
        return [each for each in found if each["code"] not in _HISTORY]

    @property
    def is_synchronous(self):
        """Whether the configuration makes commits wait for replicas."""
        value = self.config.get("replication")
        return self.database.can_wait and not (isinstance(value, dict) and value.get("synchronous") == 0)

    def synchronous_replicas(self, host=None):
        rows = self.status(host).get("members", ())
        return {row["name"] for row in rows if (row.get("database") or {}).get("synchronous")}

    def is_primary(self, host):
        with contextlib.suppress(OSError), session(self.database, _lab.ipv4(host), 1.0) as client:
            return client.is_primary()
        return False

    def primaries(self):
        return [host for host in self.servers if is_on(host) and self.is_primary(host)]

    def values(self, host):
        """Return the values in the database on `host`, or None if it does not answer."""
        with contextlib.suppress(OSError), session(self.database, _lab.ipv4(host)) as client:
            return client.values()
        return None

    def write(self, count=10):
        """Wait for `count` further acknowledged writes, and return their values."""
        now = time.monotonic()
        self.wait("acknowledged writes", lambda: len(self.clients.since(now)) >= count)
        return set(self.clients.since(now))

    def write_for(self, seconds):
        end = time.monotonic() + seconds
        self.wait("acknowledged writes", lambda: self.clients.since(end))

    def served_by(self, *hosts):
        """Wait until one of `hosts` acknowledges writes on the VIP, and return it."""
        self.wait(f"the VIP on {' or '.join(hosts)}", lambda: holders() in [[host] for host in hosts])
        self.write(1)
        found = holders()
        expect(found in [[host] for host in hosts], f"the VIP is on {found}, not on one of {hosts}")
        return found[0]

    def expect_no_service(self, seconds, keeps_vip=False):
        """Expect no primary, no VIP and no acknowledged write. The former primary is already gone."""
        start = time.monotonic()
        while time.monotonic() < start + seconds:
            expect(not self.primaries(), "a database was promoted")
            expect(keeps_vip or not holders(), "a host has the VIP")
            time.sleep(0.2)
        expect(not self.clients.since(start), "a write was acknowledged")

    def list_copies(self, host):
        root = str(_in_proc(host) / "root")
        return [path[len(root) :] for path in glob.glob(root + self.database.copies)]

    def settle(self, allowed=()):
        """Wait until all replicas follow and `status` has no problem whose code is not in `allowed`.

        Like an operator, read and remove each copy that `status` names, and clear past failures.
        """
        state = ""

        def is_settled():
            nonlocal state
            now = time.monotonic()
            time.sleep(0.1)
            latest, found = set(self.clients.since(now)), holders()
            state = f"the VIP is on {found}, with {len(latest)} recent writes"
            if not latest or len(found) != 1:
                return False
            time.sleep(0.1)
            state = "a replica does not follow"
            if not all(latest & (self.values(host) or set()) for host in self.servers):
                return False
            self._collect_copies()
            reply = self.status()
            codes = {each["code"] for each in reply.get("problems", ())} - _HISTORY - set(allowed)
            state = f"problems: {codes}"
            if not codes and (reply.get("replication") or {}).get("mode") == "synchronous":
                state = "a replica is not synchronous"
                if self.synchronous_replicas() != set(self.servers) - set(found):
                    return False
            self.cleared |= codes & {"resource_failed", "start_failed"}
            if "resource_failed" in codes:
                self.on(self.servers, "systemctl reload raftctl", None)
            if "start_failed" in codes:
                self.on(self.servers, "raftctl clear", None)
            return "problems" in reply and not codes and holders() == found and found

        end = time.monotonic() + self.limit_s
        while not (found := is_settled()):
            expect(time.monotonic() < end, f"the site has not settled in {self.limit_s} s: {state}")
        (self.primary,) = found
        self.replicas = [host for host in self.servers if host != self.primary]
        expect(self.primaries() == found, f"{self.primary} is not the only primary")

    def _collect_copies(self):
        for host in self.servers:
            for path in self.list_copies(host):
                self.wait(f"status names {path}", lambda path=path: path in str(self.problems()))
                self.saved.update(map(int, self.run(host, self.database.read_copy(path)).split()))
                self.copies.append(host)
                self.run(host, f"rm -r {path} && sync -f /var")

    def verify(self, *, may_lose=False, may_copy=False, has_crashed=False, bound_s=LOSS_BOUND_S):
        """Check the writes since the last call, after `settle`. Return how many the primary lacks.

        `has_crashed` says that a primary was killed or lost its power, and with that its unsynced writes.
        With synchronous replication, `may_lose` counts only for a loss without a bound, which an operator has
        accepted.
        """
        may_lose = may_lose and (bound_s == math.inf or not self.is_synchronous)
        acknowledged = self.clients.acknowledged.copy()
        present = self.wait("the primary's data", lambda: self.values(self.primary))
        expect(not self.clients.overlaps, f"two primaries had the VIP: {self.clients.overlaps[:1]}")
        expect(0 in present, "the data from before the installation is gone")
        lost = {value: times for value, times in acknowledged.items() if value not in present}
        expect(may_lose or not lost, f"{len(lost)} acknowledged writes are lost: {sorted(lost)[:10]}")
        expect(may_lose or may_copy or not self.copies, f"needless copies on {self.copies}")
        if lost:
            first, last = min(end for _, end in lost.values()), max(sent for sent, _ in lost.values())
            expect(last - first <= bound_s, f"the writes of {last - first:.1f} s are lost")
            kept = [
                v for v, (sent, end) in acknowledged.items() if first < sent and end < last and v in present
            ]
            expect(not kept, f"two primaries acknowledged writes at once, such as {kept[:3]} and {max(lost)}")
            synced = last - self.database.unsynced_s if has_crashed else last
            unsaved = [
                value for value, (sent, _) in lost.items() if sent <= synced and value not in self.saved
            ]
            expect(not unsaved, f"{len(unsaved)} of {len(lost)} lost writes are in no copy: {unsaved[:10]}")
        for value in lost:
            del self.clients.acknowledged[value]
        self.saved, self.copies = set(), []
        return len(lost)

    @contextlib.contextmanager
    def logs_on_failure(self):
        try:
            yield
        except Failed:
            self._show_logs()
            raise

    def _show_logs(self):
        for host in filter(is_on, HOSTS):
            log = self.database.log if host in self.servers else ""
            line = f"raftctl status; journalctl -u raftctl -o cat --no-pager -n 100; {log}"
            self.lab.run(host, line, status=None)
