"""`apply`, `svcreload` and the warning about unapplied edits, on real daemons without systemd."""

from __future__ import annotations

import json
import pathlib

import pytest
from support.keys import KEY_A, KEY_B, write_secret
from support.live.cluster import Cluster, wait_for
from support.live.reloading import send_sighup


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("apply"), 2) as made:
        for host in made.hosts:
            write_secret(pathlib.Path(host.directory, "secret"), KEY_A)
        made.start().leader()
        yield made


@pytest.fixture
def host(cluster):
    """The first host. Its files are restored and applied after each test."""
    host = cluster.hosts[0]
    settings = dict(host.settings)
    yield host
    host.settings = settings
    host.write_config()
    write_secret(pathlib.Path(host.directory, "secret"), KEY_A)
    assert host.raftctl("apply").returncode == 0
    assert host.problem_codes() == []


def edit(host, **settings):
    host.settings.update(settings)
    host.write_config()


@pytest.mark.smoke
def test_an_edit_is_a_problem_on_every_host_until_it_is_applied(cluster, host):
    other = cluster.hosts[1]
    edit(host, logLevel="debug")
    wait_for(lambda: other.problem_codes() == ["edit_pending"], "the other host warns")
    assert host.raftctl("apply", "--dry-run").stdout
    assert host.request("changes")["reload"] == ["logLevel"]
    applied = host.raftctl("apply")
    assert applied.returncode == 0 and applied.stdout
    assert other.problem_codes() == []


def test_whitespace_and_comments_are_not_a_change(host):
    pathlib.Path(host.config).write_text("// a comment\n" + json.dumps(host.settings, indent=4))
    applied = host.raftctl("apply")
    assert (applied.returncode, applied.stdout) == (0, b"")


def test_a_changed_secret_is_noticed_and_applied(host):
    write_secret(pathlib.Path(host.directory, "secret"), KEY_A, KEY_B)
    wait_for(lambda: host.problem_codes() == ["edit_pending"], "status warns")
    assert not host.request("changes")["newKey"]
    write_secret(pathlib.Path(host.directory, "secret"), KEY_B, KEY_A)
    assert host.request("changes")["newKey"]
    write_secret(pathlib.Path(host.directory, "secret"), KEY_A, KEY_B)
    assert host.raftctl("apply").returncode == 0
    assert host.problem_codes() == []


def test_p9_an_invalid_file_fails_both_apply_and_a_reload(host):
    edit(host, priority=-1)
    assert host.raftctl("apply").returncode == 2
    assert host.raftctl("svcreload").returncode == 1
    wait_for(lambda: host.problem_codes() == ["edit_invalid"], "status warns")


def assert_every_reload_is_refused(host, reason):
    pending = host.request("changes")["reload"]
    for command, status in ((["apply", "--dry-run"], 2), (["apply"], 2), (["svcreload"], 1)):
        refused = host.raftctl(*command)
        assert (refused.returncode, refused.stdout) == (status, b"")
        assert reason in refused.stderr.decode()
    assert reason in send_sighup(host)
    assert host.request("changes")["reload"] == pending


@pytest.mark.parametrize(
    "key, value",
    [
        ("services", ["no-such-unit"]),
        ("vip", {"address": "192.0.2.50", "dev": "missing0"}),
        ("events", {"leader": "/no/such/script"}),
    ],
)
def test_p9_a_typo_is_refused_by_every_kind_of_reload(host, key, value):
    edit(host, logLevel="debug", **{key: value})
    assert_every_reload_is_refused(host, f'"{key}"')


@pytest.mark.parametrize("keys", [(KEY_B,), (KEY_B, KEY_A)], ids=["replaced", "step skipped"])
def test_a_secret_that_would_cost_the_quorum_is_refused(host, keys):
    write_secret(pathlib.Path(host.directory, "secret"), *keys)
    assert_every_reload_is_refused(host, "help rotate")
    assert host.request("put", key="k", value="v")["ok"]


def test_the_key_is_rotated_with_apply(tmp_path):
    with Cluster(tmp_path, 2) as rotating:
        for host in rotating.hosts:
            write_secret(pathlib.Path(host.directory, "secret"), KEY_A)
        rotating.start().leader()
        for keys in ((KEY_A, KEY_B), (KEY_B, KEY_A), (KEY_B,)):
            for host in rotating.hosts:
                write_secret(pathlib.Path(host.directory, "secret"), *keys)
                assert host.raftctl("apply").returncode == 0


def test_a_restart_without_a_service_is_left_to_the_operator(host):
    edit(host, preempt=True, logLevel="debug")
    assert host.raftctl("apply").returncode == 1
    changes = host.request("changes")
    assert (changes["reload"], changes["restart"]) == ([], ["preempt"])
    assert host.problem_codes() == ["edit_pending"]


def test_an_added_host_needs_only_a_restart(host):
    edit(host, witness="tcp://127.0.0.1:1")
    assert host.raftctl("apply").returncode == 1  # no service runs this daemon
    changes = host.request("changes")
    assert (changes["restart"], changes["manual"]) == (["witness"], [])


def test_a_list_that_omits_a_member_applies_nothing(host):
    edit(host, clusterNodes=[host.settings["address"], "tcp://127.0.0.1:1"], logLevel="debug")
    assert host.raftctl("apply").returncode == 2
    assert host.request("changes")["reload"] == ["logLevel"]


@pytest.mark.parametrize(("key", "interval"), [("monitor", "200ms"), ("check", "1 h")])
def test_p6_a_failing_new_script_fails_apply_with_its_output_until_it_passes(tmp_path, key, interval):
    page = tmp_path / "helth"
    with Cluster(tmp_path, 1) as cluster:
        host = cluster.hosts[0]
        edit(host, events={"leader": "/bin/true", "follower": "/bin/true"})
        cluster.start().leader()
        wait_for(lambda: host.request("status")["resources"]["state"] == "running", "the hook has run")
        edit(host, **{key: {"run": ["/bin/cat", str(page)], "interval": interval}})
        applied = host.raftctl("apply")
        assert applied.returncode == 1 and b"helth" in applied.stderr, applied.stderr
        assert host.problem_codes() == ["addition_failed"]
        assert "helth" not in json.dumps(host.request("status", noOutput=True))
        page.touch()
        assert host.raftctl("apply").returncode == 0
        assert host.problem_codes() == []
