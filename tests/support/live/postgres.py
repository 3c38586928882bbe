"""Real PostgreSQL servers on loopback, each with the built-in agent and a stand-in for its systemd unit.

RAFTCTL_TEST_POSTGRES names the directory that has bin/postgres; the default is Debian's newest. Root runs the
servers as postgres, and any other user as itself.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import itertools
import json
import os
import pathlib
import pwd
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from typing import NamedTuple

import pytest

from raftctl.agent import programs
from raftctl.agent.files import read_text
from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall, AgentSite, SettingsPlan
from raftctl.postgres import libpq, primary
from raftctl.postgres.layout import PgCluster
from raftctl.util import codec
from raftctl.util.installation import read_resource
from support.live.cluster import NEVER_S, TOP, WAIT_TIMEOUT_S, free_ports, wait_for

SEGMENT_BYTES = 1 << 20
_LAUNCHER = [sys.executable, "-S", "-P" if sys.version_info >= (3, 11) else "-s"]
_LAUNCHER += [os.path.join(TOP, "tests/support/live/postgres_launcher.py")]
_SETTINGS = """\
listen_addresses = '{address}'
port = {port}
unix_socket_directories = '{root}'
hba_file = '{conf}/pg_hba.conf'
ident_file = '/dev/null'
fsync = {fsync}
lc_messages = C
shared_buffers = 1MB
dynamic_shared_memory_type = mmap
max_connections = 12
max_prepared_transactions = 2
autovacuum = off
max_logical_replication_workers = 0
wal_level = logical
min_wal_size = 2MB
max_wal_size = 32MB
wal_keep_size = 4MB
wal_recycle = off
wal_retrieve_retry_interval = 100ms
wal_sender_timeout = 0
wal_receiver_timeout = 0
include_dir = 'conf.d'
"""
_RULES = "local all postgres trust\nlocal all all trust\nlocal replication all trust\n"
_RULES += "host replication,postgres raftctl 127.0.0.0/8 scram-sha-256\n"
# A job is a file, which `Unit` removes once it is done.
_SYSTEMCTL = """\
#!/bin/sh
cd "${0%/*}" && read -r state < state || exit
case $* in
'--no-block restart '*) : > job.$$.restart ;;
'--no-block try-restart '*) [ "$state" != running ] || : > job.$$.restart ;;
'start '*)
    : > job.$$.start
    while [ -e job.$$.start ]; do sleep 0.02; done
    read -r state < state && [ "$state" = running ] ;;
