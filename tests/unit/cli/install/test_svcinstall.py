"""`svcinstall` and `svcuninstall` with a fake systemctl."""

import argparse
import contextlib
import os
import re
import shlex
import shutil
import socket
import stat
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.directories import populate
from support.fakes.daemon import FakeDaemon
from support.fakes.systemd_host import World
from support.journal_file import write_journal
from support.keys import write_secret
from support.samples.config_files import CLUSTER, SINGLE, write_config

import raftctl
from raftctl.cli.install import extras, svcinstall, svcuninstall, systemd_host
from raftctl.config import installed_unit, locate
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.journal import encode_journal
from raftctl.failover.model import Emergency, Journal, Kind, Resource
from raftctl.preflight import file_check
from raftctl.resources import emergency
from raftctl.storage.datadir_origin import Origin, write_origin
from raftctl.util.errors import NotAllowed, RaftctlError, UsageError
from raftctl.util.installation import program
from raftctl.version import __version__

PAUSED = Journal(resources=(Resource(Kind.UNIT, "a.service"),), pause=7)
# Not "nobody", who may be running the tests.
OTHER_USER = "daemon"


@pytest.fixture
def world(tmp_path, monkeypatch, permanent_files):
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return World(tmp_path)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root has more to lose than who can write the files")
@pytest.mark.parametrize(
    "file, problem",
    [
        ("{config}", "unsafe permissions: {config} is writable by others"),
        ("{directory}/secret", "unsafe permissions: {directory}/secret belongs to user 1234"),
        (
            "{directory}/web.sh",
            '"leader": /bin/sh: refusing to run it as root: {directory}/web.sh is writable by others',
        ),
    ],
)
def test_root_service_with_untrusted_files_is_refused(world, file, problem):
    named = {"config": world.config, "directory": world.directory}
    world.config = write_config(
        world.directory, {**SINGLE, "events": {"leader": ["/bin/sh", str(world.directory / "web.sh")]}}
    )
    (world.directory / "web.sh").write_text("true\n")
    write_secret(world.directory / "secret")
    assert world.install() == 0
    world.calls()
    path = file.format(**named)
    if path.endswith("secret"):
        os.chown(path, 1234, 0)
    else:
        os.chmod(path, 0o666)
    with pytest.raises(UsageError) as caught:
        world.install()
    assert problem.format(**named) in str(caught.value)
    assert str(caught.value).endswith(" fix it with chown root and chmod go-w; nothing was changed")
    assert world.calls() == []


def test_group_writable_data_directory_is_refused(world):
    data = world.directory / "shared"
    data.mkdir()
    data.chmod(0o775)
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(data)})
    with pytest.raises(UsageError, match="chmod go-w"):
        world.install()
    assert world.calls() == []


def test_install_writes_and_enables_the_unit(world, capsys):
    assert world.install() == 0
    assert world.unit.read_text().startswith(installed_unit.MARKER)
    assert stat.S_IMODE(world.unit.stat().st_mode) == 0o644
    assert world.calls() == [
        "daemon-reload",
        "enable raft-daemon-1.service",
        "is-active raft-daemon-1.service",
        "is-active raft-daemon-1.service",
    ]
    stderr = capsys.readouterr()
    assert stderr.out == ""
    assert stderr.err == (
        f"raftctl: {world.unit}: written\n"
        "raftctl: enabled raft-daemon-1.service to start at boot\n"
        "raftctl: next, run: systemctl start raft-daemon-1.service\n"
        f"raftctl: next, run: {shlex.join(program())} -c {world.config} status\n"
    )


def test_install_syncs_before_starting(world):
    world.host = world.host._replace(sync=(*world.host.systemctl, "SYNC"))
    assert world.install(now=True) == 0
    assert world.calls()[:5] == [
        "daemon-reload",
        "enable raft-daemon-1.service",
        f"SYNC {world.host.units} {Path(raftctl.__file__).parent}",
        "is-active raft-daemon-1.service",
        "start raft-daemon-1.service",
    ]


def test_failed_sync_is_a_warning(world, capsys):
    world.host = world.host._replace(sync=("/bin/sh", "-c", "echo no; echo input/output error >&2; exit 1"))
    assert world.install() == 0
    assert "input/output error" in capsys.readouterr().err


def test_suggested_command_uses_the_short_program_name(world, capsys, monkeypatch):
    directory = world.directory / "bin"
    directory.mkdir()
    (directory / "raftctl").symlink_to(program()[-1])
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")
    monkeypatch.setenv("RAFTCTL_CONFIG", world.config)
    assert world.install(config=None) == 0
    assert capsys.readouterr().err.endswith("raftctl: next, run: raftctl status\n")


