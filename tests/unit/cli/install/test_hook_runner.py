"""`hook test`: its output and exit status, and the script's user and environment."""

from __future__ import annotations

import json
import os
import shutil
import sys

import pytest
from support.fakes.daemon import FakeDaemon, run_with_daemon
from support.live.cluster import NEVER_S, processes, wait_for

from raftctl.cli.install import hook_runner
from raftctl.cli.main import main
from raftctl.config import installed_unit, locate
from raftctl.config.loader import load
from raftctl.failover.notify.event_names import EVENTS
from raftctl.util.errors import NotAllowed, UsageError

OWN = "tcp://127.0.0.1:8089"


@pytest.fixture
def hook(tmp_path, monkeypatch, capfd):
    """Run `hook test` with a script and fields of its event; return exit status, output and errors."""
    monkeypatch.setattr(hook_runner, "adopt", lambda account: None)

    def run(script, *args, event="leader", **fields):
        path = tmp_path / "hook.sh"
        path.write_text("#!/bin/sh\n" + script)
        path.chmod(0o755)
        file = tmp_path / "config.json"
        file.write_text(
            json.dumps(
                {
                    "address": "tcp://127.0.0.1:8089",
                    "dataDir": str(tmp_path / "data"),
                    "events": {"leader": {"run": [str(path), "a b"], **fields}},
                }
            )
        )
        status = main(["-c", str(file), "hook", "test", event, *args])
        return (status, *capfd.readouterr())

    return run


def test_successful_script_exits_0_and_shows_details(hook, tmp_path):
    status, printed, stderr = hook('echo "out $1 $RAFTCTL_EVENT"; echo err >&2')
    assert (status, stderr) == (0, "")
    assert f"argv          {tmp_path}/hook.sh a b\n" in printed
    for line in (
        "event         leader",
        "timeout       30 s",
        "  RAFTCTL_STATE=LEADER",
        "  RAFTCTL_TERM=0",
        "  RAFTCTL_LEADER=tcp://127.0.0.1:8089",
        "  RAFTCTL_REASON=raftctl hook test",
        "output\n  out a b leader\n  err\nsucceeded     status 0, after ",
    ):
        assert line in printed


