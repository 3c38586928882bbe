"""`join`, `bootstrap`, `remove` and `leave`."""

from __future__ import annotations

import json
import threading
from types import SimpleNamespace

import pytest
from support.fakes.daemon import FakeDaemon

from raftctl.cli.cluster import members

TARGET = "tcp://h2:8089"
ALONE = {"state": "LEADER", "role": "voter", "clusterId": "c1", "address": "tcp://h1:8089"}
LEAVING = dict(ALONE, state="CANDIDATE")
WAITING = {"state": "UNINITIALIZED", "role": "none", "clusterId": "", "reason": "waiting for tcp://h2:8089"}
LEARNER = {"state": "LEARNER", "role": "learner", "clusterId": "c2"}
JOINED = {"state": "FOLLOWER", "role": "voter", "clusterId": "c2", "address": "tcp://h1:8089"}
STATUS = {"state": JOINED, "members": [{"address": "tcp://h10:8089"}, {"address": "tcp://h1:8089"}]}


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(members, "_POLL_INTERVAL_S", 0.0)


def joining(*states, join=None):
    return FakeDaemon(state=[ALONE, *states], join=join or {"accepted": True}, status=STATUS)


def test_join_waits_to_become_a_voter_and_prints_cluster_nodes(cli):
    daemon = joining(LEAVING, WAITING, LEARNER, LEARNER, JOINED)
    status, out, errors = cli(daemon, "join", TARGET)
    assert LEARNER not in daemon.replies["state"]
    assert (status, out) == (0, '"clusterNodes": ["tcp://h1:8089", "tcp://h10:8089"]\n')
    assert errors.startswith("raftctl: h1 is a voter")
    sent = next(request for request in daemon.requests if request["action"] == "join")
    assert (sent["address"], sent["discardData"]) == (TARGET, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "line", "message"),
    [
        (
            {"clusterNodes": ["tcp://h1:8089", "tcp://h3:8089"]},
            '"clusterNodes": ["tcp://h1:8089", "tcp://h10:8089", "tcp://h3:8089"]\n',
            "in its configuration, so",
        ),
        (
            {"clusterNodes": ["tcp://h1:8089", "tcp://h3:8089", "tcp://h10:8089"]},
            "",
            "already lists all members",
        ),
        (
            {"join": "tcp://h2:8089"},
            '"clusterNodes": ["tcp://h1:8089", "tcp://h10:8089"]\n',
            'in place of "join"',
        ),
    ],
)
def test_suggested_cluster_nodes_keep_existing_entries(cli, keys, line, message):
    daemon = joining(LEAVING, JOINED)
    daemon.keys = {"address": "tcp://h1:8089", "insecure": True, **keys}
    status, out, errors = cli(daemon, "join", TARGET)
    assert (status, out) == (0, line) and message in errors


def test_suggested_cluster_nodes_drop_the_hosts_of_a_former_cluster(cli):
    """Resources do not start while a listed host leads another cluster (P6.6)."""
    removed = dict(ALONE, state="UNINITIALIZED", role="none")
    daemon = FakeDaemon(state=[removed, JOINED], join={"accepted": True}, status=STATUS)
    daemon.keys = {
        "address": "tcp://h1:8089",
        "insecure": True,
        "clusterNodes": ["tcp://h1:8089", "tcp://h3:8089"],
    }
    assert cli(daemon, "join", TARGET)[:2] == (0, '"clusterNodes": ["tcp://h1:8089", "tcp://h10:8089"]\n')


def test_join_does_not_return_while_the_node_is_a_learner(cli, monkeypatch):
    monkeypatch.setattr(members, "time", Clock())
    monkeypatch.setattr(members, "_POLL_INTERVAL_S", 20.0)
    status, out, errors = cli(joining(LEARNER), "join", TARGET, "--timeout", "60")
    assert (status, out) == (5, "") and "LEARNER" in errors


@pytest.mark.slow
def test_join_does_not_take_a_cluster_that_the_node_forms_meanwhile_for_the_target(cli):
    states = [WAITING, dict(ALONE, joining=TARGET)]
    daemon = FakeDaemon(state=states, join={"accepted": True}, status=STATUS)
    assert cli(daemon, "join", "--timeout", "1", TARGET)[:2] == (5, "")