def test_installing_again_changes_nothing(world, capsys):
    world.install()
    before = world.unit.stat()
    capsys.readouterr()
    assert world.install() == 0
    assert capsys.readouterr().err.startswith(f"raftctl: {world.unit}: unchanged\n")
    after = world.unit.stat()
    assert (after.st_ino, after.st_mtime_ns) == (before.st_ino, before.st_mtime_ns)


def test_changed_unit_is_replaced_and_a_restart_is_suggested(world, capsys):
    world.install()
    write_config(world.directory, {**SINGLE, "description": "another"})
    world.systemctl(active=0)
    capsys.readouterr()
    assert world.install() == 0
    assert "Description=another\n" in world.unit.read_text()
    stderr = capsys.readouterr().err
    assert f"{world.unit}: updated\n" in stderr
    assert " svcrestart\n" in stderr


@pytest.mark.slow
@pytest.mark.parametrize("version", ["1.0.0", __version__])
def test_a_restart_is_suggested_if_the_service_runs_another_version(world, capsys, version):
    world.systemctl(active=0)
    with FakeDaemon(state={"state": "LEADER", "version": version}) as daemon:
        assert world.install(now=True, config=daemon.config(world.directory)) == 0
    stderr = capsys.readouterr().err
    assert "was not restarted" in stderr and "and started" not in stderr
    is_outdated = version != __version__
    assert (f"is still running {version}" in stderr, " svcrestart\n" in stderr) == (is_outdated, is_outdated)


def test_a_running_service_that_does_not_answer_is_a_warning(world, capsys):
    world.systemctl(active=0)
    assert world.install(now=True) == 0
    assert "warning: the daemon does not answer" in capsys.readouterr().err


def test_no_restart_is_suggested_after_a_fresh_start(world, capsys):
    world.install()
    write_config(world.directory, {**SINGLE, "description": "another"})
    started = world.directory / "started"
    (world.directory / "systemctl").write_text(
        f"#!/bin/sh\ncase $1 in start) touch {started};; is-active) "
        f"[ -e {started} ] && echo active && exit; echo inactive; exit 3;; esac\n"
    )
    capsys.readouterr()
    assert world.install(now=True) == 0
    stderr = capsys.readouterr().err
    assert f"{world.unit}: updated\n" in stderr and "svcrestart" not in stderr


def test_rename_is_refused_while_the_old_service_exists(world):
    assert world.install() == 0
    world.calls()
    world.config = write_config(world.directory, {**SINGLE, "serviceName": "other"})
    with pytest.raises(NotAllowed) as caught:
        world.install()
    hint = f"systemctl disable --now {world.unit.name} && rm -f {world.unit} "
    assert hint in str(caught.value)
    assert world.calls() == [] and not (world.units / "other.service").exists()
    world.unit.unlink()
    assert world.install() == 0


def test_new_data_directory_is_refused_until_the_data_is_moved(world):
    previous = world.directory / "a b$%"
    new = world.directory / "srv" / "new"
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(previous)})
    assert world.install() == 0
    world.calls()
    previous.mkdir(0o711)
    (previous / "instance").write_text("")
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(new)})
    with pytest.raises(NotAllowed) as caught:
        world.install()
    assert f"now {new}, but the data is still in {previous}; move it (see: raftctl help data" in str(
        caught.value
    )
    assert world.calls() == []
    new.parent.mkdir()
    previous.rename(new)
    assert world.install() == 0


def install_with_data(world, data, **keys):
    """Install a service that has run in `data`, and return a path for its file in another directory."""
    write_config(world.directory, {**SINGLE, **keys})
    assert world.install() == 0
    data.mkdir(0o711, parents=True)
    (data / "instance").touch()
    write_origin(str(data), Origin(world.config, SINGLE["address"]))
    (world.directory / "new").mkdir(0o755)
    return world.directory / "new" / os.path.basename(world.config)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["move", "copy", "link"])
def test_force_never_starts_a_member_empty_because_its_file_has_moved(world, how):
    new = install_with_data(world, world.directory / "data", dataDir="data")
    {"move": os.rename, "copy": shutil.copy, "link": os.symlink}[how](world.config, new)
    with pytest.raises(NotAllowed, match=f"now {new.parent}/data, but .* in {world.directory}/data;"):
        world.install(config=str(new), force=True)
    (world.directory / "data").rename(new.parent / "data")
    assert world.install(config=str(new), force=True) == 0


def test_force_finds_the_data_of_a_moved_file_that_has_a_new_port(world):
    port = SINGLE["address"].rpartition(":")[2]
    new = install_with_data(world, world.directory / port, dataDir=port)
    os.unlink(world.config)
    keys = {"address": "tcp://127.0.0.1:9999", "dataDir": str(world.directory / "9999")}
    with pytest.raises(NotAllowed, match="the port is now 9999"):
        world.install(config=write_config(new.parent, {**SINGLE, **keys}), force=True)


