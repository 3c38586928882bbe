"""The content of the peer messages in tests/compatibility/, and the code that writes and reads each one.

Fields are named and their values differ, so that swapping two fields changes the result.
"""

from __future__ import annotations

from typing import Any, Callable, NamedTuple

from raftctl.cluster import hello
from raftctl.cluster.database import manual_promotion
from raftctl.cluster.database.position_exchange import PositionFrame
from raftctl.cluster.leader_changes import (
    Downtime,
    Election,
    LeaderChange,
    RunState,
    decode_change,
    decode_elections,
    encode_elections,
)
from raftctl.cluster.leadership import departure
from raftctl.cluster.leadership.maintenance import encode_pause_request
from raftctl.cluster.leadership.switchover import _TransferBody, encode_transfer
from raftctl.cluster.members import membership
from raftctl.cluster.networks import Network
from raftctl.cluster.peers.admission import PeerRefusalCode, read_cluster_id
from raftctl.cluster.peers.reach import ReachFrame
from raftctl.cluster.records import decode_record, encode_record
from raftctl.cluster.store import requests
from raftctl.cluster.store.consistency import Digest, encode_digest, read_digest
from raftctl.cluster.store.requests import NodeResponse, RemoteAction, RemoteActionKind, RequestKind
from raftctl.failover import model
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.checks.verdict import Verdict
from raftctl.failover.database import rules
from raftctl.failover.notices import decode_notice, encode_notice
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.ipc import FileDigests, LeadState, MonitorVerdict
from raftctl.kv.command_format import encode_put
from raftctl.kv.state_machine import Store
from raftctl.kv.takeover_record import encode_pause
from raftctl.net import streams
from raftctl.net.frames import FrameReader
from raftctl.net.handshake import RefusalFrame, read_refusal
from raftctl.observe import doctor, report
from raftctl.observe.differences import FileListing
from raftctl.observe.problems import ProblemCode, ProblemReport, Severity, Topic
from raftctl.raft import configuration
from raftctl.raft import messages as raft
from raftctl.raft.wire_format import decode_message, encode_message
from raftctl.server import file_listing
from raftctl.server.doctor import DOCTOR
from raftctl.server.peer_calls import CLEAR, STATUS
from raftctl.util.error_codes import ErrorCode
from raftctl.util.instants import Instant
from raftctl.util.refusals import Refusal, RefusalReason
from raftctl.util.strict_json import parse_object
from support.recorded.data import ADDRESS, ENTRIES, MEMBERS, PEER_ADDRESS, TIME

# The enums whose values appear in messages or files, besides those that `recorded_json` finds.
CODES = (
    ErrorCode,
    RequestKind,
    model.Notice,
    hello.ClusterState,
    PeerRefusalCode,
    RefusalReason,
    RemoteActionKind,
    Reason,
    HistoryEvent,
    Verdict,
    LeadState,
    ProblemCode,
    Severity,
    Topic,
    model.Kind,
    model.State,
    model.Eligibility,
    model.ChangeAction,
    model.ChangeState,
)


class Sample(NamedTuple):
    """A frame of `kind` whose body is `encode(value)`."""

    kind: int
    value: Any
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


class _Router(requests.NodeRequestHandler):
    """Passes requests of any kind through `ClientRequests`, and keeps the last one that came out."""

    def __init__(self):
        handlers = dict.fromkeys(RequestKind, self)
        self.requests = requests.ClientRequests(Store(), None, self._forward, handlers, 1 << 20)

    def _forward(self, address, body):
        self.sent = body
        return True

    def target(self, request):
        return ADDRESS

    def submit(self, request):
        self.received = request


def _encode_forward(request):
    router = _Router()
    router.requests.submit(Instant(0, 0), request)
    return router.sent


def _decode_forward(body):
    router = _Router()
    router.requests.forwarded(Instant(0, 0), PEER_ADDRESS, body)
    return router.received._replace(token=router.received.origin[1], origin=None)


def _forward(kind, body=b""):
    return Sample(hello.FORWARD, requests.NodeRequest(41, kind, body), _encode_forward, _decode_forward)


def _reply(response):
    return Sample(
        hello.FORWARD_REPLY, (41, response), lambda pair: requests.encode_reply(*pair), requests.decode_reply
    )


