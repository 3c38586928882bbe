"""Every command that checks a file reports the same findings; only what stops it differs."""

import os
import socket
import sys
from pathlib import Path

import pytest
from support.directories import populate
from support.fakes.systemd_host import World
from support.keys import write_secret
from support.samples.config_files import SINGLE, write_config

from raftctl import client, ipc
from raftctl.cli.cluster import host_check
from raftctl.cli.install import apply, check_config, rolling_restart, svcinstall
from raftctl.config import command_line, locate, permissions
from raftctl.config.loader import load
from raftctl.config.permissions import find_public_directory
from raftctl.config.reloading import find_changes
from raftctl.failover.units.status import Activity, UnitStatus
from raftctl.preflight import file_check, reload_check, rules, site, unit_view
from raftctl.preflight.rules import DefectKind
from raftctl.preflight.site import Manager, Service, find_own_service, find_service
from raftctl.resources import watchdog_device
from raftctl.resources.systemd import dropins
from raftctl.util.errors import UsageError


@pytest.fixture
def world(tmp_path, monkeypatch, permanent_files):
    """A host with an installed service that is not running."""
    made = World(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(made.units))
    monkeypatch.setattr(svcinstall, "this_host", lambda for_user: made.host)
    monkeypatch.setattr(client, "find_all", lambda selection: [])
    monkeypatch.setattr(rolling_restart, "restart_service", lambda *args: True)
    for module in (dropins, unit_view):
        monkeypatch.setattr(module, "query", lambda units: dict.fromkeys(units, UnitStatus(load="not-found")))
    configure(made)
    made.install()
    return made


def configure(world, **keys):
    write_config(world.directory, {**SINGLE, "dataDir": "data", **keys})
    return load(world.config, environ=os.environ)


def add_program(path, text="#!/bin/sh\n"):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def run_commands(world, capfd):
    """Return the commands that refuse the file, and command → all that it reports."""
    options = world.options(file=None, as_path=None, json=True, timeout=60.0)
    commands = {
        "check-config": check_config.run,
        "svcrestart": rolling_restart.restart,
        "apply": apply.run,
        "svcinstall": svcinstall.install,
    }
    refusing = set()
    reports = {"doctor": repr(host_check.examine(world.config, None).findings)}
    for name, command in commands.items():
        capfd.readouterr()
        try:
            assert command(options) == 0
            reports[name] = capfd.readouterr().err
        except UsageError as error:
            refusing.add(name)
            reports[name] = str(error)
    return refusing, reports


STARTS = {"check-config", "svcrestart", "apply"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "text", "refusing", "stops_reload"),
    [
        ({"check": "./absent"}, "absent: no such file", STARTS, True),
        ({"events": {"leader": "./absent"}}, "absent: no such file", STARTS, True),
        ({"services": ["absent"]}, "no such unit", STARTS, True),
        ({"logFile": "absent/log"}, "its directory does not exist", STARTS, False),
        ({"dataDir": "systemctl/data"}, "is not a directory", STARTS, False),
        ({"dataDir": "open"}, "is writable by other users", {*STARTS, "svcinstall"}, False),
        ({"watchdog": "/dev/absent"}, "/dev/absent does not exist", {"apply"}, False),
        ({"check": "./fifo"}, "not a regular file", STARTS, True),
        ({"vip": {"address": "192.0.2.9", "dev": "absent0"}}, "absent0", set(), True),
        ({"takeover delay": "100ms"}, "too short", set(), False),
        ({"check": "own-program"}, "use its full path", set(), False),
        ({"check": "./uses-own-program"}, "own-program is not in PATH", {"svcinstall"}, False),
    ],
)
def test_all_callers_agree_on_a_broken_file(world, capfd, monkeypatch, keys, text, refusing, stops_reload):
    os.mkfifo(world.directory / "fifo", 0o755)
    (world.directory / "open").mkdir()
    (world.directory / "open").chmod(0o777)
    add_program(world.directory / "bin/own-program")
    add_program(world.directory / "uses-own-program", "#!/usr/bin/env own-program\n")
    monkeypatch.setenv("PATH", f"{world.directory}/bin:{os.environ['PATH']}")
    before = configure(world)
    after = configure(world, **keys)
    found, reports = run_commands(world, capfd)
    assert found == refusing
    assert {name: report for name, report in reports.items() if text not in report} == {}
    check_reload(after, after)  # an existing problem does not stop a reload
    if stops_reload:
        with pytest.raises(UsageError, match=text):
            check_reload(before, after)
    else:
        check_reload(before, after)


