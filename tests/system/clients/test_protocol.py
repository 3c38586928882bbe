"""The command protocol of raftctl-protocol(7), tested with raw bytes against a real node."""

from __future__ import annotations

import base64
import json
import socket

import pytest
from support.live.cluster import SHORT_ELECTIONS, Cluster, free_ports, raftctl, wait_for


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("protocol"), 1) as cluster:
        host = cluster.hosts[0]
        host.settings["command_port"] = free_ports(1)[0]
        host.write_config()
        cluster.start().leader()
        yield host


def exchange(host, *chunks, close=True):
    """Send `chunks`, and return everything received until the node closes the connection."""
    with socket.create_connection(("127.0.0.1", host.settings["command_port"]), 30) as sock:
        for chunk in chunks:
            sock.sendall(chunk)
        if close:
            sock.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: sock.recv(65536), b""))


def call(host, **request):
    return json.loads(exchange(host, json.dumps(request).encode() + b"\n"))


def test_state_reply_starts_with_state_and_has_all_json_fields(host):
    raw = exchange(host, b'{"action":"state","id":7}\n')
    assert raw.startswith(b'{"state":"LEADER",')
    reply = json.loads(raw)
    printed = json.loads(raftctl("-c", host.config, "state", "--json").stdout)
    assert reply["id"] == 7 and set(printed) <= set(reply)


def test_request_without_newline_gets_reply_and_connection_closes(host):
    assert json.loads(exchange(host, b'{"action":"state"}', close=False))["state"] == "LEADER"


def test_pipelined_requests_get_ordered_replies_with_ids(host):
    # `state` is answered at once, so its reply could overtake that of a `put`, which waits for the disk.
    requests = [{"action": "put", "key": "k", "value": "v"}] * 2 + [{"action": "state"}]
    lines = "".join(json.dumps({"id": number, **each}) + "\n" for number, each in enumerate(requests * 25))
    replies = [json.loads(line) for line in exchange(host, lines.encode()).splitlines()]
    assert [reply["id"] for reply in replies] == list(range(75))
    revisions = [reply["revision"] for reply in replies if "state" not in reply]
    assert len(revisions) == 50 and revisions == sorted(set(revisions))


def test_request_can_arrive_byte_by_byte(host):
    line = b'{"action":"state"}\n'
    assert json.loads(exchange(host, *(line[at : at + 1] for at in range(len(line)))))["state"] == "LEADER"


def test_values_are_text_or_base64_in_both_directions(host):
    raw = bytes(range(256))
    put = call(host, action="put", key="raw", value=base64.b64encode(raw).decode(), encoding="base64")
    got = call(host, action="get", key="raw")
    assert got["encoding"] == "base64" and base64.b64decode(got["value"]) == raw
    assert got["revision"] == put["revision"]
    call(host, action="put", key="text", value=base64.b64encode("grün".encode()).decode(), encoding="base64")
    assert call(host, action="get", key="text")["value"] == "grün"
    assert "encoding" not in call(host, action="get", key="text", stale=True)


def test_compare_and_set_by_revision(host):
    first = call(host, action="put", key="cas", value="1", ifAbsent=True)["revision"]
    refused = call(host, action="put", key="cas", value="2", ifAbsent=True)["error"]
    assert (refused["code"], refused["revision"]) == ("compare_failed", first)
    second = call(host, action="put", key="cas", value="2", ifRev=first)["revision"]
    assert call(host, action="del", key="cas", ifRev=first)["error"]["code"] == "compare_failed"
    assert call(host, action="del", key="cas", ifRev=second)["ok"]
    assert call(host, action="get", key="cas")["error"]["code"] == "not_found"
    assert call(host, action="del", key="cas")["error"]["code"] == "not_found"


