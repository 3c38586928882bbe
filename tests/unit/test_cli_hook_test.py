"""cli/hook_test.py: what is shown, the exit status, and what a hook inherits, as a running process has it."""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys

import pytest
from fake_daemon import FakeDaemon

from raftctl.base.errors import NotAllowed, UsageError
from raftctl.cli import hook_test
from raftctl.cli.main import main
from raftctl.hook_rules.event_names import EVENTS

OWN = "tcp://127.0.0.1:8089"


@pytest.fixture
def hook(tmp_path, monkeypatch, capfd):
    """Run `hook test` with a script and fields of its event; return exit status, output and errors."""
    monkeypatch.setattr(hook_test, "adopt", lambda inherited: [])

    def run(script, *words, event="leader", **fields):
        path = tmp_path / "hook.sh"
        path.write_text("#!/bin/sh\n" + script)
        path.chmod(0o755)
        file = tmp_path / "config.json"
        file.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": str(tmp_path / "data"),
                                    "events": {"leader": {"run": [str(path), "a b"], **fields}}}))
        status = main(["-c", str(file), "hook", "test", event, *words])
        return (status, *capfd.readouterr())

    return run


def test_a_script_that_succeeds_is_0_and_all_is_shown(hook, tmp_path):
    status, shown, said = hook('echo "out $1 $RAFTCTL_EVENT"; echo err >&2')
    assert (status, said) == (0, "")
    assert f"argv          {tmp_path}/hook.sh a b\n" in shown
    for line in ("event         leader", "time limit    30 s", "  RAFTCTL_STATE=LEADER", "  RAFTCTL_TERM=0",
                 "  RAFTCTL_LEADER=tcp://127.0.0.1:8089", "  RAFTCTL_REASON=raftctl hook test",
                 "output\n  out a b leader\n  err\nsucceeded        status 0, after "):
        assert line in shown
    assert "those of a systemd service, as no daemon answers" in shown


def test_an_unknown_event_comes_with_all_that_can_be_tested(hook):
    status, _, said = hook("", event="health")
    assert status == 2 and said.startswith('raftctl: "health" is not an event; write one of: leader, ')
    assert said.endswith(", stop, check, fence\n")


def test_a_script_that_fails_is_1(hook):
    status, shown, _ = hook("exit 7")
    assert status == 1 and "\nfailed        status 7, after " in shown


def test_the_time_limit_is_the_daemons_and_ends_the_whole_group(hook, tmp_path):
    marker = tmp_path / "late"
    status, shown, _ = hook(f"(sleep 3; touch {marker}) & sleep 60", timeout="200 ms")
    assert status == 1 and "time limit of 0.2 s" in shown
    assert not marker.exists()


def test_a_background_child_does_not_hold_it_up(hook):
    """Pitfall 9.6: a hook ends when its process ends, not when its pipe does."""
    status, shown, _ = hook("sleep 5 & echo begun")
    assert status == 0 and "begun" in shown
    assert int(shown.rsplit("after ", 1)[1].split()[0]) < 4000


def test_json_is_the_same_for_programs(hook):
    status, shown, _ = hook("cat; exit 3", "--json", "--term", "7")
    found = json.loads(shown)
    assert status == 1
    assert (found["succeeded"], found["outcome"], found["problem"]) == (False, "status 3", None)
    assert found["environment"]["RAFTCTL_TERM"] == "7"
    assert json.loads(found["output"][0]) == found["standardInput"]
    assert found["timeoutMs"] == 30_000 and found["tookMs"] >= 0


def test_p9_an_event_without_a_script_is_2_and_one_line(hook, tmp_path):
    status, shown, said = hook("", event="stop")
    assert (status, shown) == (2, "")
    assert said == f'raftctl: {tmp_path}/config.json: there is no script for stop, only for leader\n'
    assert "is not an event" in hook("", event="leadr")[2]


def test_a_daemon_that_this_user_may_not_mirror_is_6(ask, monkeypatch):
    def refuse(pid):
        raise NotAllowed("only the user of the daemon (process 1) and root may run its scripts; use sudo")

    monkeypatch.setattr(hook_test, "of_process", refuse)
    reply = {"state": {"address": OWN, "pid": 1}, "members": []}
    # No script is configured there: that is told before anybody is asked.
    assert ask(FakeDaemon(status=reply), "hook", "test", "leader")[0] == 2


@pytest.mark.parametrize(("event", "leads", "stays", "said"), [
    ("follower", True, None, "this node leads, so it would end the application"),
    ("leader", False, None, "this node does not lead, so it would begin the application beside that of"),
    ("stop", True, None, "the daemon goes on"), ("stop", False, None, "the daemon goes on"),
    ("follower", False, None, ""), ("leader", True, None, ""), ("start", True, None, ""),
    ("leader", True, "tcp://h2:8089", "the cluster is paused, and the application is not on this host"),
    ("leader", False, OWN, ""), ("follower", False, OWN, "it would end the application")])