def test_force_replaces_the_service_of_another_cluster(world):
    new = install_with_data(world, world.directory / "data", dataDir="data")
    keys = {"address": "tcp://127.0.0.1:9999", "dataDir": "data"}
    assert world.install(config=write_config(new.parent, {**SINGLE, **keys}), force=True) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_previous", "in_new", "is_moved"),
    [
        (["redis/"], [], False),
        ([], ["redis/"], False),
        ([], ["dump.rdb"], False),
        (["raftctl.log", "lost+found/", "old.Ab12Cd/"], [], True),
        ([], ["lost+found/", "old.Ab12Cd/"], True),
    ],
)
@pytest.mark.parametrize("is_linked", [False, True])
def test_no_hint_moves_data_from_or_to_a_shared_directory(world, in_previous, in_new, is_moved, is_linked):
    previous = world.directory / "previous"
    new = world.directory / "new"
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(previous)})
    assert world.install() == 0
    populate(previous, "instance", "log/", *in_previous)
    if is_linked:
        populate(world.directory / "disk")
        new.symlink_to("disk")
    populate(new, *in_new)
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(new)})
    with pytest.raises(NotAllowed) as caught:
        world.install()
    assert ("; move it " in str(caught.value)) == is_moved


@pytest.mark.slow
def test_data_move_is_suggested_before_removing_the_old_unit(world):
    previous = world.directory / "previous"
    new = world.directory / "new"
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(previous)})
    assert world.install() == 0
    previous.mkdir(0o711)
    (previous / "instance").write_text("")
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(new), "serviceName": "other"})
    with pytest.raises(NotAllowed, match=f"now {new}, but the data is still in {previous};"):
        world.install()
    previous.rename(new)
    with pytest.raises(NotAllowed, match=f"disable --now {world.unit.name} && rm -f {world.unit} "):
        world.install()
    world.unit.unlink()
    assert world.install() == 0


@pytest.mark.slow
@pytest.mark.parametrize("force", [False, True])
def test_new_port_is_refused_until_the_data_is_moved(world, monkeypatch, force):
    monkeypatch.setattr("raftctl.config.locate.SYSTEM_UNITS", str(world.units))
    previous = world.directory / "8089"
    new = world.directory / "8090"
    write_config(world.directory, {**SINGLE, "dataDir": str(previous)})
    assert world.install() == 0
    world.calls()
    previous.mkdir(0o711)
    (previous / "instance").touch()
    write_origin(str(previous), Origin(world.config, "tcp://localhost:8089"))
    write_config(world.directory, {**SINGLE, "address": "tcp://localhost:8090", "dataDir": str(new)})
    with pytest.raises(NotAllowed, match=f"still in {previous}; move it to {new} "):
        world.install(now=True, force=force)
    assert world.calls() == []
    previous.rename(new)
    assert world.install() == 0


def test_orphaned_data_is_detected_after_a_port_change(world):
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(world.directory / "8089")})
    assert world.install() == 0
    present = world.directory / "8090"
    present.mkdir(0o711)
    (present / "instance").write_text("")
    write_origin(str(present), Origin(world.config, "tcp://localhost:8090"))
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(world.directory / "new")})
    with pytest.raises(NotAllowed, match=f"now {world.directory}/new, but the data is still in {present};"):
        world.install()


def test_now_starts_it(world, capsys):
    assert world.install(now=True) == 0
    assert "start raft-daemon-1.service" in world.calls()
    assert "enabled and started" in capsys.readouterr().err


def test_dry_run_prints_the_unit_and_changes_nothing(world, capsys):
    assert world.install(dry_run=True, host=world.host._replace(is_root=False)) == 0
    stderr = capsys.readouterr()
    assert stderr.out.startswith(installed_unit.MARKER)
    assert stderr.err == (
        f"raftctl: {world.unit}: would be written; then:\n"
        "raftctl:   systemctl daemon-reload\n"
        "raftctl:   systemctl enable raft-daemon-1.service\n"
    )
    assert (list(world.units.iterdir()), world.calls()) == ([], [])
    assert world.install(dry_run=True, now=True) == 0
    assert capsys.readouterr().err.endswith("raftctl:   systemctl start raft-daemon-1.service\n")


def test_dry_run_reports_whether_the_unit_would_change(world, capsys):
    world.install()
    capsys.readouterr()
    world.calls()
    world.install(dry_run=True)
    assert f"{world.unit}: would be unchanged; then:" in capsys.readouterr().err
    write_config(world.directory, {**SINGLE, "description": "another"})
    before = world.unit.read_text()
    world.install(dry_run=True)
    assert f"{world.unit}: would be updated; then:" in capsys.readouterr().err
    assert (world.unit.read_text(), world.calls()) == (before, [])


