"""Inbound peer connections and listening sockets (P8)."""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import os
import socket
import subprocess
import sys
import threading

import pytest
from support.fakes.peer_sockets import (
    DEADLINE_S,
    LONG_NS,
    LONG_S,
    OTHER,
    SECRET,
    EventLog,
    admit,
    assert_returns,
    connect,
    dial,
    hello,
    read_all,
    shake,
    supervisor,
    wait_until,
    wire,
)
from support.paths import TOP

from raftctl.cluster.hello import BOOTSTRAP, FORWARD, HELLO, JOIN, PING, RAFT, REFUSED
from raftctl.cluster.peers.admission import PeerRefusal, PeerRefusalCode
from raftctl.net import acceptor, sockets
from raftctl.net.acceptor import PartialMessage, PartialMessages
from raftctl.net.frames import MORE, PART, PART_SIZE, encode
from raftctl.net.handshake import Handshake, LockedSeenPeers, Refused
from raftctl.net.listener import FrameIn, PeerServer
from raftctl.util.errors import InvariantError, ProtocolError, UsageError


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    """Keep a timeout from closing a connection that a test expects to be closed for another reason."""
    monkeypatch.setattr("raftctl.net.listener.HANDSHAKE_S", LONG_S)


@contextlib.contextmanager
def listening(secrets=(), check=admit, silence_ns=LONG_NS, cap=256, host="127.0.0.1", **settings):
    events = EventLog()
    listener = PeerServer(
        host,
        0,
        lambda expected, generation: hello("h2"),
        secrets,
        check,
        events,
        silence_ns=silence_ns,
        cap=cap,
        **settings,
    )
    listener.start()
    try:
        yield listener, events
    finally:
        listener.close(DEADLINE_S)
    with pytest.raises(OSError):
        connect(listener.port)
    wait_until(
        lambda: not [thread for thread in threading.enumerate() if thread.name.startswith(("in-", "accept-"))]
    )


@pytest.mark.parametrize("secrets", [(), (SECRET,)])
def test_frames_are_posted_with_the_peer_hello(secrets):
    with listening(secrets) as (listener, events):
        sock, established = dial(listener.port, hello("h1", generation=7), secrets)
        sock.sendall(wire(established, RAFT, b"a") + wire(established, BOOTSTRAP, b"b" * 60_000))
        second = events.wait_kind(FrameIn, 2)
        assert (second.kind, second.body) == (BOOTSTRAP, b"b" * 60_000)
        assert (second.hello.address, second.hello.generation) == ("tcp://h1:8089", 7)
        assert "in-h1:8089" in [thread.name for thread in threading.enumerate()]
        sock.close()


def test_pings_are_reported_but_not_posted():
    pinged = EventLog()
    with listening(pinged=pinged) as (listener, events):
        sock, established = dial(listener.port, hello("h1"))
        sock.sendall(wire(established, PING, b"") + wire(established, RAFT, b"a"))
        events.wait_kind(FrameIn)
        assert [event.kind for event in events.all] == [RAFT]
        assert [accepted.address for accepted in pinged.all] == ["tcp://h1:8089"]
        sock.close()


def test_accepted_callback_skips_supervisors():
    accepted = EventLog()
    with listening(accepted=accepted) as (listener, events):
        first, established = dial(listener.port, supervisor("h3"))
        first.sendall(wire(established, RAFT, b"release"))
        events.wait_kind(FrameIn)
        second, _ = dial(listener.port, hello("h1"))
        accepted.wait(lambda each: each.address == "tcp://h1:8089")
        assert [each.address for each in accepted.all] == ["tcp://h1:8089"]
        first.close()
        second.close()


@pytest.mark.parametrize("kind", [BOOTSTRAP, JOIN, FORWARD, HELLO])
def test_p8_supervisor_can_send_only_raft_frames(kind):
    with listening() as (listener, events):
        sock, established = dial(listener.port, supervisor("h1"))
        sock.sendall(wire(established, RAFT, b"release") + wire(established, kind, b"x"))
        assert read_all(sock) == b""
        assert [(event.hello.role, event.kind) for event in events.all] == [("supervisor", RAFT)]
        sock.close()


