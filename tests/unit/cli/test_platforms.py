"""Commands on systems that cannot run the daemon: macOS, Windows and incomplete Pythons."""

import os
import shutil
import subprocess
import sys

import pytest
from support.paths import TOP

from raftctl.cli.install import pyz
from raftctl.util.exit_status import UNREACHABLE, USAGE
from raftctl.util.secret import parse_secrets

# Removes what Python has only on Linux. The standard modules that depend on the platform are loaded first.
MACOS = """
import argparse, errno, fcntl, os, select, selectors, shutil, signal, socket, subprocess, time, _socket
sys.platform = "darwin"
for module, prefixes in (
        (os, ("O_PATH", "O_TMPFILE", "O_DIRECT ", "O_NOATIME", "fdatasync", "posix_fa", "POSIX_FADV", "memfd",
              "MFD", "pidfd", "eventfd", "pipe2", "sched_", "getres", "setres", "getxattr", "waitid")),
        (socket, ("SO_PEERCRED", "SO_PASSCRED", "SOCK_CLOEXEC", "SOCK_NONBLOCK", "AF_NETLINK", "AF_PACKET",
                  "NETLINK", "TCP_USER_TIMEOUT", "TCP_KEEPIDLE", "MSG_CMSG_CLOEXEC", "MSG_NOSIGNAL")),
        (_socket, ("SO_PEERCRED",)),
        (signal, ("pidfd", "SIGRT", "SIGPWR", "sigtimedwait", "sigwaitinfo")),
        (select, ("epoll", "EPOLL", "POLLRDHUP")),
        (fcntl, ("F_SETPIPE", "F_GETPIPE")),
        (time, ("CLOCK_BOOTTIME",)),
        (errno, ("ENOMEDIUM", "EUCLEAN", "ENONET", "EREMOTEIO"))):
    for name in dir(module):
        if f"{name} ".startswith(prefixes):
            delattr(module, name)
"""
WINDOWS = """
import os
sys.platform = "win32"
sys.modules.update(fcntl=None, pwd=None, grp=None)
del os.geteuid, os.O_CLOEXEC
"""
# What raftctl needs and Debian's python3-minimal lacks.
MINIMAL = """
sys.modules.update(dict.fromkeys(
    ["_json", "ctypes", "difflib", "json", "mmap", "queue", "shlex", "shutil", "socketserver", "tarfile"]))
"""
PORTABLE_WITHOUT_CTYPES = """
import os
vars(os).pop("memfd_create", None)
sys.modules["ctypes"] = None
"""
# LibreSSL writes the key to a file whatever the argument of -keyout is.
LIBRESSL = """#!/bin/sh
case " $* " in *" -keyout "*) exit 1 ;; esac
exec "$REAL_OPENSSL" "$@"
"""


@pytest.fixture
def run_on(tmp_path):
    def run(system, command):
        code = (
            f"import sys\nsys.path.insert(0, {str(TOP)!r})\n{system}\n"
            "from raftctl.cli.main import main\nsys.exit(main())"
        )
        return subprocess.run(
            [sys.executable, "-S", "-X", "utf8", "-c", code, *command.split()],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    return run


@pytest.mark.slow
@pytest.mark.parametrize("command", ["help", "help config", "start --help", "version", "pack --deb"])
def test_the_administrators_commands_work_on_macos(run_on, command):
    done = run_on(MACOS, command)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_pack_builds_the_same_file_on_macos(run_on, tmp_path):
    done = run_on(MACOS, "pack")
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "raftctl.pyz").read_bytes() == pyz.archive(compiled=False)


@pytest.mark.slow
def test_deploy_gets_as_far_as_ssh_on_macos(run_on, tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text('{"clusterNodes": ["h1", "h2", "h3"], "vip": "10.0.0.50"}')
    monkeypatch.setenv("RAFTCTL_SSH", "sh -c 'echo no route >&2; exit 255'")
    done = run_on(MACOS, "deploy .")
    assert done.returncode == UNREACHABLE and "h3: no route" in done.stderr, done.stderr


def test_keygen_works_on_macos(run_on, tmp_path, monkeypatch):
    (tmp_path / "openssl").write_text(LIBRESSL)
    (tmp_path / "openssl").chmod(0o755)
    monkeypatch.setenv("REAL_OPENSSL", shutil.which("openssl"))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    done = run_on(MACOS, "keygen secret")
    assert done.returncode == 0, done.stderr
    assert len(parse_secrets((tmp_path / "secret").read_bytes())) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("system", "command", "advice"),
    [
        pytest.param(MACOS, "start --local 3", "requires Linux", id="macOS start"),
        pytest.param(MACOS, "state", "requires Linux", id="macOS state"),
        pytest.param(WINDOWS, "start --local 3", "on Linux", id="Windows start"),
        pytest.param(WINDOWS, "pack", "on Linux", id="Windows pack"),
        pytest.param(MINIMAL, "start --local 3", "python3-minimal", id="minimal start"),
        pytest.param(MINIMAL, "status --check", "python3-minimal", id="minimal status"),
        pytest.param(PORTABLE_WITHOUT_CTYPES, "start --local 1", "ctypes", id="no ctypes"),
    ],
)
def test_an_unsuitable_system_gets_one_clear_line(run_on, system, command, advice):
    done = run_on(system, command)
    (line,) = done.stderr.splitlines()
    assert advice in line
    assert done.returncode == USAGE
