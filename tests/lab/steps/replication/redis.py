"""Debian's Redis with its recipe, for `replication`."""

from steps.replication.redis_steps import CLI, STEPS
from steps.replication.site import PASSWORD, Database

_READ_COPY = """\
d=$(mktemp -d) && ln -s {path} $d/dump.rdb
redis-server --port 0 --unixsocket $d/socket --dir $d --save '' > /dev/null &
until [ "$(redis-cli -s $d/socket ping 2>&1)" = PONG ]; do kill -0 $! || exit; sleep 0.05; done
redis-cli -s $d/socket smembers writes && redis-cli -s $d/socket shutdown nosave && rm -r $d"""
# Random values, which Redis cannot compress.
_FILL = """\
python3 -c '
import os, sys
for key in range({megabytes} * 1024):
    words = (b"*3", b"$3", b"SET", b"$8", b"%08d" % key, b"$1024", os.urandom(1024), b"")
    sys.stdout.buffer.write(b"\\r\\n".join(words))
' | redis-cli --pipe"""


class Redis(Database):
    recipe = "redis"
    agent = "redis-agent"
    packages = ("redis-server",)
    program = "redis-server"
    unit = "redis-server.service"
    port = 6379
    copies = "/var/backups/redis-[0-9]*.rdb"
    # With `appendfsync everysec`, a write may wait 2 s for the previous fsync, and then for its own.
    unsynced_s = 3.0

    start = "systemctl enable --now redis-server"
    seed = f"{CLI} sadd writes 0"
    set_up = f"(umask 077; echo {PASSWORD} > /etc/raftctl/redis.password) && /root/redis/setup"
    erase = "rm -r /var/lib/redis/*"
    promote_by_hand = f"{CLI} replicaof no one"
    deny_room = "mount -t tmpfs -o size=4k none /var/backups && head -c 4096 /dev/zero > /var/backups/filler"
    restore_room = '[ "$(ls -A /var/backups)" = filler ] && umount -l /var/backups'
    log = "grep -avE 'MASTER 127|sync started|Error condition' /var/log/redis/*.log | tail -n 25"
    steps = STEPS

    def add(self, value):
        return f"{CLI} sadd writes {value}"

    def fill(self, megabytes):
        return _FILL.format(megabytes=megabytes)

    def read_copy(self, path):
        return _READ_COPY.format(path=path)

    def connect(self, connection):
        return _Session(connection)


class _Session:
    def __init__(self, connection):
        self._connection = connection
        self._replies = connection.makefile("rb")
        self._ask(f"AUTH {PASSWORD}")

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