GARBAGE = {
    "garbage": b"\x00\x01\x02\x03" * 1000,
    "an HTTP request": b"POST / HTTP/1.1\r\nHost: h\r\n\r\n",
    "a huge frame": b"\xff\xff\xff\xff" + b"x" * 5000,
    "a frame over 4 KiB": encode(HELLO, b"x" * 4097),
    "a frame without a handshake": encode(RAFT, b"vote"),
    "deep JSON": encode(HELLO, b"[" * 4000),
    "an end inside a frame": encode(HELLO, b"x" * 100)[:50],
    "a malformed TLS record": b"\x16\x03\x01\x00\x08" + b"x" * 8,
    "an end inside a TLS record": b"\x16\x03\x01\x02\x00\x01",
    "nothing": b"",
}


@pytest.mark.parametrize("what", GARBAGE)
@pytest.mark.parametrize("secrets", [(), (SECRET,)])
def test_p8_garbage_closes_only_its_connection(what, secrets):
    with listening(secrets) as (listener, events):
        peer, established = dial(listener.port, hello("h1"), secrets)
        with connect(listener.port) as intruder:
            with contextlib.suppress(OSError):
                intruder.sendall(GARBAGE[what])
                intruder.shutdown(socket.SHUT_WR)
            read_all(intruder)
        peer.sendall(wire(established, RAFT, b"still here"))
        assert events.wait_kind(FrameIn).body == b"still here"
        assert len(events.all) == 1
        peer.close()


@pytest.mark.parametrize(
    "data", [b"\xff" * 5, encode(RAFT, b"plaintext"), b"\x17\x03\x03\x00\x28" + bytes(40)]
)
def test_p8_unauthenticated_frame_closes_the_connection(data):
    with listening((SECRET,)) as (listener, events):
        sock, established = dial(listener.port, hello("h1"), (SECRET,))
        sock.sendall(wire(established, RAFT, b"good"))
        events.wait_kind(FrameIn)
        sock.sendall(data)
        assert read_all(sock) == b""
        assert [event.body for event in events.all] == [b"good"]
        sock.close()


@pytest.mark.parametrize("secrets", [(OTHER,), (OTHER, SECRET), ()])
def test_p8_wrong_secret_is_refused(secrets):
    with listening((SECRET,)) as (listener, _), pytest.raises(Refused) as caught:
        dial(listener.port, hello("h1"), secrets)
    assert caught.value.code is PeerRefusalCode.SECRET


def test_revoking_a_secret_closes_its_connections():
    with listening((SECRET, OTHER)) as (listener, events):
        old, established = dial(listener.port, hello("h1"), (OTHER, SECRET))
        old.sendall(wire(established, RAFT, b"in use"))
        events.wait_kind(FrameIn)
        new, established = dial(listener.port, hello("h3"), (SECRET,))
        listener.set_secrets((SECRET,))
        assert read_all(old) == b""
        new.sendall(wire(established, RAFT, b"still here"))
        assert events.wait_kind(FrameIn, 2).body == b"still here"
        old.close()
        new.close()
        with pytest.raises(Refused):
            dial(listener.port, hello("h1"), (OTHER, SECRET))


def test_revoking_the_secret_that_the_listener_presented_closes_the_connection():
    with listening((OTHER, SECRET)) as (listener, events), connect(listener.port) as sock:
        established = shake(sock, Handshake(True, hello("h1"), (SECRET, OTHER), admit))
        sock.sendall(wire(established, RAFT, b"in use"))
        events.wait_kind(FrameIn)
        listener.set_secrets((SECRET,))
        assert read_all(sock) == b""


def test_frames_in_flight_are_dropped_when_the_secret_is_revoked():
    reads = threading.Event()
    release = threading.Event()

    def pinged(hello):
        reads.set()
        assert release.wait(DEADLINE_S)

    with listening((SECRET, OTHER), pinged=pinged) as (listener, events):
        sock, established = dial(listener.port, hello("h1"), (OTHER, SECRET))
        sock.sendall(wire(established, PING, b""))
        assert reads.wait(DEADLINE_S)
        sock.sendall(wire(established, RAFT, b"too late"))
        listener.set_secrets((SECRET,))
        release.set()
        assert read_all(sock) == b""
        sock.close()
    assert events.all == []