INVALID_REQUESTS = [
    ({"action": "fly"}, "unknown_action", "fly"),
    ({}, "bad_request", "action"),
    ({"action": ["state"]}, "bad_request", "action"),
    ({"action": "put", "key": "k"}, "bad_request", "value"),
    ({"action": "put", "key": 5, "value": "v"}, "bad_request", "key"),
    ({"action": "put", "key": "", "value": "v"}, "bad_request", "empty"),
    ({"action": "put", "key": "k" * 1025, "value": "v"}, "too_large", "1024"),
    ({"action": "put", "key": "k", "value": "v" * 262145}, "too_large", "262144"),
    ({"action": "put", "key": "k", "value": "v", "encoding": "rot13"}, "bad_request", "rot13"),
    ({"action": "put", "key": "k", "value": "%%", "encoding": "base64"}, "bad_request", "base64"),
    ({"action": "put", "key": "k", "value": "v", "ifRev": -1}, "bad_request", "ifRev"),
    ({"action": "put", "key": "k", "value": "v", "ifRev": 1, "ifAbsent": True}, "bad_request", "ifAbsent"),
    ({"action": "put", "key": "k", "value": "\ud800"}, "bad_request", "surrogate"),
    ({"action": "get", "key": "k", "stale": "yes"}, "bad_request", "stale"),
    ({"action": "get", "key": "k", "timeoutMs": 0}, "bad_request", "timeoutMs"),
    ({"action": "get", "key": "k", "timeoutMs": True}, "bad_request", "timeoutMs"),
    ({"action": "join", "address": "h:1"}, "bad_request", "tcp://"),
    ({"action": "bootstrap"}, "refused", "cluster"),
]


@pytest.mark.parametrize("request_object, code, detail", INVALID_REQUESTS)
def test_p9_invalid_request_gets_one_error_and_changes_nothing(host, request_object, code, detail):
    before = call(host, action="put", key="last", value="")["revision"]
    error = call(host, **request_object)["error"]
    assert error["code"] == code and detail in error["message"] and "\n" not in error["message"]
    # A revision is the index of a log entry.
    assert call(host, action="put", key="last", value="")["revision"] == before + 1


def test_malformed_line_after_valid_one_gets_error_reply(host):
    replies = exchange(host, b'{"action":"state"}\n{"action":\n').splitlines()
    assert json.loads(replies[1])["error"]["code"] == "bad_request"


def test_key_and_value_of_maximum_size_are_accepted(host):
    assert call(host, action="put", key="k" * 1024, value="v" * 262144)["ok"]
    assert len(call(host, action="get", key="k" * 1024)["value"]) == 262144


def test_without_quorum_only_stale_reads_succeed(tmp_path):
    with Cluster(tmp_path, 3, **SHORT_ELECTIONS) as cluster:
        leader = cluster.start().leader()
        leader.request("put", key="k", value="v")
        survivor = next(host for host in cluster.hosts if host is not leader)
        wait_for(
            lambda: survivor.request("get", key="k", stale=True).get("value") == "v", "the follower's copy"
        )
        for host in cluster.hosts:
            if host is not survivor:
                host.kill()
        wait_for(
            lambda: survivor.request("state").get("leader", "no answer") is None, "the loss of the leader"
        )
        assert raftctl("-c", survivor.config, "put", "k", "w", "--timeout", "1").returncode == 4
        assert raftctl("-c", survivor.config, "get", "k", "--timeout", "1").returncode == 4
        assert raftctl("-c", survivor.config, "get", "k", "--stale").stdout == b"v"
        assert survivor.state() != "LEADER"
        status = survivor.request("status")
        assert (status["state"]["leader"], status["votersReachable"], status["votersNeeded"]) == (None, 1, 2)


def test_exit_status_is_3_without_daemon(tmp_path):
    config = tmp_path / "c.json"
    config.write_text(json.dumps({"address": "tcp://127.0.0.1:4", "dataDir": str(tmp_path / "data")}))
    result = raftctl("-c", str(config), "state")
    assert (result.returncode, result.stdout) == (3, b"") and result.stderr.count(b"\n") == 1