@pytest.mark.slow
def test_a_oneshot_that_does_not_stay_active_gets_a_warning_but_stops_no_command(world, capfd, monkeypatch):
    report_units_as(monkeypatch, UnitStatus(type="oneshot"))
    before = configure(world)
    after = configure(world, services=["migrate"])
    refusing, reports = run_commands(world, capfd)
    assert refusing == set()
    assert [name for name, report in reports.items() if "RemainAfterExit=yes" not in report] == []
    check_reload(before, after)


@pytest.mark.slow
def test_programs_are_looked_up_as_the_service_does(world, capfd, monkeypatch):
    add_program(world.directory / "service/probe", "#!/usr/bin/env runner\n")
    add_program(world.directory / "service/runner")
    add_program(world.directory / "caller/probe", "")
    monkeypatch.setenv("PATH", f"{world.directory}/caller:{os.environ['PATH']}")
    for module in (command_line, rules, site):
        monkeypatch.setattr(module, "SERVICE_PATH", f"{world.directory}/service")
    configure(world, check="probe")
    refusing, reports = run_commands(world, capfd)
    assert refusing == set()
    assert not any("probe" in report for report in reports.values())


def test_a_device_is_ours_while_our_daemon_runs(world, monkeypatch):
    monkeypatch.setattr(watchdog_device, "inspect", lambda *args, is_ours, user: None if is_ours else "busy")
    loaded = configure(world, watchdog="/dev/watchdog")
    service = find_service(loaded)
    assert rules.examine(service, loaded.nodes, {DefectKind.WATCHDOG_UNUSABLE})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(ipc._supervisor_name(loaded.nodes[0].data_dir))
        assert not rules.examine(service, loaded.nodes, {DefectKind.WATCHDOG_UNUSABLE})


def test_files_are_judged_for_the_user_of_the_service(world):
    add_program(world.directory / "probe")
    loaded = configure(world, check="./probe", logFile="log")
    world.directory.chmod(0o700)

    def examine(manager):
        service = Service(loaded, "daemon", manager, None)
        return " ".join(
            each.text for each in rules.examine(service, loaded.nodes, {DefectKind.ACCESS_DENIED})
        )

    assert f"cannot read {world.directory}/probe" in examine(Manager.SYSTEM)
    assert f"cannot write to {world.directory};" in examine(Manager.SYSTEM)
    assert examine(Manager.USER) == ""


def access_warnings(world, **keys):
    """Return what the user daemon, who owns none of the test's files, is told about those in `var`."""
    loaded = configure(world, **keys)
    service = Service(loaded, "daemon", Manager.SYSTEM, None)
    found = rules.examine(service, loaded.nodes, {DefectKind.ACCESS_DENIED})
    return [each.text for each in found if f"{world.directory}/var" in each.text]


@pytest.fixture
def var(world, monkeypatch):
    """A directory like /var/log. Unlike pytest's own directories, those above it are open to all users."""
    made = world.directory / "var"
    made.mkdir(0o755)
    permits = file_check._permits
    monkeypatch.setattr(
        file_check,
        "_permits",
        lambda user, path, modes: Path(path) in made.parents or permits(user, path, modes),
    )
    return made


@pytest.mark.parametrize("keys", [{"logFile": "var/raftctl.log"}, {"dataDir": "var/raftctl/data"}])
def test_the_user_of_the_service_is_not_given_an_existing_directory(world, var, keys):
    (warning,) = access_warnings(world, **keys)
    assert warning == f"daemon cannot write to {var}; use a new directory that belongs to daemon"


def test_the_user_of_the_service_is_given_an_existing_log_file_but_not_the_directory_that_hides_it(
    world, var
):
    log = var / "raftctl.log"
    log.touch(0o644)
    assert access_warnings(world, logFile=str(log)) == [f"daemon cannot write to {log}; change its owner"]
    var.chmod(0o700)
    (warning,) = access_warnings(world, logFile=str(log))
    assert "owner" not in warning


