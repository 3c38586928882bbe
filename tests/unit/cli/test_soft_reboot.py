"""A soft reboot ends an emergency start, and interrupts the resources of a pause."""

import os
import shutil
import subprocess
from types import SimpleNamespace

import pytest
from support.journal_file import write_journal
from support.samples.config_files import SINGLE, write_config

from raftctl.cli import after_stop, soft_reboot
from raftctl.cli.main import main
from raftctl.config import locate
from raftctl.failover.journal import encode_journal, peek_journal
from raftctl.failover.model import Emergency, Journal, Kind, Resource
from raftctl.failover.units.status import UnitStatus
from raftctl.resources import emergency
from raftctl.resources.systemd import guards
from raftctl.storage.datadir import open_directory, read_journal

RESOURCES = (Resource(Kind.VIP, "10.0.0.50"), Resource(Kind.UNIT, "web.service"))
PAUSED = Journal(resources=RESOURCES, pause=7, intact=True)


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A stopped node whose units may start. `stop` runs `after-stop`, in a soft reboot or not."""
    data = str(tmp_path / "data")
    open_directory(data, new_instance=lambda: "n1").close()
    config = write_config(tmp_path, {**SINGLE, "dataDir": data})
    monkeypatch.setenv("INVOCATION_ID", "1")
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "run/raftctl"))
    flag = guards.StartFlag(SINGLE["serviceName"])
    os.makedirs(os.path.dirname(guards.flag_path(flag.service_name)))
    flag.allow("web.service")
    made = SimpleNamespace(data=data, flag=flag, removed=[], queries=[])
    monkeypatch.setattr(after_stop, "clean_up", lambda found: None)
    monkeypatch.setattr(soft_reboot.unmanaged, "remove", made.removed.extend)

    def stop(*, is_soft_reboot):
        def query(units):
            made.queries.append(units)
            return dict.fromkeys(units, UnitStatus(has_job=is_soft_reboot))

        monkeypatch.setattr(soft_reboot.systemctl, "query", query)
        assert main(["-c", config, "after-stop"]) == 0

    made.stop = stop
    return made


@pytest.mark.parametrize("is_soft_reboot", [False, True])
@pytest.mark.parametrize("is_paused", [False, True])
def test_p6_only_a_soft_reboot_takes_unmanaged_resources_down(host, is_paused, is_soft_reboot):
    if is_paused:
        write_journal(host.data, encode_journal(PAUSED))
    else:
        emergency.write(host.data, Emergency(RESOURCES, 1.0, 1))
    host.stop(is_soft_reboot=is_soft_reboot)
    assert [vip.address for vip in host.removed] == ["10.0.0.50"] * is_soft_reboot
    assert host.flag.is_allowed != is_soft_reboot
    expected = PAUSED._replace(intact=not is_soft_reboot) if is_paused else Journal()
    assert peek_journal(read_journal(host.data)) == expected


def test_an_ordinary_stop_does_not_ask_systemd(host):
    write_journal(host.data, encode_journal(Journal(resources=RESOURCES)))
    host.stop(is_soft_reboot=True)
    assert host.queries == []


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="needs systemd-tmpfiles")
@pytest.mark.parametrize("options", [[], ["--boot"]])
def test_p6_only_a_boot_removes_the_files_of_an_emergency_start(host, tmp_path, options):
    emergency.write(host.data, Emergency(RESOURCES, 1.0, 1))
    (rules,) = (tmp_path / "run/tmpfiles.d").iterdir()
    subprocess.run(["systemd-tmpfiles", "--remove", *options, rules], check=True, timeout=60)
    assert emergency.read(host.data).is_declared == host.flag.is_allowed == (not options)
