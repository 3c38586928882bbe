"""Inputs for the sockets of a real daemon, and the functions that send them.

Members trust each other's Raft messages, so a well-formed lie may trip an invariant. No input can be such a
lie: inputs never contain the daemon's cluster ID or instance ID, which are random. The daemon therefore
decodes and validates every Raft message, but passes none to its core.

No request can make the daemon leave its cluster either. It is the only member, so it cannot be removed, and
it has "clusterNodes", so it refuses to join another cluster.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
import struct
from collections.abc import Iterator
from random import Random

from support.keys import KEY_A, KEY_B, write_secret
from support.live.cluster import Cluster, free_ports, wait_for

from fuzz.mutators import mutate, mutate_bytes, mutate_one, mutations_of
from fuzz.samples import ADDRESS, CLUSTER_ID, ENTRIES, INSTANCE, MARK, MEMBERS, PAUSE, PUT, STORE, as_json
from raftctl import actions, ipc
from raftctl.cluster import hello
from raftctl.cluster.database.position_exchange import PositionFrame
from raftctl.cluster.leader_changes import Election, LeaderChange, encode_elections
from raftctl.cluster.leadership.maintenance import encode_pause_request
from raftctl.cluster.leadership.switchover import encode_transfer
from raftctl.cluster.members import membership
from raftctl.cluster.peers.admission import PeerRefusalCode
from raftctl.cluster.records import encode_record
from raftctl.cluster.store import consistency, requests
from raftctl.cluster.store.requests import NodeResponse, RemoteAction, RemoteActionKind, RequestKind
from raftctl.config.locate import lead_socket
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Duplicates, Notice
from raftctl.failover.notices import encode_notice
from raftctl.kv.jobs import JOB_PREFIX
from raftctl.kv.takeover_record import encode_pause
from raftctl.net import frames
from raftctl.net.handshake import RefusalFrame, Session, new_session
from raftctl.net.protocol import DEFAULT_TIMEOUT_MS, MAX_SWITCHOVER_MS
from raftctl.net.unix_socket import public_socket
from raftctl.raft import messages
from raftctl.raft.wire_format import encode_message
from raftctl.util.errors import ProtocolError
from raftctl.util.refusals import Refusal, RefusalReason
from raftctl.util.secret import Secret
from raftctl.util.strict_json import parse_object


class Daemon:
    """The leader of a one-node cluster, with all listeners enabled."""

    def __init__(self, directory: str, *, has_secret: bool) -> None:
        self.secrets = (KEY_A,) if has_secret else ()
        command_port, http_port = free_ports(2)
        settings = {"name": "fuzzed", "command_port": command_port, "http": f"127.0.0.1:{http_port}"}
        if has_secret:
            settings["secretFile"] = os.path.join(directory, "secret")
            write_secret(settings["secretFile"])
        self._cluster = Cluster(directory, 1, **settings)
        (self._host,) = self._cluster.hosts
        unix = os.path.join(self._host.directory, "data", "command.sock")
        self._addresses = {
            "peer": self._host.port,
            "command": command_port,
            "http": http_port,
            "unix": unix,
            "public": public_socket(unix),
            "lead": lead_socket(unix),
        }
        self._pid = self._checked_bytes = 0

    @contextlib.contextmanager
    def running(self) -> Iterator[Daemon]:
        try:
            self._host.start()
            wait_for(lambda: self._host.request("bootstrap"), "the daemon responds")  # skips a delay of 2 s
            self._pid = self._cluster.leader().node_pid
            yield self
            status = self._host.stop()
            self._check_log()  # it is written in the background, and complete only now
            assert status == 0, f"the daemon exited with status {status}"
        except BaseException:
            if os.path.exists(self._host.log):
                print(f"The daemon's log ends with:\n{self._host.log_text()[-3000:]}")
            raise
        finally:
            self._host.kill()

    def check(self) -> None:
        """Require that the same node process still leads, and that no internal error was logged."""
        wait_for(self._is_leader, "the node is the leader")
        self._check_log()

    def _is_leader(self) -> bool:
        # The node loop has to confirm this state, so it also proves that the loop is running.
        state = self._host.request("state")
        assert state.get("pid") == self._pid, "the node has exited or does not respond"
        if state["drained"]:  # by a valid request
            self._host.request("undrain")
        return state["state"] == "LEADER"

    def _check_log(self) -> None:
        with open(self._host.log, "rb") as file:
            file.seek(self._checked_bytes)
            lines = file.read().rpartition(b"\n")[0]
        self._checked_bytes += len(lines)
        assert b"internal error" not in lines, "the daemon logged an internal error"

    @contextlib.contextmanager
    def connection(self, listener: str) -> Iterator[socket.socket]:
        """Connect to `listener`. After the block, end the stream and wait for the daemon to do the same."""
        address = self._addresses[listener]
        with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as sock:
            sock.connect(address if isinstance(address, str) else ("127.0.0.1", address))
            with contextlib.suppress(OSError):  # the daemon may close the connection at any point
                yield sock
                sock.shutdown(socket.SHUT_WR)
                while sock.recv(65536):
                    pass


def send_to(listener: str):
    def send(daemon: Daemon, data: bytes) -> None:
        with daemon.connection(listener) as sock:
            sock.sendall(data)

    return send


# --- the peer port

_HELLO = hello.Hello(
    hello.VERSION,
    hello.PEER,
    "",
    ADDRESS,
    "",
    INSTANCE,
    1,
    "start",
    1,
    MARK.position,
    False,
    (ADDRESS,),
    1,
    10**9,
    10**8,
    "fuzzer",
    "1.0",
)
_REFUSAL = Refusal(RefusalReason.NOT_MEMBER, ADDRESS, "detail", 1, 2)
_RELEASE = messages.Release(INSTANCE, 1, 1, "b" * 32)
_CHANGE = LeaderChange(9, ADDRESS, Cause(Reason.TRANSFER, "root"))
JOIN_REPLY = membership.encode_join_reply(membership.JoinReply(INSTANCE, _REFUSAL, True))
DIGEST = consistency.encode_digest(consistency.Digest(1, 2))
_RAFT = (
    messages.PreVote(2, MARK.position),
    messages.PreVoteReply(2, True, 0),
    messages.VoteReply(2, True),
    messages.Vote(2, MARK.position, _RELEASE._replace(successor=INSTANCE)),
    _RELEASE,
    messages.Append(2, 1, 10**9, 1, messages.ORIGIN, 0, ENTRIES),
    messages.AppendReply(2, 1, 1, True, 1, MARK.position),
    messages.Install(2, 1, 10**9, 1, MARK, 0, STORE),
    messages.InstallReply(2, 1, 1, MARK.position, 0),
    messages.TimeoutNow(_RELEASE, MARK.position),
    messages.Removed(MARK.position, MEMBERS),
    messages.EligibilityReport(1, True, False, False),
)
_FORWARDED = (
    (RequestKind.PROPOSE, PUT),
    (RequestKind.READ, b"key"),
    (RequestKind.TAKEN_OVER, b""),
    (RequestKind.TRANSFER, encode_transfer(INSTANCE, "root")),
    (RequestKind.FINISH_UPGRADE, b""),
    (RequestKind.REMOVE, membership.encode_removal(ADDRESS, forced=True)),
    (RequestKind.FENCED, b"fuzzed"),
    (RequestKind.PROMOTE, b'{"instance":"fuzzed","offer":""}'),
    (RequestKind.PAUSE, encode_pause_request(PAUSE, 20)),
    (RequestKind.PAUSE, encode_pause_request(encode_pause(1, is_on=False), 20)),
    (RequestKind.REMOTE_ACTION, encode_record(RemoteAction(RemoteActionKind.REPORT, 20, ADDRESS, "status"))),
    (RequestKind.REMOTE_ACTION, encode_record(RemoteAction(RemoteActionKind.UNDRAIN, 20, ADDRESS))),
)
_REFUSED_REPLY = requests.encode_reply(1, requests.refuse(_REFUSAL))
# A frame's kind, and the parts of its body. JSON is a separate part, so that its structure is mutated.
_FRAMES = (
    (hello.HELLO, encode_record(_HELLO)),
    (hello.ACCEPTED, b""),
    (hello.PING, b""),
    (hello.REFUSED, encode_record(RefusalFrame(PeerRefusalCode.OUTDATED, "text"))),
    *((hello.RAFT, encode_message(message)) for message in _RAFT),
    *((hello.FORWARD, struct.pack("!QB", 1, kind), body) for kind, body in _FORWARDED),
    (hello.FORWARD_REPLY, requests.encode_reply(1, NodeResponse(None, 1, b"value"))),
    (hello.FORWARD_REPLY, _REFUSED_REPLY.removesuffix(encode_record(_REFUSAL)), encode_record(_REFUSAL)),
    (hello.BOOTSTRAP, MEMBERS),
    (hello.BOOTSTRAP_ACK, b""),
    (hello.WELCOME, CLUSTER_ID.encode()),
    (hello.JOIN, membership.encode_join(membership.JoinRequest(ADDRESS, INSTANCE))),
    (hello.JOIN_REPLY, JOIN_REPLY),
    (hello.NOTICE, encode_notice(Notice.STOPPED, 1)),
    (hello.FROZEN, encode_notice(Notice.STOPPING, 1)),
    (hello.CLUSTER_ID, CLUSTER_ID.encode()),
    (hello.STORE_DIGEST, DIGEST),
    (hello.DUPLICATES, encode_record(Duplicates(("a.service",), ("a.service",)))),
    (hello.POSITION, encode_record(PositionFrame(question="1.1"))),
    (hello.STEP_DOWN, encode_record(_CHANGE)),
    (hello.LEADER_CHANGE, encode_elections((Election(ADDRESS, 1_800_000_000_000, 8, _CHANGE),))),
    (hello.LEAVING, b""),
    (hello.LEAVING_REPLY, b"stay"),
)


def peer_stream(rng: Random) -> bytes:
    """Return a hello and one more message, with a mutation in either of them or in the framing."""
    own = _HELLO._replace(role=hello.SUPERVISOR) if rng.random() < 0.1 else _HELLO
    greeting = encode_record(own)
    (kind, *parts) = rng.choice(_FRAMES)
    choice = rng.random()
    if choice < 0.2:
        # Another instance, or the daemon would remember a higher term and refuse the valid hello as outdated.
        greeting = mutate(rng, encode_record(own._replace(instance=rng.randbytes(16).hex())))
    elif choice < 0.9:
        parts = mutate_one(rng, parts)
    body = b"".join(parts)
    message = (
        frames.encode(kind, body)
        if rng.random() < 0.8
        else frames.encode(kind | frames.PART | frames.MORE, body[:9])
        + frames.encode(kind | frames.PART, body[9:])
    )
    stream = frames.encode(hello.HELLO, greeting) + message
    return stream if choice < 0.9 else mutate_bytes(rng, stream)


def send_as_peer(daemon: Daemon, data: bytes) -> None:
    with daemon.connection("peer") as sock:
        session = new_session(daemon.secrets, is_server=False)
        _authenticate(sock, session)
        # The daemon rejects frames that arrive before it has replied to a complete hello.
        end = 4 + int.from_bytes(data[:4], "big")
        sock.sendall(session.encrypt(data[:end]))
        if end < len(data) and data[4] == hello.HELLO:
            sock.recv(65536)
        sock.sendall(session.encrypt(data[end:]))


def _authenticate(sock: socket.socket, session: Session) -> None:
    while not session.is_open:
        sock.sendall(session.encrypt(b""))
        received = sock.recv(65536)
        assert received, "the daemon closed the connection during a valid TLS handshake"
        session.decrypt(received)


def tls_handshake(rng: Random) -> bytes:
    """Mutate a client's side of a TLS handshake. Its nonces do not depend on `rng`."""
    client, server = (new_session((KEY_B,), is_server=is_server) for is_server in (False, True))
    first = client.encrypt(b"")
    server.decrypt(first)
    client.decrypt(server.encrypt(b""))
    plain = frames.encode(hello.HELLO, encode_record(_HELLO))
    return mutate_bytes(rng, plain if rng.random() < 0.1 else first) + client.encrypt(plain)


