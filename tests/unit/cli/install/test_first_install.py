"""What a first installation does about running units, and about VIPs that are in use."""

import os

import pytest
from support.fakes.systemd_host import World
from support.samples.config_files import SINGLE, write_config

from raftctl.cli import output
from raftctl.cli.install import first_install
from raftctl.cli.main import main
from raftctl.config import locate
from raftctl.failover.model import Emergency, Kind, Resource
from raftctl.failover.units.status import UnitStatus
from raftctl.preflight import unit_view
from raftctl.resources import emergency
from raftctl.resources.systemd import dropins
from raftctl.util.errors import UsageError

VIP = "192.0.2.50"


@pytest.fixture
def world(tmp_path, monkeypatch, permanent_files):
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "run"))
    for module in dropins, unit_view:
        monkeypatch.setattr(module, "query", lambda units: dict.fromkeys(units, UnitStatus()))
    made = World(tmp_path)
    made.data = str(tmp_path / "data")
    write_config(tmp_path, {**SINGLE, "dataDir": made.data, "services": ["a", "b", "c"]})
    return made


def report_states(world, states):
    (world.directory / "systemctl").write_text(f'#!/bin/sh\n[ "$2" != -- ] || echo {states}\n')


def test_p6_svcinstall_hands_over_the_units_that_run_until_they_stop_or_it_is_undone(world):
    report_states(world, "active failed deactivating")
    world.install()
    found = emergency.read(world.data)
    assert found.names == ("a.service", "c.service") and not found.is_declared
    report_states(world, "inactive inactive inactive")
    world.install()
    assert emergency.read(world.data) == Emergency()
    report_states(world, "active active active")
    world.install()
    assert world.uninstall() == 0
    assert emergency.read(world.data) == Emergency()


def test_svcinstall_leaves_an_emergency_start_alone(world):
    declared = Emergency((Resource(Kind.UNIT, "a.service"),), 1.0, 1)
    emergency.write(world.data, declared)
    report_states(world, "active active active")
    world.install()
    assert emergency.read(world.data) == declared


@pytest.fixture
def used_vip(world, monkeypatch):
    write_config(world.directory, {**SINGLE, "dataDir": world.data, "vip": {"address": VIP, "dev": "lo"}})
    monkeypatch.setattr(first_install, "find_holders", lambda vips: {VIP: "02:00:00:00:00:01"})


def test_p6_a_new_cluster_refuses_a_vip_that_is_in_use(world, used_vip, capfd):
    with pytest.raises(UsageError, match="02:00:00:00:00:01"):
        world.install()
    assert not world.unit.exists()
    assert main(["check-config", world.config]) == 2
    assert "02:00:00:00:00:01" in capfd.readouterr().err


def test_deploy_has_probed_for_a_new_service_but_not_for_an_installed_one(world, used_vip, monkeypatch):
    monkeypatch.setenv(output.DEPLOY_VARIABLE, "1")
    assert world.install() == 0
    with pytest.raises(UsageError, match="02:00:00:00:00:01"):
        world.install()


def test_a_copy_may_add_a_vip_that_is_in_use_as_apply_may(world, used_vip, monkeypatch):
    """That is how a playbook takes over from keepalived, or gets around proxy ARP."""
    monkeypatch.setattr(first_install, "has_cluster_run", lambda node: False)
    validate = ["check-config", "--as", world.config, world.config]
    assert main(validate) == 2
    os.mkdir(world.data, 0o700)
    (world.directory / "data/instance").touch()
    assert main(validate) == 0
    assert main(["check-config", world.config]) == 2


def test_the_vip_of_a_cluster_that_starts_during_the_probe_is_accepted(world, used_vip, monkeypatch):
    probes = []
    monkeypatch.setattr(first_install, "find_holders", lambda vips: probes.append(vips) or {VIP: "leader"})
    monkeypatch.setattr(first_install, "has_cluster_run", lambda node: bool(probes))
    assert world.install() == 0


def test_a_probe_that_cannot_be_sent_refuses_nothing(world, used_vip, monkeypatch):
    def fail(vips):
        raise PermissionError

    monkeypatch.setattr(first_install, "find_holders", fail)
    assert world.install() == 0