def test_repeated_join_succeeds_once_the_node_is_a_member(cli):
    """Supports `until raftctl join h2; do sleep 1; done`."""
    daemon = FakeDaemon(
        state=[LEARNER, LEARNER, JOINED], join={"code": "refused", "isMember": True}, status=STATUS
    )
    assert cli(daemon, "join", TARGET)[:2] == (0, '"clusterNodes": ["tcp://h1:8089", "tcp://h10:8089"]\n')


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("h2", "tcp://h2:8089"),
        ("h2:9000", "tcp://h2:9000"),
        ("fe80::1", "tcp://[fe80::1]:8089"),
        ("[fe80::1]:9000", "tcp://[fe80::1]:9000"),
        ("tcp://h2:9000", "tcp://h2:9000"),
    ],
)
def test_join_adds_the_default_scheme_and_port(cli, typed, sent):
    daemon = joining(LEAVING, JOINED)
    assert cli(daemon, "join", typed)[0] == 0
    assert [request["address"] for request in daemon.requests if request["action"] == "join"] == [sent]


def test_join_json_output(cli):
    status, out, errors = cli(joining(JOINED), "join", TARGET, "--discard-data", "--json")
    assert (status, errors) == (0, "")
    assert json.loads(out) == {
        "address": "tcp://h1:8089",
        "clusterId": "c2",
        "clusterNodes": ["tcp://h1:8089", "tcp://h10:8089"],
    }


@pytest.mark.slow
def test_join_survives_the_node_restart(cli):
    assert cli(joining(None, {"code": "stopping"}, JOINED), "join", TARGET)[0] == 0
    assert cli(FakeDaemon(state=[ALONE, JOINED], join=None, status=STATUS), "join", TARGET)[0] == 0


@pytest.mark.slow
def test_join_fails_if_the_node_stays_in_its_former_cluster(cli):
    status, out, errors = cli(joining(LEAVING), "join", TARGET, "--timeout", "0.2")
    assert (status, out) == (5, "")
    assert "not a voter in the cluster of h2" in errors
    status, out, errors = cli(joining(LEAVING, ALONE), "join", TARGET)
    assert (status, out) == (1, "")
    assert "stayed in its own cluster" in errors


def test_removed_node_can_rejoin_the_same_cluster(cli):
    removed = dict(JOINED, state="UNINITIALIZED", role="none")
    daemon = FakeDaemon(state=[removed, removed, WAITING, JOINED], join={"accepted": True}, status=STATUS)
    assert cli(daemon, "join", TARGET, "--discard-data")[0] == 0


class Clock:
    """Advances only in `sleep`, so that the tests do not depend on machine load."""

    def __init__(self):
        self._now_s = 0.0

    def monotonic(self):
        return self._now_s

    def sleep(self, span_s):
        self._now_s += max(span_s, 0.001)


@pytest.mark.slow
def test_transient_reason_is_reported_once(cli, monkeypatch):
    monkeypatch.setattr(members, "time", Clock())
    monkeypatch.setattr(members, "_POLL_INTERVAL_S", 2.0)
    monkeypatch.setattr(members, "_REPORT_AFTER_S", 0.0)
    waiting = dict(WAITING, reason="waiting for tcp://h2:8089: not silent yet", joinProblem=None)
    status, _, errors = cli(joining(waiting, waiting, waiting, LEARNER, JOINED), "join", TARGET)
    assert status == 0
    assert errors.count("raftctl: waiting for tcp://h2:8089: not silent yet ...\n") == 1
    status, _, errors = cli(joining(waiting), "join", TARGET, "--timeout", "4")
    assert status == 5
    assert waiting["reason"] in errors.splitlines()[-1]


def test_reason_is_reported_while_the_join_request_is_pending(cli, monkeypatch):
    monkeypatch.setattr(members, "_FIRST_POLL_S", 0.0)
    monkeypatch.setattr(members, "_REPORT_AFTER_S", 0.0)
    polls = threading.Semaphore(0)

    class Slow(FakeDaemon):
        def reply(self, request):
            if request["action"] == "state":
                polls.release()
            else:
                # The first request is not a poll, and a reason is reported only when it is seen twice.
                assert all(polls.acquire(timeout=20) for _ in range(5))
            return super().reply(request)

    waits = dict(ALONE, joining=TARGET, reason="waiting for tcp://h2:8089 to admit this node: timed out")
    daemon = Slow(state=[ALONE, waits], join={"code": "timeout", "message": "late"})
    status, _, errors = cli(daemon, "join", TARGET)
    assert status == 4 and errors.startswith(f"raftctl: {waits['reason']} ...\nraftctl: late;")


def test_permanent_refusal_fails_join_immediately(cli):
    status, _, errors = cli(joining(dict(WAITING, joinProblem="removed from the cluster")), "join", TARGET)
    assert status == 1 and "removed from the cluster" in errors
    status, _, errors = cli(
        joining(
            ALONE, join={"code": "refused", "message": "the store holds 3 keys", "hint": "--discard-data"}
        ),
        "join",
        TARGET,
    )
    assert (status, errors) == (1, "raftctl: the store holds 3 keys; --discard-data\n")


