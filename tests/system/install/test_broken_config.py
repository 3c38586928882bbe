"""Commands reach the daemon that was started from a file, whatever the file contains now."""

from __future__ import annotations

from pathlib import Path

from support.live.cluster import Cluster, wait_for


def test_commands_work_with_a_trailing_comma(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        config = Path(host.config)
        config.write_text(config.read_text().rstrip()[:-1] + ",}")
        state = host.raftctl("state")
        assert (state.returncode, state.stdout, state.stderr) == (0, b'{ "state": "LEADER" }\n', b"")
        assert host.raftctl("once", "job", "--per", "day", "--", "echo", "ran").stdout == b"ran\n"
        assert host.raftctl("lead", "--", "echo", "ran").stdout == b"ran\n"
        wait_for(lambda: b"edit_invalid" in host.raftctl("status", "--json").stdout, "status warns")


def test_commands_find_a_node_that_has_crashed_and_left_its_record_behind(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.start().leader()
        Path(host.config).write_text("{")
        host.kill_node()
        cluster.leader()
        assert host.raftctl("state").stdout == b'{ "state": "LEADER" }\n'