def test_alert_gets_a_test_message_even_if_the_daemon_is_down(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(hook_runner, "adopt", lambda account: None)
    file = tmp_path / "config.json"
    alert = """sh -c 'echo "$RAFTCTL_SUMMARY"; head -n 1'"""
    file.write_text(json.dumps({"address": OWN, "name": "h1", "dataDir": str(tmp_path), "alert": alert}))
    assert main(["-c", str(file), "hook", "test", "alert", "--json"]) == 0
    assert json.loads(capfd.readouterr().out)["output"] == ["test alert from h1"] * 2


def test_unknown_event_lists_the_valid_ones(hook):
    status, _, stderr = hook("", event="zzzzzz")
    assert status == 2 and stderr.startswith('raftctl: unknown event "zzzzzz"; expected one of: leader, ')
    assert stderr.endswith(", stop, check, monitor, fence, fence-test, alert\n")


def test_failing_script_exits_1(hook):
    status, printed, _ = hook("exit 7")
    assert status == 1 and "\nfailed        status 7, after " in printed


def test_timeout_kills_the_process_group(hook, tmp_path):
    status, printed, _ = hook(f"(sleep {NEVER_S}; true) & wait", timeout="200 ms")
    assert status == 1 and "timed out after 0.2 s" in printed
    # The subshell has the same command line as the script.
    wait_for(lambda: all(f"{tmp_path}/hook.sh" not in each.argv for each in processes()), "it has exited")


def test_background_child_does_not_delay_completion(hook):
    """Pitfall 9.6: a hook ends when its process ends, not when its pipe does."""
    status, printed, _ = hook("sleep 5 & echo begun")
    assert status == 0 and "begun" in printed
    assert int(printed.rsplit("after ", 1)[1].split()[0]) < 4000


def test_json_output(hook):
    status, printed, _ = hook("cat; exit 3", "--json", "--term", "7")
    found = json.loads(printed)
    assert status == 1
    assert (found["succeeded"], found["outcome"], found["problem"]) == (False, "status 3", None)
    assert found["environment"]["RAFTCTL_TERM"] == "7"
    assert json.loads(found["output"][0]) == found["standardInput"]
    assert found["timeoutMs"] == 30_000 and found["tookMs"] >= 0


def test_p9_event_without_a_script_exits_2(hook, tmp_path):
    status, printed, stderr = hook("", event="stop")
    assert (status, printed) == (2, "")
    assert stderr == (
        f"raftctl: {tmp_path}/config.json: there is no script for stop; scripts exist for: leader\n"
    )
    assert "unknown event" in hook("", event="leadr")[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "leads", "stays", "stderr"),
    [
        ("follower", True, None, "this node leads, so it would stop the resources"),
        ("leader", False, None, "this node does not lead, so it would start the resources"),
        ("stop", True, None, "the daemon keeps running"),
        ("stop", False, None, "the daemon keeps running"),
        ("follower", False, None, ""),
        ("leader", True, None, ""),
        ("start", True, None, ""),
        ("leader", True, "tcp://h2:8089", "the cluster is paused"),
        ("leader", False, OWN, ""),
        ("follower", False, OWN, "it would stop the resources"),
    ],
)
def test_p6_script_that_would_stop_or_duplicate_resources_needs_force(
    tmp_path, capfd, monkeypatch, event, leads, stays, stderr
):
    """The daemon would not restart what `follower` stops. `stays` is the active host during a pause."""
    monkeypatch.setattr(hook_runner, "adopt", lambda account: None)
    reply = {
        "state": {
            "state": "LEADER" if leads else "FOLLOWER",
            "address": OWN,
            "pid": os.getpid(),
            "leader": OWN if leads else "tcp://h2:8089",
        },
        "members": [],
        "pause": stays and {"since": "2026-01-01T00:00:00Z", "runsAt": stays},
    }
    script = tmp_path / "hook.sh"
    script.write_text("#!/bin/sh\necho ran >> $0.ran\n")
    script.chmod(0o755)
    with FakeDaemon(status=reply) as daemon:
        path = daemon.config(tmp_path)
        with open(path, encoding="utf-8") as file:
            settings = json.load(file)
        with open(path, "w", encoding="utf-8") as file:
            json.dump({**settings, "events": {event: str(script)}}, file)
        assert main(["-c", path, "hook", "test", event]) == (6 if stderr else 0)
        assert stderr in capfd.readouterr().err
        assert (tmp_path / "hook.sh.ran").exists() is not bool(stderr)
        assert main(["-c", path, "hook", "test", event, "--force"]) == 0


def test_p6_script_needs_force_if_the_status_reply_cannot_be_decoded(tmp_path, monkeypatch):
    monkeypatch.setattr(hook_runner, "adopt", lambda account: None)
    script = tmp_path / "hook.sh"
    marker = tmp_path / "hook.sh.ran"
    script.write_text("#!/bin/sh\ntouch $0.ran\n")
    script.chmod(0o755)
    with FakeDaemon(status={"state": "not an object"}) as daemon:
        daemon.keys = {"events": {"follower": str(script)}}
        command = ["-c", daemon.config(tmp_path), "hook", "test", "follower"]
        assert (main(command), marker.exists()) == (6, False)
        assert (main([*command, "--force"]), marker.exists()) == (0, True)


def test_p6_leader_script_needs_force_while_the_daemon_is_down(hook, tmp_path, monkeypatch):
    """This does not apply before the first start."""
    (tmp_path / "data").mkdir()
    assert hook("true")[0] == 0
    (tmp_path / "data" / "instance").touch()
    status, _, stderr = hook("true")
    assert status == 6 and "running on another host" in stderr
    monkeypatch.setattr(sys, "stdin", None)  # as under `<&-`
    assert hook("true")[0] == 6
    assert hook("true", "--force")[0] == 0


# --- every event, and the check


@pytest.fixture
def every(tmp_path, monkeypatch, capfd):
    """Run `hook test` for an event or the check in a three-node cluster; return status and JSON."""
    monkeypatch.setattr(hook_runner, "adopt", lambda account: None)

    def run(event, *args, script="env", check=None, fence=False):
        path = tmp_path / "hook.sh"
        path.write_text("#!/bin/sh\n" + script)
        path.chmod(0o755)
        file = tmp_path / "config.json"
        file.write_text(
            json.dumps(
                {
                    "address": "tcp://127.0.0.1:8089",
                    "dataDir": str(tmp_path / "data"),
                    "clusterNodes": ["tcp://127.0.0.1:8089", "tcp://127.0.0.1:8090"],
                    "events": {name: str(path) for name in EVENTS},
                    **({"check": {"run": str(path), **check}} if check is not None else {}),
                    **({"fence": str(path)} if fence else {}),
                }
            )
        )
        status = main(["-c", str(file), "hook", "test", event, "--json", *args])
        stderr = capfd.readouterr()
        return status, json.loads(stderr.out) if stderr.out else stderr.err

    return run