'show -P SubState '*) echo "$state" ;;
'show -P Job '*) for job in job.*; do [ ! -e "$job" ] || echo 1; done ;;
*) echo "unexpected: systemctl $*" >&2; exit 1 ;;
esac
"""


class Position(NamedTuple):
    role: str
    history: str
    offset: int

    @classmethod
    def parse(cls, line):
        role, history, offset, *_ = line.split()
        return cls(role, history, int(offset))


class PatientConnection(libpq.PgConnection):
    def _wait(self, events, end_s):
        super()._wait(events, end_s + WAIT_TIMEOUT_S)


class Outcome(NamedTuple):
    status: int
    output: str

    @property
    def line(self):
        return self.output.removesuffix("\n").rpartition("\n")[2]


def _launch(**options):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    return subprocess.Popen(
        _LAUNCHER,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**environment, "PYTHONPATH": TOP},
        **options,
    )


def _exchange(process, request):
    print(json.dumps(request), file=process.stdin, flush=True)
    return json.loads(process.stdout.readline())


class Unit:
    """Does what systemd does with the drop-in of `setup.py`, except that it never restarts by itself."""

    def __init__(self, host):
        self.directory = host.root / "unit"
        self.lock = self.directory / "lock"
        self.process = None
        self._host = host
        self._is_closed = False
        self._numbers = itertools.count()
        self.directory.mkdir()
        (self.directory / "systemctl").write_text(_SYSTEMCTL)
        (self.directory / "systemctl").chmod(0o700)
        self._enter("dead")
        self._thread = threading.Thread(target=self._work, daemon=True)
        self._thread.start()

    @property
    def jobs(self):
        return [name for name in os.listdir(self.directory) if name.startswith("job.")]

    @property
    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def order(self, word):
        (self.directory / f"job.test{next(self._numbers)}.{word}").touch()

    def start_directly(self, *options):
        host = self._host
        with open(host.log, "a") as log:
            argv = f"{host.cluster.bin}/postgres", *host.arguments, *options
            self.process = host.site.spawn(*argv, stdout=log, stderr=log, start_new_session=True)
        wait_for(self._is_ready, host.read_log)
        self._enter("running")

    def settle(self):
        wait_for(lambda: not self.jobs, self._host.read_log)

    def stop(self, number=signal.SIGINT):
        end_s = time.monotonic() + WAIT_TIMEOUT_S
        while self.is_running:  # start.sh can miss a signal
            self.process.send_signal(number if time.monotonic() < end_s else signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(1)
        self._enter("dead")

    def close(self):
        self._is_closed = True
        self.stop(signal.SIGQUIT)
        self._thread.join(WAIT_TIMEOUT_S)
        self.stop(signal.SIGQUIT)

    def _enter(self, state):
        temporary = self.directory / f"state.{threading.get_ident()}"
        temporary.write_text(f"{state}\n")
        temporary.rename(self.directory / "state")

    def _work(self):
        while not self._is_closed:
            time.sleep(0.01)
            is_running = self.is_running
            if jobs := self.jobs:
                if not is_running or any(name.endswith(".restart") for name in jobs):
                    self.stop()
                    jobs = self._start()
                for name in jobs:
                    (self.directory / name).unlink()

    def _start(self):
        """Return the jobs that this start has done."""
        host = self._host
        script = host.root / "start.sh"
        self._enter("condition")
        with open(self.lock, "w") as lock, open(host.log, "a") as log:
            fcntl.flock(lock, fcntl.LOCK_EX)
            jobs = self.jobs
            self._enter("start")
            options = {"stdout": log, "stderr": log, "start_new_session": True}
            if host.site.spawn(script, "before-start", host.data, **options).wait() == 0:
                self.process = host.site.spawn(script, *host.arguments, **options)
        while self.is_running and not self._is_closed and not self._is_ready():
            if any(name.endswith(".restart") for name in set(self.jobs) - set(jobs)):
                return jobs
            time.sleep(0.01)
        self._enter("running" if self.is_running else "failed")
        return jobs

    def _is_ready(self):
        words = read_text(f"{self._host.data}/postmaster.pid").split()
        return words[:1] == [str(self.process.pid)] and words[-1] in ("ready", "standby")


class ServingAgent:
    """The long-lived agent of a host."""

    def __init__(self, host, site):
        self.site = site
        self._host = host
        self._numbers = itertools.count(1)
        with open(host.log, "a") as log:
            self.process = _launch(stderr=log)
        print(json.dumps(host.request("serve")), file=self.process.stdin, flush=True)

    def call(self, verb="position", **fields):
        call = AgentCall(next(self._numbers), verb, site=self.site, **fields)
        return codec.decode(AgentAnswer, _exchange(self.process, codec.encode(call)))

    def findings(self, **fields):
        """Poll once, and return the value of each finding's kind → its names."""
        return {each.kind.value: each.names for each in self.call(**fields).findings}

    def poll_until(self, condition):
        """The agent inspects its server only while it is polled."""
        wait_for(lambda: condition(self.findings()), lambda: f"{self.call()}\n{self._host.read_log()}")

    def await_finding(self, kind, *names):
        self.poll_until(lambda found: found.get(kind, ()) == names)