def test_connection_closes_if_its_secret_is_revoked_during_the_handshake():
    accepted = []
    with listening((SECRET, OTHER), accepted=accepted.append) as (listener, _):
        sock = connect(listener.port)
        side = Handshake(True, hello("h1"), (OTHER, SECRET), admit)
        sock.sendall(side.outgoing())
        side.receive(sock.recv(4096))
        listener.set_secrets((SECRET,))
        shake(sock, side)
        assert read_all(sock) == b""
        sock.close()
    assert accepted == []


def test_refusal_reaches_the_dialer():
    refusing = listening((SECRET,), lambda own, theirs: PeerRefusal(PeerRefusalCode.CLUSTER))
    with refusing as (listener, _), pytest.raises(Refused) as caught:
        dial(listener.port, hello("h1"), (SECRET,))
    assert caught.value.code is PeerRefusalCode.CLUSTER


def test_refusal_by_the_dialer_is_logged_and_posted(caplog):
    with listening((SECRET,)) as (listener, events), caplog.at_level(logging.WARNING):
        with pytest.raises(Refused) as caught:
            dial(listener.port, hello("h1"), (SECRET,), lambda own, theirs: PeerRefusal(PeerRefusalCode.LIST))
        assert caught.value.code == PeerRefusalCode.LIST
        wait_until(lambda: str(caught.value) in caplog.text)
        assert [(frame.kind, frame.body) for frame in events.all] == [(REFUSED, b"list")]


def test_p7_copy_with_the_same_incarnation_is_refused():
    with listening(check=LockedSeenPeers()) as (listener, _):
        first, _ = dial(listener.port, hello("h1", start_id="a"))
        with pytest.raises(Refused) as caught:
            dial(listener.port, hello("h1", start_id="b"))
        assert caught.value.code is PeerRefusalCode.OUTDATED
        first.close()


def test_idle_connection_times_out():
    with listening(silence_ns=20_000_000) as (listener, _):
        sock, _ = dial(listener.port, hello("h1"))
        assert read_all(sock) == b""
        sock.close()


@pytest.mark.parametrize("secrets", [(), (SECRET,)])
def test_handshake_timeout_is_not_extended_by_slow_input(monkeypatch, secrets):
    monkeypatch.setattr("raftctl.net.listener.HANDSHAKE_S", 0.1)
    with listening(secrets) as (listener, _), connect(listener.port) as sock:
        data = Handshake(True, hello("h1"), secrets, admit).outgoing()
        with contextlib.suppress(ConnectionError):
            for byte in data:
                sock.sendall(bytes([byte]))
                sock.settimeout(0.005)
                with contextlib.suppress(socket.timeout):
                    if sock.recv(1) == b"":
                        break
            else:
                pytest.fail("the listener waited for a handshake sent byte by byte")


def test_slow_client_does_not_delay_peers():
    with listening() as (listener, events), connect(listener.port) as slow:
        slow.sendall(b"\0")
        peer, established = dial(listener.port, hello("h1"))
        peer.sendall(wire(established, RAFT, b"now"))
        assert events.wait_kind(FrameIn).body == b"now"
        peer.close()


@pytest.mark.slow
def test_connection_flood_affects_neither_existing_nor_new_peers():
    with listening() as (listener, events), contextlib.ExitStack() as stack:
        peer, established = dial(listener.port, hello("h1"))
        stack.callback(peer.close)
        for count in range(320):
            stack.enter_context(connect(listener.port))
            if count % 40 == 39:
                dial(listener.port, hello("h4"))[0].close()
        peer.sendall(wire(established, RAFT, b"old"))
        events.wait(lambda event: event.body == b"old")
        late, established = dial(listener.port, hello("h3"))
        stack.callback(late.close)
        late.sendall(wire(established, RAFT, b"new"))
        events.wait(lambda event: event.body == b"new")
        assert len(listener._servers.connections) <= 256 + 32