def test_a_dry_run_is_refused_where_the_installation_would_be(world):
    world.unit.write_text("[Unit]\nDescription=by hand\n")
    with pytest.raises(NotAllowed, match="exists and was not written by raftctl"):
        world.install(dry_run=True)
    assert world.install(dry_run=True, force=True) == 0
    assert world.calls() == []


def test_p9_non_root_install_suggests_sudo(world, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["raftctl", "svcinstall", "--now"])
    monkeypatch.setenv("RAFTCTL_CONFIG", world.config)
    with pytest.raises(NotAllowed) as refused:
        world.install(now=True, config=None, host=world.host._replace(is_root=False))
    assert refused.value.exit_status == 6
    assert str(refused.value) == (
        f"only root can change {world.units}; nothing was changed; "
        f"run: sudo {shlex.join(program())} -c {world.config} svcinstall --now"
    )
    monkeypatch.setattr(sys, "argv", ["raftctl", "-c", "x y", "svcuninstall"])
    with pytest.raises(NotAllowed, match=re.escape(f"sudo {shlex.join(program())} -c 'x y' svcuninstall")):
        world.uninstall(host=world.host._replace(is_root=False))
    assert (list(world.units.iterdir()), world.calls()) == ([], [])


@pytest.mark.parametrize(
    "content, why",
    [
        ("[Unit]\nDescription=by hand\n", "exists and was not written by raftctl"),
        (
            f"{installed_unit.MARKER}\n# for /etc/raftctl/other.json\n",
            "is for /etc/raftctl/other.json, not for .*; choose another .* if this is a different cluster",
        ),
    ],
)
def test_foreign_unit_is_overwritten_only_with_force(content, why, world):
    world.unit.write_text(content)
    with pytest.raises(NotAllowed, match=why):
        world.install()
    with pytest.raises(NotAllowed, match="not removed"):
        world.uninstall()
    assert (world.unit.read_text(), world.calls()) == (content, [])
    assert world.install(force=True) == 0
    assert installed_unit.origin_of(world.unit.read_text()) == world.config


def test_a_masked_unit_is_not_overwritten(world):
    world.unit.symlink_to("/dev/null")
    with pytest.raises(NotAllowed, match="was not written by raftctl"):
        world.install()
    assert os.readlink(world.unit) == "/dev/null"


def test_existing_system_unit_is_not_shadowed(world):
    (world.others / world.unit.name).write_text("[Unit]\n")
    with pytest.raises(NotAllowed, match="already exists"):
        world.install()
    assert list(world.units.iterdir()) == []


def test_without_systemd_nothing_is_changed(world):
    with pytest.raises(RaftctlError, match="does not run systemd; nothing was changed"):
        world.install(host=world.host._replace(booted=str(world.directory / "nowhere")))
    with pytest.raises(RaftctlError, match="systemctl is not in PATH; nothing was changed"):
        world.install(host=world.host._replace(systemctl=("/nowhere/systemctl",)))
    assert list(world.units.iterdir()) == []


def test_p9_a_bad_configuration_is_refused_before_anything_is_written(world):
    write_config(world.directory, {"adress": "tcp://localhost:8089"})
    with pytest.raises(UsageError, match="did you mean"):
        world.install()
    assert (list(world.units.iterdir()), world.calls()) == ([], [])


def test_systemctl_errors_are_reported(world):
    world.systemctl(failing="start")
    with pytest.raises(RaftctlError) as failed:
        world.install(now=True)
    assert str(failed.value) == "systemctl start raft-daemon-1.service: Failed to do it: no reason"


def test_uninstalling_stops_and_removes(world, capsys):
    world.install()
    world.calls()
    assert world.uninstall() == 0
    assert not world.unit.exists()
    assert world.calls() == [
        "is-active raft-daemon-1.service",
        "stop raft-daemon-1.service",
        "disable --now raft-daemon-1.service",
        "daemon-reload",
        "reset-failed raft-daemon-1.service",
    ]
    assert "on another host: raftctl remove NAME" in capsys.readouterr().err
    assert world.uninstall() == 1
    assert capsys.readouterr().err == f"raftctl: {world.unit}: no such unit; nothing to remove\n"
    assert world.calls() == []


def test_uninstall_is_refused_while_paused_with_running_resources(world):
    data = world.directory / "data"
    data.mkdir(0o711)
    write_config(world.directory, {**SINGLE, "dataDir": str(data)})
    world.install()
    write_journal(data, encode_journal(PAUSED))
    with pytest.raises(NotAllowed, match="raftctl resume"):
        world.uninstall()
    assert world.unit.exists()
    write_journal(data, encode_journal(PAUSED._replace(resources=())))
    assert world.uninstall() == 0


@pytest.fixture
def data(world):
    """The data directory of an installed service."""
    path = world.directory / "data"
    path.mkdir(0o711)
    write_config(world.directory, {**SINGLE, "dataDir": str(path)})
    world.install()
    world.calls()
    return path