class PgHost:
    def __init__(self, site, name, address):
        self.site = site
        self.address = address
        self.root = site.root / name
        self.data = self.root / "lib" / "main"
        roots = map(str, (self.root / "etc", site.root / "programs", self.root, self.root))
        self.cluster = PgCluster(site.version, "main", site.port, str(self.data), *roots)
        self.conf = pathlib.Path(self.cluster.conf)
        self.log = pathlib.Path(self.cluster.log_file)
        self.arguments = "-D", self.data, "-c", f"config_file={self.conf}/postgresql.conf"
        self._cleanup = contextlib.ExitStack()

    def create(self, image, *, keeps_role=False):
        """Start from the data directory `image`, or without data.

        `keeps_role` skips start.sh, which makes every server a standby and takes most of a start's time.
        """
        (self.conf / "conf.d").mkdir(parents=True)
        self.data.parent.mkdir()
        names = {"address": self.address, "port": self.site.port, "root": self.root, "conf": self.conf}
        (self.conf / "postgresql.conf").write_text(_SETTINGS.format(**names, fsync=self.site.fsync))
        (self.conf / "pg_hba.conf").write_text(_RULES)
        self.write(self.cluster.own_conf, "hot_standby = on\n")
        script = read_resource("postgres/start.sh").decode().replace("/run/postgresql", self.cluster.run_root)
        self.write(self.root / "start.sh", script.replace("/usr/lib/postgresql", self.cluster.bin_root))
        (self.root / "start.sh").chmod(0o700)
        self.log.touch()
        self.write(self.cluster.passfile, primary.render_passfile("a pass:word\\ of the site"))
        self.site.give(self.root, *self.root.rglob("*"))
        if image:
            subprocess.run(["cp", "-a", image, self.data], check=True)
        self.unit = Unit(self)
        self._cleanup.callback(self.unit.close)
        if keeps_role:
            self.unit.start_directly("-c", "wal_log_hints=on")
        else:
            self.unit.order("start")

    def destroy(self):
        self._cleanup.close()
        shutil.rmtree(self.root, ignore_errors=True)

    def read_log(self):
        return f"the log of {self.root.name}:\n{read_text(str(self.log))[-5000:]}"

    def write(self, path, text):
        """Write a file of the database's user. A relative path is in the data directory."""
        path = self.data / path
        path.write_text(text)
        path.chmod(0o600)
        self.site.give(path)

    def append(self, name, line):
        self.write(self.conf / name, f"{(self.conf / name).read_text()}{line}\n")

    def spawn(self, program, *arguments, **options):
        """Start a client of this server, which ends with the test."""
        target = "-h", self.root, "-p", self.site.port, "-U", "postgres"
        process = self.site.spawn(f"{self.cluster.bin}/{program}", *target, *arguments, **options)
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        return process

    # --- the server

    def restart(self):
        self.unit.order("restart")
        self.await_position()

    def crash(self):
        self.unit.stop(signal.SIGQUIT)

    def connect(self, database="postgres", user="postgres"):
        """Return a connection that ends with the test."""
        connection = PatientConnection(
            f"host={self.root} port={self.site.port} user={user} dbname={database}"
        )
        self._cleanup.callback(connection.close)
        connection.query("reset search_path")
        return connection

    def sql(self, *statements, database="postgres"):
        """Return the first column of the last result."""
        with contextlib.closing(self.connect(database)) as connection:
            results = [connection.query(each, WAIT_TIMEOUT_S) for each in statements]
        return [row[0] for row in results[-1]]

    def await_sql(self, sql, *expected):
        def matches():
            with contextlib.suppress(libpq.QueryError):
                return self.sql(sql) == list(expected)

        wait_for(matches, lambda: f"{expected} from: {sql}\n{self.read_log()}")

    def alter(self, **settings):
        statements = (f"alter system set {name} = '{value}'" for name, value in settings.items())
        self.sql(*statements, "select pg_reload_conf()")

    def insert(self, row):
        self.sql(f"insert into rows values ('{row}')")

    def await_rows(self, *rows):
        self.await_sql("select name from rows order by 1", *sorted(rows))

    def write_segments(self, count):
        self.sql(*["select pg_logical_emit_message(false, '', ''), pg_switch_wal()"] * count)

    def detach(self):
        """Make a replica miss the primary's further WAL."""
        self.alter(primary_conninfo="")
        self.await_sql(
            "select current_setting('primary_conninfo') union all select 'receiver' "
            "from pg_stat_activity where backend_type = 'walreceiver'",
            "",
        )

    def catch_up(self, source):
        (lsn,) = source.sql("select pg_current_wal_flush_lsn()")
        self.await_sql(f"select pg_last_wal_replay_lsn() >= '{lsn}'", "t")

    def list_beside_data(self):
        return sorted(set(os.listdir(self.data.parent)) - {"main"})

    # --- the agent

    def request(self, *arguments, kill_at=0, stream_s=NEVER_S, effect_s=NEVER_S, free_bytes=0, **variables):
        environment = {f"RAFTCTL_{name.upper()}": str(value) for name, value in variables.items()}
        return {
            "cluster": self.cluster,
            "arguments": arguments,
            "environment": {"PATH": f"{self.unit.directory}:/usr/bin:/bin", **environment},
            "lock": str(self.unit.lock),
            "output": str(self.root / "output"),
            "kill_at": kill_at,
            "stream_s": stream_s,
            "effect_s": effect_s,
            "quick_s": variables.get("quick_s", 1),
            "free_bytes": free_bytes,
        }

    def attempt(self, *arguments, **options):
        """Run a verb. `promotion="x"` sets RAFTCTL_PROMOTION, and so on."""
        status = _exchange(self.site.launcher, self.request(*arguments, **options))
        outcome = Outcome(status, (self.root / "output").read_text())
        assert status in (0, 1, -signal.SIGKILL), outcome.output
        return outcome

    def run(self, *arguments, **options):
        outcome = self.attempt(*arguments, **options)
        assert outcome.status == 0, f"{outcome.output}\n{self.read_log()}"
        return outcome

    def await_position(self):
        def ask():
            outcome = self.attempt("position")
            return outcome.status == 0 and outcome.line

        self.unit.settle()
        line = wait_for(ask, lambda: f"{self.attempt('position')}\n{self.read_log()}")
        return line if " empty" in line else Position.parse(line)

    def promote(self):
        return Position.parse(self.run("promote", promotion=os.urandom(16).hex()).line)

    def demote(self):
        """Return the final position of a planned demotion, once the server has restarted."""
        final = Position.parse(self.run("demote", planned=1).line)
        self.await_position()
        return final

    def save(self, source):
        return self.run("save", source=source.address).line

    def follow(self, source, **options):
        """Return "rewind", "copy" or "stream", whichever has brought the data."""
        output = self.run("follow", source.address, **options).output
        self.catch_up(source)
        return "copy" if "tablespace" in output else "rewind" if "pg_rewind: Done" in output else "stream"

    def put_settings(self, files):
        """Replace the site's files on this host, whose name there is h1."""
        top = self.root / "site"
        shutil.rmtree(top, ignore_errors=True)
        (top / "hosts/h1").mkdir(parents=True)
        for name, text in files.items():
            (top / name).write_bytes(text.encode())
        self.site.give(top, *top.rglob("*"))

    def attempt_step(self, step, *arguments, vips=()):
        """Run a step of `reconfiguration.py`."""
        site = {"password_file": f"{self.root}/site/postgres.password", "host": "h1", "vips": vips}
        return self.attempt(step, site, *arguments)

    def run_step(self, step, *arguments):
        outcome = self.attempt_step(step, *arguments)
        assert outcome.status == 0, f"{outcome.output}\n{self.read_log()}"
        return outcome

    def review(self):
        return codec.decode(SettingsPlan, json.loads(self.run_step("review").line))

    def configure(self, restarts=()):
        self.run_step("configure", json.dumps(dict(restarts)))

    def serve(self, **site):
        agent = ServingAgent(self, AgentSite(**site))
        self._cleanup.callback(agent.process.communicate)
        self._cleanup.callback(agent.process.kill)
        return agent

    def read_copy(self, copy, sql="select name from rows order by 1"):
        """Start a saved copy as the manual says, but with a private socket, and return what `sql` finds."""
        if os.geteuid():  # the copy admits only the user postgres
            pathlib.Path(copy, "pg_hba.conf").write_text(_RULES)
        control = f"{self.cluster.bin}/pg_ctl", "-D", copy, "-l", self.root / "copy.log"
        try:
            self.site.run(*control, "-o", f"-k {self.root} -c shared_buffers=1MB -F", "start")
            target = "-h", self.root, "-p", "5499", "-U", "postgres"
            return self.site.run(f"{self.cluster.bin}/psql", "-XAt", *target, "-c", sql).split()
        finally:
            print(read_text(f"{self.root}/copy.log"))
            self.site.spawn(*control, "-s", "-W", "-m", "immediate", "stop").wait()
            wait_for(lambda: not os.path.exists(f"{copy}/postmaster.pid"), "the copy has stopped")