def test_the_user_of_the_service_is_not_given_the_directory_that_hides_a_script(world, var):
    add_program(var / "probe")
    var.chmod(0o700)
    assert access_warnings(world, check="var/probe") == [
        f"daemon cannot read {var}/probe: no access to {var}"
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "advice"),
    [
        (["instance", "log/", "raftctl.log", "lost+found/", "old.Ab12Cd/"], "change its owner"),
        (["instance", "log/", "redis/"], 'another "dataDir"'),
        (["redis/"], 'another "dataDir"'),
        (["lost+found/"], None),
    ],
)
def test_a_new_user_is_given_the_data_directory_only_if_it_is_not_shared(world, var, names, advice):
    populate(var, *names)
    found = access_warnings(world, dataDir="var")
    assert [advice in text for text in found] == ([True] if advice else [])


@pytest.mark.slow
def test_an_unusable_watchdog_is_only_a_warning_if_there_are_only_vips(world, capfd):
    configure(world, vip="192.0.2.9", watchdog="/dev/absent")
    refusing, reports = run_commands(world, capfd)
    assert not refusing and all("/dev/absent" in report for report in reports.values())


# --- aliases and containers


def report_units_as(monkeypatch, status):
    for module in (dropins, unit_view):
        monkeypatch.setattr(module, "query", lambda units: dict.fromkeys(units, status))


def check_reload(before, after):
    changes = find_changes(before, after, before.nodes[0], after.nodes[0])
    edited = reload_check.EditedNode(after.nodes[0], changes, ())
    reload_check.require_usable(find_own_service(after), [edited])


@pytest.mark.slow
@pytest.mark.parametrize("is_also_enabled", [False, True])
def test_an_alias_that_a_package_ships_is_accepted(world, monkeypatch, is_also_enabled):
    report_units_as(monkeypatch, UnitStatus(alias_of="mariadb.service"))
    monkeypatch.setattr(locate, "OTHER_UNITS", (str(world.others),))
    for directory in [world.others] + [world.units] * is_also_enabled:
        (directory / "mysql.service").symlink_to(world.others / "mariadb.service")
    check_reload(configure(world), configure(world, services=["mysql"]))
    world.unit.unlink()
    assert world.install() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "keys", "warns"),
    [
        (UnitStatus(pulls_in=("docker.service",)), {}, True),
        (UnitStatus(pulls_in=("docker.socket",)), {"monitor": "true"}, True),
        (UnitStatus(pulls_in=("docker.service",)), {"takeover delay": "20 s"}, True),
        (UnitStatus(pulls_in=("docker.service",)), {"monitor": "true", "takeover delay": "20 s"}, False),
        (UnitStatus(after=("docker.service",)), {}, False),
    ],
)
def test_a_unit_that_depends_on_docker_needs_the_recipe(world, capfd, monkeypatch, status, keys, warns):
    report_units_as(monkeypatch, status)
    configure(world, services=["app"], **keys)
    refusing, reports = run_commands(world, capfd)
    assert not refusing and {"raftctl help compose" in text for text in reports.values()} == {warns}


# --- sockets


# As on Debian 12, where MariaDB does not require its socket.
MARIADB = {
    "mariadb.socket": UnitStatus(triggered=("mariadb.service",), before=("mariadb.service",)),
    "mariadb.service": UnitStatus(triggers=("mariadb.socket",), after=("mariadb.socket",)),
    "mysql.service": UnitStatus(alias_of="mariadb.service"),
}