def test_listener_full_of_trusted_peers_rejects_new_connections():
    with listening(cap=2) as (listener, events):
        pairs = [dial(listener.port, hello(name)) for name in ("h1", "h3")]
        with connect(listener.port) as late:
            assert read_all(late) == b""
        for sock, established in pairs:
            sock.sendall(wire(established, RAFT, b"x"))
        events.wait_kind(FrameIn, 2)
        pairs[0][0].close()
        wait_until(lambda: len(listener._servers.connections) == 1)
        again, _ = dial(listener.port, hello("h4"))
        for sock in (pairs[1][0], again):
            sock.close()


PIECE = 100 * 1024


def test_p8_oldest_partial_message_is_evicted_at_the_limit():
    limit = PartialMessages(10 * PIECE)
    with listening(partial_messages=limit) as (listener, events), contextlib.ExitStack() as stack:
        socks = []
        for number in range(30):
            sock, established = dial(listener.port, hello(f"h{number}"))
            socks.append(stack.enter_context(sock))
            for _ in range(2):
                sock.sendall(wire(established, RAFT | PART | MORE, b"x" * (PIECE // 2)))
            if number >= 10:
                assert read_all(socks[number - 10]) == b""
            wait_until(lambda: listener._partial_messages._size == min(len(socks), 10) * PIECE)
        peer, established = dial(listener.port, hello("h1"))
        stack.enter_context(peer)
        for more in (MORE, MORE, MORE, 0):
            peer.sendall(wire(established, RAFT | PART | more, b"y" * PART_SIZE))
        assert events.wait_kind(FrameIn).body == b"y" * 4 * PART_SIZE
        assert listener._partial_messages._size <= 10 * PIECE


def test_p8_unauthenticated_partial_messages_are_evicted_first():
    partial_messages = PartialMessages(10 * PIECE)
    pairs = [socket.socketpair() for _ in range(4)]
    trusted, first, second, other = (
        PartialMessage(partial_messages, pair[0], is_authenticated=number in (0, 3))
        for number, pair in enumerate(pairs)
    )
    for partial, size in ((trusted, 4), (first, 4), (second, 4)):
        partial.count(size * PIECE)
    assert [partial.is_evicted for partial in (trusted, first, second)] == [False, True, False]
    with pytest.raises(ProtocolError, match="evicted"):
        first.count(5 * PIECE)
    # After its message completes, the next one is the newest.
    trusted.count(0)
    trusted.count(4 * PIECE)
    other.count(9 * PIECE)
    assert [partial.is_evicted for partial in (trusted, second, other)] == [True, True, False]
    other.close()
    assert partial_messages._size == 0
    for sock in itertools.chain(*pairs):
        sock.close()


class SocketProxy:
    """Wraps a server's listening socket so that a subclass can override `accept`."""

    def __init__(self, server):
        self._server = server
        self._sock = server.socket

    def __getattr__(self, name):
        return getattr(self._sock, name)


def test_connection_is_shed_when_out_of_descriptors():
    """`accept` fails with EMFILE and leaves the connection queued, so the loop would otherwise spin."""
    calls = []

    class Full(SocketProxy):
        """Simulates a process whose only free descriptor is the spare."""

        def accept(self):
            calls.append(self._server._spare)
            if self._server._spare is not None:
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            return self._sock.accept()

    with listening() as (listener, events):
        server = listener._servers._servers[0]
        original = server.socket
        server.socket = Full(server)
        with connect(listener.port) as shed:
            assert read_all(shed) == b""
        assert len(calls) == 2
        wait_until(lambda: server._spare is not None)
        server.socket = original
        sock, established = dial(listener.port, hello("h1"))
        sock.sendall(wire(established, RAFT, b"x"))
        events.wait_kind(FrameIn)
        sock.close()


def test_accept_backs_off_when_the_host_is_out_of_descriptors(monkeypatch):
    pauses = EventLog()
    monkeypatch.setattr(acceptor.time, "sleep", pauses)

    class Exhausted(SocketProxy):
        def accept(self):
            raise OSError(errno.ENFILE, os.strerror(errno.ENFILE))

    with listening() as (listener, events):
        server = listener._servers._servers[0]
        original = server.socket
        server.socket = Exhausted(server)
        with connect(listener.port):
            pauses.wait(lambda pause: pause == acceptor._EXHAUSTED_PAUSE_S, 3)
            server.socket = original
        sock, established = dial(listener.port, hello("h1"))
        sock.sendall(wire(established, RAFT, b"x"))
        events.wait_kind(FrameIn)
        sock.close()


def test_full_listener_logs_once(caplog):
    with caplog.at_level(logging.WARNING), listening(cap=1) as (listener, _):
        peer, _ = dial(listener.port, hello("h1"))
        for _ in range(3):
            with connect(listener.port) as one_more:
                assert read_all(one_more) == b""
        peer.close()
    lines = [
        record.getMessage() for record in caplog.records if "rejected a connection" in record.getMessage()
    ]
    assert lines == ["rejected a connection: 1 are already open"]


def test_p8_listener_survives_thread_exhaustion_and_logs_once(monkeypatch, caplog):
    start = threading.Thread.start
    refused = []

    def no_thread(self):
        if self._target.__name__ == "process_request_thread" and len(refused) < 3:
            refused.append(1)
            raise RuntimeError("can't start new thread")
        start(self)

    with listening() as (listener, _):
        monkeypatch.setattr(threading.Thread, "start", no_thread)
        for _ in range(3):
            with connect(listener.port) as unlucky:
                assert read_all(unlucky) == b""
        dial(listener.port, hello("h1"))[0].close()
    assert caplog.text.count("connection closed: can't start new thread") == 1


def break_invariant(*args):
    raise InvariantError("broken invariant")


def test_exception_for_an_authenticated_peer_reaches_the_excepthook(monkeypatch):
    """socketserver would print it and continue, whereas the daemon's hook exits with status 70."""
    errors = EventLog()
    monkeypatch.setattr(threading, "excepthook", lambda args: errors(args.exc_value))
    with listening((SECRET,), accepted=break_invariant) as (listener, _):
        dial(listener.port, hello("h1"), (SECRET,))[0].close()
        assert isinstance(errors.wait(lambda error: True), InvariantError)


def test_p8_exception_before_authentication_closes_only_its_connection(monkeypatch):
    errors = []
    monkeypatch.setattr(threading, "excepthook", errors.append)
    with listening((SECRET,)) as (listener, _):
        with monkeypatch.context() as patch, connect(listener.port) as sock:
            patch.setattr("raftctl.util.tls.TlsSession.decrypt", break_invariant)
            sock.sendall(b"\x16")
            assert read_all(sock) == b""
        dial(listener.port, hello("h1"), (SECRET,))[0].close()
    assert errors == []


def test_repeated_garbage_is_logged_once(caplog):
    with caplog.at_level(logging.WARNING), listening() as (listener, _):
        for _ in range(20):
            with connect(listener.port) as intruder:
                intruder.sendall(b"GET / HTTP/1.1\r\n\r\n")
                read_all(intruder)
        wait_until(lambda: listener._log_limiter.suppressed == 19)
    assert caplog.text.count("invalid frame length") == 1


def test_p8_close_connection_affects_one_peer_and_logs_once(caplog):
    with caplog.at_level(logging.WARNING), listening() as (listener, events):
        other, unaffected = dial(listener.port, hello("h3"))
        for count in range(1, 4):
            sock, established = dial(listener.port, hello("h1"))
            sock.sendall(wire(established, RAFT, b"poison"))
            frame = events.wait_kind(FrameIn, count)
            listener.close_connection(frame, ProtocolError("poison"))
            assert read_all(sock) == b""
            sock.close()
            listener.close_connection(frame, ProtocolError("poison"))  # already closed
        other.sendall(wire(unaffected, RAFT, b"still there"))
        assert events.wait_kind(FrameIn, 4).body == b"still there"
        other.close()
    assert [record.getMessage() for record in caplog.records] == [
        "closed the connection from h1 at 127.0.0.1: poison"
    ]


def test_secret_mismatch_and_its_recovery_are_each_logged_once(caplog):
    with caplog.at_level(logging.INFO), listening((SECRET,)) as (listener, events):
        for _ in range(5):
            with pytest.raises(Refused):
                dial(listener.port, hello("h1"), (OTHER,))
        wait_until(lambda: listener._log_limiter.suppressed == 4)
        sock, established = dial(listener.port, hello("h1"), (SECRET,))
        sock.sendall(wire(established, RAFT, b"a"))
        events.wait_kind(FrameIn)
        wait_until(lambda: "accepted h1 again" in caplog.text)
        sock.close()
    lines = [record.getMessage() for record in caplog.records if record.name == "raftctl.net.listener"]
    assert lines[1:] == ["accepted h1 again (4 lines suppressed)"]
    assert lines[0].startswith("refused 127.0.0.1:")


def test_close_is_prompt_with_or_without_connections():
    with listening() as (listener, _):
        silent = connect(listener.port)
        peer, _ = dial(listener.port, hello("h1"))
        assert_returns(listener.close, LONG_S)
    for sock in (silent, peer):
        assert read_all(sock) == b""
        sock.close()
    unstarted = PeerServer("127.0.0.1", 0, lambda *_: hello(), (), admit, print, silence_ns=1)
    assert_returns(unstarted.close, LONG_S)


def test_descriptors_are_not_inheritable():
    with listening() as (listener, _):
        server = listener._servers._servers[0]
        assert not server.socket.get_inheritable()
        assert not os.get_inheritable(server._spare)


def test_localhost_binds_both_loopback_addresses_on_one_port():
    with listening(host="localhost") as (listener, _):
        hosts = [host for host, _ in listener.addresses]
        assert hosts[0] == "127.0.0.1" and set(hosts) <= {"127.0.0.1", "::1"}
        assert {port for _, port in listener.addresses} == {listener.port}
        for host, port in listener.addresses:
            connect(port, host).close()


@pytest.mark.parametrize(
    "host, address, bound",
    [
        ("h1", "127.0.1.1", "*"),
        ("h1", "192.0.2.1", "h1"),
        ("localhost", "127.0.0.1", "localhost"),
        ("127.0.1.1", "127.0.1.1", "127.0.1.1"),
    ],
)
def test_name_resolving_to_loopback_binds_all_addresses(monkeypatch, host, address, bound):
    """Debian's installer writes "127.0.1.1 h1" to /etc/hosts, and peers cannot reach that address."""
    monkeypatch.setattr(sockets.socket, "getaddrinfo", lambda *_, **__: [(2, 1, 6, "", (address, 0))])
    bind_host, message = sockets.peer_listen_host(host)
    assert (bind_host, bool(message)) == (bound, bound == "*")


BIND_LINK_LOCAL = """
import socket
from raftctl.config.own_address import find_bind_problem
from raftctl.net import sockets
assert find_bind_problem("fe80::7%lo") is None
assert sockets.listen_problem("fe80::7%lo", "http") == ""
(sock,) = sockets.bind_tcp("fe80::7%lo", 0, key="http", allow_remote=True)
print(sock.getsockname()[0], sock.getsockname()[3] == socket.if_nametoindex("lo"))
try:
    sockets.listen_problem("fe80::7", "http")
except Exception as error:
    print(error)
"""


def test_link_local_address_is_bound_on_its_interface():
    """`nss-myhostname` includes link-local addresses when it resolves the host's own name."""
    unshare = ["unshare", "--user", "--map-root-user", "--net"]
    address = "ip link set lo up && ip -6 address add fe80::7/64 dev lo nodad"
    if subprocess.run([*unshare, "sh", "-c", address], capture_output=True, check=False).returncode:
        pytest.skip("needs user and network namespaces, and ip")
    done = subprocess.run(
        [*unshare, "sh", "-c", f'{address} && exec "$0" -c "$1"', sys.executable, BIND_LINK_LOCAL],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        cwd=TOP,
    )
    assert (done.stderr, done.stdout.splitlines()) == (
        "",
        [
            "fe80::7 True",
            '"http": cannot listen on fe80::7: a link-local address needs an interface: fe80::1%eth0',
        ],
    )


def test_member_with_unresolvable_name_binds_all_addresses(monkeypatch):
    """A member must be able to restart during a DNS outage."""

    def dns_failure(*_, **__):
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(sockets.socket, "getaddrinfo", dns_failure)
    assert sockets.peer_listen_host("h1", is_member=True)[0] == "*"
    with pytest.raises(sockets.AddressUnavailable, match="cannot resolve h1"):
        sockets.peer_listen_host("h1")  # for a new node, the name may be a typo


def test_listener_binds_new_addresses_of_its_name(monkeypatch):
    address = {"h1": "127.0.0.2"}
    for module in ("listener", "sockets"):
        monkeypatch.setattr(f"raftctl.net.{module}.peer_listen_host", lambda host, **_: (host, ""))
    monkeypatch.setattr(
        sockets.socket,
        "getaddrinfo",
        lambda host, port, *_, **__: [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (address.get(host, host), port))
        ],
    )
    with listening(host="h1") as (listener, _):
        listener.listen_at_new_addresses()
        assert [host for host, _ in listener.addresses] == ["127.0.0.2"]
        address["h1"] = "192.0.2.1"  # not assigned to this host yet
        listener.listen_at_new_addresses()
        address["h1"] = "127.0.0.3"
        listener.listen_at_new_addresses()
        assert [host for host, _ in listener.addresses] == ["127.0.0.2", "127.0.0.3"]
        with connect(listener.port, "127.0.0.3") as sock:
            sock.sendall(b"no handshake")
            assert sock.recv(1) == b""
    with pytest.raises(ConnectionRefusedError):
        connect(listener.port, "127.0.0.3")


def test_localhost_works_without_ipv6(monkeypatch):
    bind_one = sockets._bind_one

    def no_ipv6(target, port):
        if target.family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "no such family")
        return bind_one(target, port)

    monkeypatch.setattr(sockets, "_bind_one", no_ipv6)
    with listening(host="localhost") as (listener, _):
        assert [host for host, _ in listener.addresses] == ["127.0.0.1"]


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "*"])
def test_p8_remote_port_requires_a_secret_or_insecure(host):
    with pytest.raises(UsageError, match='there is no secret; set "secretFile", or "insecure": true'):
        sockets.bind_tcp(host, 0, key="address", allow_remote=False)
    for sock in sockets.bind_tcp(host, 0, key="address", allow_remote=True):
        sock.close()


