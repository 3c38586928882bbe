"""A standby can take over although /run is full, or an upgrade has deleted its Python's library."""

import os
import re
from pathlib import Path

import pytest
from support.fakes.systemctl import FakeSystemctl
from support.keys import write_secret
from support.live import namespaces
from support.live.cluster import LEADER_HOOK_FINISHED, SHORT_ELECTIONS, Cluster, wait_for
from support.live.namespaces import Network

WITH_FULL_RUN = (
    "mount -t tmpfs -o size=4k,mode=755 none /run && mkdir -p /run/raftctl/raftctl.d && "
    '! cat /dev/zero > /run/filler && exec "$@"'
)
# The log has to escape this output.
HOOK = ["/bin/sh", "-c", r"printf '\033[1m\377\n'"]


def imports(host):
    text = Path(host.directory, "stderr").read_text(errors="replace")
    return re.findall(r"import '([\w.]+)'", text)


@pytest.mark.parametrize(
    "end_leader", [lambda host: host.kill(), lambda host: host.stop()], ids=["kill", "stop"]
)
def test_a_takeover_and_a_stop_need_no_space_in_run_and_import_nothing(tmp_path, end_leader):
    if reason := namespaces.unavailable_reason():
        pytest.skip(reason)
    write_secret(tmp_path / "secret")
    keys = {
        "vip": "10.99.0.50",
        "services": ["web.service"],
        "events": {"leader": HOOK, "follower": "true"},
        "monitor": HOOK,
        "alert": "cat",
        "secretFile": str(tmp_path / "secret"),
        "insecure": False,
    }
    with Network(3) as network, Cluster(tmp_path, 3, network, **keys, **SHORT_ELECTIONS) as cluster:
        for host in cluster.hosts:
            host.systemd = FakeSystemctl(Path(host.directory) / "bin")
            host._inside += ["unshare", "--mount", "sh", "-c", WITH_FULL_RUN, "sh"]
            host._inside += ["env", "PYTHONVERBOSE=1", f"PATH={host.systemd.directory}:{os.environ['PATH']}"]
        first = cluster.start().leader()
        first.wait_for_log(LEADER_HOOK_FINISHED)
        before = {host: imports(host) for host in cluster.hosts}
        end_leader(first)
        second = cluster.leader()
        second.wait_for_log(LEADER_HOOK_FINISHED)
        wait_for(lambda: second.request("status")["resources"]["state"] == "running", second.log_text)
        assert os.stat(f"/proc/{second.supervisor.pid}/root/run/raftctl/raftctl.d/allow-start").st_size
        assert second.stop() == 0
        assert second.systemd.state("web.service") == "inactive"
        assert before[second].count("raftctl.ipc") >= 2, "both the supervisor and the node are observed"
        assert imports(second)[len(before[second]) :] == []