STOP_FAILED = Journal(stop_error=Cause(Reason.STOP_FAILED, "a.service", "it is busy"))


@pytest.mark.parametrize("journal", [STOP_FAILED, PAUSED._replace(pause=0)])
def test_p6_uninstall_restores_the_service_if_a_resource_has_not_stopped(world, data, journal):
    world.systemctl(active=0)
    write_journal(data, encode_journal(journal))
    with pytest.raises(NotAllowed, match=r"a\.service.*not removed"):
        world.uninstall()
    assert world.unit.exists()
    assert [call.split()[0] for call in world.calls()] == ["is-active", "stop", "start"]
    assert world.uninstall(force=True) == 0


@pytest.mark.parametrize(("journal", "message"), [(STOP_FAILED, "it is busy"), (PAUSED, "raftctl resume")])
def test_p6_uninstall_heeds_the_journal_of_a_service_that_runs_as_another_user(
    world, data, monkeypatch, journal, message
):
    world.systemctl(active=0)
    write_journal(data, encode_journal(journal))
    if os.geteuid() == 0:
        os.chown(data, 1, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(NotAllowed, match=message):
        world.uninstall()


@pytest.mark.parametrize("has_rebooted", [False, True])
def test_the_failed_stop_of_a_stopped_service_counts_until_a_reboot(world, data, monkeypatch, has_rebooted):
    last = contextlib.nullcontext(SimpleNamespace(has_exited=not has_rebooted))
    monkeypatch.setattr(svcuninstall, "locked_directory", lambda path, deadline_s: last)
    write_journal(data, encode_journal(STOP_FAILED))
    with contextlib.nullcontext() if has_rebooted else pytest.raises(NotAllowed, match="systemctl start"):
        world.uninstall()
    assert world.unit.exists() != has_rebooted
    assert f"start {world.unit.name}" not in world.calls()


def test_uninstall_is_refused_during_an_emergency_start(world, data, monkeypatch):
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(world.directory / "run"))
    emergency.write(str(data), Emergency(PAUSED.resources))
    with pytest.raises(NotAllowed, match="emergency stop"):
        world.uninstall()
    assert world.calls() == []


def test_uninstall_is_refused_while_a_unit_is_frozen_in_its_stop(world, monkeypatch):
    world.install()
    child = world.directory / "app.service/raftctl-frozen"
    child.mkdir(parents=True)
    (child / "cgroup.procs").write_text("7\n")
    (child / "cgroup.freeze").write_text("1\n")
    (world.directory / "systemctl").write_text('#!/bin/sh\n[ "$1" != show ] || echo /app.service\n')
    monkeypatch.setattr(svcuninstall.freezer, "ROOT", str(world.directory))
    monkeypatch.setattr(svcuninstall.dropins, "read_installed", lambda *_, **__: {"app.service": ""})
    with pytest.raises(NotAllowed, match="is frozen"):
        world.uninstall()
    assert world.unit.exists()


def test_uninstall_is_refused_while_paused_after_a_port_change(world):
    previous = world.directory / "8089"
    present = world.directory / "8090"
    write_config(world.directory, {**SINGLE, "dataDir": str(previous)})
    world.install()
    write_config(world.directory, {**SINGLE, "dataDir": str(present)})
    present.mkdir(0o711)
    (present / "instance").touch()
    write_journal(present, encode_journal(PAUSED))
    write_origin(str(present), Origin(world.config, "tcp://localhost:8090"))
    with pytest.raises(NotAllowed, match="raftctl resume"):
        world.uninstall()
    assert world.unit.exists()


def test_a_host_that_has_lost_its_address_can_uninstall(world):
    world.install()
    there = {"serviceName": SINGLE["serviceName"], "insecure": True}
    write_config(world.directory, {**there, "clusterNodes": ["tcp://192.0.2.1:8089", "tcp://192.0.2.2:8089"]})
    assert world.uninstall() == 0
    assert not world.unit.exists()


def test_a_dry_run_of_uninstalling_changes_nothing(world, capsys):
    world.install()
    world.calls()
    capsys.readouterr()
    assert world.uninstall(dry_run=True) == 0
    assert capsys.readouterr().out.splitlines() == [
        "systemctl disable --now raft-daemon-1.service",
        f"rm {world.unit}",
        "systemctl daemon-reload",
    ]
    assert (world.unit.exists(), world.calls()) == (True, [])


def test_a_unit_stays_when_its_service_does_not_stop(world):
    world.install()
    world.systemctl(failing="disable")
    with pytest.raises(RaftctlError, match="systemctl disable"):
        world.uninstall()
    assert world.unit.exists()


