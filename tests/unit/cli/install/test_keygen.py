"""`keygen` creates a private file, never overwrites one, and explains why it could not."""

from __future__ import annotations

import errno
import os
import shutil
import stat

import pytest
from support.keys import KEY_A
from support.live.cluster import processes
from support.samples.config_files import SINGLE, write_config

from raftctl.cli.install import keygen
from raftctl.cli.main import main
from raftctl.config import locate
from raftctl.config.secret_file import read_secrets
from raftctl.util.errors import NoSpace
from raftctl.util.exit_status import DONE, USAGE

PRINT_KEY = f"printf %s '{KEY_A.pem.decode()}'"


@pytest.fixture
def openssl(tmp_path, monkeypatch):
    """The only program on PATH: a fake `openssl` that prints `KEY_A`."""
    path = tmp_path / "bin" / "openssl"
    path.parent.mkdir()
    path.write_text(f"#!/bin/sh\n{PRINT_KEY}\n")
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(path.parent))
    return path


@pytest.fixture
def secret(tmp_path, openssl):
    """Where to create the file."""
    return tmp_path / "secret"


def error_line(capfd):
    out, errors = capfd.readouterr()
    assert out == "" and errors.count("\n") == 1
    return errors


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_real_keys_are_distinct_and_usable_together(tmp_path, capfdbinary, monkeypatch):
    monkeypatch.setenv("OPENSSL_CONF", str(tmp_path / "missing.cnf"))
    path = tmp_path / "secret"
    assert main(["keygen", str(path)]) == DONE
    created = capfdbinary.readouterr()
    assert main(["keygen", "-"]) == DONE
    with path.open("ab") as file:
        file.write(capfdbinary.readouterr().out)
    first, second = read_secrets(str(path), for_client=False)
    assert first.private_key != second.private_key
    assert first.fingerprint.encode() in created.out and created.err == b""


@pytest.mark.parametrize("umask", [0o000, 0o022, 0o277, 0o777], ids=oct)
def test_p8_mode_is_0600_regardless_of_the_umask(secret, capfd, umask):
    previous = os.umask(umask)
    try:
        assert main(["keygen", str(secret)]) == DONE
    finally:
        os.umask(previous)
    assert (stat.S_IMODE(secret.stat().st_mode), secret.read_bytes()) == (0o600, KEY_A.pem)
    out = capfd.readouterr().out
    assert KEY_A.fingerprint in out and "PRIVATE" not in out


@pytest.mark.parametrize("content", ["", "precious"])
def test_existing_file_is_not_overwritten(secret, capfd, content):
    secret.write_text(content)
    assert main(["keygen", str(secret)]) == USAGE
    assert secret.read_text() == content and "already exists" in error_line(capfd)


def test_p8_dangling_symlink_is_not_followed(secret, tmp_path):
    secret.symlink_to("target")
    assert main(["keygen", str(secret)]) == USAGE
    assert secret.is_symlink() and not (tmp_path / "target").exists()


def test_dash_writes_only_the_secret_to_standard_output(openssl, tmp_path, capfdbinary, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["keygen", "-"]) == DONE
    assert capfdbinary.readouterr() == (KEY_A.pem, b"")
    assert os.listdir() == [openssl.parent.name]


@pytest.mark.usefixtures("openssl")
def test_default_file_is_next_to_a_configuration_that_need_not_exist(tmp_path, monkeypatch):
    monkeypatch.delenv("RAFTCTL_CONFIG", raising=False)
    monkeypatch.setattr(locate, "DEFAULT_CONFIG", str(tmp_path / "etc" / "raftctl" / "config.json"))
    assert main(["keygen"]) == DONE
    monkeypatch.setenv("RAFTCTL_CONFIG", str(tmp_path / "variable" / "c.json"))
    assert main(["keygen"]) == DONE
    assert main(["-c", str(tmp_path / "option" / "c.json"), "keygen"]) == DONE
    for directory in ("etc/raftctl", "variable", "option"):
        assert (tmp_path / directory / "secret").read_bytes() == KEY_A.pem


def test_default_file_is_the_configured_secret_file(secret, tmp_path):
    assert main(["-c", write_config(tmp_path, {**SINGLE, "secretFile": "keys/cluster"}), "keygen"]) == DONE
    assert (tmp_path / "keys" / "cluster").read_bytes() == KEY_A.pem and not secret.exists()


@pytest.mark.usefixtures("openssl")
def test_missing_directory_of_a_named_file_is_not_created(tmp_path, capfd):
    path = tmp_path / "typo" / "secret"
    assert main(["keygen", str(path)]) == USAGE
    assert str(path) in error_line(capfd) and not path.parent.exists()


def test_failed_write_leaves_no_file(secret, monkeypatch):
    def fsync(descriptor):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", fsync)
    assert main(["keygen", str(secret)]) == NoSpace.exit_status
    assert not secret.exists()


@pytest.mark.parametrize(
    "script, expected",
    [
        (None, "not installed"),
        ("not a program", "cannot run"),
        ("#!/bin/sh\necho first >&2; echo unknown curve >&2; exit 1", "unknown curve"),
        (f"#!/bin/sh\n{PRINT_KEY}; exit 7", "status 7"),
        ("#!/bin/sh\n", "did not produce"),
        ("#!/bin/sh\necho -----BEGIN", "did not produce"),
    ],
    ids=["missing", "unusable", "error message", "exit status", "no output", "partial output"],
)
def test_without_a_working_openssl_the_hint_is_to_use_another_machine(
    openssl, secret, capfd, script, expected
):
    if script is None:
        openssl.unlink()
    else:
        openssl.write_text(script)
    assert main(["keygen", str(secret)]) == USAGE
    line = error_line(capfd)
    assert expected in line and "any other machine" in line and not secret.exists()


def test_hung_openssl_is_killed(openssl, secret, monkeypatch):
    monkeypatch.setattr(keygen, "_TIMEOUT_S", 0.05)
    openssl.write_text("#!/bin/sh\nkill -STOP $$\n")
    assert main(["keygen", str(secret)]) == USAGE
    assert not [each for each in processes() if str(openssl) in each.argv]