OWN = "tcp://127.0.0.1:8089"
OTHER = "tcp://127.0.0.1:8090"
THIRD = "tcp://127.0.0.1:8091"


@pytest.mark.slow
@pytest.mark.parametrize(
    "event, state, previous, leader, member",
    [
        ("leader", "LEADER", "CANDIDATE", OWN, None),
        ("follower", "FOLLOWER", "CANDIDATE", OTHER, None),
        ("candidate", "CANDIDATE", "FOLLOWER", None, None),
        ("state", "FOLLOWER", "CANDIDATE", OTHER, None),
        ("leader change", "FOLLOWER", "CANDIDATE", OTHER, None),
        ("join", "FOLLOWER", "CANDIDATE", OTHER, OTHER),
        ("leave", "FOLLOWER", "CANDIDATE", OTHER, OTHER),
        ("quorum lost", "CANDIDATE", "FOLLOWER", None, None),
        ("quorum regained", "CANDIDATE", "FOLLOWER", None, None),
        ("start", "FOLLOWER", "UNINITIALIZED", None, None),
        ("stop", "FOLLOWER", "CANDIDATE", None, None),
    ],
)
def test_each_event_gets_plausible_input(every, event, state, previous, leader, member):
    status, found = every(event)
    expected = found["standardInput"]
    assert status == 0 and found["event"] == event
    assert (expected["state"], expected["previousState"], expected["leader"], expected["member"]) == (
        state,
        previous,
        leader,
        member,
    )
    assert f"RAFTCTL_EVENT={event}" in found["output"]
    assert f"RAFTCTL_MEMBER={member or ''}" in found["output"]


@pytest.fixture
def named_leader(tmp_path, monkeypatch, capfd):
    """Run `hook test` beside a daemon that reports `leader` and `pause`; return the script's leader."""
    monkeypatch.setattr(hook_runner, "adopt", lambda account: None)

    def run(event, leader, pause=None):
        state = {"state": "LEADER" if leader == OWN else "FOLLOWER", "address": OWN, "leader": leader}
        daemon = FakeDaemon(status={"state": state, "members": [], "pause": pause})
        daemon.keys = {
            "clusterNodes": [OWN, OTHER, THIRD],
            "events": dict.fromkeys(EVENTS, "printenv RAFTCTL_LEADER"),
            "check": {"run": "printenv RAFTCTL_LEADER", "timeout": "30 s"},
        }
        status, printed, _ = run_with_daemon(
            tmp_path, capfd, daemon, "hook", "test", event, "--json", "--force"
        )
        assert status == 0
        found = json.loads(printed)
        named = found["standardInput"]["leader"]
        assert "".join(found["output"]) == (named or "")
        return named

    return run


@pytest.mark.slow
@pytest.mark.parametrize("leader", [THIRD, OWN, None])
@pytest.mark.parametrize(
    "event", ["follower", "state", "leader change", "join", "leave", "unhealthy", "healthy", "check"]
)
def test_script_gets_the_leader_that_the_daemon_reports(named_leader, event, leader):
    assert named_leader(event, leader) == leader


@pytest.mark.slow
@pytest.mark.parametrize("active", [THIRD, OWN, None])
def test_script_gets_the_active_host_as_the_leader_during_a_pause(named_leader, active):
    assert named_leader("follower", OTHER, {"since": "2026-01-01T00:00:00Z", "runsAt": active}) == active


@pytest.mark.parametrize("event, implied", [("leader", OWN), ("quorum lost", None)])
def test_event_that_implies_its_leader_ignores_the_daemons(named_leader, event, implied):
    assert named_leader(event, THIRD) == implied


@pytest.mark.slow
@pytest.mark.parametrize(
    "written, event",
    [("leader-change", "leader change"), ("quorumLost", "quorum lost"), ("heartbeat_timeout", "candidate")],
)
def test_event_accepts_any_spelling(every, written, event):
    assert every(written)[1]["event"] == event


