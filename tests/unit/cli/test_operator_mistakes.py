"""Small operator mistakes lose nothing, and get an accurate hint that can be pasted."""

from __future__ import annotations

import io
import json
import os
import shlex
import subprocess
import sys
from types import SimpleNamespace

import pytest
from support.fakes.daemon import FakeDaemon
from support.in_memory.bootstrapping import fresh, node
from support.paths import TOP

from raftctl.cli import output
from raftctl.cli.data import offline
from raftctl.cli.install import check_config, rolling_restart, systemd_host
from raftctl.cli.main import main
from raftctl.cluster.bootstrap_status import BootstrapCode
from raftctl.net.protocol import CommandError
from raftctl.util.errors import UsageError

ROOT = TOP


@pytest.mark.slow
def test_large_term_jump_after_recover_is_checked_quickly():
    """`recover` uses seconds since 2020 as the term, and a slow check would block the node."""
    code = "from raftctl.observe.history import was_lost; assert was_lost(2, 1 << 40, None)"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True, timeout=10)


H1, H2, H3 = (f"tcp://h{n}:8089" for n in (1, 2, 3))


def test_p7_bootstrap_is_refused_if_a_live_host_hides_its_cluster():
    found = node(H2)
    found.connected(0, H3, fresh(H3))
    found.disconnected(H1, "the secret differs", is_up=True)
    assert found.bootstrap(1)[:2] == (BootstrapCode.PEER_REFUSES, (H1,))
    assert "stop" not in found.bootstrap(1).message  # that would only hide its cluster from this check
    assert found.effects() == ()


def test_put_reads_all_of_a_nonblocking_stdin(tmp_path, monkeypatch, capfd):
    source, into = os.pipe()
    os.set_blocking(source, False)

    class SlowPipe(io.FileIO):
        """The second half arrives after the reader has found no data."""

        def readinto(self, buffer):
            count = super().readinto(buffer)
            if count is None:
                os.write(into, b"second")
                os.close(into)
            return count

    os.write(into, b"first ")
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BufferedReader(SlowPipe(source))))
    with FakeDaemon(put={"revision": 8}) as daemon:
        assert main(["-c", daemon.config(tmp_path), "put", "k", "-"]) == 0
    assert daemon.requests[0]["value"] == "first second"


def test_put_reports_unreadable_stdin(tmp_path, monkeypatch, capfd):
    with open(tmp_path / "out", "wb") as written, FakeDaemon(put={"revision": 8}) as daemon:
        stream = io.FileIO(written.fileno(), closefd=False)
        monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BufferedReader(stream)))
        assert main(["-c", daemon.config(tmp_path), "put", "k", "-"]) == 2
    assert "cannot read standard input" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("command", ("pause", "resume"))
def test_commands_accept_any_node_of_a_cluster_file(command, tmp_path, capfd):
    replies = {
        "state": {"state": "LEADER", "clusterId": "c"},
        "status": {"state": {"state": "LEADER"}, "members": []},
        command: {"paused": command == "pause", "changed": True, "runsAt": None},
    }
    with FakeDaemon(**replies) as one, FakeDaemon(**replies) as other:
        nodes = [
            {
                "address": f"tcp://127.0.0.1:{port}",
                "commandPort": daemon.port,
                "dataDir": str(tmp_path / str(port)),
            }
            for port, daemon in ((101, one), (102, other))
        ]
        path = tmp_path / "cluster.json"
        path.write_text(json.dumps({"nodes": nodes}))
        assert main(["-c", str(path), command]) == 0


def test_json_is_valid_whatever_a_path_holds(capfdbinary, monkeypatch):
    value = {"path": os.fsdecode(b"/\xff"), "text": "grün \x7f\u2028"}
    for is_terminal in (False, True):
        monkeypatch.setattr(output, "is_terminal", lambda found=is_terminal: found)
        output.show_json(value)
        assert json.loads(capfdbinary.readouterr().out.decode("utf-8")) == value


def test_unwritable_help_is_not_an_internal_error():
    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            [sys.executable, "raftctl.py", "--help"],
            cwd=ROOT,
            stdout=full,
            stderr=subprocess.PIPE,
            check=False,
            timeout=30,
        )
    assert (done.returncode, done.stderr) == (
        5,
        b"raftctl: cannot write to standard output (no space left on device)\n",
    )


def test_a_relative_name_in_a_removed_directory(tmp_path, monkeypatch, capfd):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    assert main(["inspect", "."]) == 2
    assert "the current directory was removed; cd to another one" in capfd.readouterr().err


@pytest.mark.parametrize("key, place", [("dataDir", "file"), ("dataDir", "file/n1"), ("logFile", ".")])
def test_unusable_data_directory_is_rejected_early(key, place, tmp_path):
    (tmp_path / "file").touch()
    path = tmp_path / "n1.json"
    path.write_text(json.dumps({"address": "tcp://localhost:8089", key: str(tmp_path / place)}))
    with pytest.raises(UsageError, match=f'"{key}"'):
        check_config.run(SimpleNamespace(config=str(path), file=None, as_path=None, node=None, json=True))


def test_secret_hint_is_shell_quoted(tmp_path, capfd):
    directory = tmp_path / "a b"
    directory.mkdir()
    (directory / "c.json").write_text('{"address": "tcp://127.0.0.1:8089"}')
    (directory / "secret").write_text("0123456789abcdef\n")
    (directory / "secret").chmod(0o644)
    assert main(["-c", str(directory / "c.json"), "check-config"]) == 2
    advice = capfd.readouterr().err.rpartition("; ")[2]
    assert shlex.split(advice) == ["run:", "chmod", "600", str(directory / "secret")]


@pytest.mark.parametrize("command", ("svcrestart", "svcuninstall"))
def test_sudo_is_advised_for_all_services_too(command, monkeypatch, capfd):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.delenv("RAFTCTL_CONFIG", raising=False)
    monkeypatch.setattr(sys, "argv", ["raftctl", command, "--all"])
    assert main() == 6
    assert capfd.readouterr().err.rstrip().endswith(f"{command} --all")


def test_restore_explains_how_to_create_a_missing_service_user(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(offline.installed_unit, "service_user", lambda _: "nix")
    monkeypatch.setattr(offline, "why_untrusted", lambda *_: "")
    with pytest.raises(UsageError, match="unknown user nix; create it: useradd --system nix"):
        offline.become_owner(SimpleNamespace(path="c.json", data_dir=str(tmp_path / "data" / "8089")))
    assert not (tmp_path / "data").exists()


def test_group_hint_creates_a_missing_group():
    assert "groupadd -f --system raftctl && sudo usermod" in CommandError("not_allowed", "no").hint


def test_svcrestart_says_that_it_found_no_service(tmp_path, capfd):
    host = systemd_host.SystemdHost(True, str(tmp_path), booted=str(tmp_path), systemctl=("true",))
    options = SimpleNamespace(all=True, config=None, node=None, user=False, timeout=1.0)
    assert rolling_restart.restart(options, host) == 0
    assert capfd.readouterr().err.endswith("; nothing was restarted\n")
    (tmp_path / "other.service").write_text("# written by raftctl svcinstall\n# for /etc/x.json\n")
    assert rolling_restart.restart(options, host) == 0
    assert "; other.service uses another copy of raftctl: see raftctl help upgrade" in capfd.readouterr().err