class PgSite:
    """Two hosts, and images of their data directories."""

    def __init__(self, root, prefix, user):
        self.root = root
        self.port = str(free_ports(1)[0])
        self.fsync = "off"
        self._user = user
        self.give(root)
        self.version = self.run(f"{prefix}/bin/pg_ctl", "-V").split()[2].partition(".")[0]
        (root / "programs").mkdir()
        (root / "programs" / self.version).symlink_to(prefix)
        self.give(root / "programs")
        self.hosts = PgHost(self, "a", "127.0.0.2"), PgHost(self, "b", "127.0.0.3")
        self.launcher = _launch()

    def give(self, *paths):
        for path in paths if self._user else ():
            os.chown(path, self._user.pw_uid, self._user.pw_gid)

    def spawn(self, *argv, **options):
        if self._user:
            options.update(user=self._user.pw_uid, group=self._user.pw_gid, extra_groups=[])
        return subprocess.Popen(argv, cwd="/", env=programs.ENVIRONMENT, stdin=subprocess.DEVNULL, **options)

    def run(self, *argv):
        process = self.spawn(*argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        output, _ = process.communicate()
        assert process.returncode == 0, output
        return output

    def keep_image(self, host, name):
        """Stop the server, and return a copy of its data for `PgHost.create`."""
        host.unit.stop()
        image = self.root / f"{name}.image"
        shutil.rmtree(image, ignore_errors=True)
        subprocess.run(["cp", "-a", host.data, image], check=True)
        return image

    def prepare(self):
        """Make the images of a new cluster, and of a primary and its replica with the row "first"."""
        a, b = self.hosts
        self.new_image = self.root / "new.image"
        options = (
            "-U",
            "postgres",
            "--wal-segsize=1",
            "--no-sync",
            "--no-locale",
            "-E",
            "UTF8",
            "-A",
            "reject",
        )
        self.run(f"{a.cluster.bin}/initdb", *options, self.new_image)
        # A server never starts with a lower limit than its control file has.
        self.run(f"{a.cluster.bin}/postgres", "--single", "-D", self.new_image, "-F", "-N", "12", "postgres")
        for path in self.new_image.glob("p*.conf"):  # Debian keeps them elsewhere
            if path.name != "postgresql.auto.conf":
                path.unlink()
        a.create(self.new_image)
        b.create(None)
        a.await_position()
        a.promote()
        a.sql("alter database template0 is_template false", "drop database template0")  # a third of each copy
        a.sql("create table rows (name text)", "insert into rows values ('first')")
        b.follow(a)
        self.images = self.keep_image(a, "a"), self.keep_image(b, "b")
        self.destroy_hosts()

    def destroy_hosts(self):
        for host in self.hosts:
            host.destroy()


def _find_prefix():
    found = sorted(glob.glob("/usr/lib/postgresql/[1-9][0-9]/bin/postgres"))
    prefix = os.environ.get("RAFTCTL_TEST_POSTGRES") or (found and found[-1].removesuffix("/bin/postgres"))
    if not prefix:
        pytest.skip("needs the package postgresql")
    return prefix


def _find_parent():
    """Not $TMPDIR, which may be closed to postgres. In memory, the agent's syncs wait for nobody else."""
    with contextlib.suppress(OSError):
        memory = os.statvfs("/dev/shm")
        if memory.f_bavail * memory.f_frsize > 1 << 30 and not memory.f_flag & os.ST_NOEXEC:
            return "/dev/shm"
    return "/tmp"


@contextlib.contextmanager
def open_site():
    prefix = _find_prefix()
    try:
        user = pwd.getpwuid(os.geteuid()) if os.geteuid() else pwd.getpwnam("postgres")
    except KeyError:
        pytest.skip("PostgreSQL needs a user in /etc/passwd")
    with tempfile.TemporaryDirectory(prefix="raftctl-pg-", dir=_find_parent()) as root:
        site = PgSite(pathlib.Path(root), prefix, None if os.geteuid() else user)
        try:
            site.prepare()
            yield site
        finally:
            site.destroy_hosts()
            site.launcher.kill()
            site.launcher.communicate()


def diverge(a, b, *statements):
    """Fail over to `b`, which lacks the `statements` that `a` runs before its crash. Restart `a`."""
    b.catch_up(a)
    b.detach()
    a.sql(*statements)
    a.crash()
    b.promote()
    b.insert("new")
    a.restart()


def switch_over(old, new):
    old.demote()
    new.promote()
    assert old.follow(new) == "stream"
