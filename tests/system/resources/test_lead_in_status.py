"""`lead` commands in the output of `status` and `history`."""

from __future__ import annotations

import json
import os
import signal

from support.live import locking_application
from support.live.application_cluster import LeadCluster
from support.live.cluster import raftctl, wait_for


def output_of(host, *command):
    result = raftctl("-c", host.config, *command)
    assert result.returncode == 0, result.stderr
    return result.stdout.decode()


def commands(host):
    return host.request("status").get("leadCommands")


def exit_causes(host):
    return [
        entry["cause"]
        for entry in host.request("history").get("entries", ())
        if entry["event"] == "lead-exited"
    ]


def test_status_and_history_show_the_lead_commands(tmp_path):
    """The history distinguishes a transfer, a node crash and a command that exits by itself."""
    with LeadCluster(tmp_path, (0.0, 0.0, 0.0)) as world:
        first = world.wait_running()
        (running,) = wait_for(
            lambda: [row for row in commands(first) if row["state"] == "running"], "CMD runs"
        )
        assert json.loads(output_of(first, "status", "--json"))["leadCommands"] == [running]
        assert running["pid"] == world.pid(first) and running["waiterPid"] == world.leads[first].pid
        assert running["term"] == first.request("state")["term"]
        description = running["command"]
        program = os.path.basename(locking_application.COMMAND[0])  # a long path is abbreviated
        assert description.endswith(f"{program}, {len(locking_application.COMMAND) + 3} arguments")
        other = next(host for host in world.cluster.hosts if host is not first)
        (waiting,) = wait_for(lambda: commands(other), "a follower's command is waiting")
        assert (waiting["state"], waiting["pid"]) == ("waiting", None)
        assert waiting["waiterPid"] == world.leads[other].pid
        assert f"\nlead command: {description}: " in output_of(first, "status")

        output_of(first, "transfer")
        second = world.wait_running(other_than=first)
        (cause,) = wait_for(lambda: exit_causes(first), "the exit is in the history")
        assert cause.startswith(f"{description}, process {running['pid']}: stopped by raftctl, ")
        assert "switchover" in cause and cause.endswith("; status 0")
        history = output_of(first, "history")
        assert cause in history and world.directory not in history
        wait_for(lambda: [row["state"] for row in commands(first)] == ["waiting"], "it waits again")

        # The node that would have recorded the exit is dead, so its next incarnation does.
        second.kill_node()
        (cause,) = wait_for(lambda: second.state() and exit_causes(second), "the exit is in the history")
        assert "stopped by raftctl, node exited, signal 9" in cause

        third = world.wait_running_on_leader()
        os.kill(world.pid(third), signal.SIGKILL)
        wait_for(
            lambda: "exited on its own; signal 9" in str(exit_causes(third)), "the exit is in the history"
        )
        wait_for(lambda: commands(third) == [], "it is gone")


def test_history_records_a_command_stopped_by_a_graceful_shutdown(tmp_path):
    with LeadCluster(tmp_path, (0.5,)) as world:
        (host,) = world.cluster.hosts
        world.wait_running()
        assert host.stop() == 0
        entries = json.loads(output_of(host, "history", "--json"))["entries"]
        (entry,) = [entry for entry in entries if entry["event"] == "lead-exited"]
        assert entry["by"] == "supervisor"
        assert entry["cause"].endswith("raftctl is stopping; status 0")
