"""Checks of the units in "services"."""

from __future__ import annotations

import itertools
import json
import os
import re

import pytest
from support.fakes.systemctl import FakeSystemctl
from support.journal_file import write_journal
from support.preflight import find_unit_warnings, run_rules

from raftctl.cli.main import main
from raftctl.config.loader import load
from raftctl.failover.journal import encode_journal
from raftctl.failover.model import Journal, Kind, Resource
from raftctl.failover.units.status import UnitStatus
from raftctl.preflight import rules, unit_view
from raftctl.preflight.site import find_service
from raftctl.util.errors import RaftctlError

STARTED = encode_journal(Journal(resources=(Resource(Kind.UNIT, "a.service"),)))


@pytest.fixture
def host(tmp_path, monkeypatch):
    made = FakeSystemctl(tmp_path / "bin")
    monkeypatch.setenv("PATH", f"{made.directory}:{os.environ['PATH']}")
    made.path = tmp_path / "n1.json"

    def configure(**keys):
        made.path.write_text(
            json.dumps(
                {
                    "address": "tcp://localhost:8089",
                    "dataDir": str(tmp_path),
                    "services": ["a", "b.timer"],
                    **keys,
                }
            )
        )
        return load(str(made.path), environ={}).nodes[0]

    made.configure = configure
    return made


def test_a_unit_that_is_active_or_enabled_gets_no_warning(host, capfd):
    host.configure()
    host.write("a.service", "active")
    host.write("file-b.timer", "enabled")
    assert main(["check-config", str(host.path)]) == 0
    shown, message = capfd.readouterr()
    assert " a.service b.timer\n" in shown
    assert message == ""


def test_a_unit_that_hides_the_failure_of_its_parts_is_named(host):
    node = host.configure()
    for unit in ("a.service", "b.timer"):
        host.write(f"parts-{unit}", "a@1.service")
    host.write("type-a.service", "oneshot")
    host.write("more-a.service", "RemainAfterExit=yes")
    assert find_unit_warnings(node) == [
        "a.service stays active when a@1.service fails; if its parts are the daemons, list them all instead"
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unit", "kind", "load", "remains", "warns"),
    [
        ("a.service", "oneshot", "loaded", "no", True),
        ("a.service", "oneshot", "loaded", "yes", False),
        ("a.service", "simple", "loaded", "no", False),
        ("a.service", "oneshot", "bad-setting", "no", False),
        ("b.service", "oneshot", "loaded", "no", False),  # the job of the listed timer
    ],
)
def test_only_a_listed_and_valid_oneshot_is_told_to_remain_after_exit(host, unit, kind, load, remains, warns):
    node = host.configure()
    host.write(f"type-{unit}", kind)
    host.write(f"load-{unit}", load)
    host.write(f"more-{unit}", f"RemainAfterExit={remains}")
    found = find_unit_warnings(node)
    assert [text.startswith(unit) and "RemainAfterExit=yes" in text for text in found] == [True] * warns


@pytest.mark.slow
@pytest.mark.parametrize(
    "services, unit, order, is_reported",
    [
        (["a", "b", "srv.mount"], "a.service", "After=srv.mount", True),
        (["a", "b", "srv.mount"], "srv.mount", "Before=a.service", True),
        (["bind.mount", "b", "srv.mount"], "bind.mount", "After=srv.mount", True),
        (["a", "srv.mount"], "a.service", "After=srv.mount", False),
        (["srv.mount", "a"], "a.service", "After=srv.mount", False),
        (["a", "srv.mount"], "srv.mount", "After=a.service", False),
        (["a", "srv.mount"], "a.service", "After=var.mount", False),
    ],
)
def test_a_unit_that_would_start_before_its_mount_is_refused(host, capfd, services, unit, order, is_reported):
    host.configure(services=services)
    host.write(f"more-{unit}", order)
    assert main(["check-config", str(host.path)]) == (2 if is_reported else 0)
    assert ["srv.mount" in line for line in capfd.readouterr().err.splitlines()] == [True] * is_reported


def test_a_part_of_a_mount_that_would_start_before_it_is_reported(host):
    """Without Requires=, it would start before its mount."""
    host.write("parts-srv.mount", "a.service")
    host.write("more-a.service", "PartOf=srv.mount\nAfter=srv.mount")
    (warning,) = find_unit_warnings(host.configure(services=["a", "b", "srv.mount"]))
    assert "srv.mount" in warning
    assert find_unit_warnings(host.configure(services=["srv.mount", "b", "a"])) == []


def test_a_unit_that_is_listed_by_an_alias_before_its_mount_is_reported(host):
    host.write("more-mysql.service", "Id=mariadb.service\nAfter=srv.mount")
    (warning,) = find_unit_warnings(host.configure(services=["mysql", "b", "srv.mount"]))
    assert warning.startswith("mysql.service or a part of it is ordered after srv.mount")
    assert find_unit_warnings(host.configure(services=["srv.mount", "b", "mysql"])) == []