def test_check_gets_its_event_name(every):
    status, found = every("check", check={})
    assert (status, found["event"], found["timeoutMs"]) == (0, "check", 1000)
    assert "RAFTCTL_EVENT=check" in found["output"]


def test_each_monitor_runs_as_on_the_leader_and_one_failure_fails_the_test(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(hook_runner, "adopt", lambda account: None)
    file = tmp_path / "config.json"
    file.write_text(
        json.dumps(
            {
                "address": OWN,
                "dataDir": str(tmp_path / "data"),
                "monitor": [{"run": "/bin/false"}, {"run": "/bin/true"}],
            }
        )
    )
    assert main(["-c", str(file), "hook", "test", "monitor", "--json"]) == 1
    results = map(json.loads, capfd.readouterr().out.splitlines())
    assert [(each["succeeded"], each["standardInput"]["state"]) for each in results] == [
        (False, "LEADER"),
        (True, "LEADER"),
    ]


def test_p6_fence_needs_force_and_a_member(every, tmp_path):
    assert every("fence") == (
        2,
        f"raftctl: {tmp_path}/config.json: there is no script for fence; "
        "scripts exist for: "
        f"{', '.join(EVENTS)}\n",
    )
    assert every("fence", "--force", fence=True) == (
        2,
        "raftctl: hook test fence needs --member NAME, the host to power off\n",
    )
    named = "--member", "127.0.0.1:8090"
    status, stderr = every("fence", *named, fence=True)
    assert status == 6 and f"it would power off {OTHER}; use --force" in stderr
    status, found = every("fence", "--force", *named, fence=True)
    assert (status, found["event"], found["standardInput"]["member"]) == (0, "fence", OTHER)
    assert "--member: h9 is not one of" in every("fence", "--force", "--member", "h9", fence=True)[1]


def test_check_is_killed_at_its_timeout_without_grace(every):
    status, found = every(
        "check", script="trap 'echo grace' TERM\nsleep 60 &\nwait", check={"timeout": "200 ms"}
    )
    assert (status, found["output"]) == (1, [])
    assert found["outcome"] == "signal 9 (SIGKILL), timed out after 200 ms"


def test_p9_missing_check_exits_2(every, tmp_path):
    assert every("check") == (
        2,
        f"raftctl: {tmp_path}/config.json: there is no script for check; "
        "scripts exist for: "
        f"{', '.join(EVENTS)}\n",
    )


# --- the service environment

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def node_of(tmp_path, **keys):
    path = tmp_path / "config.json"
    path.write_text(json.dumps({"address": OWN, "dataDir": str(tmp_path / "data"), **keys}))
    return load(str(path), environ={}).nodes[0]


@needs_root
def test_root_gets_the_environment_that_systemd_gives_the_configured_user(tmp_path):
    assert hook_runner.service_account(node_of(tmp_path)).environ == {"PATH": hook_runner.SERVICE_PATH}
    named = hook_runner.service_account(node_of(tmp_path, user="nobody"))
    assert named.user != 0 and named.environ["USER"] == "nobody" and "HOME" in named.environ
    with pytest.raises(UsageError, match="useradd --system nix"):
        hook_runner.service_account(node_of(tmp_path, user="nix"))


@needs_root
@pytest.mark.parametrize("user, status", [("root", 6), ("daemon", 6), ("nobody", 0)])
def test_root_runs_scripts_from_a_users_configuration_only_as_that_user(tmp_path, monkeypatch, user, status):
    monkeypatch.setattr(hook_runner, "adopt", lambda account: None)
    ran = tmp_path / "ran"
    node = node_of(tmp_path, user=user, events={"start": ["/bin/sh", "-c", f"touch {ran}"]})
    shutil.chown(node.path, "nobody")
    assert main(["-c", node.path, "hook", "test", "start"]) == status
    assert ran.exists() == (status == 0)


def test_an_ordinary_user_tests_as_itself_unless_the_service_belongs_to_another(tmp_path, monkeypatch):
    node = node_of(tmp_path)
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    assert hook_runner.service_account(node).user == 12345
    (tmp_path / "raftctl.service").write_text(f"{installed_unit.MARKER}\n# for {node.path}\n[Service]\n")
    with pytest.raises(NotAllowed):
        hook_runner.service_account(node)