def test_segment_size_fits_the_minimum_ipv6_mtu():
    """Tunnels may silently drop larger packets, in either direction, which stalls heartbeats."""
    [listener] = sockets.bind_tcp("127.0.0.1", 0, key="address", allow_remote=True)
    with listener, socket.create_connection(listener.getsockname(), 5) as dialer:
        listener.setblocking(True)
        accepted, _ = listener.accept()
        with accepted:
            sizes = [sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) for sock in (dialer, accepted)]
    assert max(sizes) <= 1280 - 60


@pytest.mark.parametrize("host", ["::", "0::0", "*"])
def test_wildcard_address_also_accepts_ipv4(host):
    found = sockets.bind_tcp(host, 0, key="http", allow_remote=True)
    socket.create_connection(("127.0.0.1", found[0].getsockname()[1]), 5).close()
    for sock in found:
        sock.close()


@pytest.mark.parametrize(
    "host, port, message",
    [
        ("127.0.0.1", None, "address in use; .*"),
        ("192.0.2.1", 0, 'no such address; set "listen"'),
        ("a..b", 0, "cannot resolve a..b"),
    ],
)
def test_p9_bind_error_is_one_line_naming_the_key(host, port, message):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(UsageError, match=message) as caught:
            port = taken.getsockname()[1] if port is None else port
            sockets.bind_tcp(host, port, key="address", allow_remote=True)
    assert '"address"' in str(caught.value) and "\n" not in str(caught.value)


def test_failed_bind_leaks_no_socket(monkeypatch):
    monkeypatch.setattr(
        sockets.socket,
        "getaddrinfo",
        lambda *_, **__: [(2, 1, 6, "", (host, 0)) for host in ("127.0.0.2", "127.0.0.1")],
    )
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(UsageError, match="in use"):
            sockets.bind_tcp("h1", port, key="address", allow_remote=True)
        with socket.socket() as free:
            free.bind(("127.0.0.2", port))
