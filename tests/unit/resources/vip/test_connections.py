"""How `ss` is run. tests/system/vip/test_vip_process.py tests its effect on real connections."""

from __future__ import annotations

import os
import shutil
import signal

import pytest

from raftctl.resources.vip import connections
from raftctl.util.quantities import SECOND

LIMIT_S = 20


@pytest.fixture
def install_ss(tmp_path, monkeypatch):
    """A function that installs a shell script as `ss`, the only program in PATH."""
    sleep = shutil.which("sleep")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)

    def install(script):
        (tmp_path / "ss").write_text(f"#!/bin/sh\nSLEEP='{sleep}'\n{script}\n")
        (tmp_path / "ss").chmod(0o755)

    return install


def reset(addresses, timeout_ns=LIMIT_S * SECOND):
    return os.waitstatus_to_exitcode(os.waitpid(connections.start_reset(addresses, timeout_ns), 0)[1])


def test_only_the_addresses_are_selected_and_nothing_is_printed(install_ss, tmp_path, capfd):
    install_ss('echo "$*" > arguments; echo a connection')
    reset(["10.0.0.50", "fd00::50"])
    assert (tmp_path / "arguments").read_text() == "-K -t -n src 10.0.0.50 or src [fd00::50]\n"
    assert capfd.readouterr() == ("", "")


def test_missing_ss_is_skipped_silently(install_ss, capfd):
    reset(["10.0.0.50"])
    assert capfd.readouterr() == ("", "")


def test_hung_ss_is_killed_at_the_timeout(install_ss):
    install_ss(f'exec "$SLEEP" {LIMIT_S}')
    assert reset(["10.0.0.50"], SECOND // 10) == -signal.SIGALRM
