"""Bundled files are found in a checkout, a zipapp and an installation."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import sys
import zipfile

import pytest
from support.paths import TOP

from raftctl.util import cgroups, installation
from raftctl.util.errors import RaftctlError
from raftctl.util.installation import program, read_resource

READ = (
    "from raftctl.util.installation import read_resource; import sys; "
    "sys.stdout.buffer.write(read_resource('units/raftctl.service'))"
)


def read_with(path, cwd):
    """Read a bundled file in a subprocess that imports raftctl from `path`. Return (stdout, stderr)."""
    environment = {**os.environ, "PYTHONPATH": str(path), "PYTHONDONTWRITEBYTECODE": "1"}
    done = subprocess.run(
        [sys.executable, "-c", READ], cwd=cwd, env=environment, capture_output=True, timeout=60, check=False
    )
    return done.stdout, done.stderr.decode()


def copy_package(target):
    shutil.copytree(TOP / "raftctl", target, ignore=shutil.ignore_patterns("__pycache__"))


def test_checkout_has_resources_next_to_the_package():
    assert read_resource("LICENSE") == (TOP / "LICENSE").read_bytes()
    assert read_resource("units/raftctl.service") == (TOP / "units/raftctl.service").read_bytes()


@pytest.mark.slow
def test_installation_has_resources_inside_the_package(tmp_path):
    copy_package(tmp_path / "site/raftctl")
    shutil.copytree(TOP / "units", tmp_path / "site/raftctl/units")
    (tmp_path / "site/units").mkdir()
    (tmp_path / "site/units/raftctl.service").write_text("somebody else's")
    assert read_with(tmp_path / "site", tmp_path) == ((TOP / "units/raftctl.service").read_bytes(), "")


@pytest.mark.slow
def test_zipapp_resources_are_found_through_a_relative_path(tmp_path):
    with zipfile.ZipFile(tmp_path / "raftctl.pyz", "w") as file:
        for path in (TOP / "raftctl").rglob("*.py"):
            file.write(path, path.relative_to(TOP))
        file.write(TOP / "units/raftctl.service", "units/raftctl.service")
    assert read_with("raftctl.pyz", tmp_path) == ((TOP / "units/raftctl.service").read_bytes(), "")


def test_missing_resource_is_reported_by_name():
    with pytest.raises(RaftctlError, match=r"man/nothing\.1 is missing from this copy of raftctl"):
        read_resource("man/nothing.1")


def test_program_is_the_launcher_of_the_checkout():
    argv = program()
    assert argv[0] == sys.executable and os.path.isabs(argv[1])
    assert os.path.basename(argv[1]) == "raftctl.py" and os.path.isfile(argv[1])


@pytest.mark.parametrize("options", [[], ["-S"], ["-I", "-S"]])
def test_child_inherits_the_interpreter_options(options):
    """The zipapp starts with -S, so that site-packages cannot affect raftctl."""
    code = (
        "import sys; sys.path.insert(0, sys.argv[1]); from raftctl.util import installation as found; "
        "print(*found.child_program()); print(*found.program())"
    )
    top = os.path.dirname(program()[1])
    out = subprocess.run(
        [sys.executable, *options, "-c", code, top], stdout=subprocess.PIPE, text=True, timeout=60, check=True
    ).stdout.splitlines()
    if sys.version_info >= (3, 15) and "utf8" not in options:  # UTF-8 mode is the default
        options = [*options, "-X", "utf8"]
    assert out == [" ".join([sys.executable, *options, program()[1]]), " ".join(program())]


def test_daemon_command_uses_systemctl_only_under_systemd(monkeypatch):
    assert installation.daemon_command("reload", "raft-web") == f"kill -HUP {os.getppid()}"
    cgroup = "0::/system.slice/raft-web.service\n"
    monkeypatch.setattr(cgroups, "open", lambda *_, **given: io.StringIO(cgroup), raising=False)
    assert installation.daemon_command("reload", "raft-web") == "systemctl reload raft-web"
    assert "start it again" in installation.daemon_command("restart", "web")