def misplaced(host, services):
    """Return the pairs that are reported, in listed order, with an unrelated unit before the last one."""
    warnings = find_unit_warnings(host.configure(services=[*services[:-1], "unrelated", services[-1]]))
    return [re.match(r"(\S+) .*is ordered after (\S+),", text).groups() for text in warnings]


def test_a_wrong_order_is_refused_only_if_another_unit_is_in_between(host, capfd):
    host.write("more-app.service", "After=db.service")
    host.configure(services=["web", "app", "db"])
    assert main(["check-config", str(host.path)]) == 0
    assert capfd.readouterr().err == ""
    host.configure(services=["app", "web", "db"])
    assert main(["check-config", str(host.path)]) == 2
    (error,) = capfd.readouterr().err.splitlines()
    assert "app.service" in error and "after db.service" in error


@pytest.mark.parametrize("first", ["db.service", "srv.mount"])
def test_the_refusal_of_an_order_does_not_say_which_unit_to_move(host, first):
    """The application needs the first unit, and would lose its last writes if that moved behind the VPN."""
    host.write(f"more-{first}", "After=vpn.service")
    (warning,) = find_unit_warnings(host.configure(services=[first, "app", "vpn"]))
    fact, *advice = warning.split("; ")
    assert first in fact and "vpn.service" in fact
    assert advice == ["list each unit after all that it needs", "see: raftctl help order"]


# As on Debian 12.
POSTGRESQL = {"more-postgresql@15-main.service": "PartOf=postgresql.service\nBefore=postgresql.service"}
# A name → the unit that is ordered after the other, that other unit, and the files of the fake systemctl.
ORDERS = {
    "After=": ("app.service", "db.service", {"more-app.service": "After=db.service"}),
    "Before=": ("app.service", "db.service", {"more-db.service": "Before=app.service"}),
    "a part is after it": (
        "all.target",
        "db.service",
        {
            "parts-all.target": "sub.target",
            "parts-sub.target": "a.service",
            "more-a.service": "After=db.service",
        },
    ),
    "a timer's job is after it": (
        "job.timer",
        "db.service",
        {"triggers-job.timer": "job.service", "more-job.service": "After=job.timer db.service"},
    ),
    "after a target": ("app.service", "all.target", {"more-app.service": "After=all.target"}),
    "after a part of a target": (
        "app.service",
        "all.target",
        {"parts-all.target": "db.service", "more-app.service": "After=db.service"},
    ),
    "after an alias": (
        "app.service",
        "mysql.service",
        {"more-app.service": "After=mariadb.service", "more-mysql.service": "Id=mariadb.service"},
    ),
    "an alias is after it": (
        "shop.service",
        "db.service",
        {"more-shop.service": "Id=app.service", "more-db.service": "Before=app.service"},
    ),
    "after the unit that it is a part of": (
        "app.service",
        "postgresql@15-main.service",
        {**POSTGRESQL, "more-app.service": "After=postgresql.service"},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ORDERS)
def test_a_wrong_order_of_the_list_is_reported_until_it_is_reversed(host, name):
    user, needed, files = ORDERS[name]
    for file, text in files.items():
        host.write(file, text)
    assert misplaced(host, [user, needed]) == [(user, needed)]
    assert misplaced(host, [needed, user]) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("services", "files"),
    [
        pytest.param(
            ["a.service", "a.socket"],
            {"triggers-a.socket": "a.service", "more-a.service": "After=a.socket"},
            id="a socket and its service",
        ),
        pytest.param(
            ["a.service", "b.service"],
            {"more-a.service": "After=all.target", "more-b.service": "PartOf=all.target"},
            id="a part without an order",
        ),
        pytest.param(
            ["all.target", "a.service"],
            {"more-all.target": "Wants=a.service\nAfter=a.service", "more-a.service": "Before=all.target"},
            id="a target and a unit that it pulls in",
        ),
    ],
)
def test_units_whose_order_does_not_matter_may_be_listed_in_any(host, services, files):
    for file, text in files.items():
        host.write(file, text)
    assert misplaced(host, services) == misplaced(host, services[::-1]) == []


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
def test_some_list_is_accepted_even_if_the_groups_are_ordered_in_a_circle(host, size):
    targets = [f"{number}.target" for number in range(size)]
    for number, target in enumerate(targets):
        host.write(f"parts-{target}", f"db{number}.service app{number}.service")
        host.write(f"more-app{number}.service", f"After=db{(number + 1) % size}.service cache.service")
    for order in itertools.permutations(targets):
        assert misplaced(host, ["cache", *order]) == []
    assert misplaced(host, [*targets, "cache"]) == [(target, "cache.service") for target in targets]


