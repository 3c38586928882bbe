"""A cluster with a member from before 2.0.0 is told to upgrade to that first, before anything changes."""

import os
import zipfile
from types import SimpleNamespace

import pytest
from support.fakes.systemd_host import World
from support.samples.config_files import SINGLE, write_config

from raftctl import client
from raftctl.cli.deploy import host_check
from raftctl.cli.install import apply, check_config, old_releases, rolling_restart, svcinstall
from raftctl.cli.main import main
from raftctl.config import locate
from raftctl.net.probe import ProbeResult
from raftctl.observe.report import MemberRow, StateReply, StatusReply
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import USAGE
from raftctl.version import __version__

HINT = "first upgrade all hosts to 2.0.0"


def status_of(own, *others):
    rows = [MemberRow(f"tcp://h{n}:8089", f"h{n}", version=each) for n, each in enumerate((own, *others), 1)]
    return StatusReply(StateReply("LEADER", version=own), tuple(rows))


@pytest.fixture
def world(tmp_path, monkeypatch, permanent_files):
    made = World(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(made.units))
    monkeypatch.setattr(svcinstall, "this_host", lambda for_user: made.host)
    write_config(tmp_path, {**SINGLE, "dataDir": "data"})
    return made


@pytest.mark.parametrize("versions", [("2.0.0", "2.0.0", None), ("2.0.0", "3.0.0"), (__version__, "1.6.19")])
def test_an_upgrade_from_2_0_0_and_a_host_that_is_already_upgraded_are_not_refused(versions):
    assert old_releases.check_status(status_of(*versions)) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        lambda world: world.install(),
        lambda world: apply.run(world.options(timeout=60)),
        lambda world: rolling_restart.restart(world.options(timeout=60)),
        lambda world: rolling_restart.restart(world.options(timeout=60, all=True, config=None)),
        lambda world: check_config.run(world.options(file=None, as_path=None)),
        lambda world: host_check._check_daemon(client.find(None).call(), "a unit"),
    ],
    ids=["svcinstall", "apply", "svcrestart", "svcrestart --all", "check-config", "deploy"],
)
@pytest.mark.parametrize(("versions", "name"), [(("1.6.19",), "h1"), (("2.0.0", "1.6.19"), "h2")])
def test_a_command_changes_nothing_beside_an_older_member(world, monkeypatch, command, versions, name):
    world.install()
    world.calls()
    unit = world.unit.read_text() + "# from another release\n"
    world.unit.write_text(unit)
    monkeypatch.setattr(old_releases, "has_host_run", lambda node: True)
    monkeypatch.setattr(svcinstall, "has_host_run", lambda node: True)
    monkeypatch.setattr(client, "find", lambda _: SimpleNamespace(call=lambda *_: status_of(*versions)))
    with pytest.raises(UsageError, match=f"^{name} runs 1.6.19.*{HINT}"):
        command(world)
    assert (world.calls(), world.unit.read_text()) == ([], unit)


@pytest.mark.parametrize(("other", "is_refused"), [("2.0.0", True), (__version__, False)])
def test_a_new_host_joins_an_older_member_only_beside_an_upgraded_one(world, monkeypatch, other, is_refused):
    hellos = {"tcp://h2:8089": "1.6.19", "tcp://h3:8089": other}
    results = {address: ProbeResult(SimpleNamespace(release=each)) for address, each in hellos.items()}
    monkeypatch.setattr(old_releases, "probe", lambda *_: results)
    status = main(["-c", str(world.directory / "config.json"), "svcinstall"])
    assert (status, world.unit.exists()) == ((USAGE, False) if is_refused else (0, True))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "is_installed", "status"), [("1.6.19", True, USAGE), ("1.6.19", False, 0), ("2.0.0", True, 0)]
)
def test_pack_does_not_replace_the_older_program_of_a_service(
    world, monkeypatch, version, is_installed, status
):
    program = world.directory / "raftctl"
    with zipfile.ZipFile(program, "w") as file:
        file.writestr("raftctl/version.py", f'__version__ = "{version}"\n')
    before = program.read_bytes()
    if is_installed:
        monkeypatch.setattr(svcinstall, "program", lambda: ["/usr/bin/python3", str(program)])
        world.install()
    assert main(["pack", "-o", str(program)]) == status
    assert (program.read_bytes() == before) == bool(status)
