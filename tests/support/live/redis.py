"""Real Redis servers on loopback, each with the built-in agent, which runs in the test's process.

RAFTCTL_TEST_REDIS names the server's program; the default is the redis-server in PATH. There is no systemd,
so only a test starts a server.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess

import pytest

from raftctl.agent.files import read_text
from raftctl.failover.database.agent_protocol import AgentCall
from raftctl.redis import rules, server, setup
from raftctl.redis.connection import RedisConnection, ReplyError
from raftctl.redis.layout import RedisSite
from raftctl.redis.main import RedisAgent
from support.live.cluster import WAIT_TIMEOUT_S, wait_for

PASSWORD = "a secret of the site"
_SETTINGS = """\
port {port}
dir {root}
logfile {root}/log
requirepass "{password}"
save ""
hz 100
appendfsync no
repl-ping-replica-period 600
repl-timeout 1200
"""
_FILL = "for i = 1, ARGV[1] do redis.call('set', ARGV[2] .. i, string.rep('x', 1000)) end"


def find_program():
    program = os.environ.get("RAFTCTL_TEST_REDIS") or shutil.which("redis-server")
    if not program:
        pytest.skip("needs the package redis-server")
    return program


class PatientConnection(RedisConnection):
    """Extends the agent's timeouts, which a busy machine could reach, but not one that a test has cut."""

    def __init__(self, address, timeout_s):
        super().__init__(address, WAIT_TIMEOUT_S)
        self.set_timeout(timeout_s)

    def set_timeout(self, timeout_s):
        super().set_timeout(WAIT_TIMEOUT_S if timeout_s >= 1 else timeout_s)


class RedisHost:
    """Its product is not "redis", so that the agent can never find the machine's own unit or files."""

    def __init__(self, parent, name, address, port):
        self.address = address
        self.port = port
        self.root = parent / name
        self.site = RedisSite(name, str(self.root / "socket"), str(parent))
        self.process = None
        self._cleanup = contextlib.ExitStack()
        self.root.mkdir()
        self.configure(_SETTINGS.format(port=port, root=self.root, password=PASSWORD))
        self.start_agent()

    def configure(self, *lines):
        with open(self.site.conf, "a") as file:
            print(*lines, sep="\n", file=file)

    def read_log(self):
        return f"the log of {self.root.name}:\n{read_text(str(self.root / 'log'))[-3000:]}"

    def close(self):
        self.crash()
        self._cleanup.close()

    # --- the server

    @property
    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def start(self, *more, is_loaded=True):
        """Start with the options of the unit's drop-in, but listen only on this host's address."""
        options = re.search(r"\$command(.*)", setup._DROP_IN.template.replace("\\\n", ""))[1]
        options = options.replace("* -::*", self.address).replace("$socket", self.site.socket).split()
        assert self.address in options
        argv = find_program(), self.site.conf, *options, *more
        with open(self.root / "log", "a") as log:
            self.process = subprocess.Popen(argv, stdout=log, stderr=log, start_new_session=True)

        def is_ready():
            assert self.is_running, self.read_log()
            with contextlib.suppress(OSError):
                return self.info()["loading"] == "0" or not is_loaded

        wait_for(is_ready, self.read_log)
        return self

    def crash(self):
        if self.is_running:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def restart(self, **options):
        self.crash()
        self.start(**options)

    def connect(self, user="default", password=None):
        """Return a connection that ends with the test."""
        connection = RedisConnection(self.site.socket, WAIT_TIMEOUT_S)
        self._cleanup.callback(connection.close)
        connection.ask("AUTH", user, password or server.read_conf_password(self.site.conf))
        return connection

    def ask(self, *words):
        with contextlib.closing(self.connect()) as connection:
            return connection.ask(*map(str, words))

    def info(self):
        return rules.parse_info(self.ask("INFO"))

    def await_info(self, **fields):
        wait_for(lambda: fields.items() <= self.info().items(), lambda: f"{fields}\n{self.read_log()}")

    def setting(self, name):
        return self.ask("CONFIG", "GET", name)[1]

    def set(self, name, value):
        self.ask("CONFIG", "SET", name, value)

    def change_password(self, password):
        self.set("requirepass", password)
        self.configure(f'requirepass "{password}"')

    def fill(self, count, prefix="key"):
        """Write `count` keys of 1 kB."""
        self.ask("EVAL", _FILL, 0, count, prefix)

    def keys(self):
        return set(self.ask("KEYS", "*"))

    def is_writable(self):
        try:
            return self.ask("DEL", "missing") == "0"
        except ReplyError as error:
            assert error.code == "READONLY"
            return False

    def catch_up(self, source):
        info = source.info()
        self.await_info(master_replid=info["master_replid"], master_repl_offset=info["master_repl_offset"])

    def reconnect(self, source):
        """Make this replica log in again, and wait until it has a new write."""
        self.ask("CLIENT", "KILL", "TYPE", "master")
        source.ask("INCR", "reconnections")
        self.catch_up(source)

    # --- the agent

    def start_agent(self, password=PASSWORD):
        self.server = server.RedisServer(self.site, self.site.socket, password)
        self.agent = RedisAgent(self.server)
        self._cleanup.callback(self.agent.inspector.disconnect)
        self._cleanup.callback(lambda idle=self.server._idle: [each.close() for each in idle])

    def call(self, verb, **fields):
        return self.agent.answer(AgentCall(1, verb, **fields))

    def _locate(self, verb, **fields):
        line, _, pid = self.call(verb, **fields).line.partition(" pid=")
        assert not line or int(pid) == self.process.pid
        return line

    def position(self):
        return self._locate("position")

    def promote(self, promotion="p1"):
        return self._locate("promote", promotion=promotion)

    def demote(self, *, is_planned=True):
        return self._locate("demote", is_planned=is_planned)

    def follow(self, source, promotion="p1"):
        self.agent.follow(source.address, AgentCall(1, "follow", promotion), may_discard=False)
        self.catch_up(source)

    def findings(self):
        """Inspect the server once, and return the value of each finding's kind → its names."""
        self.position()
        self.agent.inspector.tick()
        return {each.kind.value: each.names for each in self.call("position").findings}


def switch_over(old, new, promotion="p2"):
    old.demote()
    new.catch_up(old)
    new.promote(promotion)
    old.follow(new, promotion)