def present_certificate(daemon: Daemon, certificate: bytes) -> None:
    try:
        session = new_session((Secret(KEY_B.private_key, certificate), KEY_A), is_server=False)
    except (ssl.SSLError, ValueError):
        return  # this side's OpenSSL cannot load it
    with daemon.connection("peer") as sock, contextlib.suppress(ProtocolError):
        _authenticate(sock, session)
        sock.sendall(session.encrypt(frames.encode(hello.HELLO, encode_record(_HELLO))))


# --- the client sockets

_MAX_WAIT_MS = 20
# Every request gets these members, which its action may ignore, and those of `_FIELDS`.
_COMMON = {"id": 1, "timeoutMs": _MAX_WAIT_MS}
_RANGE = {"prefix": "k", "after": "a", "stale": False, "stream": True}
_FIELDS = {
    "status": {"noOutput": True},
    "history": {"limit": 5},
    "get": {"key": "key", "stale": True},
    "wait": {"for": "state", "member": "fuzzed", "states": ["LEADER"]},
    "del": {"key": "key", "ifRev": 1},
    "put": {"key": "key", "value": "dmFsdWU=", "encoding": "base64", "ifRev": None, "ifAbsent": False},
    "keys": _RANGE,
    "read": {"keys": ["key"], **_RANGE},
    "backup": {"stale": True},
    "watch": {"key": "k", "prefix": True, "version": "1", "waitMs": 1, "untilLeader": False},
    "join": {"address": ADDRESS, "discardData": False},
    "remove": {"address": ADDRESS, "force": False},
    "transfer": {"to": "fuzzed"},
    "fenced": {"member": "fuzzed"},
    "promote": {"member": "fuzzed", "offer": "fuzzed"},
    "undrain": {"member": "fuzzed"},
    "drain": {"member": "fuzzed", "force": False},
}