def _wrapped(outer, field, value, encode, decode):
    """Return a sample of `value` inside the message that `outer` makes from its encoding."""
    return Sample(
        outer(b"").kind,
        value,
        lambda value: outer(b"").encode(outer(encode(value)).value),
        lambda body: decode(field(outer(b"").decode(body))),
    )


def _request(kind, value, encode, decode):
    return _wrapped(lambda body: _forward(kind, body), lambda request: request.body, value, encode, decode)


def _action(kind, topic=""):
    action = RemoteAction(action=kind, timeout_ms=500, target=ADDRESS, topic=topic)
    return _request(RequestKind.REMOTE_ACTION, action, requests.encode_action, requests.decode_action)


def _report(value):
    return _wrapped(
        lambda body: _reply(NodeResponse(None, value=body)),
        lambda pair: pair[1].value,
        value,
        encode_record,
        lambda body: report.read_peer_report(type(value), parse_object(body)),
    )


def _raft(message):
    return Sample(hello.RAFT, message, encode_message, decode_message)


def _notice(notice):
    return Sample(hello.NOTICE, (notice, 9), lambda pair: encode_notice(*pair), decode_notice)


def _record(kind, value):
    return Sample(kind, value, encode_record, lambda body: decode_record(type(value), body))


def _empty(kind):
    return Sample(kind, b"", bytes, bytes)


_LAST = raft.Position(term=2, index=17)
_RELEASE = raft.Release(instance="one", incarnation=4, term=2, successor="two")
_CHANGE = LeaderChange(term=3, former=ADDRESS, cause=Cause(Reason.TRANSFER, subject="alice"))
_REFUSAL = Refusal(reason=RefusalReason.NOT_CONNECTED, subject="h2", detail="detail", actual=5, limit=6)
_CAUSE = report.CauseSummary(code=Reason.STOP_FAILED, subject="app.service", text="failed to stop")
_LEADER = {"term": 3, "incarnation": 4, "election_min": 500_000_000, "round": 5}
_HELLO = hello.Hello(
    version=1,
    role=hello.PEER,
    cluster_id="cluster",
    address=ADDRESS,
    expected_address=PEER_ADDRESS,
    instance="one",
    incarnation=4,
    start_id="start",
    term=3,
    last=_LAST,
    fresh=True,
    bootstrap_list=(ADDRESS, PEER_ADDRESS),
    generation=6,
    election_min_ns=500_000_000,
    heartbeat_ns=50_000_000,
    name="h1",
    release="1.0.0",
    cluster_state=hello.ClusterState.LEADS,
    key_count=7,
    level=1,
    max_level=2,
)
_MEMBER_REPORT = report.MemberReport(
    state="LEADER",
    term=3,
    commit_index=17,
    last_applied=16,
    version="1.0.0",
    since=TIME,
    state_ms=1200,
    reason="elected",
    takeover_ms=300,
    leader=ADDRESS,
    reaches=(PEER_ADDRESS,),
    cannot_reach=("tcp://192.0.2.3:8089",),
    drained=True,
    disk_full=True,
    disk_hung=True,
    disk_write_ms=8,
    failed_hooks=("start",),
    has_workload=False,
    services=("app.service",),
    store_limit=1 << 20,
    lagging=("two",),
    check_state=Verdict.FAILING,
    last_entry=_LAST,
    last_hook=report.HookRow(hook="leader", time=TIME, status="status 1", last_line="output"),
    lead_commands=(
        report.LeadRow(
            command="worker",
            state=LeadState.RUNNING,
            since=TIME,
            pid=101,
            term=3,
            waiter_pid=100,
            restart=True,
        ),
    ),
    vips=(report.VipRow(address="192.0.2.10/24", since=TIME, also_at="00:00:5e:00:53:01"),),
    configured=report.ConfiguredResources(vip=("192.0.2.10/24",), services=("app.service",)),
    resources=report.ResourceSummary(
        state=model.State.STOP_FAILED,
        eligibility=model.Eligibility.INELIGIBLE,
        cause=_CAUSE._replace(code=Reason.DEMOTED),
        stop_error=_CAUSE,
        failures=(
            report.FailureSummary(code=Reason.RESTARTED, subject="app", text="failed", count_=2, time=TIME),
        ),
        waiting_for=("app.service",),
        stop_limit_ms=90_000,
        units=("db.service",),
        changes=(
            report.ChangeSummary(
                name="db.service", action=model.ChangeAction.ADD, state=model.ChangeState.FAILED, cause=_CAUSE
            ),
        ),
    ),
    problems=(
        ProblemReport(
            problem="problem",
            hint="hint",
            critical=True,
            code=ProblemCode.PEER_FAILED,
            reason=Reason.UNREACHABLE,
            host="h2",
        ),
    ),
)
_DOCTOR_REPORT = doctor.DoctorReport(
    version="1.0.0",
    election_min_ms=500.0,
    writes=12,
    write_mean_ms=1.5,
    write_longest_ms=4.5,
    peers={PEER_ADDRESS: doctor.PeerStats(problem="slow", round_trip_ms=0.25)},
    host=doctor.HostReport(
        findings=(
            doctor.Finding(
                check=Topic.MEMBERS,
                result=Severity.WARNING,
                text="text",
                hint="hint",
                code=ProblemCode.PEER_FAILED,
            ),
        ),
        version="1.0.1",
        settings={"heartbeat": "50 ms"},
        contents={"leader": "0123abcd"},
    ),
    clock_s=1_800_000_000.5,
    fingerprints=("01:23:45:67",),
)

