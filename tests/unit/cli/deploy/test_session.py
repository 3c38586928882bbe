"""How `deploy` logs in. The stand-ins print what OpenSSH 9.2 and sudo 1.9.13 do."""

import contextlib
import io
import shlex
import sys
import zipfile
import zlib

import pytest
from support.live.ssh_hosts import write

from raftctl.cli import output
from raftctl.cli.deploy import session
from raftctl.cli.install import pyz
from raftctl.util.errors import NotAllowed, Unreachable

pytestmark = pytest.mark.slow

SSH = """#!/bin/sh
cd "$(dirname "$0")"
case "$*" in *" -G "*) exec cat settings ;; esac
echo "$*" >> logins
[ ! -e refusal ] || { cat refusal >&2; exit 255; }
PATH=$PWD/bin exec /bin/sh
"""
JUMP_FAILED = (
    "kex_exchange_identification: Connection closed by remote host\nConnection closed by UNKNOWN port 65535"
)


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Has only the programs in `bin`: a Python, and an `id` that says root."""
    write(tmp_path / "ssh", SSH, 0o755)
    write(tmp_path / "settings", "port 22\nproxyusefdpass no\n")
    install(tmp_path, "id", '[ "$1" = -u ] && echo 0 || echo root')
    install(tmp_path, "python3", f'exec {shlex.quote(sys.executable)} "$@"')
    monkeypatch.setenv("RAFTCTL_SSH", shlex.quote(str(tmp_path / "ssh")))
    monkeypatch.setattr(session, "_SCRIPT", session._SCRIPT.replace(f"{session.SERVICE_PATH}:", ""))
    monkeypatch.setattr(session, "find_bind_problem", lambda host: "it is another host")
    return tmp_path


def install(host, name, script):
    write(host / "bin" / name, f"#!/bin/sh\n{script}\n", 0o755)


def log_in():
    with contextlib.closing(session.AgentSession("h1")) as opened:
        opened.connect()
        return opened.log_in("kept")


@pytest.mark.parametrize("name", ["python3.9", "python3.15", "python3.31"])
def test_any_newer_python_is_found_beside_an_old_one(host, name):
    (host / "bin/python3").rename(host / "bin" / name)
    install(host, "python3", "exit 1")
    assert log_in() == "kept"


@pytest.mark.parametrize("setting", ["proxyjump jump@gate", "proxycommand ssh -W %h:%p gate"])
def test_a_jump_host_is_contacted_only_in_turn_and_waits_for_the_operator(host, monkeypatch, setting):
    write(host / "settings", f"port 22\n{setting}\n")
    monkeypatch.setattr(output, "can_prompt", lambda: True)
    with contextlib.closing(session.AgentSession("h1")) as opened:
        opened.connect()
        assert not (host / "logins").exists()
        opened.log_in("")
    (login,) = (host / "logins").read_text().splitlines()
    assert "ConnectTimeout" not in login and "BatchMode" not in login


@pytest.mark.parametrize(
    ("cause", "ending", "is_skippable"),
    [
        ("jump@gate: Permission denied (publickey,password)", JUMP_FAILED, False),
        (
            "channel 0: open failed: connect failed: No route to host",
            f"stdio forwarding failed\n{JUMP_FAILED}",
            True,
        ),
        (
            "Received disconnect from h1 port 22:2: Too many authentication failures",
            "Disconnected from h1 port 22",
            True,
        ),
    ],
)
def test_the_cause_of_a_failed_login_is_named(host, cause, ending, is_skippable):
    write(host / "refusal", f"{cause}\r\n{ending}\r\n")
    with pytest.raises(Unreachable) as caught:
        log_in()
    assert str(caught.value).startswith(f"{cause}; make sure that this works: ssh h1")
    assert ("--skip" in str(caught.value)) == is_skippable


@pytest.mark.parametrize(
    ("refusal", "remedy"),
    [
        ("sudo: sorry, you must have a tty to run sudo", "Defaults:ann !requiretty"),
        ("sudo: 3 incorrect password attempts", "the password of ann"),
        ("ann is not in the sudoers file.", "any command with sudo"),
        (
            "Sorry, user ann is not allowed to execute /usr/bin/python3 as root on h1.",
            "any command with sudo",
        ),
        (None, "install sudo"),
    ],
)
def test_each_refusal_by_sudo_has_its_remedy(host, refusal, remedy):
    install(host, "id", '[ "$1" = -u ] && echo 1000 || echo ann')
    if refusal:
        install(
            host, "sudo", f"[ \"$LANGUAGE\" = C ] && echo '{refusal}' >&2 || echo 'sudo: translated'; exit 1"
        )
    with pytest.raises(NotAllowed, match=remedy):
        log_in()


def test_a_backslash_in_the_name_of_a_domain_user_is_no_escape(host, monkeypatch):
    monkeypatch.setattr(session, "_LOGIN_S", 20)
    install(host, "id", r"""[ "$1" = -u ] && echo 1000 || printf '%s\n' 'CORP\chris' """)
    install(host, "sudo", 'shift 4; exec "$@"')
    assert log_in() == "kept"


def packed_for(tmp_path, monkeypatch, script):
    """Return what a host with Python 3.99 gets, if the operator's python3.99 is `script`."""
    if script:
        install(tmp_path, "python3.99", script)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:/usr/bin:/bin")
    return zlib.decompress(session.OwnProgram().pack("99 00000d0a"))


def test_the_program_is_compiled_once_for_all_hosts_by_a_local_python_of_their_version(tmp_path, monkeypatch):
    packed = packed_for(tmp_path, monkeypatch, f'exec {shlex.quote(sys.executable)} "$@"')
    assert "raftctl/version.pyc" in zipfile.ZipFile(io.BytesIO(packed)).namelist()


@pytest.mark.parametrize("script", ["", "echo 'pyenv: python3.99: command not found' >&2; exit 127"])
def test_without_such_a_python_the_hosts_get_the_source(tmp_path, monkeypatch, script):
    assert packed_for(tmp_path, monkeypatch, script) == pyz.archive(compiled=False)