def test_the_hint_for_a_cluster_file_names_a_node(world, capsys):
    write_config(world.directory, CLUSTER)
    assert world.install() == 0
    assert capsys.readouterr().err.rstrip().endswith(f"-c {world.config} --node tcp://localhost:8089 status")


# Extras of the standalone file (manual pages, completions, the group), and --all


@pytest.fixture
def shared(world, monkeypatch):
    """Return the directory for pages and completions of a host whose group raftctl is the file `group`."""
    group = world.directory / "group"
    monkeypatch.setattr(extras, "group_id", lambda name: 77 if group.exists() else None)
    monkeypatch.setattr(
        extras.grp, "getgrnam", lambda name: argparse.Namespace(gr_mem=group.read_text().split())
    )
    directory = world.directory / "share"
    world.host = world.host._replace(
        share=str(directory), add_group=("touch", str(group)), remove_group=("rm", str(group))
    )
    return directory


def files_below(directory):
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


@pytest.mark.slow
def test_the_single_file_installs_pages_completions_and_group_and_removes_them(world, shared, capsys):
    assert world.install(dry_run=True) == 0 and not shared.exists()
    assert f"  write manual pages and completions into {shared}\n" in capsys.readouterr().err
    assert world.install() == 0
    assert {
        "man/man1/raftctl.1",
        "man/man7/raftctl-operations.7",
        "bash-completion/completions/raftctl",
        "zsh/site-functions/_raftctl",
        "fish/vendor_completions.d/raftctl.fish",
    } <= files_below(shared)
    assert (world.directory / "group").exists()
    capsys.readouterr()
    assert world.install() == 0
    assert "manual" not in capsys.readouterr().err
    assert world.uninstall() == 0
    assert (files_below(shared), (world.directory / "group").exists()) == (set(), False)


def test_shared_files_are_world_readable_with_any_umask(world, shared):
    previous = os.umask(0o077)
    try:
        assert world.install() == 0
    finally:
        os.umask(previous)
    assert {path.stat().st_mode & 0o777 for path in shared.rglob("*") if path.is_dir()} == {0o755}


def test_failure_to_install_shared_files_is_not_fatal(world, shared, capsys):
    shared.write_text("no directory")
    assert world.install() == 0
    assert f"warning: {shared}/man/man1/raftctl.1: not written (not a directory)\n" in capsys.readouterr().err
    assert world.unit.exists() and (world.directory / "group").exists()
    assert world.uninstall() == 0


@pytest.mark.slow
def test_shared_files_and_group_are_kept_while_in_use(world, shared):
    world.install()
    (world.directory / "group").write_text("alice")
    (world.units / "other.service").write_text(f"{installed_unit.MARKER}\n# for /etc/other.json\n")
    world.uninstall()
    assert files_below(shared)
    (world.units / "other.service").unlink()
    world.install()
    world.uninstall()
    assert (files_below(shared), (world.directory / "group").exists()) == (set(), True)


def test_needrestart_uses_svcrestart(world):
    scripts = world.directory / "restart.d"
    scripts.mkdir()
    world.install()
    (script,) = scripts.iterdir()
    assert (script.name, os.access(script, os.X_OK)) == (world.unit.name, True)
    assert script.read_text() == f"#!/bin/sh\nexec {shlex.join(program())} -c {world.config} svcrestart\n"
    world.uninstall()
    assert list(scripts.iterdir()) == []


def test_all_services_of_this_program_are_removed_without_their_configurations(world):
    world.install()
    by_hand = world.units / "by-hand.service"
    others = world.units / "others.service"
    by_hand.write_text("[Unit]\n")
    (world.units / "second.service").write_text(world.unit.read_text())
    others.write_text(world.unit.read_text().replace(program()[1], "/opt/raftctl.pyz"))
    os.unlink(world.config)
    assert world.uninstall(all=True, config=None) == 0
    assert sorted(world.units.iterdir()) == [by_hand, others]
    assert world.uninstall(all=True, config=None) == 1


# --diff, --run-as, --user, --hardened


def test_diff_changes_nothing(world, capsys):
    assert world.install(diff=True) == 1
    assert "+ExecStart=" in capsys.readouterr().out and not world.unit.exists() and world.calls() == []
    world.install()
    capsys.readouterr()
    assert world.install(diff=True) == 0
    assert capsys.readouterr() == ("", "")
    world.config = write_config(world.directory, {**SINGLE, "description": "another"})
    before = world.unit.read_text()
    assert world.install(world.host._replace(is_root=False), diff=True) == 1
    printed = capsys.readouterr().out
    assert "-Description=raftctl node tcp://localhost:8089" in printed and "+Description=another" in printed
    assert world.unit.read_text() == before


