"""Gives each test a primary `a` of the promotion "p1", and its replica `b`. Both have the key "first"."""

import pathlib
import tempfile

import pytest
from support.live.cluster import NEVER_S, free_ports
from support.live.redis import PatientConnection, RedisHost, find_program

from raftctl.redis import inspection, main, server
from raftctl.util import cgroups


@pytest.fixture(autouse=True, scope="session")
def fork_server():
    """These tests start no daemon."""


@pytest.fixture
def add_host(monkeypatch):
    """Returns a function that makes a host with further lines of configuration, and starts its server."""
    find_program()
    hosts = []
    (port,) = free_ports(1)

    def add(*lines):
        hosts.append(RedisHost(root, f"host{len(hosts)}", f"127.0.0.{len(hosts) + 2}", port))
        hosts[-1].configure(*(line.format(root=hosts[-1].root) for line in lines))
        (hosts[-1].root / "users.acl").touch()
        return hosts[-1].start()

    def find_unit(pid):
        return next((each.site.unit for each in hosts if each.is_running and each.process.pid == pid), "")

    # The path of a socket must be short.
    with tempfile.TemporaryDirectory(prefix="raftctl-redis-", dir="/tmp") as name:
        root = pathlib.Path(name)
        (root / "copies").mkdir()
        monkeypatch.setattr(main, "COPIES", str(root / "copies"))
        monkeypatch.setattr(cgroups, "find_system_unit", find_unit)
        monkeypatch.setattr(inspection, "ROUND_S", 0)
        for module in server, inspection:
            monkeypatch.setattr(module, "RedisConnection", PatientConnection)
        for limit in "TIMEOUT_S", "PLANNED_S", "UNPLANNED_S", "_FLUSH_S":
            monkeypatch.setattr(server, limit, NEVER_S)
        yield add
        for host in hosts:
            host.close()


@pytest.fixture
def settings():
    """The further lines of configuration of `a` and `b`."""
    return ()


@pytest.fixture
def a(add_host, settings):
    host = add_host(*settings)
    host.promote()
    host.ask("SET", "first", 1)
    return host


@pytest.fixture
def b(add_host, settings, a):
    host = add_host(*settings)
    host.follow(a)
    return host
