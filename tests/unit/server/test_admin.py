"""Operator requests, run locally or on another member, and the errors they return."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.fakes.admin_node import MEMBERS, ROOT, Node
from support.in_memory.nodes import World

from raftctl.agent import files
from raftctl.cluster.leadership.switchover import encode_transfer
from raftctl.cluster.records import encode_record
from raftctl.cluster.store.requests import (
    NodeRequest,
    NodeResponse,
    RemoteAction,
    RemoteActionKind,
    RequestKind,
    decode_action,
    encode_action,
    refuse,
)
from raftctl.config import builtin_agents
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Report, StopConfirmed
from raftctl.kv.takeover_record import Pause, decode
from raftctl.net.dialing import DialFailure
from raftctl.net.probe import ProbeResult
from raftctl.net.protocol import CommandError
from raftctl.raft.configuration import configuration
from raftctl.raft.inputs import FOLLOWER
from raftctl.server.admin import ClusterJoiner
from raftctl.server.api import CommandHandlers
from raftctl.server.inbox import Expiry
from raftctl.storage.side_files import DrainMarker
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import ProtocolError
from raftctl.util.refusals import Refusal, RefusalReason


def test_transfer_replies_once_the_successor_has_started(tmp_path):
    node = Node(tmp_path)
    assert node.request("transfer", to="h2") == {"leader": "tcp://h2:1"}
    assert node.submitted == [
        (RequestKind.TRANSFER, encode_transfer("i2", "root@h1")),
        (RequestKind.TAKEN_OVER, b""),
    ]
    assert node.notes == ["transfer h2"]
    assert node.request("transfer") == {"leader": "tcp://h2:1"}
    assert node.submitted[2] == (RequestKind.TRANSFER, encode_transfer("", "root@h1"))


@pytest.mark.parametrize("to", [7, "", ["h2"]])
def test_p9_transfer_to_an_invalid_name_is_rejected(tmp_path, to):
    assert Node(tmp_path).refusal("transfer", to=to)[0] == "bad_request"


def test_transfer_to_an_unknown_member_changes_nothing(tmp_path):
    node = Node(tmp_path)
    assert node.refusal("transfer", to="h9")[0] == "not_found"
    assert node.submitted == []


@pytest.mark.parametrize("reason", [RefusalReason.SUCCESSOR_DISCONNECTED, RefusalReason.SUCCESSOR_BEHIND])
def test_an_aborted_transfer_is_refused_with_its_reason(tmp_path, reason):
    node = Node(tmp_path, transfer=refuse(Refusal(reason, "h2")))
    assert node.reason("transfer") == ("refused", reason.value)


def test_a_transfer_fails_if_the_successor_cannot_start_its_resources(tmp_path):
    node = Node(tmp_path, taken_over=refuse(Refusal(RefusalReason.START_FAILED, detail="leader hook failed")))
    assert node.reason("transfer") == ("refused", "start_failed")
    assert "h2:1: leader hook failed" in node.refusal("transfer")[1]


def test_unconfirmed_transfer_is_an_unknown_outcome(tmp_path):
    node = Node(tmp_path, taken_over=NodeResponse(ErrorCode.UNKNOWN_OUTCOME))
    assert node.refusal("transfer")[0] == "unknown_outcome"


@pytest.mark.parametrize(
    "reason, code, expected",
    [
        (RefusalReason.START_FAILED, "refused", "start_failed"),
        (RefusalReason.PAUSED, "refused", "paused"),
        (RefusalReason.NO_LEADER, "refused", "not_leader"),
    ],
)
def test_a_failed_rerun_reports_its_reason(tmp_path, reason, code, expected):
    assert Node(tmp_path, rerun=refuse(Refusal(reason))).reason("rerun") == (code, expected)


@pytest.mark.parametrize("action", ["transfer", "rerun"])
def test_lost_leadership_is_an_unknown_outcome(tmp_path, action):
    """Exit status 4 would claim that nothing changed, but the resources may have been stopped."""
    node = Node(tmp_path, **{action: refuse(Refusal(RefusalReason.LEADERSHIP_LOST))})
    assert node.reason(action) == ("unknown_outcome", "leadership_lost")


def test_transfer_without_a_leader_fails_immediately(tmp_path):
    node = Node(tmp_path, transfer=NodeResponse(ErrorCode.NO_LEADER))
    assert node.reason("transfer", timeoutMs=60_000) == ("no_leader", "no_leader")


def test_transfer_that_times_out_blames_the_successor(tmp_path):
    node = Node(tmp_path)
    node.post = lambda item: (
        isinstance(item, Expiry)
        and node.actions.deliver(
            NodeRequest(item.token, RequestKind.TRANSFER, b""), NodeResponse(ErrorCode.NO_LEADER)
        )
    )
    assert node.reason("transfer", to="h2") == ("refused", "successor_not_ready")


def test_unconfirmed_rerun_is_an_unknown_outcome(tmp_path):
    code, why = Node(tmp_path, rerun=NodeResponse(ErrorCode.UNKNOWN_OUTCOME)).refusal("rerun")
    assert code == "unknown_outcome" and "within 0.2 s" in why


def test_transfer_to_a_named_member_fails_if_another_is_elected(tmp_path):
    node = Node(tmp_path, taken_over=NodeResponse(None, 0, b"i3"))
    assert node.reason("transfer", to="h2") == ("refused", "successor_not_elected")
    _, message = node.refusal("transfer", to="h2")
    assert "transferred to h2:1" in message and "h3:1 is the leader" in message
    assert node.request("transfer") == {"leader": "tcp://h3:1"}


def test_p6_drain_transfers_leadership_and_is_persistent(tmp_path):
    node = Node(tmp_path)
    assert node.request("drain") == {"drained": True, "problem": None}
    assert node.submitted == [(RequestKind.TRANSFER, encode_transfer("", "root@h1", drains=True))]
    assert len(node.calls) == 1
    assert DrainMarker(str(tmp_path)).is_on
    assert node.request("undrain") == {"drained": False}
    assert not DrainMarker(str(tmp_path)).is_on and len(node.calls) == 2
    assert node.request("undrain") == {"drained": False}, "idempotent"


def test_draining_a_follower_needs_no_transfer(tmp_path):
    node = Node(tmp_path, role=FOLLOWER)
    assert node.request("drain") == {"drained": True, "problem": None}
    assert node.submitted == []


@pytest.mark.parametrize("successor", [False, True], ids=["from the start", "during the transfer"])
def test_a_drain_without_a_successor_is_refused_and_changes_nothing(tmp_path, successor):
    node = Node(tmp_path, transfer=refuse(Refusal(RefusalReason.NO_SUCCESSOR)))
    node.successor = successor
    assert node.refusal("drain")[0] == "refused"
    assert not DrainMarker(str(tmp_path)).is_on and node.calls == [] and len(node.submitted) == successor


def test_force_reaches_the_member_that_is_drained(tmp_path):
    node = Node(tmp_path, remote=NodeResponse(None, 0, b""))
    node.request("drain", member="h2", force=True, timeoutMs=3_600_000)
    assert decode_action(node.submitted[0][1]) == RemoteAction(
        RemoteActionKind.FORCE_DRAIN, 3_240_000, "tcp://h2:1"
    )


def test_forced_drain_succeeds_without_a_successor(tmp_path):
    node = Node(tmp_path, transfer=refuse(Refusal(RefusalReason.NO_SUCCESSOR)))
    node.successor = False
    reply = node.request("drain", force=True)
    assert reply["drained"] and reply["problem"].endswith(Refusal(RefusalReason.NO_SUCCESSOR).describe())
    assert node.drain.is_on and len(node.calls) == 1


@pytest.mark.parametrize(
    ("action", "fields", "is_optional"),
    [
        ("transfer", {}, True),
        ("transfer", {"forRestart": True}, False),
        ("drain", {}, True),
        ("drain", {"force": True}, False),
    ],
)
def test_p10_only_a_restart_and_a_forced_drain_accept_the_loss_of_a_database(
    tmp_path, action, fields, is_optional
):
    node = Node(tmp_path)
    node.request(action, **fields)
    body = encode_transfer("", "root@h1", drains=action == "drain", is_optional=is_optional)
    assert node.submitted[0] == (RequestKind.TRANSFER, body)


def test_p10_a_drain_that_would_lose_data_is_undone_and_does_not_advise_force(tmp_path):
    node = Node(tmp_path, transfer=refuse(Refusal(RefusalReason.DATABASE_LOSS, "the hint", "the loss")))
    assert node.reason("drain") == ("refused", "database_loss")
    assert "--force" not in node.refusal("drain")[1]
    assert not DrainMarker(str(tmp_path)).is_on and node.calls == []


@pytest.mark.parametrize("is_paused", [False, True])
def test_p10_neither_force_nor_a_pause_lets_a_drain_lose_data(tmp_path, is_paused):
    node = Node(tmp_path)
    node.latest.pause = Pause(9, is_paused)
    node.latest.replication = object()
    promotions = SimpleNamespace(loss_refusal=Refusal(RefusalReason.DATABASE_LOSS, "the hint", "the loss"))
    node.call = lambda function, timeout_s: function(SimpleNamespace(promotions=promotions), None)
    assert node.reason("drain", force=not is_paused) == ("refused", "database_loss")
    assert not node.drain.is_on and node.submitted == []


@pytest.mark.parametrize("unit", ["postgresql@15-main", "redis-server", "valkey-server"])
def test_p10_a_host_with_a_stale_copy_is_undrained_only_once_it_replicates_again(tmp_path, monkeypatch, unit):
    monkeypatch.setattr(files, "UNITS", str(tmp_path))
    drop_in = tmp_path / f"{unit}.service.d" / files.STALE_FILE
    drop_in.parent.mkdir()
    drop_in.write_text(files.render_stale_drop_in(str(drop_in), "raftctl", "topic"))
    node = Node(tmp_path)
    node.request("drain")
    assert node.reason("undrain") == ("refused", "database_stale") and node.drain.is_on
    assert not builtin_agents.find_stale_copy("another")
    node.config.replication = object()
    assert node.request("undrain") == {"drained": False}


def test_drain_while_paused_is_saved_without_a_transfer(tmp_path):
    node = Node(tmp_path)
    node.latest.pause = Pause(9, True)
    assert node.request("drain") == {
        "drained": True,
        "problem": "the cluster is paused: the drain takes effect after raftctl resume",
    }
    assert node.drain.is_on and node.submitted == [] and len(node.calls) == 1


def test_undrain_tolerates_a_missing_marker_file(tmp_path):
    node = Node(tmp_path)
    node.request("drain")
    (tmp_path / "drained").unlink()
    assert node.request("undrain") == {"drained": False}
    assert not node.drain.is_on


def test_undrain_is_refused_until_a_follower_hook_that_failed_in_a_cutover_is_confirmed(tmp_path):
    node = Node(tmp_path)
    node.request("drain")
    node.resources = Report(is_follower_unconfirmed=True)
    assert node.reason("undrain") == ("refused", "follower_unconfirmed") and node.drain.is_on
    node.request("fenced", member="h1")
    assert node.notified == [StopConfirmed()]


def test_drain_that_cannot_be_saved_changes_nothing(tmp_path):
    node = Node(tmp_path / "gone")
    assert node.refusal("drain")[0] == "refused"
    assert node.submitted == [] and node.calls == [] and not node.drain.is_on


# --- pause and resume


def test_pause_records_the_caller_and_reports_whether_it_changed_anything(tmp_path):
    node = Node(tmp_path, pause=NodeResponse(None, 9, b"tcp://h2:1"))
    assert node.request("pause") == {"paused": True, "changed": True, "runsAt": "tcp://h2:1"}
    ((_, body),) = node.submitted
    assert decode(9, 1, body[4:])._replace(at=0) == Pause(9, True, 0, "root@h1")
    node.replies[RequestKind.PAUSE] = NodeResponse(None, 0, b"tcp://h2:1")
    assert not node.request("pause")["changed"], "the leader decides, because this node may lag behind"
    assert node.notes == ["pause", "pause"]


@pytest.mark.parametrize(
    "fields, why",
    [
        ({"leader_address": None}, "this node cannot reach a leader"),
        ({}, "the leader h1:1 will handle the request once its resources have started"),
        (
            {"wait": SimpleNamespace(reason="waiting for h2")},
            "the leader h1:1 is not promoted yet (waiting for h2)",
        ),
        ({"pause": Pause(9, True)}, "h1:1 has yet to confirm it"),
        (
            {"pause": Pause(9, True), "runs_at": "", "leader_address": "tcp://h2:1"},
            "h2:1 has yet to confirm it",
        ),
    ],
)
def test_pause_timeout_reports_what_it_was_waiting_for(tmp_path, fields, why):
    node = Node(tmp_path, pause=NodeResponse(ErrorCode.NO_LEADER))
    vars(node.latest).update(fields)
    unknown = "unknown_outcome", f"not paused yet: {why}"
    assert node.refusal("pause") == (
        unknown if "pause" in fields else ("timeout", f"not paused within 0.2 s: {why}; nothing was changed")
    )
    node.replies[RequestKind.PAUSE] = NodeResponse(ErrorCode.UNKNOWN_OUTCOME)
    assert node.refusal("pause") == unknown


def test_resume_timeout_names_the_host_that_must_lead_again(tmp_path):
    node = Node(tmp_path, pause=NodeResponse(ErrorCode.NO_LEADER))
    vars(node.latest).update(pause=Pause(9, True), runs_at="tcp://h2:1")
    code, message = node.refusal("resume")
    assert code == "timeout" and "h2:1" in message


def test_refused_resume_keeps_its_reason(tmp_path):
    node = Node(tmp_path, pause=refuse(Refusal(RefusalReason.ACTIVE_HOST_UNREACHABLE, "tcp://h2:1")))
    assert node.reason("resume") == ("refused", "active_host_unreachable")


def test_a_superseded_pause_keeps_its_reason(tmp_path):
    superseded = NodeResponse(ErrorCode.UNKNOWN_OUTCOME, refusal=Refusal(RefusalReason.SUPERSEDED))
    node = Node(tmp_path, pause=superseded)
    assert node.reason("pause") == ("unknown_outcome", "superseded")


@pytest.mark.parametrize(
    "reason", [RefusalReason.NO_SUCCESSOR, RefusalReason.QUORUM_AT_RISK, RefusalReason.MEMBER_PAUSED]
)
def test_a_refused_removal_suggests_neither_force_nor_stopping_the_member(tmp_path, reason):
    node = Node(tmp_path, remove=refuse(Refusal(reason)))
    with pytest.raises(CommandError) as caught:
        node.request("remove", address="h2")
    error = caught.value.as_object()
    assert (error["code"], error["reason"]) == ("refused", reason.value)
    assert "stop" not in error["hint"] and "--force" not in error["hint"]


def test_join_can_tell_when_its_client_disconnects(tmp_path):
    seen = []
    joiner = SimpleNamespace(join=lambda address, timeout_s, is_gone, discards: seen.append(is_gone()))
    node = Node(tmp_path)
    handlers = CommandHandlers(node, node, node, joiner, node, None, None)
    for caller in (ROOT, ROOT._replace(is_disconnected=lambda: True)):
        handlers.handle({"action": "join", "address": "tcp://h2:1"}, caller)
    assert seen == [False, True]


def test_repeated_join_keeps_the_admitted_instance():
    """A new instance would be admitted only after ten times `election max`."""
    submitted = []
    status = SimpleNamespace(
        address="tcp://h1:1",
        config=SimpleNamespace(secrets=()),
        latest=SimpleNamespace(view=SimpleNamespace(configuration=configuration("", []))),
    )
    joining = ClusterJoiner(
        status, lambda call: submitted.append(call) or Refusal(RefusalReason.HAS_DATA), None, "tcp://h2:1"
    )
    joining.join("tcp://h2:1", 1.0, lambda: False, discards=True)
    assert submitted == []
    with pytest.raises(CommandError):
        joining.join("tcp://h3:1", 1.0, lambda: False, discards=True)
    status.latest.view.configuration = MEMBERS  # it has since been removed from that cluster
    with pytest.raises(CommandError):
        joining.join("tcp://h2:1", 1.0, lambda: False, discards=True)
    assert len(submitted) == 2


def test_member_can_be_removed_by_name(tmp_path):
    node = Node(tmp_path, remove=NodeResponse(None, 5, b"tcp://h1:1"))
    assert node.request("remove", address="h2") == {"address": "tcp://h2:1", "members": ["tcp://h1:1"]}
    with pytest.raises(CommandError, match="no member is called h3"):
        node.request("remove", address="h3")


def test_drain_runs_on_the_named_member(tmp_path):
    node = Node(tmp_path, role=FOLLOWER, remote=NodeResponse(None, 0, b""))
    assert node.request("drain", member="h2") == {"drained": True, "problem": None}
    assert node.request("undrain", member="h2") == {"drained": False}
    assert [decode_action(body) for _, body in node.submitted] == [
        RemoteAction(kind, 180, "tcp://h2:1") for kind in (RemoteActionKind.DRAIN, RemoteActionKind.UNDRAIN)
    ]
    assert node.notes == ["drain h2", "undrain h2"] and not node.drain.is_on
    assert node.request("drain", member="h1")["drained"] and node.drain.is_on
    assert not node.request("undrain", member="h1")["drained"] and not node.drain.is_on


def test_remote_drain_relays_its_warning_or_refusal(tmp_path):
    assert Node(tmp_path, remote=NodeResponse(None, 0, b"no successor")).request("drain", member="h2") == {
        "drained": True,
        "problem": "no successor",
    }
    refused = Node(tmp_path, remote=refuse(Refusal(RefusalReason.NOT_CONNECTED, "tcp://h2:1")))
    assert refused.reason("drain", member="h2") == ("refused", "not_connected")
    assert refused.refusal("drain", member="h9") == ("not_found", "no member is called h9")
    for member in (7, "", ["h2"]):
        assert refused.refusal("undrain", member=member)[0] == "bad_request"


@pytest.mark.parametrize(
    "remote",
    [
        RemoteAction(RemoteActionKind.DRAIN, 1, "tcp://h:1"),
        RemoteAction(RemoteActionKind.UNDRAIN, 540_000, "tcp://[::1]:2"),
        RemoteAction(RemoteActionKind.REPORT, 500, "tcp://h:1", "status"),
    ],
)
def test_remote_action_round_trips(remote):
    assert decode_action(encode_action(remote)) == remote


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"drain",
        b"{}",
        b"\xff",
        *[
            encode_record({"action": "drain", "timeoutMs": 5, "target": "tcp://h:1", **change})
            for change in (
                {"action": "stop"},
                {"action": "report"},
                {"topic": "status"},
                {"target": ""},
                {"timeoutMs": 0},
                {"timeoutMs": -1},
                {"timeoutMs": 100_000_000},
                {"timeoutMs": "5"},
            )
        ],
    ],
)
def test_p8_malformed_remote_action_is_a_protocol_error(body):
    with pytest.raises(ProtocolError):
        decode_action(body)


class RemoteCluster:
    """Three nodes that record the remote actions they receive."""

    def __init__(self):
        self.world = World()
        self.done = []
        for port in (1, 2, 3):
            node = self.world.add(port, (1, 2, 3))
            node.on_remote_action = lambda *received, node=node: self.done.append((node, *received))
        self.world.run(3000)
        self.leader = self.world.leaders()[0]
        self.others = [node for node in self.world.nodes.values() if node is not self.leader]

    def request(self, by, target):
        token = self.world.count()
        body = encode_action(RemoteAction(RemoteActionKind.DRAIN, 5000, target.address))
        by.replica.submit(self.world.instant, NodeRequest(token, RequestKind.REMOTE_ACTION, body))
        by.tick()
        self.world.run(20)
        return token


@pytest.fixture
def cluster():
    return RemoteCluster()


def test_remote_action_is_routed_between_any_two_nodes(cluster):
    one, two = cluster.others
    for by, target in ((one, two), (one, cluster.leader), (cluster.leader, two)):
        token = cluster.request(by, target)
        ((node, request, remote),) = cluster.done
        assert (node, remote.target, request.origin[0]) == (target, target.address, by.address)
        assert token not in by.replies
        target.replica.requests.complete(request.token, NodeResponse(None, 0, b"problem"))
        target.tick()
        cluster.world.run(20)
        assert by.replies[token] == NodeResponse(None, 0, b"problem")
        cluster.done.clear()


def test_remote_action_fails_when_the_target_disconnects(cluster):
    one, two = cluster.others
    token = cluster.request(one, two)
    two.kill()
    cluster.world.run(20)
    assert one.replies[token].code == "unknown_outcome"
    token = cluster.request(one, two)
    assert one.replies[token] == refuse(
        Refusal(RefusalReason.NOT_CONNECTED, two.address.removeprefix("tcp://"))
    )


@pytest.mark.slow
def test_remote_action_survives_a_leader_change(cluster):
    one, two = cluster.others
    token = cluster.request(one, two)
    cluster.leader.kill()
    cluster.world.run(4000)
    assert cluster.world.leaders() and token not in one.replies


def test_p8_malformed_forwarded_action_leaks_no_state(cluster):
    requests = cluster.leader.replica.requests
    with pytest.raises(ProtocolError):
        requests.forwarded(
            cluster.world.instant, "tcp://h:2", bytes(7) + bytes([7, RequestKind.REMOTE_ACTION]) + b"x"
        )
    assert not requests._open


@pytest.mark.parametrize(
    ("member", "last_index", "reason", "is_local"),
    [
        ("h1", 9, Reason.STOP_UNVERIFIABLE, True),
        ("h2", 9, Reason.STOP_UNVERIFIABLE, False),
        ("h1", 7, Reason.STOP_UNVERIFIABLE, False),
        ("h1", 9, Reason.STOP_FAILED, False),
    ],
)
def test_p6_a_host_confirms_its_own_stop_once_the_cluster_has_moved_on(
    tmp_path, member, last_index, reason, is_local
):
    node = Node(tmp_path, fenced=NodeResponse(None, 0, None))
    node.resources = Report(record=7, stop_error=Cause(reason))
    node.latest.last_record = SimpleNamespace(index=last_index, done=False)
    node.request("fenced", member=member)
    assert (node.notified, len(node.submitted)) == (([StopConfirmed()], 0) if is_local else ([], 1))


def test_p6_fence_confirmation_is_sent_to_the_leader_with_the_address(tmp_path):
    node = Node(tmp_path, fenced=NodeResponse(None, 0, None))
    assert node.request("fenced", member="h2") == {"member": "tcp://h2:1"}
    assert node.request("fenced", member="0123abcd") == {"member": "0123abcd"}, "a former member"
    assert node.submitted == [(RequestKind.FENCED, b"tcp://h2:1"), (RequestKind.FENCED, b"0123abcd")]
    assert node.notes == ["fenced h2", "fenced 0123abcd"]
    refused = Node(tmp_path, fenced=refuse(Refusal(RefusalReason.FENCE_NOT_NEEDED, "h2")))
    assert refused.reason("fenced", member="h2") == ("refused", "fence_not_needed")
    for member in (7, ""):
        assert node.refusal("fenced", member=member)[0] == "bad_request"


def test_drain_after_a_failed_stop_reports_that_instead_of_suggesting_force(tmp_path):
    node = Node(tmp_path, transfer=refuse(Refusal(RefusalReason.STOP_FAILED)))
    with pytest.raises(CommandError) as caught:
        node.request("drain")
    assert caught.value.reason == "stop_failed" and "--force" not in caught.value.hint
    assert not node.drain.is_on


@pytest.mark.parametrize("announced, code", [("tcp://h2:1", "refused"), ("tcp://h1:1", "bad_request")])
def test_join_fails_at_once_if_the_announced_address_is_unknown_or_its_own(monkeypatch, announced, code):
    results = {
        "tcp://192.0.2.1:1": ProbeResult(SimpleNamespace(address=announced), is_up=True),
        "tcp://h2:1": ProbeResult(None, failure=DialFailure.UNKNOWN_NAME),
    }
    monkeypatch.setattr("raftctl.server.admin.probe", lambda *arguments: results)
    handle = SimpleNamespace(address="tcp://h1:1", config=SimpleNamespace(secrets=()))
    with pytest.raises(CommandError, match=announced) as raised:
        ClusterJoiner(handle, None, None, None).join("tcp://192.0.2.1:1", 60.0, lambda: False, discards=False)
    assert raised.value.code.value == code
