"""`raftctl inspect` on a running node, on a killed node, and without read permission."""

from __future__ import annotations

import json
import os
import subprocess
import threading

import pytest
from support.live.cluster import PROGRAM, UNPRIVILEGED, WAIT_TIMEOUT_S, Cluster, raftctl, require_wrapper

# At 200 kB each, enough to create and delete segments and snapshots during an inspection, but too few to
# replace all its files before it retries.
WRITES_PER_INSPECTION = 50


def inspect(host, *args):
    result = raftctl("-c", host.config, "inspect", "--json", *args)
    return result.returncode, json.loads(result.stdout), result.stderr


def test_inspect_finds_no_damage_under_load_and_all_acknowledged_writes_after_a_kill(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        written = []
        stop = threading.Event()
        allowed = threading.Semaphore(0)

        def write():
            while allowed.acquire(timeout=WAIT_TIMEOUT_S) and not stop.is_set():
                key = f"key {len(written) % 5}"
                if host.request("put", key=key, value="v" * 200_000).get("ok"):
                    written.append(key)

        writer = threading.Thread(target=write)
        writer.start()
        try:
            for _ in range(6):
                for _ in range(WRITES_PER_INSPECTION):
                    allowed.release()
                status, report, errors = inspect(host, "--log")
                assert (status, report["damage"], errors) == (0, [], b"")
                assert report["lock"] == {"held": True, "pid": host.node_pid}
                indexes = [one["index"] for one in report["entries"]]
                assert indexes == list(range(indexes[0], indexes[-1] + 1))
        finally:
            stop.set()
            allowed.release()
            writer.join(WAIT_TIMEOUT_S)
        host.kill()
        status, report, _ = inspect(host, "--log")
        assert status == 0 and report["lock"] == {"held": False, "pid": None}
        assert [one["address"] for one in report["configuration"]["members"]] == [host.address]
        assert report["entries"][-1]["key"] == written[-1] and report["entries"][-1]["valueSize"] == 200_000
        assert report["log"]["last"]["index"] >= len(written) + 2
        host.start()  # inspecting left the data usable
        cluster.leader()


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    """A host that was killed after three writes."""
    with Cluster(tmp_path_factory.mktemp("killed"), 1) as cluster:
        host = cluster.start().leader()
        for number in range(3):
            assert host.request("put", key=f"k{number}", value="v" * 100)["ok"]
        host.kill()
    return host


def test_p3_inspect_and_start_report_the_same_damage(killed):
    host = killed
    segment = os.path.join(host.directory, "data", "log", "0000000001")
    with open(segment, "r+b") as file:
        last = file.read().rindex(b"btch")
        file.seek(last + 60)
        file.write(b"?")
    status, report, _ = inspect(host, "--log")
    (fault,) = report["damage"]
    assert (status, fault["file"], fault["offset"]) == (1, segment, last)
    assert report["entries"][-1]["key"] == "k1"
    refused = raftctl("-c", host.config, "start")
    assert refused.returncode == 74
    assert f"{fault['file']}: {fault['problem']}; {fault['hint']}" in (
        refused.stderr.decode() + host.log_text()
    )


def test_user_without_read_permission_gets_status_6_and_no_output(killed):
    require_wrapper(*UNPRIVILEGED)
    data = os.path.join(killed.directory, "data")
    os.chmod(data, 0o000)
    refused = subprocess.run(
        [*UNPRIVILEGED, *PROGRAM, "inspect", data],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    os.chmod(data, 0o700)
    assert (refused.returncode, refused.stdout) == (6, "")
    assert f"{data}: permission denied" in refused.stderr