def test_run_as_overrides_the_user_key(world, capsys):
    world.config = write_config(world.directory, {**SINGLE, "user": "nobody"})
    world.install(run_as="daemon")
    assert "User=daemon" in world.unit.read_text()
    assert "nobody" not in capsys.readouterr().err
    with pytest.raises(UsageError, match="unknown user nix; create it: useradd --system nix"):
        world.install(run_as="nix")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("owned", ["program", "config"])
def test_run_as_refuses_a_file_that_root_uses_and_the_service_user_owns(world, monkeypatch, owned):
    files = {"program": world.directory / "raftctl.pyz", "config": world.config}
    files["program"].touch()
    monkeypatch.setattr(file_check, "program", lambda: [sys.executable, str(files["program"])])
    scripts = world.directory / "restart.d"
    scripts.mkdir()
    shutil.chown(files[owned], "nobody")
    with pytest.raises(UsageError, match=re.escape(str(files[owned]))):
        world.install(run_as="nobody")
    assert (world.calls(), world.unit.exists(), list(scripts.iterdir())) == ([], False, [])
    shutil.chown(files[owned], "root")
    assert world.install(run_as="nobody") == 0


def test_unreadable_secret_gets_a_warning(world, capsys):
    secret = world.directory / "secret"
    write_secret(secret)
    world.install(run_as=OTHER_USER)
    assert f"warning: localhost: {secret} belongs to " in capsys.readouterr().err


def test_unwritable_data_gets_a_warning(world, capsys):
    data = world.directory / "da ta"
    data.mkdir(0o711)
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(data)})
    world.install(run_as=OTHER_USER)
    assert "its owner" not in capsys.readouterr().err, "it is still empty"
    (data / "instance").write_text("")
    world.install(run_as=OTHER_USER)
    assert f"{OTHER_USER} must write to it; change its owner (see: raftctl help" in capsys.readouterr().err


def test_inaccessible_parent_directory_gets_a_warning(world, capsys):
    closed = world.directory / "closed"
    closed.mkdir(0o700)
    world.config = write_config(world.directory, dict(SINGLE, dataDir=str(closed / "8089")))
    world.install(run_as="root")
    assert "is not accessible" not in capsys.readouterr().err
    world.install(run_as=OTHER_USER)
    assert f"{closed} is not accessible to {OTHER_USER}; run: chmod 755 {closed}\n" in capsys.readouterr().err


def test_unrunnable_script_gets_a_warning(world, capsys):
    world.config = write_config(world.directory, dict(SINGLE, events={"leader": "rolle.sh"}))
    assert world.install() == 0
    assert capsys.readouterr().err.startswith(
        'raftctl: warning: localhost: "events": "leader": '
        f"{world.directory}/rolle.sh: no such "
        "file; a bare name is looked up in the configuration file's directory, then in PATH\n"
    )


def test_a_hardened_service_is_written_with_its_warnings_and_directories(world, capsys):
    data = world.directory / "data"
    world.config = write_config(world.directory, {**SINGLE, "dataDir": str(data), "events": {"leader": "/x"}})
    world.install(hardened=True)
    assert "NoNewPrivileges=yes" in world.unit.read_text()
    assert stat.S_IMODE(data.stat().st_mode) == 0o711
    stderr = capsys.readouterr().err
    assert "warning: scripts run in the same sandbox" in stderr and f"{data}: created" in stderr
    world.install()
    assert "NoNewPrivileges" not in world.unit.read_text()


def test_user_service_needs_no_root(world, capsys):
    units = world.directory / "home" / "systemd" / "user"
    host = world.host._replace(
        is_root=False, for_user=True, units=str(units), systemctl=("systemctl", "--user")
    )
    (world.directory / "systemctl").write_text(f'#!/bin/sh\necho "$*" >> {world.log}\n')
    assert world.install(host, user=True, now=True) == 0
    assert world.calls() == [
        "--user daemon-reload",
        "--user enable raft-daemon-1.service",
        "--user is-active raft-daemon-1.service",
        "--user start raft-daemon-1.service",
        "--user is-active raft-daemon-1.service",
    ]
    text = (units / "raft-daemon-1.service").read_text()
    assert "WantedBy=default.target" in text
    for key in ("User=", "network-online", "RuntimeDirectory="):
        assert key not in text
    assert "loginctl enable-linger" in capsys.readouterr().err
    assert world.uninstall(host, user=True) == 0
    assert world.calls()[2] == "--user disable --now raft-daemon-1.service"


@pytest.mark.parametrize(
    "content, options, stderr",
    [
        ({"user": "daemon"}, {}, 'cannot run as daemon; remove --user or "user" in '),
        ({}, {"run_as": "daemon"}, "cannot run as daemon; remove --user or --run-as"),
        ({}, {"hardened": True}, "cannot be sandboxed"),
    ],
)
def test_p9_unsupported_user_service_options_are_refused(content, options, stderr, world):
    world.config = write_config(world.directory, {**SINGLE, **content})
    with pytest.raises(UsageError, match=stderr):
        world.install(world.host._replace(is_root=False, for_user=True), user=True, **options)
    assert world.calls() == [] and not world.unit.exists()