_MESSAGES_1_0 = {
    "hello": Sample(hello.HELLO, _HELLO, hello.encode_hello, hello.decode_hello),
    "hello/supervisor": Sample(
        hello.HELLO,
        _HELLO._replace(role=hello.SUPERVISOR, start_id=""),
        hello.encode_hello,
        hello.decode_hello,
    ),
    "accepted": _empty(hello.ACCEPTED),
    "refused": Sample(
        hello.REFUSED, RefusalFrame(code=PeerRefusalCode.OUTDATED, message="why"), encode_record, read_refusal
    ),
    "ping": _empty(hello.PING),
    "bootstrap": Sample(hello.BOOTSTRAP, MEMBERS, configuration.encode, configuration.decode),
    "bootstrap-ack": _empty(hello.BOOTSTRAP_ACK),
    "welcome": Sample(hello.WELCOME, "cluster", str.encode, read_cluster_id),
    "cluster-id": Sample(hello.CLUSTER_ID, "cluster", str.encode, read_cluster_id),
    "join": Sample(
        hello.JOIN,
        membership.JoinRequest(address=PEER_ADDRESS, instance="two", is_successor=True),
        membership.encode_join,
        membership.decode_join,
    ),
    "join-reply": Sample(
        hello.JOIN_REPLY,
        membership.JoinReply(instance="two", refusal=_REFUSAL, is_final=True),
        membership.encode_join_reply,
        membership.decode_join_reply,
    ),
    "store-digest": Sample(hello.STORE_DIGEST, Digest(index=17, checksum=99), encode_digest, read_digest),
    "step-down": Sample(hello.STEP_DOWN, _CHANGE, encode_record, decode_change),
    "leader-change": Sample(
        hello.LEADER_CHANGE,
        (Election(leader=PEER_ADDRESS, at_ms=1_800_000_000_000, released_term=2, change=_CHANGE),),
        encode_elections,
        decode_elections,
    ),
    **{f"notice/{notice.name.lower()}": _notice(notice) for notice in model.Notice},
    "raft/pre-vote": _raft(raft.PreVote(term=3, last=_LAST)),
    "raft/pre-vote-reply": _raft(raft.PreVoteReply(term=3, granted=True, sticky_left=400)),
    "raft/vote": _raft(raft.Vote(term=3, last=_LAST)),
    "raft/vote-with-token": _raft(raft.Vote(term=3, last=_LAST, token=_RELEASE)),
    "raft/vote-reply": _raft(raft.VoteReply(term=3, granted=True)),
    "raft/append": _raft(raft.Append(**_LEADER, previous=raft.ORIGIN, commit=6, entries=ENTRIES)),
    "raft/heartbeat": _raft(raft.Append(**_LEADER, previous=_LAST, commit=6, entries=())),
    "raft/append-reply": _raft(
        raft.AppendReply(term=3, generation=6, round=5, accepted=True, match=18, hint=_LAST, room=4096)
    ),
    "raft/install": _raft(
        raft.Install(
            **_LEADER,
            mark=raft.SnapshotMark(
                position=_LAST, configuration_index=1, configuration=configuration.encode(MEMBERS), size=900
            ),
            offset=64,
            data=b"chunk",
        )
    ),
    "raft/install-reply": _raft(raft.InstallReply(term=3, generation=6, round=5, position=_LAST, offset=69)),
    "raft/release": _raft(_RELEASE),
    "raft/timeout-now": _raft(raft.TimeoutNow(token=_RELEASE, last=_LAST)),
    "raft/removed": _raft(raft.Removed(position=_LAST, configuration=configuration.encode(MEMBERS))),
    **{
        f"raft/eligibility-{flag}": _raft(
            raft.EligibilityReport(priority=90, healthy=False, incarnation=4, penalty=1, outlook=2)._replace(
                **{flag: True}
            )
        )
        for flag in ("healthy", "stopping", "preempt", "full")
    },
    "forward/propose": _forward(RequestKind.PROPOSE, encode_put(b"key", b"value", 7)),
    "forward/read": _forward(RequestKind.READ, b"key"),
    "forward/transfer": _request(
        RequestKind.TRANSFER,
        _TransferBody("two", "alice", drains=True),
        lambda body: encode_transfer(body.to, body.by, drains=body.drains, is_optional=body.is_optional),
        lambda body: decode_record(_TransferBody, body),
    ),
    "forward/remove": _request(
        RequestKind.REMOVE,
        membership.Removal(address=PEER_ADDRESS, forced=True),
        lambda removal: membership.encode_removal(removal.address, forced=removal.forced),
        lambda body: decode_record(membership.Removal, body),
    ),
    "forward/taken-over": _forward(RequestKind.TAKEN_OVER),
    "forward/drain": _action(RemoteActionKind.DRAIN),
    "forward/status": _action(RemoteActionKind.REPORT, STATUS),
    "forward/doctor": _action(RemoteActionKind.REPORT, DOCTOR),
    "forward/finish-upgrade": _forward(RequestKind.FINISH_UPGRADE),
    "forward/fenced": _forward(RequestKind.FENCED, b"h2"),
    "forward/pause": _forward(
        RequestKind.PAUSE, encode_pause_request(encode_pause(1_800_000_000, "alice", is_on=True), 5000)
    ),
    "forward/confirm": _forward(RequestKind.CONFIRM),
    "reply/value": _reply(NodeResponse(None, revision=17, value=b"value")),
    "reply/refusal": _reply(NodeResponse(ErrorCode.REFUSED, refusal=_REFUSAL)),
    **{
        f"reply/{code}": _reply(NodeResponse(ErrorCode(code), revision=17))
        for code in (
            "no_leader",
            "unknown_outcome",
            "busy",
            "stopping",
            "compare_failed",
            "not_found",
            "timeout",
            "store_full",
            "cluster_conflict",
        )
    },
    "reply/status": _report(_MEMBER_REPORT),
    "reply/doctor": _report(_DOCTOR_REPORT),
}

