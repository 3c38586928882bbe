"""Outbound peer connections, tested against scripted listeners."""

from __future__ import annotations

import contextlib
import logging
import socket
import struct
import threading
import time

import pytest
from support.fakes.peer_sockets import (
    DEADLINE_S,
    LONG_NS,
    LONG_S,
    OTHER,
    SECRET,
    Acceptor,
    EventLog,
    Incoming,
    admit,
    assert_returns,
    hello,
    read_all,
    wait_until,
)

from raftctl.cluster.hello import PING, RAFT
from raftctl.cluster.peers.admission import PeerRefusal, PeerRefusalCode
from raftctl.net import connection, dialer
from raftctl.net import dialing as tcp
from raftctl.net.dialer import ConnectionDown, ConnectionUp, Dialer
from raftctl.net.dialing import describe
from raftctl.net.frames import Frame
from raftctl.net.handshake import Refused
from raftctl.net.tcp_info import TcpInfo, read_tcp_info
from raftctl.util import linux
from raftctl.util.addresses import Address, parse
from raftctl.util.errors import ProtocolError


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    """Keep a timeout from closing a connection that a test expects to be closed for another reason."""
    monkeypatch.setattr(connection, "HANDSHAKE_S", LONG_S)


@contextlib.contextmanager
def dialing(*addresses, secrets=(), check=admit, silence_ns=LONG_NS, backoff_s=0.02, cached=()):
    events = EventLog()

    def own(expected, generation):
        return hello("h1", expected_address=expected, generation=generation)

    outbound = Dialer(
        own,
        secrets,
        check,
        events,
        silence_ns=silence_ns,
        max_backoff_s=lambda: backoff_s,
        cached_addresses=lambda address: cached,
    )
    try:
        outbound.set_targets(addresses)
        yield outbound, events
    finally:
        outbound.close(DEADLINE_S)
    wait_until(lambda: not [thread for thread in threading.enumerate() if thread.name.startswith("out-")])


@pytest.mark.parametrize("secrets", [(), (SECRET,)])
def test_dialer_connects_and_sends(secrets):
    with Acceptor(secrets=secrets) as peer, dialing(peer.address, secrets=secrets) as (outbound, events):
        sock, established = peer.accept_peer()
        up = events.wait_kind(ConnectionUp)
        assert (up.address, up.hello.address) == (peer.address, "tcp://h2:8089")
        assert established.theirs.expected_address == str(peer.address)
        assert established.theirs.generation == up.generation
        assert f"out-127.0.0.1:{peer.port}" in [thread.name for thread in threading.enumerate()]
        assert outbound.send(peer.address, RAFT, b"data")
        assert Incoming(sock, established).next() == Frame(RAFT, b"data")
        assert outbound.status()[peer.address].problem is None
        assert outbound.status()[peer.address].connected_since is not None
        sock.close()


def test_round_trip_time_is_reported_while_connected():
    with Acceptor() as peer, dialing(peer.address) as (outbound, events):
        assert outbound.round_trips() == {}
        sock, _ = peer.accept_peer()
        events.wait_kind(ConnectionUp)
        # On loopback. Any other field of tcp_info would be 0 or far larger.
        assert 0 < outbound.round_trips()[peer.address] < 1000
        sock.close()
        events.wait_kind(ConnectionDown)
        wait_until(lambda: outbound.round_trips() == {})


def test_send_fails_without_a_connection():
    with Acceptor() as peer, dialing(peer.address) as (outbound, _):
        assert not outbound.send(peer.address, RAFT, b"data")
        assert not outbound.send(parse("tcp://h9:8089"), RAFT, b"data")


def test_idle_close_is_detected_and_redialed_with_a_new_generation():
    with Acceptor() as peer, dialing(peer.address) as (outbound, events):
        peer.accept_peer()[0].close()
        first = events.wait_kind(ConnectionUp)
        down = events.wait_kind(ConnectionDown)
        assert down == ConnectionDown(peer.address, first.generation, "connection closed")
        sock, established = peer.accept_peer()
        second = events.wait_kind(ConnectionUp, 2)
        assert second.generation > first.generation
        outbound.send(peer.address, RAFT, b"again")
        assert Incoming(sock, established).next() == Frame(RAFT, b"again")
        sock.close()