def test_a_part_that_cannot_be_queried_hides_no_other_warning(host):
    host.write("triggered-a.service", "a.socket")
    host.write("a.socket", "active")
    host.write("parts-a.service", "part.service")
    host.write("prelude", "case $* in *part.service*) echo 'Invalid argument' >&2; exit 1; esac")
    unchecked, trigger = find_unit_warnings(host.configure())
    assert "a.socket may start" in trigger and "Invalid argument" in unchecked


def test_a_socket_that_starts_a_service_on_each_host_is_named(host):
    node = host.configure()
    host.write("triggered-a.service", "a.socket b.timer c.socket d.path")
    host.write("parts-a.service", "c.socket")
    for unit in ("a.socket", "b.timer", "c.socket"):
        host.write(unit, "active")
    write_journal(host.path.parent, STARTED)
    (warning,) = find_unit_warnings(node)
    assert warning == "a.socket may start a.service, but only raftctl should; see: raftctl help sockets"


@pytest.mark.slow
@pytest.mark.parametrize("key", ["Requires", "BindsTo"])
def test_a_required_unit_that_does_not_exist_gets_only_a_warning(host, capfd, key):
    """`systemctl disable redis-server` removes this alias."""
    host.configure(services=["app"])
    host.write("more-app.service", f"{key}=sysinit.target redis.service")
    assert main(["check-config", str(host.path)]) == 0
    assert capfd.readouterr().err == ""
    host.write("load-redis.service", "not-found")
    assert main(["check-config", str(host.path)]) == 0
    (warning,) = capfd.readouterr().err.splitlines()
    assert "app.service cannot start, because it requires redis.service," in warning


@pytest.mark.parametrize(("key", "unit"), [("Wants", "db.service"), ("Requires", "srv.mount")])
def test_an_optional_unit_or_a_mount_need_not_exist(host, key, unit):
    """An earlier unit may create the mount."""
    host.write("more-app.service", f"{key}={unit}")
    host.write(f"load-{unit}", "not-found")
    assert find_unit_warnings(host.configure(services=["app"])) == []


def test_the_required_parts_of_a_group_are_not_queried(host):
    host.write("parts-pool.target", "w@1.service")
    host.write("more-pool.target", "Requires=w@1.service db.service")
    assert run_rules({"requirement"}, host.configure(services=["pool.target"])) == []
    assert host.queried() == {"pool.target", "db.service"}


def test_a_required_unit_that_cannot_be_queried_hides_no_other_warning(host):
    host.write("triggered-a.service", "a.socket")
    host.write("a.socket", "active")
    host.write("more-a.service", "Requires=db.service")
    host.write("prelude", "case $* in *db.service*) echo 'Invalid argument' >&2; exit 1; esac")
    unchecked, trigger = find_unit_warnings(host.configure(services=["a"]))
    assert "a.socket may start" in trigger and "Invalid argument" in unchecked


@pytest.mark.slow
@pytest.mark.parametrize(
    "load_state, why",
    [
        ("not-found", "no such unit on this host; install it, then run: systemctl daemon-reload"),
        ("masked", "the unit is masked; run: systemctl unmask b.timer"),
        ("bad-setting", "the unit failed to load; see: systemctl status b.timer"),
    ],
)
def test_p9_a_unit_that_can_not_start_is_refused(host, capfd, load_state, why):
    host.configure()
    host.write("load-b.timer", load_state)
    assert main(["check-config", str(host.path)]) == 2
    assert capfd.readouterr().err == f'raftctl: {host.path}: "services": b.timer: {why}\n'


def test_p9_a_host_without_systemd_is_refused(host, capfd):
    host.configure()
    host.write("unresponsive")
    host.write("stays-unresponsive")
    assert main(["check-config", str(host.path)]) == 2
    assert capfd.readouterr().err.endswith("Failed to connect to bus\n")


def test_p9_non_root_user_is_rejected(host, capfd):
    host.configure(user="daemon")
    assert main(["-c", str(host.path), "check-config"]) == 2
    # Warnings may precede it, because that user cannot read the test's files.
    assert capfd.readouterr().err.endswith(
        f'raftctl: {host.path}: "services": user daemon cannot start or stop units; run raftctl as root, or '
        'use "events" scripts with a polkit(8) rule\n'
    )


def test_witness_has_no_services(host):
    assert host.configure(priority=0).services == ()


@pytest.mark.parametrize("is_hung", [False, True])
def test_one_preflight_asks_systemd_about_each_unit_only_once(host, monkeypatch, is_hung):
    asked = []

    def query(units):
        asked.extend(units)
        if is_hung:
            raise RaftctlError("systemd is not responding")
        return dict.fromkeys(units, UnitStatus(pulls_in=("db.service",), requires=("db.service",)))

    monkeypatch.setattr(unit_view, "query", query)
    host.configure()
    loaded = load(str(host.path), environ={})
    found = rules.examine(find_service(loaded), loaded.nodes)
    assert "a.service" in asked and len(asked) == len(set(asked))
    assert [each.kind for each in found] == [rules.DefectKind.UNIT_UNAVAILABLE] * is_hung
