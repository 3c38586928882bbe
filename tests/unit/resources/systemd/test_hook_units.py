"""From the scripts on disk to the hook units, and from their flag to what systemd would start (P6.19)."""

import os
import re
from pathlib import Path

import pytest
from support.samples.config_files import SINGLE, write_config

from raftctl.config import locate
from raftctl.config.loader import load
from raftctl.failover.units.hook_scripts import Doubt, HookUnits
from raftctl.resources.systemd import guards, hook_flag, hook_units
from raftctl.util import cgroups

INLINE = {"leader": "systemctl start app", "follower": ["sh", "-c", "systemctl stop app || true"]}


def configure(directory, events, scripts=(), **keys):
    for name, text in dict(scripts, systemctl="#!/bin/sh\n").items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    return load(str(write_config(directory, {**SINGLE, "events": events, **keys})), environ={}).nodes[0]


def test_p6_a_command_line_and_a_script_name_a_unit(tmp_path):
    assert hook_units.read(configure(tmp_path, INLINE)) == HookUnits(("app.service",))
    scripts = {"up.js": "require('./start');", "start.js": "\ufeffexecSync('systemctl start app')"}
    node = configure(tmp_path, {**INLINE, "leader": "up.js"}, scripts)
    assert hook_units.read(node) == HookUnits(("app.service",))


def test_a_helper_that_starts_the_unit_again_is_seen(tmp_path):
    scripts = {
        "down.sh": '#!/bin/sh\nsystemctl stop app\n"$(dirname "$0")/replica"\n',
        "replica": "#!/bin/sh\nsystemctl start app\n",
    }
    assert hook_units.read(configure(tmp_path, {**INLINE, "follower": "down.sh"}, scripts)) == HookUnits()


def test_one_script_for_both_events_leaves_a_doubt(tmp_path):
    scripts = {
        "role.sh": "#!/bin/sh\nif [ $1 = up ]; then systemctl start app; else systemctl stop app; fi\n"
    }
    node = configure(tmp_path, {"leader": ["role.sh", "up"], "follower": ["role.sh", "down"]}, scripts)
    assert hook_units.read(node) == HookUnits((), (("app.service", Doubt.SHARED),))


def test_a_listed_unit_is_no_hook_unit(tmp_path):
    assert hook_units.read(configure(tmp_path, INLINE, services=["app"])) == HookUnits()


def test_a_hook_that_cannot_be_read_decides_nothing(tmp_path):
    assert hook_units.read(configure(tmp_path, {**INLINE, "follower": f"{tmp_path}/disk/down.sh"})) is None


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node that root runs as a service, with a stand-in for its socket."""
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "run"))
    made = configure(tmp_path, INLINE, dataDir=str(tmp_path))
    Path(guards.flag_path(made.service_name)).parent.mkdir(parents=True)
    monkeypatch.setattr(cgroups, "read_paths", lambda pid: {"": f"/system.slice/{made.service_name}.service"})
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    Path(locate.command_socket(made)).touch()
    return made


def would_start(node):
    """Evaluate the drop-in by the rules of systemd.unit(5)."""
    conditions = re.findall(r"(?m)^ConditionPathExists=(\|?)(!?)(.*)", hook_flag.render(node, "app.service"))
    results = [
        (is_trigger, os.path.exists(path) != bool(is_negated)) for is_trigger, is_negated, path in conditions
    ]
    return all(met for is_trigger, met in results if not is_trigger) and any(
        met for is_trigger, met in results if is_trigger
    )


def test_p6_a_standby_blocks_from_its_start_and_after_its_exit(node, monkeypatch):
    flag = hook_flag.HookFlag(node)
    assert flag.prepare() == "" and not would_start(node)
    monkeypatch.setattr(os, "getpid", lambda: 1 << 30)  # a supervisor that has exited
    assert flag.prepare() == flag.close() == ""
    assert not would_start(node)


def test_the_leaders_unit_can_restart_while_raftctl_does(node):
    hook_flag.HookFlag(node).set(is_blocked=False)
    os.unlink(locate.command_socket(node))
    assert would_start(node)
    hook_flag.HookFlag(node).prepare()
    assert would_start(node)


def test_the_guard_is_inert_beside_a_release_that_does_not_know_it(node, monkeypatch):
    assert would_start(node)
    monkeypatch.setattr(os, "getpid", lambda: 1 << 30)  # a supervisor that has exited
    hook_flag.HookFlag(node).set(is_blocked=True)
    assert would_start(node)


def test_the_guard_is_inert_under_another_user(node, monkeypatch):
    os.unlink(locate.command_socket(node))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    hook_flag.HookFlag(node).prepare()
    assert would_start(node)


def test_a_daemon_beside_the_service_leaves_its_guard_alone(node, monkeypatch):
    hook_flag.HookFlag(node).set(is_blocked=False)
    monkeypatch.setattr(cgroups, "read_paths", lambda pid: {"": "/user.slice/session-1.scope"})
    hook_flag.HookFlag(node).set(is_blocked=True)
    assert would_start(node)


def test_an_emergency_start_lets_the_unit_start_until_it_is_stopped(node):
    flag = hook_flag.HookFlag(node)
    assert flag.prepare() == flag.close() == ""
    hook_flag.set_emergency(node, is_on=True)
    assert would_start(node)
    hook_flag.set_emergency(node, is_on=False)
    assert not would_start(node)
