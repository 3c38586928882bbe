"""The refusals for "replication"."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.fakes.hook_processes import node
from support.preflight import find_value_warnings

from raftctl.config.schema import Config, Replication
from raftctl.failover.model import Script
from raftctl.failover.units.status import UnitStatus
from raftctl.preflight import database_check, rules
from raftctl.preflight.site import Manager, Service, make_site
from raftctl.resources.database import builtin
from raftctl.util import cgroups, progress
from raftctl.util.quantities import SECOND

UNIT = "postgresql@15-main.service"
CGROUP = f"0::/system.slice/system-postgresql.slice/{UNIT}\n"
OWN = "raftctl.service"


@pytest.fixture
def server(tmp_path):
    agent = tmp_path / "agent"
    agent.write_text('#!/bin/sh\necho starting\n[ "$1" = position ] && echo replica h 1 pid=77\n')
    agent.chmod(0o755)
    return node([], 0, str(tmp_path))._replace(
        service_name="raftctl", replication=Replication(Script((str(agent),), SECOND))
    )


def site_of_root(server, units, monkeypatch):
    monkeypatch.setattr(Service, "is_root", True)
    loaded = Config(server.path, False, (server,), None, "info", server.service_name, "", "root")
    return make_site(Service(loaded, "root", Manager.SYSTEM, None), server)._replace(units=units)


@pytest.mark.parametrize(
    ("user", "manager", "is_hardened", "is_refused"),
    [
        (None, Manager.NONE, False, False),
        ("root", Manager.SYSTEM, False, False),
        ("app", Manager.SYSTEM, False, True),
        (None, Manager.USER, False, True),
        (None, Manager.SYSTEM, True, True),
    ],
)
def test_p10_a_service_that_cannot_enforce_the_lease_or_save_is_refused(
    server, user, manager, is_hardened, is_refused
):
    for each, count in ((server, is_refused), (server._replace(replication=None), 0)):
        loaded = Config(each.path, False, (each,), None, "info", each.service_name, "", user)
        service = Service(loaded, user, manager, None, is_hardened=is_hardened)
        assert len(rules.examine(service, [each], {rules.DefectKind.UNITS_NOT_ALLOWED})) == count


@pytest.mark.parametrize(
    ("cgroup", "managed", "before", "subjects"),
    [
        (CGROUP, [], {UNIT: [OWN]}, []),
        (CGROUP, [], {UNIT: ["postgresql.service"], "postgresql.service": [OWN]}, []),
        (CGROUP, [], {UNIT: ["postgresql.service", "multi-user.target"]}, ["order"]),
        (CGROUP, [UNIT], {UNIT: [OWN]}, ["listed"]),
        ("1:name=systemd:/system.slice/redis.service\n", [], {}, ["order"]),
        ("1:name=systemd:/\n0::/system.slice/redis.service\n", [], {}, ["order"]),
        ("0::/system.slice/docker-1234.scope\n", [], {}, []),
        ("0::/user.slice/user-0.slice/user@0.service/app.slice/db.service\n", [], {}, []),
    ],
)
def test_p10_a_database_that_is_listed_or_stops_before_raftctl_is_refused(
    server, tmp_path, monkeypatch, cgroup, managed, before, subjects
):
    (tmp_path / "77").mkdir()
    (tmp_path / "77/cgroup").write_text(cgroup)
    monkeypatch.setattr(cgroups, "PROC", str(tmp_path))
    units = SimpleNamespace(
        managed=managed,
        query=lambda names: {name: UnitStatus(before=tuple(before.get(name, ()))) for name in names},
    )
    site = site_of_root(server, units, monkeypatch)
    assert [hazard.subject for hazard in database_check.check_unit(site)] == subjects


@pytest.mark.parametrize(("unit", "count"), [(UNIT, 1), ("postgresql", 1), ("app", 0)])
def test_p10_hooks_that_start_and_stop_the_database_are_refused(server, monkeypatch, unit, count):
    verbs = {"leader": "start", "follower": "stop"}
    events = tuple((name, Script(("/bin/systemctl", verbs[name], unit), SECOND)) for name in verbs)
    server = server._replace(events=events, replication=server.replication._replace(is_builtin=True))
    statuses = {UNIT: UnitStatus(before=(OWN,)), "postgresql.service": UnitStatus(members=(UNIT,))}
    units = SimpleNamespace(managed=[], query=lambda names: {n: statuses.get(n, UnitStatus()) for n in names})
    monkeypatch.setattr(database_check, "_find_unit", lambda *_: UNIT)
    monkeypatch.setattr(builtin, "examine", lambda _: SimpleNamespace(is_prepared=False, unit=UNIT))
    site = site_of_root(server, units, monkeypatch)
    assert len(list(database_check.check_builtin(site))) == count
    assert [hazard.subject for hazard in database_check.check_unit(site)] == ["hooks"] * count
    # An edit may be moving the scripts off a file system that hangs.
    assert not list(database_check.check_unit(site._replace(items=site.items._replace(scripts=()))))


def test_a_slow_agent_is_not_taken_for_a_hung_file_system(server, monkeypatch):
    work = progress.ThreadProgress()
    verdicts = []

    def run(*_, **__):
        verdicts.extend(work.poll() for _ in range(progress.STALL_POLLS))
        raise OSError

    monkeypatch.setattr(progress.time, "clock_gettime_ns", lambda _: 0)
    monkeypatch.setattr(database_check.subprocess, "run", run)
    work.run(lambda: database_check._find_unit(server, server.replication))
    assert set(verdicts) == {""}


def test_p10_a_takeover_delay_that_is_too_short_for_demote_is_refused(server):
    (text,) = find_value_warnings(server._replace(takeover_delay_ns=0, secrets=(), listen_host="127.0.0.1"))
    assert "demote" in text