def report_mariadb(monkeypatch, pulls_in=(), active=()):
    """Report `MARIADB` with the `active` units running. `pulls_in` maps a unit to another that it starts."""

    def status(unit):
        known = MARIADB.get(unit, UnitStatus())
        return known._replace(
            active=Activity.ACTIVE if (known.alias_of or unit) in active else Activity.INACTIVE,
            pulls_in=tuple(dict(pulls_in).get(unit, "").split()),
        )

    for module in (dropins, unit_view):
        monkeypatch.setattr(module, "query", lambda units: {unit: status(unit) for unit in units})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("earlier", "pulls_in"),
    [
        pytest.param(["mariadb"], {}, id="its service"),
        pytest.param(["mariadb", "app"], {}, id="its service and another"),
        pytest.param(["mysql"], {}, id="an alias of its service"),
        pytest.param(["app"], {"app.service": "mariadb.service"}, id="a unit that starts its service"),
        pytest.param(
            ["app"],
            {"app.service": "api.service", "api.service": "app.service mariadb.service"},
            id="through an unlisted unit",
        ),
        pytest.param(
            ["app"],
            {"app.service": "mariadb.service", "multi-user.target": "mariadb.service"},
            id="its service is enabled",
        ),
    ],
)
def test_a_late_socket_stops_only_its_addition(world, capfd, monkeypatch, earlier, pulls_in):
    report_mariadb(monkeypatch, pulls_in)
    text = "mariadb.socket cannot start after mariadb.service; see: raftctl help sockets"
    before = configure(world, services=earlier)
    after = configure(world, services=[*earlier, "mariadb.socket"])
    with pytest.raises(UsageError, match=text):
        check_reload(before, after)
    refusing, reports = run_commands(world, capfd)
    assert not refusing
    assert {name: report for name, report in reports.items() if text not in report} == {}
    check_reload(after, configure(world, services=[*earlier, "mariadb.socket", "web"]))
    check_reload(configure(world, services=["mariadb.socket", *earlier]), after)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("services", "pulls_in"),
    [
        pytest.param(["mariadb.socket", "mariadb"], {}, id="before its service"),
        pytest.param(["app", "mariadb.socket"], {}, id="without its service"),
        pytest.param(
            ["mariadb.socket", "app"], {"app.service": "mariadb.service"}, id="before a unit that starts it"
        ),
        pytest.param(
            ["mariadb", "mariadb.socket"], {"mariadb.service": "mariadb.socket"}, id="its service requires it"
        ),
        pytest.param(
            ["app", "mariadb.socket"],
            {"app.service": "mariadb.service", "mariadb.service": "mariadb.socket"},
            id="its unlisted service requires it",
        ),
        pytest.param(
            ["app", "mariadb.socket"],
            {"app.service": "mariadb.service mariadb.socket"},
            id="an earlier unit starts both",
        ),
    ],
)
def test_a_socket_that_starts_before_its_service_is_accepted(world, capfd, monkeypatch, services, pulls_in):
    report_mariadb(monkeypatch, pulls_in)
    before = configure(world, services=[unit for unit in services if unit != "mariadb.socket"])
    check_reload(before, configure(world, services=services))
    refusing, reports = run_commands(world, capfd)
    assert not refusing and not any("help sockets" in report for report in reports.values())


@pytest.mark.parametrize("service", ["mariadb", "mysql"])
def test_a_stopped_socket_and_its_running_service_take_two_edits(world, monkeypatch, service):
    report_mariadb(monkeypatch, active=["mariadb.service"])
    empty = configure(world)
    first = configure(world, services=[service])
    second = configure(world, services=["mariadb.socket", service])
    with pytest.raises(UsageError, match=r"mariadb\.socket cannot start while mariadb\.service is running"):
        check_reload(empty, second)
    check_reload(empty, first)
    check_reload(first, second)


@pytest.mark.slow
@pytest.mark.parametrize("active", [[], ["mariadb.socket"], ["mariadb.socket", "mariadb.service"]])
def test_a_socket_that_is_active_or_can_start_is_added_with_its_service(world, monkeypatch, active):
    report_mariadb(monkeypatch, active=active)
    check_reload(configure(world), configure(world, services=["mariadb.socket", "mariadb"]))


# --- temporary directories


@pytest.fixture
def public(world, monkeypatch):
    """A directory like /tmp, and the only one that counts: the test's other files are temporary too."""
    directory = world.directory / "tmp"
    add_program(directory / "program")
    write_secret(directory / "secret")
    directory.chmod(0o1777)

    def find(path):
        return find_public_directory(path) if os.path.realpath(path).startswith(f"{directory}/") else ""

    monkeypatch.setattr(permissions, "find_public_directory", find)
    return directory