_TIMED_CHANGE = _CHANGE._replace(at_ms=1_799_999_999_000)
_MESSAGES_1_6_19 = {
    **_MESSAGES_1_0,
    "step-down": _MESSAGES_1_0["step-down"]._replace(value=_TIMED_CHANGE),
    "leader-change": _MESSAGES_1_0["leader-change"]._replace(
        value=(
            Election(
                leader=PEER_ADDRESS,
                at_ms=1_800_000_000_000,
                released_term=2,
                change=_TIMED_CHANGE,
                run_state=RunState.RUNNING,
                outage=Downtime(since_ms=1_799_999_998_000, duration_ms=2500),
            ),
        )
    ),
    "forward/undrain": _action(RemoteActionKind.UNDRAIN),
    "forward/force-drain": _action(RemoteActionKind.FORCE_DRAIN),
    "reply/status": _report(
        _MEMBER_REPORT._replace(
            resources=_MEMBER_REPORT.resources._replace(
                units_on_trial=(report.TrialSummary(name="db.service", until=TIME),)
            ),
            monitors=MonitorVerdict(term=3, passed=False),
        )
    ),
    "reply/doctor": _report(
        _DOCTOR_REPORT._replace(
            peers={PEER_ADDRESS: _DOCTOR_REPORT.peers[PEER_ADDRESS]._replace(probe_problem="refused")}
        )
    ),
}

