"""Debian's Redis and Valkey with the built-in agent, for `replication` and `databases`."""

import json
import shlex

from steps.replication.redis_steps import STEPS
from steps.replication.site import PASSWORD, Database

_READ_COPY = """\
d=$(mktemp -d) && ln -s {path} $d/dump.rdb
{name}-server --port 0 --unixsocket $d/socket --dir $d --save '' > /dev/null &
until [ "$({name}-cli -s $d/socket ping 2>&1)" = PONG ]; do kill -0 $! || exit; sleep 0.05; done
{name}-cli -s $d/socket smembers writes && {name}-cli -s $d/socket shutdown nosave && rm -r $d"""
# Random values, which Redis cannot compress.
_FILL = """\
python3 -c '
import os, sys
for key in range({megabytes} * 1024):
    words = (b"*3", b"$3", b"SET", b"$8", b"%08d" % key, b"$1024", os.urandom(1024), b"")
    sys.stdout.buffer.write(b"\\r\\n".join(words))
' | {name}-cli --pipe"""


class Redis(Database):
    recipe = "redis"
    agent = "redis-agent"
    port = 6379
    copies = "/var/backups/redis-[0-9]*.rdb"
    # With `appendfsync everysec`, a write may wait 2 s for the previous fsync, and then for its own.
    unsynced_s = 3.0

    # Only the previous release's `setup` prepares the database. With this one, `svcinstall` or `apply` does.
    set_up = f"(umask 077; echo {PASSWORD} > /etc/raftctl/redis.password) && /root/redis/setup"
    deny_room = "mount -t tmpfs -o size=4k none /var/backups && head -c 4096 /dev/zero > /var/backups/filler"
    restore_room = '[ "$(ls -A /var/backups)" = filler ] && umount -l /var/backups'
    steps = STEPS

    def __init__(self, name="redis"):
        self.name = name
        self.password = PASSWORD  # the one that the clients use
        self.program = f"{name}-server"
        self.packages = (self.program,)
        self.unit = f"{self.program}.service"
        self.conf = f"/etc/{name}/{name}.conf"
        self.data = f"/var/lib/{name}"
        self.start = f"systemctl enable --now {self.unit}"
        self.seed = self.add(0)
        self.erase = f"rm -r {self.data}/*"
        self.damage = f"sed -i '1i damage' {self.data}/appendonlydir/*.incr.aof"
        self.promote_by_hand = f"{self.cli} replicaof no one"
        self.log = f"grep -avE ' 127.0.0.1:0|sync started|Error condition' /var/log/{name}/*.log | tail -n 25"

    @property
    def cli(self):
        return f"REDISCLI_AUTH={shlex.quote(self.password)} {self.name}-cli -e"

    def add(self, value):
        return f"{self.cli} sadd writes {value}"

    def fill(self, megabytes):
        return _FILL.format(name=self.name, megabytes=megabytes)

    def add_keys(self, count):
        """Return a command that adds small keys to the local primary."""
        return f"seq -f 'SET key:%.0f value' {count} | {self.cli} --pipe"

    def read_copy(self, path):
        return _READ_COPY.format(name=self.name, path=path)

    def connect(self, connection):
        return _Session(connection, self.password)


class _Session:
    def __init__(self, connection, password):
        self._connection = connection
        self._replies = connection.makefile("rb")
        self._ask(f"AUTH default {json.dumps(password)}")

    def _ask(self, command):
        self._connection.sendall(f"{command}\r\n".encode())
        return self._read()

    def _read(self):
        line = self._replies.readline()
        if not line.endswith(b"\r\n") or line.startswith(b"-"):
            raise OSError(f"Redis answers {line!r}")
        if line.startswith(b"*"):
            return [self._read() for _ in range(int(line[1:]))]
        return self._replies.read(int(line[1:]) + 2)[:-2] if line.startswith(b"$") else line[1:-2]

    def add(self, value):
        self._ask(f"SADD writes {value}")

    def values(self):
        # One string is much quicker to read than an array.
        script = "return table.concat(redis.call('smembers', 'writes'), ' ')"
        return set(map(int, self._ask(f'EVAL_RO "{script}" 0').split()))

    def is_primary(self):
        return self._ask("ROLE")[0] == b"master"
