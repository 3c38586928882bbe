"""The fence's `test` command runs for the other servers, and never powers one off."""

from pathlib import Path

import pytest
from support.live.cluster import Cluster, wait_for

OFF = "#!/bin/sh\ntouch $0.fired\n"


def write_script(path, text):
    path.write_text(text)
    path.chmod(0o755)
    return str(path)


def test_a_failing_fence_test_is_a_problem_until_it_works(tmp_path):
    calls = tmp_path / "calls"
    off = write_script(tmp_path / "off.sh", OFF)
    query = write_script(
        tmp_path / "status.sh",
        f'#!/bin/sh\necho "$RAFTCTL_ADDRESS $RAFTCTL_MEMBER" >> {calls}\necho denied\ntest -e $0.works\n',
    )
    with Cluster(tmp_path, 3, fence={"run": off, "test": query}) as cluster:
        first, second, witness = cluster.hosts
        witness.settings = {**witness.settings, "priority": 0}
        witness.write_config()
        leader = cluster.start().leader()
        wait_for(lambda: all(row.get("report") for row in first.request("status")["members"]), "all connect")
        first.request("reload")
        wait_for(lambda: "fence_test_failed" in witness.problem_codes(), "the failure is reported")
        assert b"denied" in first.raftctl("status").stdout
        tested = first.raftctl("hook", "test", "fence-test", "--member", second.address)
        assert (tested.returncode, b"denied" in tested.stdout) == (1, True)

        (tmp_path / "status.sh.works").touch()
        for host in cluster.hosts:
            host.request("reload")
        wait_for(lambda: "fence_test_failed" not in witness.problem_codes(), "the failure is cleared")
        assert cluster.leader() is leader
    assert witness.address not in calls.read_text()
    assert f"{first.address} {first.address}" not in calls.read_text()
    assert not (tmp_path / "off.sh.fired").exists()


@pytest.mark.parametrize(
    ("run", "test", "is_refused"),
    [
        ("off.sh", "off.sh status", True),
        ("off.sh", "link.sh", True),
        ("off.sh", "copy.sh", True),
        ("off.sh", "sh {}/off.sh status", True),
        ("timeout 9 {}/off.sh", "sh -c '{}/off.sh status'", True),
        ("true off", "true off", True),
        ("true off", "true off status", True),
        ("off.sh", "status.sh", False),
        ("sh {}/off.sh", "sh {}/status.sh", False),
        ("true -f {}/password off", "true -f {}/password status", False),
    ],
)
def test_a_test_that_runs_the_fence_script_is_refused(tmp_path, run, test, is_refused):
    with Cluster(tmp_path, 1) as cluster:
        (host,) = cluster.hosts
        tmp_path = Path(host.config).parent
        for name in ("off.sh", "copy.sh"):
            write_script(tmp_path / name, OFF)
        write_script(tmp_path / "status.sh", "#!/bin/sh\n")
        (tmp_path / "link.sh").symlink_to("off.sh")
        (tmp_path / "password").write_text("secret\n")
        fence = {"run": run.format(tmp_path), "test": test.format(tmp_path)}
        host.settings = {**host.settings, "fence": fence}
        host.write_config()
        done = host.raftctl("check-config")
    assert (done.returncode, b"write a separate script" in done.stderr) == (2 * is_refused, is_refused)