_FILES = FileDigests(
    same=("/etc/app", "!*.log"),
    keys=("0123", "4567"),
    digests={"/etc/app": "89ab cdef"},
    errors={"/etc/db": "Permission denied"},
)
_REPORT_1_6_19 = _MESSAGES_1_6_19["reply/status"].value
_MESSAGES_2_0_0 = {
    **_MESSAGES_1_6_19,
    "hello": _MESSAGES_1_0["hello"]._replace(
        value=_HELLO._replace(never_ran=True, answers_copies=True, second_address="")
    ),
    "hello/second": _MESSAGES_1_0["hello"]._replace(
        value=_HELLO._replace(second_address="198.51.100.1", on_second=True, joins=5)
    ),
    "second-address": _record(hello.SECOND_ADDRESS, hello.Announcement(second_address="198.51.100.2")),
    "offset": Sample(
        hello.OFFSET,
        70_000,
        lambda offset: next(FrameReader().receive(streams.encode_offset(offset))).body,
        lambda body: streams._OFFSET.unpack(body)[0],
    ),
    "reach/question": _record(hello.REACH, ReachFrame(network=Network.FIRST, asked_ns=8_000_000_000)),
    "reach/answer": _record(hello.REACH, ReachFrame(network=Network.SECOND, asked_ns=8_000_000_000, heard=2)),
    "leaving": _empty(hello.LEAVING),
    "leaving-reply/stay": Sample(hello.LEAVING_REPLY, departure._STAY, bytes, bytes),
    "leaving-reply/go": Sample(hello.LEAVING_REPLY, departure._GO, bytes, bytes),
    "frozen": _notice(model.Notice.STOPPING)._replace(kind=hello.FROZEN),
    "copies": _record(
        hello.DUPLICATES,
        model.Duplicates(
            wanted=("app.service", "db.service", "web.service"),
            checked=("app.service", "db.service"),
            running=("app.service",),
            stopping=("db.service",),
        ),
    ),
    "position": _record(
        hello.POSITION,
        PositionFrame(
            report=rules.DatabaseReport(
                position=rules.DataPosition(role=rules.DatabaseRole.REPLICA, history="b", offset=900),
                poll=5,
                record=7,
                is_final=True,
                follows="P2",
                was_emergency_primary=True,
                activity=rules.DatabaseActivity.FOLLOWING,
                since=1_800_000_000.5,
                progress="40%",
                error="error",
                saved=("/srv/saved copy",),
            ),
            unfit=rules.UnfitReason.DIVERGED,
            lag_ms=250,
            is_host_eligible=True,
            stopped=6,
            question="second",
            is_urgent=True,
            answers="first",
        ),
    ),
    "forward/promote": _request(
        RequestKind.PROMOTE,
        manual_promotion._Choice(instance="two", offer="offer"),
        lambda choice: manual_promotion.encode_choice(choice.instance, choice.offer),
        lambda body: decode_record(manual_promotion._Choice, body),
    ),
    "forward/clear": _action(RemoteActionKind.REPORT, CLEAR),
    "forward/files": _action(RemoteActionKind.REPORT, file_listing._TOPICS[1]),
    "reply/files": _report(FileListing(files=_FILES, unread=("/etc/app/key",), pages=2)),
    "reply/status": _report(
        _REPORT_1_6_19._replace(
            links=(report.NetworkLink(peer=PEER_ADDRESS, network=Network.SECOND, problem="refused"),),
            configured=_REPORT_1_6_19.configured._replace(start_order=("app.service", "192.0.2.10/24")),
            resources=_REPORT_1_6_19.resources._replace(
                follower_wait_ms=6750, follower_stop_ms=4500, frozen=("app.service",), down=("db.service",)
            ),
            problems=(_REPORT_1_6_19.problems[0]._replace(code=ProblemCode.START_FAILED, log=("line",)),),
            safeguards={"alert": "one"},
            files=_FILES,
            last_run_at=1_800_000_030,
        )
    ),
}

# Release → name → sample.
MESSAGES = {"1.0": _MESSAGES_1_0, "1.6.19": _MESSAGES_1_6_19, "2.0.0": _MESSAGES_2_0_0}