def test_reset_is_detected():
    with Acceptor() as peer, dialing(peer.address) as (_, events):
        sock = peer.accept_peer()[0]
        events.wait_kind(ConnectionUp)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.close()
        assert events.wait_kind(ConnectionDown).reason == "connection reset"


def test_connection_closes_if_the_listener_sends_data():
    with Acceptor() as peer, dialing(peer.address) as (_, events):
        sock = peer.accept_peer()[0]
        events.wait_kind(ConnectionUp)
        sock.sendall(b"hello?")
        assert "unexpected bytes" in events.wait_kind(ConnectionDown).reason
        sock.close()


def test_failed_dial_is_reported_with_generation_0_and_retried():
    with Acceptor() as peer:
        address = peer.address
    with dialing(address) as (outbound, events):
        assert events.wait_kind(ConnectionDown, 2) == ConnectionDown(address, 0, "connection refused")
        status = outbound.status()[address]
        assert (status.connected_since, status.failure) == (None, tcp.DialFailure.CONNECTION_REFUSED)
        with Acceptor(port=address.port) as again:
            again.accept_peer()[0].close()
            events.wait_kind(ConnectionUp)


@pytest.mark.parametrize("host", ["a..b", "a\0b", "a" * 64])
def test_invalid_host_name_is_reported_as_unknown(host):
    address = Address(host, 8089)
    with dialing(address) as (outbound, events):
        events.wait_kind(ConnectionDown)
        assert outbound.status()[address].failure is tcp.DialFailure.UNKNOWN_NAME


def test_members_reconnect_during_a_dns_outage(monkeypatch):
    def dns_failure(*_, **__):
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    with Acceptor() as peer, dialing(peer.address) as (_, events):
        sock = peer.accept_peer()[0]
        events.wait_kind(ConnectionUp)
        monkeypatch.setattr(socket, "getaddrinfo", dns_failure)
        sock.close()
        peer.accept_peer()[0].close()
        events.wait_kind(ConnectionUp, 2)


def test_hung_resolver_does_not_delay_dialing_a_cached_address(monkeypatch):
    with Acceptor() as peer:
        address = peer.address
    release = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: release.wait(2 * DEADLINE_S))
    with dialing(address, cached=[(socket.AF_INET, ("127.0.0.1", address.port))]) as (_, events):
        try:
            assert events.wait_kind(ConnectionDown, 2).reason == "connection refused"
            with Acceptor(port=address.port) as again:
                again.accept_peer()[0].close()
                events.wait_kind(ConnectionUp)
        finally:
            release.set()


