"""Real nodes whose data directory is unusable, damaged or deleted (P3, P9)."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.live.cluster import (
    PROGRAM,
    SHORT_ELECTIONS,
    UNPRIVILEGED,
    WAIT_TIMEOUT_S,
    Cluster,
    Host,
    free_ports,
    raftctl,
    require_wrapper,
    wait_for,
)

from raftctl.client import CommandClient
from raftctl.util.errors import RaftctlError

# Command prefixes that mount a tmpfs at their first argument, in a private mount namespace.
MOUNTED = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-ec"]
READ_ONLY = [*MOUNTED, 'mount -t tmpfs -o ro none "$0" && exec "$@"']
FULL = [*MOUNTED, 'mount -t tmpfs -o nr_inodes=1 none "$0" && exec "$@"']


def start(directory, data_dir, *wrapper):
    """Run `raftctl start` until it fails; return its exit status and output."""
    config = directory / "config.json"
    (port,) = free_ports(1)
    config.write_text(json.dumps({"address": f"tcp://127.0.0.1:{port}", "dataDir": str(data_dir)}))
    result = subprocess.run(
        [*wrapper, *PROGRAM, "-c", str(config), "start"],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    return result.returncode, result.stdout + result.stderr


def test_p9_file_in_the_data_directory_path_is_a_configuration_error(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    for path in (tmp_path / "file" / "data", tmp_path / "file"):
        status, output = start(tmp_path, path)
        assert status == 2 and '"dataDir"' in output, output
    assert (tmp_path / "file").read_bytes() == b""


def test_p9_parent_that_cannot_be_created_is_a_configuration_error(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "nowhere")
    for path in ("/proc/nowhere/data", tmp_path / "link"):
        status, output = start(tmp_path, path)
        assert status == 2 and '"dataDir"' in output, output
    assert not (tmp_path / "nowhere").exists()


@pytest.mark.parametrize("exists", [False, True])
def test_p9_unwritable_data_directory_is_a_configuration_error(tmp_path, exists):
    require_wrapper(*UNPRIVILEGED)
    parent = tmp_path / "parent"
    (parent / "data" if exists else parent).mkdir(parents=True)
    (parent / "data" if exists else parent).chmod(0o555)
    status, output = start(tmp_path, parent / "data", *UNPRIVILEGED)
    assert status == 2 and "permission denied" in output, output


@pytest.mark.parametrize("mode", [0o775, 0o757])
def test_p8_data_directory_that_others_can_write_is_refused_until_the_advice_is_followed(tmp_path, mode):
    data = tmp_path / "my data"
    data.mkdir()
    data.chmod(mode)
    status, output = start(tmp_path, data)
    assert (status, os.listdir(data)) == (2, []), output
    check_config = ("check-config", str(tmp_path / "config.json"))
    assert raftctl(*check_config).returncode == 2
    subprocess.run(output.rpartition("run: ")[2], shell=True, check=True)
    assert raftctl(*check_config).returncode == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can write another user's directory")
def test_p8_data_directory_of_another_user_is_refused(tmp_path):
    data = tmp_path / "data"
    data.mkdir(0o711)
    os.chown(data, 1234, 0)
    status, output = start(tmp_path, data)
    assert (status, os.listdir(data)) == (2, []), output


def test_p8_new_data_directory_is_private_under_any_umask(tmp_path):
    previous = os.umask(0)
    try:
        with Cluster(tmp_path, 1) as cluster:
            data = Path(cluster.start().leader().settings["dataDir"])
    finally:
        os.umask(previous)
    assert (data / "instance").exists()
    assert [
        path for path in (data, *data.rglob("*")) if not path.is_socket() and path.stat().st_mode & 0o022
    ] == []


@pytest.mark.parametrize(
    "wrapper, message", [(READ_ONLY, "read-only file system"), (FULL, "no space left on device")]
)
def test_p3_read_only_or_full_file_system_is_a_disk_error(tmp_path, wrapper, message):
    (tmp_path / "mount").mkdir()
    require_wrapper(*wrapper, str(tmp_path / "mount"))
    status, output = start(tmp_path, tmp_path / "mount" / "data", *wrapper, str(tmp_path / "mount"))
    assert status == 74 and message in output, output


def test_startup_logs_the_size_of_a_truncated_torn_tail(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().hosts[0]
        cluster.leader()
        assert raftctl("-c", host.config, "put", "k", "v" * 3000).returncode == 0
        host.kill()
        segment = os.path.join(host.directory, "data", "log", "0000000001")
        with open(segment, "r+b") as file:
            end = len(file.read().rstrip(b"\x00"))
            last = (end - 1) // 512 * 512
            file.seek(last)
            file.write(bytes(512))  # the record's last sector never reached the disk
        host.start()
        match = wait_for(
            lambda: re.search(r"log/0000000001: .*torn .* (\d+) bytes", host.log_text()), host.log_text
        )
        cluster.leader()
    assert 3000 - 512 < int(match.group(1)) < 3200


def test_p7_deleted_instance_files_are_restored_before_the_next_start(tmp_path):
    with Cluster(tmp_path, 3, **SHORT_ELECTIONS) as cluster:
        leader = cluster.start().leader()
        assert leader.raftctl("put", "k", "v").returncode == 0
        names = [os.path.join(host.directory, "data", "instance") for host in cluster.hosts]
        for name in names:
            os.unlink(name)
        wait_for(lambda: all(map(os.path.exists, names)), "the instance files are restored")
        for host in cluster.hosts:
            host.kill()
        cluster.start().leader()
        assert cluster.hosts[0].raftctl("get", "k").stdout == b"v"


def test_p3_leader_whose_data_directory_is_deleted_stops_acknowledging_and_is_replaced(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        leader = cluster.start().leader()
        data = os.path.join(leader.directory, "data")
        with CommandClient([("unix", os.path.join(data, "command.sock"))], timeout_s=20) as client:
            client.request({"action": "put", "key": "k", "value": "before"})
            shutil.rmtree(data)
            with pytest.raises(RaftctlError):
                client.request({"action": "put", "key": "k", "value": "after"})
        # Status 74 also keeps systemd from restarting the node with an empty directory.
        assert leader.supervisor.wait(WAIT_TIMEOUT_S) == 74
        leader.supervisor = None
        output = leader.log_text()
        assert "was removed or replaced while the node was running" in output and "released term" in output
        assert not os.path.exists(data)
        assert cluster.leader().raftctl("put", "k", "later").returncode == 0


def test_p3_idle_node_detects_that_its_data_directory_was_moved(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().hosts[0]
        cluster.leader()
        data = os.path.join(host.directory, "data")
        os.rename(data, data + ".old")
        assert host.supervisor.wait(WAIT_TIMEOUT_S) == 74
        host.supervisor = None
        assert not os.path.exists(data)
        os.rename(data + ".old", data)
        host.start()
        cluster.leader()


def test_node_restarts_with_its_data_when_its_sockets_are_deleted(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        assert host.raftctl("put", "k", "v").returncode == 0
        data = os.path.join(host.directory, "data")
        sockets = [os.path.join(data, f"command{kind}.sock") for kind in ("", ".lead", ".public")]
        for path in sockets:
            os.unlink(path)
        wait_for(lambda: all(map(os.path.exists, sockets)), "the sockets are back")
        assert host.raftctl("wait", "state=LEADER").returncode == 0
        assert host.raftctl("get", "k").stdout == b"v"
        assert host.raftctl("lead", "--", "echo", "it leads").stdout == b"it leads\n"
        assert host.stop() == 0
        assert not any(map(os.path.exists, sockets))


def test_p9_empty_join_file_does_not_prevent_startup(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        assert host.raftctl("put", "k", "v").returncode == 0
        assert host.stop() == 0
        path = os.path.join(host.directory, "data", "join")
        open(path, "wb").close()
        host.start()
        assert cluster.leader().raftctl("get", "k").stdout == b"v"
        host.wait_for_log(f"{path} is damaged")


def test_non_ascii_paths_and_names_work_in_any_locale(tmp_path, monkeypatch):
    """The daemon runs in an ASCII locale, and clients in both ASCII and UTF-8."""
    ascii_locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    host = Host(str(tmp_path / "d\u00e4"), free_ports(1)[0], {"name": "k\u00f6ln"})
    try:
        with monkeypatch.context() as patch:
            for name, value in ascii_locale.items():
                patch.setenv(name, value)
            host.start()
            wait_for(lambda: host.raftctl("state", "--is", "leader").returncode == 0, "a leader")
            assert host.raftctl("put", "k\u00e4", "v\u00e4").returncode == 0
            assert "k\u00f6ln" in host.raftctl("status").stdout.decode()
        assert host.raftctl("get", "k\u00e4").stdout.decode() == "v\u00e4"
        assert host.stop() == 0
        assert host.raftctl("inspect").returncode == 0
    finally:
        host.kill()