def test_user_service_needs_a_running_user_manager(world):
    host = world.host._replace(is_root=False, for_user=True, booted=str(world.directory / "none"))
    with pytest.raises(RaftctlError, match="systemd instance is not running .* nothing was changed"):
        world.install(host, user=True)
    assert not world.unit.exists() and world.calls() == []


def test_concurrent_installs_can_write_the_same_file(tmp_path, monkeypatch):
    """Such as the manual pages, which all services of a host share."""
    path = str(tmp_path / "raftctl.1")
    rename = os.rename
    others = [b"text"]

    def late(*arguments, **options):
        while others:
            assert systemd_host.write_file(path, others.pop())
        rename(*arguments, **options)

    monkeypatch.setattr(os, "rename", late)
    assert systemd_host.write_file(path, b"text")
    assert os.listdir(tmp_path) == ["raftctl.1"]


def test_p9_root_cannot_install_a_user_service(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(UsageError, match="root cannot install a user service"):
        svcinstall.this_host(for_user=True)


def test_p9_services_need_root(world):
    world.config = write_config(world.directory, {**SINGLE, "services": "reports"})
    with pytest.raises(UsageError, match='"services": user daemon cannot start or stop units'):
        world.install(run_as="daemon")
    assert not world.unit.exists()


def test_only_a_first_installation_refuses_a_members_address_as_the_vip(world, monkeypatch):
    def install(vip, **options):
        write_config(world.directory, {**SINGLE, "clusterNodes": [SINGLE["address"]], "vip": vip})
        return world.install(**options)

    monkeypatch.setattr(svcinstall, "resolve_host", lambda *args: [(0, 0, 0, "", ("192.0.2.11", 0))])
    with pytest.raises(UsageError, match="address of localhost"):
        install("192.0.2.11", now=True)
    assert (list(world.units.iterdir()), world.calls()) == ([], [])
    assert install({"address": "192.0.2.50", "dev": "missing0"}) == 0
    assert install("192.0.2.11") == 0


def test_a_hosts_own_address_is_refused_as_the_vip_despite_debians_hosts_file(world, monkeypatch):
    """No name resolves to the address, so only the route to another member reveals it."""
    resolved = {"h1": "127.0.1.1", "h2": "192.0.2.12"}
    sources = {"127.0.1.1": "127.0.0.1", "192.0.2.12": "192.0.2.11"}

    class RoutedSocket(socket.socket):
        def connect(self, target):
            self.source = sources[target[0]]

        def getsockname(self):
            return self.source, 0

    def resolve(host, port, deadline):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (resolved[host], port))]

    monkeypatch.setattr(svcinstall, "resolve_host", resolve)
    monkeypatch.setattr(svcinstall, "socket", SimpleNamespace(**{**vars(socket), "socket": RoutedSocket}))
    write_secret(world.directory / "secret")
    cluster = {"address": "tcp://h1:8089", "clusterNodes": ["h1", "h2"]}
    write_config(world.directory, {**SINGLE, **cluster, "vip": "192.0.2.11"})
    with pytest.raises(UsageError, match="address of h1"):
        world.install()
    assert not world.unit.exists()


@pytest.fixture
def private_interpreter(world):
    """A hook whose interpreter is only in the caller's PATH, as Node.js is with nvm."""
    interpreter = Path(os.environ["PATH"].partition(":")[0], "private-node")
    for path, text in (interpreter, "#!/bin/sh\n"), (world.directory / "up", "#!/usr/bin/env private-node\n"):
        path.write_text(text)
        path.chmod(0o755)
    world.config = write_config(world.directory, {**SINGLE, "events": {"leader": "up"}})
    return interpreter


@pytest.mark.parametrize("is_installed", [True, False])
def test_a_hook_whose_interpreter_the_service_would_not_find_is_refused(
    world, private_interpreter, is_installed
):
    if not is_installed:
        private_interpreter.unlink()
    with pytest.raises(UsageError, match=r"private-node .* /usr/local/bin.*nothing was changed"):
        world.install()
    assert not world.unit.exists()


@pytest.mark.parametrize(
    "line", ['Environment=A=1 "PATH={}:/usr/bin"', "EnvironmentFile=/etc/default/raftctl"]
)
def test_a_drop_in_may_give_the_service_the_path_of_an_interpreter(
    world, private_interpreter, monkeypatch, line
):
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(world.unit.parent))
    dropin = Path(f"{world.unit}.d", "path.conf")
    dropin.parent.mkdir(parents=True)
    dropin.write_text(f"[Service]\n{line.format(private_interpreter.parent)}\n")
    assert world.install() == 0