def request_lines(rng: Random) -> bytes:
    """Return up to three requests: the first and the later ones take different paths through the server."""
    names = rng.choices([*actions.ACTIONS, "put", "get", "wait"], k=rng.randint(1, 3))
    lines = mutate_one(rng, [as_json({"action": name, **_COMMON, **_FIELDS.get(name, {})}) for name in names])
    return b"\n".join(map(_without_long_wait, b"\n".join(lines).split(b"\n"))) + rng.choice((b"\n", b""))


def _without_long_wait(line: bytes) -> bytes:
    """Shorten a valid timeout, because a request that waits as it was told to would look like a hang."""
    try:
        request = parse_object(line)
    except ValueError:
        return line
    waits = {"timeoutMs": request.get("timeoutMs", DEFAULT_TIMEOUT_MS), "waitMs": request.get("waitMs")}
    shorter = {
        name: _MAX_WAIT_MS
        for name, value in waits.items()
        if type(value) is int and _MAX_WAIT_MS < value <= MAX_SWITCHOVER_MS
    }
    return as_json({**request, **shorter}) if shorter else line


def lead_lines(rng: Random) -> bytes:
    valid = [ipc.encode(ipc.LeadHello("sleep, 1 argument", True)), ipc.encode(ipc.LeadOffer())]
    return b"".join(line.rstrip(b"\n") + b"\n" for line in mutate_one(rng, valid[: rng.randint(1, 2)]))


def http_request(rng: Random) -> bytes:
    parts = (
        rng.choice((b"GET ", b"HEAD ", b"OPTIONS ")),
        rng.choice((b"/", b"/leader", b"/live", b"/ready", b"/status?a=b", b"/metrics")),
        b" HTTP/1.1\r\nHost: ",
        rng.choice((b"localhost", b"127.0.0.1:80", b"[::1]:80", b"fuzzed.")),
        b"\r\nAccept: */*\r\n",
    )
    return b"".join(mutate_one(rng, parts)) + b"\r\n\r\n"


job_record = mutations_of(as_json({"claims": [], "run": None, "lastSuccess": 1.5, "skipped": None}))


def store_job_record(daemon: Daemon, data: bytes) -> None:
    """Store `data` where /metrics expects the record of a `once` job, and request that page."""
    request = actions.PutRequest(f"{JOB_PREFIX}job", *actions.encode_value(data))
    send_to("unix")(daemon, as_json(actions.PUT.message(request, DEFAULT_TIMEOUT_MS)) + b"\n")
    send_to("http")(daemon, b"GET /metrics HTTP/1.1\r\n\r\n")
