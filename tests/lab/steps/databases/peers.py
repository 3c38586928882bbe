"""pg_auto_failover, and synchronous replication without a manager, for `databases --synchronous`."""

import json
import shlex

from harness.hosts import wait_for

from steps.databases.system import LIMIT_S, System, address_of, write_file
from steps.replication.postgres import Postgres
from steps.replication.postgres_steps import AS_POSTGRES, BIN, CONF, DATA, sql
from steps.replication.site import PASSWORD

_DATA = "/var/lib/postgresql/auto"
_MONITOR_PORT = 5433
_UNIT = f"""\
[Service]
User=postgres
WorkingDirectory=/var/lib/postgresql
ExecStart=/usr/bin/pg_autoctl run --pgdata {_DATA}
Restart=always
StartLimitBurst=0
[Install]
WantedBy=multi-user.target
"""
# No lower limits are documented. A node reports once a second, so it is unhealthy after missing two reports.
_FASTEST_MONITOR_MS = {
    "health_check_period": 500,
    "health_check_timeout": 500,
    "health_check_retry_delay": 100,
    "node_considered_unhealthy_timeout": 2000,
    "primary_demote_timeout": 3000,
}
_FASTEST_NODE_S = {"network_partition_timeout": 2, "postgresql_restart_failure_timeout": 1}
# These are the values of raftctl's agent.
_BY_HAND = """\
listen_addresses = '*'
wal_sender_timeout = 10s
wal_receiver_timeout = 10s
wal_retrieve_retry_interval = 1s"""


class AutoFailover(System):
    """The third host has the monitor."""

    packages = ("postgresql", "pg-auto-failover-cli", "postgresql-15-auto-failover")

    def __init__(self, is_fastest=False):
        super().__init__(Postgres())
        self._is_fastest = is_fastest
        self.cycle_s = 1 if is_fastest else 5

    def _control(self, host, words, status=0):
        return self.run(host, f"cd / && {AS_POSTGRES} env PGDATA={_DATA} pg_autoctl {words}", status)

    def _create(self, host, words):
        options = f"--pgctl {BIN}/pg_ctl --hostname {address_of(host)} --auth trust --no-ssl"
        self._control(host, f"create {words} {options}")

    def _start(self, host):
        self.run(host, write_file("/etc/systemd/system/pgautofailover.service", _UNIT))
        self.run(host, "systemctl enable --now pgautofailover")

    def set_up(self):
        self._create(self.voter, f"monitor --pgport {_MONITOR_PORT}")
        settings = {**_FASTEST_MONITOR_MS, "health_check_max_retries": 1} if self._is_fastest else {}
        for name, value in settings.items():
            self.run(self.voter, f"echo pgautofailover.{name} = {value} >> {_DATA}/postgresql.conf")
        self._start(self.voter)
        monitor = f"postgres://autoctl_node@{address_of(self.voter)}:{_MONITOR_PORT}/pg_auto_failover"
        change = sql(f"alter role postgres password '{PASSWORD}'") + " && echo done"
        for host in self.servers:
            self._create(host, f"postgres --name {host} --pgport 5432 --monitor {monitor}")
            for name, value in _FASTEST_NODE_S.items() if self._is_fastest else ():
                self._control(host, f"config set timeout.{name} {value}")
            self.run(host, f"sed -i '1i host all postgres 10.77.0.100/32 password' {_DATA}/pg_hba.conf")
            self._start(host)
            if host == self.servers[0]:
                wait_for("the first node", lambda: self.run(self.servers[0], change, None), LIMIT_S)

    def is_ready(self):
        nodes = json.loads(self._control(self.voter, "show state --json", None) or "[]")
        found = sorted((n["current_group_state"], n["assigned_group_state"], n["health"]) for n in nodes)
        return found == [("primary", "primary", 1), ("secondary", "secondary", 1)]

    def switch_over(self):
        self._control(self.voter, "perform switchover")


class ByHand(System):
    """Debian's PostgreSQL with one synchronous standby. Nothing fails it over."""

    packages = ("postgresql",)

    def __init__(self):
        super().__init__(Postgres())

    def set_up(self):
        first, second = self.servers
        self.on(self.servers, f"echo host replication postgres samenet trust >> {CONF}/pg_hba.conf")
        self.on(self.servers, f"echo {shlex.quote(_BY_HAND)} >> {CONF}/postgresql.conf")
        self.on(self.servers, self.database.start)
        copy = f"{AS_POSTGRES} pg_basebackup -R -c fast -h {address_of(first)} -D {DATA}"
        unit = self.database.unit
        self.run(second, f"cd / && systemctl stop {unit} && rm -r {DATA} && {copy} && systemctl start {unit}")
        self.run(first, sql("alter system set synchronous_standby_names = '*'", "select pg_reload_conf()"))

    def is_ready(self):
        return self.run(self.primary, sql("select sync_state from pg_stat_replication")) == "sync"