def test_p6_a_script_that_would_end_or_double_the_application_needs_force(tmp_path, capfd, monkeypatch, event,
                                                                         leads, stays, said):
    """The daemon would not know: what `follower` has ended here stays so. `stays`: where, in a pause."""
    monkeypatch.setattr(hook_test, "adopt", lambda inherited: [])
    monkeypatch.setattr(hook_test, "of_process", lambda pid: hook_test.of_service(None))
    reply = {"state": {"address": OWN, "pid": os.getpid(), "leader": OWN if leads else "tcp://h2:8089"},
             "members": [], "pause": stays and {"runsAt": stays}}
    script = tmp_path / "hook.sh"
    script.write_text("#!/bin/sh\necho ran >> $0.ran\n")
    script.chmod(0o755)
    with FakeDaemon(status=reply) as daemon:
        path = daemon.config(tmp_path)
        with open(path, encoding="utf-8") as file:
            settings = json.load(file)
        with open(path, "w", encoding="utf-8") as file:
            json.dump({**settings, "events": {event: str(script)}}, file)
        assert main(["-c", path, "hook", "test", event]) == (6 if said else 0)
        assert said in capfd.readouterr().err
        assert (tmp_path / "hook.sh.ran").exists() is not bool(said)
        assert main(["-c", path, "hook", "test", event, "--force"]) == 0


def test_p6_where_no_daemon_answers_another_host_may_run_the_application(hook, tmp_path, monkeypatch):
    """Not so before the first start."""
    (tmp_path / "data").mkdir()
    assert hook("true")[0] == 0
    (tmp_path / "data" / "instance").touch()
    status, _, said = hook("true")
    assert status == 6 and "another host may lead" in said
    monkeypatch.setattr(sys, "stdin", None)             # as under `<&-`
    assert hook("true")[0] == 6
    assert hook("true", "--force")[0] == 0


# --- every event, and the check

@pytest.fixture
def every(tmp_path, monkeypatch, capfd):
    """Run `hook test` of one of all events, or of the check, on three nodes; return status and JSON."""
    monkeypatch.setattr(hook_test, "adopt", lambda inherited: [])

    def run(event, *words, script="env", check=None, fence=False):
        path = tmp_path / "hook.sh"
        path.write_text("#!/bin/sh\n" + script)
        path.chmod(0o755)
        file = tmp_path / "config.json"
        file.write_text(json.dumps({
            "address": "tcp://127.0.0.1:8089", "dataDir": str(tmp_path / "data"),
            "clusterNodes": ["tcp://127.0.0.1:8089", "tcp://127.0.0.1:8090"],
            "events": {name: str(path) for name in EVENTS}, **({"check": {"run": str(path), **check}} if check
                                                               is not None else {}),
            **({"fence": str(path)} if fence else {})}))
        status = main(["-c", str(file), "hook", "test", event, "--json", *words])
        said = capfd.readouterr()
        return status, json.loads(said.out) if said.out else said.err
    return run


OWN, OTHER = "tcp://127.0.0.1:8089", "tcp://127.0.0.1:8090"


@pytest.mark.parametrize("event, state, previous, leader, member", [
    ("leader", "LEADER", "CANDIDATE", OWN, None), ("follower", "FOLLOWER", "CANDIDATE", OTHER, None),
    ("candidate", "CANDIDATE", "FOLLOWER", None, None), ("state", "FOLLOWER", "CANDIDATE", OTHER, None),
    ("leader change", "FOLLOWER", "CANDIDATE", OTHER, None), ("join", "FOLLOWER", "CANDIDATE", OTHER, OTHER),
    ("leave", "FOLLOWER", "CANDIDATE", OTHER, OTHER), ("quorum lost", "CANDIDATE", "FOLLOWER", None, None),
    ("quorum regained", "CANDIDATE", "FOLLOWER", None, None),
    ("start", "FOLLOWER", "UNINITIALIZED", None, None), ("stop", "FOLLOWER", "CANDIDATE", None, None),
])
def test_each_event_is_told_what_a_daemon_could_tell_it(every, event, state, previous, leader, member):
    status, found = every(event)
    told = found["standardInput"]
    assert status == 0 and found["event"] == event
    assert (told["state"], told["previousState"], told["leader"], told["member"]) == (
        state, previous, leader, member)
    assert f"RAFTCTL_EVENT={event}" in found["output"]
    assert f"RAFTCTL_MEMBER={member or ''}" in found["output"]


@pytest.mark.parametrize("written, event", [("leader-change", "leader change"), ("quorumLost", "quorum lost"),
                                            ("heartbeat_timeout", "candidate")])
def test_an_event_may_be_written_as_in_the_file(every, written, event):
    assert every(written)[1]["event"] == event


def test_the_check_is_told_that_it_is_one(every):
    status, found = every("check", check={})
    assert (status, found["event"], found["timeoutMs"]) == (0, "check", 1000)
    assert "RAFTCTL_EVENT=check" in found["output"]


