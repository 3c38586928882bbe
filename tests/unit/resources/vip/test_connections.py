"""How `ss` is run. tests/system/test_vip_process.py tests its effect on real connections."""

from __future__ import annotations

import os
import select
import shutil
import time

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


@pytest.mark.parametrize("address, source", [("10.0.0.50", "10.0.0.50"), ("fd00::50", "[fd00::50]")])
def test_only_the_address_is_selected_and_nothing_is_printed(install_ss, tmp_path, capfd, address, source):
    install_ss('echo "$*" > arguments; echo a connection')
    connections.reset(address, LIMIT_S * SECOND)
    assert (tmp_path / "arguments").read_text() == f"-K -t -n src {source}\n"
    assert capfd.readouterr() == ("", "")


def test_missing_ss_is_skipped_silently(install_ss, capfd):
    connections.reset("10.0.0.50", LIMIT_S * SECOND)
    assert capfd.readouterr() == ("", "")


def test_hung_ss_is_killed_at_the_timeout(install_ss):
    install_ss(f'exec "$SLEEP" {2 * LIMIT_S}')
    ours, inherited = os.pipe()
    os.set_inheritable(inherited, True)
    with open(ours, "rb") as pipe:
        started = time.monotonic()
        connections.reset("10.0.0.50", SECOND // 10)
        assert time.monotonic() - started < LIMIT_S
        os.close(inherited)
        poller = select.poll()
        poller.register(pipe, select.POLLIN)
        assert poller.poll(1000 * LIMIT_S)