def test_moved_peer_is_found_by_name(monkeypatch):
    with Acceptor() as peer, Acceptor() as moved, dialing(peer.address) as (_, events):
        sock = peer.accept_peer()[0]
        events.wait_kind(ConnectionUp)
        monkeypatch.setattr(
            socket,
            "getaddrinfo",
            lambda *_, **__: [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", moved.port))],
        )
        # Something else now listens on the old address.
        sock.close()
        peer.accept().close()
        moved.accept_peer()[0].close()
        events.wait_kind(ConnectionUp, 2)


@pytest.mark.parametrize("before, after", [((OTHER, SECRET), (SECRET,)), ((SECRET, OTHER), (SECRET,))])
def test_connection_closes_when_either_of_its_secrets_is_revoked(before, after):
    """The dialer presents its first secret, and the peer presents OTHER."""
    peer = Acceptor(secrets=(OTHER, SECRET))
    with peer, dialing(peer.address, secrets=before) as (outbound, events):
        sock, _ = peer.accept_peer()
        events.wait_kind(ConnectionUp)
        outbound.set_secrets(before)
        outbound.set_secrets(after)
        assert read_all(sock) == b""
        assert events.wait_kind(ConnectionDown).generation == events.wait_kind(ConnectionUp).generation
        sock.close()
        peer.secrets = after
        peer.accept_peer()[0].close()
        events.wait_kind(ConnectionUp, 2)


def test_connection_closes_if_its_secret_is_revoked_during_the_handshake():
    def revoke(own, theirs):
        outbound.set_secrets((SECRET,))

    peer = Acceptor(secrets=(OTHER, SECRET))
    with peer, dialing(peer.address, secrets=(SECRET, OTHER)) as (outbound, _):
        sock, _ = peer.accept_peer(revoke)
        assert read_all(sock) == b""
        sock.close()


def test_connection_survives_adding_a_secret():
    with Acceptor(secrets=(SECRET,)) as peer, dialing(peer.address, secrets=(SECRET,)) as (outbound, events):
        sock, established = peer.accept_peer()
        events.wait_kind(ConnectionUp)
        outbound.set_secrets((OTHER, SECRET))
        # Only the connection's thread can send this much, and it checks the secrets between writes.
        outbound.send(peer.address, RAFT, bytes(4 << 20))
        assert len(Incoming(sock, established).next().body) == 4 << 20
        sock.close()


@pytest.mark.parametrize(
    "ours, theirs", [((SECRET,), (OTHER,)), ((OTHER, SECRET), (SECRET,)), ((SECRET,), ()), ((), (SECRET,))]
)
def test_p8_secret_mismatch_is_reported_on_both_sides(ours, theirs):
    with Acceptor(secrets=theirs) as peer, dialing(peer.address, secrets=ours) as (outbound, events):
        with pytest.raises(Refused) as caught:
            peer.accept_peer()
        events.wait_kind(ConnectionDown)
        assert caught.value.code is outbound.status()[peer.address].refusal_code is PeerRefusalCode.SECRET


def test_repeated_failure_is_logged_once(caplog):
    with caplog.at_level(logging.INFO), Acceptor() as peer, dialing(peer.address) as (_, events):
        for _ in range(4):
            with pytest.raises(Refused):
                peer.accept_peer(lambda own, theirs: PeerRefusal(PeerRefusalCode.CLUSTER))
        events.wait_kind(ConnectionDown, 4)
        sock = peer.accept_peer()[0]
        events.wait_kind(ConnectionUp)
        sock.close()
        events.wait_kind(ConnectionDown, 5)
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO", "INFO"]
    assert "3 lines suppressed" in caplog.messages[1]


def test_short_lived_connections_do_not_reset_the_backoff():
    with Acceptor() as peer, dialing(peer.address, backoff_s=3600) as (_, events):
        start_s = time.monotonic()
        for _ in range(4):
            peer.accept_peer()[0].close()
        events.wait_kind(ConnectionDown, 4)
        assert time.monotonic() - start_s >= 0.05 + 0.1 + 0.2


def test_refusal_by_either_side_appears_in_the_status():
    refusal = PeerRefusal(PeerRefusalCode.LIST)
    for ours, theirs in ((admit, lambda *_: refusal), (lambda *_: refusal, admit)):
        with Acceptor() as peer, dialing(peer.address, check=ours) as (outbound, events):
            with contextlib.suppress(Refused):
                peer.accept_peer(theirs)
            assert events.wait_kind(ConnectionDown).is_up
            status = outbound.status()[peer.address]
            assert (status.failure, status.refusal_code) == (tcp.DialFailure.REJECTED, refusal.code)


def test_p7_dialer_reports_which_side_has_the_stale_data_directory():
    outdated = PeerRefusal(PeerRefusalCode.OUTDATED, "went back")
    with Acceptor() as peer, dialing(peer.address) as (outbound, events):
        with pytest.raises(Refused):
            peer.accept_peer(lambda own, theirs: outdated)
        assert events.wait_kind(ConnectionDown).exclusion
        assert outbound.status()[peer.address].refused_hello.address == "tcp://h2:8089"
    with Acceptor() as peer, dialing(peer.address, check=lambda own, theirs: outdated) as (outbound, events):
        peer.accept_peer()
        assert not events.wait_kind(ConnectionDown).exclusion
        assert outbound.status()[peer.address].refused_hello.address == "tcp://h2:8089"


def test_p7_listener_of_another_cluster_is_identified_although_it_refuses():
    peer = Acceptor(hello("h2", cluster_id="d"), (SECRET,))
    with peer, dialing(peer.address, secrets=(SECRET,)) as (_, events):
        with pytest.raises(Refused):
            peer.accept_peer(lambda own, theirs: PeerRefusal(PeerRefusalCode.CLUSTER))
        assert events.wait_kind(dialer.ForeignClusterSeen).hello == peer.own


def test_silent_listener_times_out(monkeypatch):
    monkeypatch.setattr(connection, "HANDSHAKE_S", 0.05)
    with Acceptor() as peer, dialing(peer.address, secrets=(SECRET,)) as (outbound, events):
        events.wait_kind(ConnectionDown)
        assert outbound.status()[peer.address].failure is tcp.DialFailure.TIMED_OUT


def test_p8_connection_to_a_non_raftctl_server_is_closed():
    with Acceptor() as peer, dialing(peer.address) as (_, events):
        sock = peer.accept()
        sock.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        assert "invalid frame length" in events.wait_kind(ConnectionDown).reason
        sock.close()


def test_idle_connection_is_pinged():
    with Acceptor() as peer, dialing(peer.address, silence_ns=90_000_000):
        sock, established = peer.accept_peer()
        incoming = Incoming(sock, established)
        assert [incoming.next() for _ in range(3)] == [Frame(PING, b"")] * 3
        sock.close()


def test_ping_is_scheduled_well_before_the_peer_times_out(monkeypatch):
    """Checks the poll timeout rather than elapsed time, so that load does not matter."""
    waits_s = []
    poll = connection.poll

    def polled(poller, until_s):
        waits_s.append(until_s - time.monotonic())
        return poll(poller, until_s)

    monkeypatch.setattr(connection, "poll", polled)
    with Acceptor() as peer, dialing(peer.address, silence_ns=200_000_000):
        sock, established = peer.accept_peer()
        assert Incoming(sock, established).next() == Frame(PING, b"")
        sock.close()
    assert max(wait_s for wait_s in waits_s if wait_s < 1) <= 0.2 * 2 / 3  # a dial waits longer


def test_heartbeat_overtakes_bulk_and_slow_reader_does_not_block_the_sender():
    """The peer starts reading only after the kernel's buffers are full."""
    with Acceptor(secrets=(SECRET,)) as peer, dialing(peer.address, secrets=(SECRET,)) as (outbound, events):
        sock, established = peer.accept_peer()
        events.wait_kind(ConnectionUp)
        bulk = bytes(1 << 20)
        for _ in range(8):
            assert outbound.send(peer.address, RAFT, bulk)
        assert outbound.send(peer.address, RAFT, b"beat", urgent=True)
        incoming = Incoming(sock, established)
        sizes = [len(incoming.next(skip=(PING,)).body) for _ in range(9)]
        assert sizes.count(len(bulk)) == 8 and 4 in sizes
        assert sizes[-1] == len(bulk)
        assert outbound.send(peer.address, RAFT, b"next")
        assert incoming.next().body == b"next"
        sock.close()


def test_queue_overflow_drops_frames_without_breaking_the_tls_stream():
    with Acceptor(secrets=(SECRET,)) as peer, dialing(peer.address, secrets=(SECRET,)) as (outbound, events):
        sock, established = peer.accept_peer()
        events.wait_kind(ConnectionUp)
        for number in range(40):
            assert outbound.send(peer.address, RAFT, bytes([number]) * (1 << 20))
        assert outbound.send(peer.address, RAFT, b"last")
        incoming = Incoming(sock, established)
        seen = []
        while not seen or seen[-1] != b"last":
            seen.append(incoming.next(skip=(PING,)).body[:4])
        dropped = outbound.status()[peer.address].dropped
        assert dropped > 0 and len(seen) == 41 - dropped
        assert seen[:-1] == sorted(seen[:-1])
        sock.close()


@pytest.fixture
def stalled(monkeypatch):
    """A set of local socket addresses whose connections the kernel appears to report as stalled."""
    addresses = set()

    def read(sock):
        with contextlib.suppress(OSError):
            if sock and sock.getsockname() in addresses:
                return TcpInfo(retransmits=2)
        return TcpInfo()

    for module in connection, tcp:
        monkeypatch.setattr(module, "read_tcp_info", read)
    return addresses


@pytest.mark.parametrize("secrets", [(), (SECRET,)])
def test_stalled_connection_is_replaced_with_one_log_line(stalled, caplog, secrets):
    with Acceptor(secrets=secrets) as peer, dialing(peer.address, secrets=secrets) as (outbound, events):
        old, _ = peer.accept_peer()
        first = events.wait_kind(ConnectionUp)
        caplog.set_level(logging.INFO)
        stalled.add(old.getpeername())
        outbound.send(peer.address, RAFT, b"lost")
        new, established = peer.accept_peer()
        second = events.wait_kind(ConnectionUp, 2)
        assert events.all == [first, ConnectionDown(peer.address, first.generation, "stalled"), second]
        assert established.theirs.generation == second.generation > first.generation
        outbound.send(peer.address, RAFT, b"next")
        assert Incoming(new, established).next() == Frame(RAFT, b"next")
        assert len([line for line in caplog.messages if not line.startswith("connected")]) == 1
        old.close()
        new.close()


def test_stalled_connection_that_recovers_during_the_new_handshake_is_kept(stalled):
    with Acceptor() as peer, dialing(peer.address) as (outbound, events):
        old, established = peer.accept_peer()
        up = events.wait_kind(ConnectionUp)
        stalled.add(old.getpeername())
        outbound.send(peer.address, RAFT, b"late")
        with peer.accept() as attempt, pytest.raises(ConnectionResetError):
            stalled.clear()
            while attempt.recv(4096):
                pass
        outbound.send(peer.address, RAFT, b"next")
        incoming = Incoming(old, established)
        assert [incoming.next().body, incoming.next().body] == [b"late", b"next"]
        assert events.all == [up]
        old.close()


def test_stalled_connection_is_closed_if_the_new_handshake_fails(stalled):
    with Acceptor() as peer, dialing(peer.address) as (outbound, events):
        old, _ = peer.accept_peer()
        up = events.wait_kind(ConnectionUp)
        stalled.add(old.getpeername())
        outbound.send(peer.address, RAFT, b"lost")
        with peer.accept() as attempt:
            attempt.recv(4096)  # otherwise, chance decides between a reset and end of stream
        assert events.wait_kind(ConnectionDown) == ConnectionDown(peer.address, up.generation, "timed out")
        old.close()


@pytest.mark.slow
def test_connection_to_a_peer_that_does_not_read_is_kept():
    with Acceptor() as peer, dialing(peer.address) as (outbound, events):
        sock, established = peer.accept_peer()
        up = events.wait_kind(ConnectionUp)
        for _ in range(8):
            outbound.send(peer.address, RAFT, bytes(1 << 20))
        sender = outbound._peers[peer.address].sock

        def has_backed_off():
            outbound.send(peer.address, PING, b"")
            assert not read_tcp_info(sender).is_stalled
            return sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[4] >= 3  # tcpi_backoff

        wait_until(has_backed_off)
        incoming = Incoming(sock, established)
        assert [len(incoming.next(skip=(PING,)).body) for _ in range(8)] == [1 << 20] * 8
        assert events.all == [up]
        sock.close()


@pytest.mark.parametrize(
    "info, expected",
    [
        (TcpInfo(), False),
        (TcpInfo(retransmits=1, send_window=1000), False),
        (TcpInfo(retransmits=2), True),
        (TcpInfo(probes=5), False),
        (TcpInfo(probes=2, send_window=1000), True),
    ],
)
def test_stall_takes_two_timeouts_that_a_closed_window_does_not_explain(info, expected):
    assert info.is_stalled is expected


def test_redial_skips_the_backoff():
    with Acceptor() as peer:
        address = peer.address
    with dialing(address, backoff_s=3600) as (outbound, events):
        # With exponential backoff, 11 attempts would exceed the deadline.
        for count in range(1, 12):
            events.wait_kind(ConnectionDown, count)
            outbound.redial(address)
        with Acceptor(port=address.port) as again:
            outbound.redial(address)
            again.accept_peer()[0].close()
            events.wait_kind(ConnectionUp)


def test_set_targets_closes_only_removed_peers():
    with Acceptor() as one, Acceptor() as two, dialing(one.address, two.address) as (outbound, events):
        sock_one = one.accept_peer()[0]
        sock_two = two.accept_peer()[0]
        events.wait_kind(ConnectionUp, 2)
        outbound.set_targets([two.address])
        assert read_all(sock_one) == b""
        assert list(outbound.status()) == [two.address]
        assert not outbound.send(one.address, RAFT, b"x")
        assert outbound.send(two.address, RAFT, b"x")
        assert [event for event in events.all if isinstance(event, ConnectionDown)] == []
        outbound.set_targets([one.address, two.address])
        one.accept_peer()[0].close()
        generations = [event.generation for event in events.all if isinstance(event, ConnectionUp)]
        assert len(set(generations)) == len(generations)
        sock_two.close()


def test_close_flushes_queued_frames():
    with Acceptor() as peer, dialing(peer.address) as (outbound, events):
        sock, established = peer.accept_peer()
        events.wait_kind(ConnectionUp)
        large = bytes(4 << 20)
        outbound.send(peer.address, RAFT, large)
        outbound.send(peer.address, RAFT, b"released", urgent=True)
        closer = threading.Thread(target=outbound.close, args=(DEADLINE_S,))
        closer.start()
        incoming = Incoming(sock, established)
        bodies = sorted((incoming.next() for _ in range(2)), key=lambda frame: len(frame.body))
        assert bodies == [Frame(RAFT, b"released"), Frame(RAFT, large)]
        assert sock.recv(1) == b""
        closer.join()
        sock.close()
        assert not outbound.send(peer.address, RAFT, b"late")


def test_close_does_not_wait_for_a_stalled_peer():
    with Acceptor() as peer, dialing(peer.address) as (outbound, events):
        sock = peer.accept_peer()[0]
        events.wait_kind(ConnectionUp)
        for _ in range(12):
            outbound.send(peer.address, RAFT, bytes(1 << 20))
        outbound.close(0.05)
        outbound.set_targets([peer.address])
        assert outbound.status() == {}
        sock.close()


def test_close_interrupts_a_hung_handshake():
    with Acceptor() as peer, dialing(peer.address) as (outbound, _):
        sock = peer.accept()
        assert sock.recv(1)  # the handshake has started
        assert_returns(outbound.close, LONG_S)
        read_all(sock)
        sock.close()


def test_socket_options_bound_timeouts_and_buffers(monkeypatch):
    seen = []
    configure = tcp._configure
    monkeypatch.setattr(tcp, "_configure", lambda sock, *more: (configure(sock, *more), seen.append(sock))[0])
    with Acceptor() as peer, dialing(peer.address, silence_ns=2_000_000_000) as (_, events):
        peer_sock = peer.accept_peer()[0]
        events.wait_kind(ConnectionUp)
        options = [
            seen[0].getsockopt(socket.IPPROTO_TCP, option)
            for option in (socket.TCP_NODELAY, socket.TCP_USER_TIMEOUT, linux.TCP_NOTSENT_LOWAT)
        ]
        assert options == [1, 2000, 16384]
        assert seen[0].getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert not seen[0].get_inheritable()
        peer_sock.close()


def test_self_connection_releases_the_port():
    """TCP can connect an ephemeral port to itself when there is no listener."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        sock.setblocking(False)
        sockaddr = sock.getsockname()
        waker = tcp.Waker()
        with pytest.raises(ConnectionRefusedError, match="itself"):
            tcp._connect_one(sock, sockaddr, waker)
        waker.close()
    with socket.socket() as peer:
        peer.bind(sockaddr)


@pytest.mark.parametrize(
    "error, text",
    [
        (ConnectionRefusedError(111, "Connection refused"), "connection refused"),
        (socket.timeout("timed out"), "timed out"),
        (TimeoutError(110, "Connection timed out"), "timed out"),
        (OSError(113, "No route to host"), "no route to host"),
        (OSError(101, "Network is unreachable"), "no route to host"),
        (socket.gaierror(socket.EAI_NONAME, "x"), "unknown name"),
        (socket.gaierror(socket.EAI_AGAIN, "x"), "name lookup failed"),
        (OSError(24, "Too many open files"), "too many open files"),
        (ProtocolError("bad frame"), "bad frame"),
    ],
)
def test_describe_summarizes_errors(error, text):
    assert describe(error) == text


@pytest.mark.slow
def test_wake_never_blocks_or_fails():
    waker = tcp.Waker()
    for _ in range(100_000):
        waker.wake()
    waker.close()
    waker.wake()
    wait_until(lambda: waker.fileno() == -1)