def run_from(monkeypatch, path):
    for module in (svcinstall, file_check):
        monkeypatch.setattr(module, "program", lambda: [sys.executable, str(path)])
    monkeypatch.setattr(sys, "argv", [str(path), "svcinstall", "--now"])


def test_a_public_directory_is_found_behind_a_link_and_above_a_missing_file(public):
    assert find_public_directory(f"{public}/absent/file") == str(public)
    assert find_public_directory("/etc/absent") == ""
    with open(public / "program", "rb") as file:
        assert find_public_directory(f"/proc/self/fd/{file.fileno()}") == str(public)


@pytest.mark.slow
@pytest.mark.parametrize(
    "key, value",
    [
        ("check", "{}/program"),
        ("check", "/bin/sh {}/program"),
        ("check", "timeout 5 {}/program"),
        ("secretFile", "{}/secret"),
        ("dataDir", "{}/data"),
    ],
)
def test_a_temporary_file_stops_only_a_new_system_service(world, public, capfd, key, value):
    loaded = configure(world, **{key: value.format(public)})
    refusing, reports = run_commands(world, capfd)
    assert not refusing and all(f"depend on {public}/" in report for report in reports.values())
    for manager in (Manager.NONE, Manager.USER):
        service = Service(loaded, None, manager, None)
        assert not rules.examine(service, loaded.nodes, {DefectKind.FILE_TEMPORARY})
    world.unit.unlink()
    assert world.install(dry_run=True) == 0
    with pytest.raises(UsageError, match=f"depend on {public}/"):
        world.install(force=True)
    assert not world.unit.exists()


def test_a_check_may_name_a_socket_in_a_temporary_directory(world, public, monkeypatch):
    monkeypatch.chdir(public)  # the path of a socket is limited to 107 bytes
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("db.sock")
        configure(world, check=f"test -S {public}/db.sock")
        world.unit.unlink()
        assert world.install() == 0


def test_a_temporary_configuration_is_refused(world, public):
    world.unit.unlink()
    config = write_config(public, {**SINGLE, "dataDir": str(world.directory / "data")})
    with pytest.raises(UsageError, match=f"depend on {config}"):
        world.install(config=config)


@pytest.mark.slow
def test_an_installed_service_is_not_switched_to_a_temporary_program(world, public, monkeypatch, capfd):
    run_from(monkeypatch, public / "program")
    refusing, reports = run_commands(world, capfd)
    assert refusing == {"svcinstall"} and "/usr/local/bin/raftctl svcinstall --now" in reports["svcinstall"]
    assert str(public) not in reports["doctor"] + world.unit.read_text()


@pytest.mark.slow
def test_doctor_examines_the_program_of_the_service_and_not_its_own(world, public, monkeypatch):
    with monkeypatch.context() as earlier_release:
        run_from(earlier_release, public / "program")
        earlier_release.setattr(rules, "STOPS_NEW_SERVICE", rules.STOPS_INSTALL)
        world.install()
    assert f"depend on {public}/program" in repr(host_check.examine(world.config, None).findings)


def test_a_program_that_others_can_write_is_to_be_installed_and_not_given_to_root(tmp_path):
    add_program(tmp_path / "home/raftctl.pyz")
    (tmp_path / "home").chmod(0o777)
    program = ["python3", str(tmp_path / "home/raftctl.pyz")]
    problem = permissions.problems_for_non_root_service("/etc/passwd", program, ["svcinstall"])[0]
    assert problem.endswith("/usr/local/bin/raftctl svcinstall") and "chown" not in problem


def test_a_program_that_the_user_of_the_service_cannot_read_is_to_be_installed(world, monkeypatch, capfd):
    add_program(world.directory / "root/raftctl.pyz")
    (world.directory / "root").chmod(0o700)
    run_from(monkeypatch, world.directory / "root/raftctl.pyz")
    assert world.install(run_as="daemon") == 0
    assert "/usr/local/bin/raftctl svcinstall --now" in capfd.readouterr().err


def test_a_file_in_a_home_directory_is_to_be_moved(monkeypatch):
    monkeypatch.setattr(permissions, "_find_untrusted", lambda *_: ("/home/ann", "belongs to user 1000"))
    (problem,) = permissions.problems_for_non_root_service("/home/ann/config.json", ())
    assert "move it" in problem