def test_bootstrap_prints_the_cluster_id_and_members(cli):
    reply = {"clusterId": "c7", "members": ["tcp://h2:8089", "tcp://h1:8089"]}
    assert cli(FakeDaemon(bootstrap=reply), "bootstrap") == (
        0,
        "cluster c7 of 2: h1 h2\n",
        "",
    )
    status, out, _ = cli(FakeDaemon(bootstrap=reply), "bootstrap", "--json")
    assert (status, json.loads(out)) == (0, reply)


@pytest.mark.parametrize(
    ("typed", "cluster", "options", "is_sent"),
    [
        ("h1\n", "", [], True),
        ("yes\n", "", [], False),
        ("", "", [], False),
        ("", "", ["--yes"], True),
        ("", "c7", [], True),
    ],
)
def test_p7_bootstrap_at_a_terminal_needs_confirmation(cli, monkeypatch, typed, cluster, options, is_sent):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True, readline=lambda: typed))
    state = {"state": "FOLLOWER", "name": "h1", "clusterId": cluster}
    daemon = FakeDaemon(state=state, bootstrap={"clusterId": "c7", "members": []})
    status, _, _ = cli(daemon, "bootstrap", *options)
    was_sent = any(request["action"] == "bootstrap" for request in daemon.requests)
    assert (status, was_sent) == (int(not is_sent), is_sent)


REMOVED = {"address": TARGET, "members": ["tcp://h10:8089", "tcp://h1:8089"]}


def removing(left, lock_holder=None, **replies):
    """Return a daemon on which `lock_holder`, if given, holds the restart lock."""
    entry = {"key": "raftctl/restart", "value": lock_holder, "revision": 7}
    return FakeDaemon(remove=left, get=entry if lock_holder else {"code": "not_found"}, **replies)


@pytest.mark.slow
def test_remove_prints_the_remaining_members(cli):
    daemon = removing(REMOVED)
    assert cli(daemon, "remove", TARGET) == (
        0,
        "removed h2, remaining: h1 h10\n",
        "",
    )
    assert daemon.requests[-2]["address"] == TARGET and daemon.requests[-2]["force"] is False
    assert json.loads(cli(removing(REMOVED), "remove", TARGET, "--force", "--json")[1]) == REMOVED


def test_remove_accepts_a_member_name(cli):
    daemon = removing(REMOVED)
    assert cli(daemon, "remove", "south")[1].startswith("removed h2,")
    assert daemon.requests[-2]["address"] == "south"


def test_leave_removes_this_node(cli):
    daemon = removing({"address": "tcp://h1:8089", "members": ["tcp://h2:8089"]}, state=[JOINED])
    assert cli(daemon, "leave", "--force")[0] == 0
    assert (daemon.requests[-2]["address"], daemon.requests[-2]["force"]) == ("tcp://h1:8089", True)


def test_leave_is_idempotent(cli):
    daemon = removing(None, state=[dict(JOINED, state="UNINITIALIZED", role="none", removed=True)])
    assert cli(daemon, "leave")[0] == 0
    assert [request["action"] for request in daemon.requests] == ["state"]


def test_leave_removes_an_admitted_node_that_has_no_log_yet(cli):
    daemon = removing(REMOVED, state=[dict(JOINED, state="UNINITIALIZED", role="none", removed=False)])
    assert cli(daemon, "leave")[0] == 0
    assert [request["action"] for request in daemon.requests[:3]] == ["state", "status", "remove"]


@pytest.mark.slow
def test_remove_reports_a_held_restart_lock_without_releasing_it(cli):
    """A later upgrade would block on the lock, but releasing it could roll out a faulty release."""
    daemon = removing(REMOVED, lock_holder=TARGET)
    status, _, errors = cli(daemon, "remove", TARGET)
    assert status == 0 and "raftctl del raftctl/restart" in errors
    assert "del" not in [request["action"] for request in daemon.requests]
    assert cli(removing(REMOVED, lock_holder="tcp://h1:8089"), "remove", TARGET)[2] == ""


def test_malformed_address_is_rejected_before_any_request(cli):
    daemon = FakeDaemon(remove=REMOVED)
    status, out, errors = cli(daemon, "remove", "http://h3")
    assert (status, out) == (2, "")
    assert errors.startswith('raftctl: "http://h3" is not a valid address; expected tcp://host:port')
    assert daemon.requests == []