def test_p6_a_fence_is_run_only_with_force_and_told_which_host(every, tmp_path):
    assert every("fence") == (2, f'raftctl: {tmp_path}/config.json: there is no script for fence, only for '
                              f'{", ".join(EVENTS)}\n')
    assert every("fence", "--force", fence=True) == (
        2, "raftctl: hook test fence needs --member NAME, the host that it is to switch off\n")
    named = "--member", "127.0.0.1:8090"
    status, said = every("fence", *named, fence=True)
    assert status == 6 and f"it is to switch off {OTHER}; --force runs it all the same" in said
    status, found = every("fence", "--force", *named, fence=True)
    assert (status, found["event"], found["standardInput"]["member"]) == (0, "fence", OTHER)
    assert "--member: h9 is none of" in every("fence", "--force", "--member", "h9", fence=True)[1]


def test_the_check_is_killed_at_its_time_limit_without_a_grace(every):
    status, found = every("check", script="trap 'echo grace' TERM\nsleep 60 &\nwait",
                          check={"timeout": "200 ms"})
    assert (status, found["outcome"], found["output"]) == (1, "signal 9 (SIGKILL), time limit of 200 ms", [])


def test_p9_a_file_without_a_check_is_2_and_one_line(every, tmp_path):
    assert every("check") == (2, f'raftctl: {tmp_path}/config.json: there is no script for check, only for '
                              f'{", ".join(EVENTS)}\n')


def test_of_a_process_is_what_its_children_inherit(tmp_path):
    with subprocess.Popen(
            [sys.executable, "-c", "import os, sys; os.umask(0o027); print(flush=True); sys.stdin.read()"],
            env={"A": "b=c", "E": ""}, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        found = hook_test.of_process(child.pid)
    assert (found.user, found.group, set(found.groups)) == (os.geteuid(), os.getegid(), set(os.getgroups()))
    assert (found.environ["A"], found.environ["E"], found.folder) == ("b=c", "", str(tmp_path))
    assert found.umask == 0o027
    assert (resource.RLIMIT_NOFILE, *resource.getrlimit(resource.RLIMIT_NOFILE)) in found.limits
    assert f"process {child.pid}" in found.origin


def test_a_process_that_has_ended_is_none():
    child = subprocess.Popen(["true"])
    child.wait(20)
    with pytest.raises(ProcessLookupError):
        hook_test.of_process(child.pid)


def test_a_process_that_this_user_may_not_look_at_is_6(monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    monkeypatch.setattr("builtins.open", refuse)
    with pytest.raises(NotAllowed, match="process 1.*use sudo") as caught:
        hook_test.of_process(1)
    assert caught.value.exit_status == 6


def test_limits_that_root_may_not_see_in_a_container_are_no_hindrance(monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    monkeypatch.setattr(resource, "prlimit", refuse)
    found = hook_test.of_process(os.getpid())
    assert found.limits is None and found.user == os.geteuid()
    monkeypatch.setattr(os, "setgroups", lambda groups: None)
    assert "its resource limits can't be seen; those of this command hold" in hook_test.adopt(
        found._replace(folder=os.getcwd(), umask=None))


def test_of_a_service_is_what_systemd_gives(monkeypatch):
    monkeypatch.setenv("SECRET_OF_THIS_SHELL", "1")
    found = hook_test.of_service(None)
    assert (found.environ, found.folder, found.limits) == ({"PATH": hook_test.SERVICE_PATH}, "/", ())
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    named = hook_test.of_service("nobody")
    assert named.environ["USER"] == "nobody" and "HOME" in named.environ
    with pytest.raises(UsageError, match="there is no user nix on this host; make it: useradd --system nix"):
        hook_test.of_service("nix")


def test_another_users_daemon_is_6_and_nothing_is_put_on(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    with pytest.raises(NotAllowed, match="the daemon runs as root; use sudo"):
        hook_test.adopt(hook_test.of_service(None)._replace(user=0, folder="/nowhere"))


PUT_ON = """
import json, os, resource, sys
from raftctl.cli import hook_test
before = hook_test.of_service(None)
lacking = hook_test.adopt(before._replace(folder=sys.argv[1], umask=0o057,
                                           limits=((resource.RLIMIT_NOFILE, 123, 456),)))
umask = os.umask(0)
print(json.dumps([os.getcwd(), umask, resource.getrlimit(resource.RLIMIT_NOFILE), lacking]))
"""


def adopt(folder):
    done = subprocess.run([sys.executable, "-c", PUT_ON, str(folder)], capture_output=True, text=True,
                          timeout=60, check=True)
    return done.stdout


def test_what_is_put_on_holds_and_what_can_not_be_had_is_said(tmp_path):
    assert adopt(tmp_path) == f'["{tmp_path}", {0o057}, [123, 456], []]\n'
    assert "/nowhere can't be entered (no such file or directory)" in adopt("/nowhere")
