"""One stream on two networks: a real dialer and listener, with a relay for each network between them."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading

import pytest
from support.fakes.peer_sockets import (
    DEADLINE_S,
    LONG_NS,
    SECRET,
    EventLog,
    admit,
    connect,
    dial,
    hello,
    read_all,
    wait_until,
    wire,
)
from support.live.cluster import free_ports

from raftctl.cluster.hello import RAFT
from raftctl.cluster.networks import Network
from raftctl.cluster.peers.admission import PeerRefusal, PeerRefusalCode
from raftctl.net import connection, dialing, send_queue, streams
from raftctl.net.dialer import ConnectionDown, ConnectionUp, Dialer, SecondRoutes
from raftctl.net.dialing import discard_on_close
from raftctl.net.frames import encode
from raftctl.net.listener import FrameIn, PeerServer
from raftctl.net.probe import probe
from raftctl.net.streams import encode_offset
from raftctl.net.tcp_info import TcpInfo
from raftctl.util.addresses import parse
from raftctl.util.errors import ProtocolError

FIRST, SECOND = Network
OWN_IP = "127.0.9.1"
PEER_IP = "127.0.9.2"


class Relay:
    """A network. While `is_open` is clear, the dialer's bytes stay in it; `cut` loses them."""

    def __init__(self, ip, port, target_port):
        self._listener = socket.create_server((ip, port))
        self._target_port = target_port
        self._sockets = []
        self.sources = []
        self.is_open = threading.Event()
        self.is_open.set()
        self.is_cut = False
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                near, source = self._listener.accept()
                if self.is_cut:
                    near.close()
                    continue
                far = connect(self._target_port)
                far.settimeout(None)
                self.sources.append(source)
                self._sockets += [near, far]
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source, target):
        with source, contextlib.suppress(OSError):
            while data := source.recv(65536):
                self.is_open.wait()
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def cut(self):
        self.is_cut = True
        for sock in self._sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        self.is_open.set()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()


class Pair:
    """h1 dials h2 on both networks."""

    def __init__(self):
        (port,) = free_ports(1)
        self.address = parse(f"tcp://127.0.0.1:{port}")
        self.events = EventLog()
        self.frames = EventLog()
        self.announced = EventLog()
        self.peer_hello = hello("h2", address=str(self.address), second_address=PEER_IP)
        self.refusal = None
        self.server = PeerServer(
            "127.0.0.1",
            0,
            lambda *_: self.peer_hello,
            (SECRET,),
            lambda *_: self.refusal,
            self.frames,
            silence_ns=LONG_NS,
            announced=lambda address, ip: self.announced(ip),
        )
        self.server.start()
        self.relays = {
            FIRST: Relay("127.0.0.1", port, self.server.port),
            SECOND: Relay(PEER_IP, port, self.server.port),
        }
        self.dialer = Dialer(
            lambda expected, number: hello(
                expected_address=expected, generation=number, second_address=self.dialer.second_address
            ),
            (SECRET,),
            lambda *_: self.refusal,
            self.events,
            silence_ns=LONG_NS,
            max_backoff_s=lambda: 0.02,
        )
        self.routes = SecondRoutes(OWN_IP, {str(self.address): PEER_IP}, 0.02)
        self.sent = []

    def start(self, *networks):
        for network in Network:
            self.relays[network].is_cut = network not in networks
        self.dialer.set_second(self.routes)
        self.dialer.set_targets([self.address])
        self.wait_for(*networks)
        return self.events.wait_kind(ConnectionUp)

    def wait_for(self, *networks):
        """Wait until the listener hears exactly `networks`."""
        connections = self.dialer._peers[self.address].connections
        wait_until(lambda: {one.network for one in connections if one.works} == {*networks})
        for network in networks:
            before = self.server.last_heard("i-h1", network)
            wait_until(lambda: self.server.last_heard("i-h1", network) != before)  # noqa: B023

    def send(self, count=20, size=10):
        for _ in range(count):
            self.sent.append(b"%d " % len(self.sent) + bytes(size))
            assert self.dialer.send(self.address, RAFT, self.sent[-1])

    def check(self):
        """Check that all frames have arrived once and in order, as if on one connection."""
        self.send(1)
        self.frames.wait(lambda frame: frame.body == self.sent[-1])
        assert [frame.body for frame in self.frames.all] == self.sent
        (up,) = (event for event in self.events.all if event.generation)
        assert {frame.hello.generation for frame in self.frames.all} == {up.generation}

    def lost(self):
        return [network for network, why in self.dialer.status()[self.address].networks if why]

    def close(self):
        self.dialer.close(0.0)
        for relay in self.relays.values():
            relay.close()
        self.server.close(DEADLINE_S)


@pytest.fixture
def pair():
    with contextlib.closing(Pair()) as made:
        yield made


def other(network):
    return FIRST if network is SECOND else SECOND


def test_frames_on_two_networks_arrive_once(pair):
    pair.start(FIRST, SECOND)
    pair.send(200)
    pair.send(3, 1 << 20)
    pair.check()
    assert {ip for ip, _ in pair.relays[SECOND].sources} == {OWN_IP}


@pytest.mark.slow
@pytest.mark.parametrize("network", Network)
def test_a_silent_network_delays_nothing_and_repeats_nothing_when_it_returns(pair, network):
    pair.start(FIRST, SECOND)
    pair.relays[network].is_open.clear()
    pair.send(4, 1 << 20)
    pair.check()
    pair.relays[network].is_open.set()
    pair.relays[other(network)].cut()
    pair.check()


@pytest.mark.slow
@pytest.mark.parametrize("network", Network)
def test_networks_that_fail_in_turn_lose_no_frame(pair, network):
    pair.start(network)
    for _ in range(6):
        pair.relays[other(network)].is_cut = False
        pair.send(5, 100_000)
        pair.wait_for(FIRST, SECOND)
        pair.check()
        pair.relays[network].is_open.clear()
        pair.send(5, 100_000)
        pair.relays[network].cut()
        network = other(network)
        pair.wait_for(network)
    pair.check()


@pytest.mark.slow
def test_a_network_that_falls_too_far_behind_is_dialed_again(pair, monkeypatch):
    monkeypatch.setattr(send_queue, "LAG_LIMIT", 1 << 20)
    pair.start(FIRST, SECOND)
    pair.relays[SECOND].is_open.clear()
    pair.send(12, 1 << 20)
    pair.check()
    wait_until(lambda: len(pair.relays[SECOND].sources) > 1)
    pair.relays[SECOND].is_open.set()
    pair.wait_for(FIRST, SECOND)
    pair.check()


def test_a_connection_that_joins_waits_for_the_frames_before_it(pair, monkeypatch):
    monkeypatch.setattr(streams, "GAP_S", DEADLINE_S)
    pair.start(FIRST)
    pair.relays[FIRST].is_open.clear()
    pair.send()
    pair.relays[SECOND].is_cut = False
    wait_until(lambda: pair.server.last_heard("i-h1", SECOND))
    pair.send()
    assert not pair.frames.all
    pair.relays[FIRST].is_open.set()
    pair.check()


def test_the_node_learns_of_frames_that_neither_network_has_carried(pair, monkeypatch):
    monkeypatch.setattr(streams, "GAP_S", 0.2)
    up = pair.start(FIRST)
    pair.relays[FIRST].is_open.clear()
    pair.send()
    pair.relays[SECOND].is_cut = False
    wait_until(lambda: pair.server.last_heard("i-h1", SECOND))
    pair.relays[FIRST].cut()
    pair.events.wait(lambda event: isinstance(event, ConnectionDown) and event.generation == up.generation)
    again = pair.events.wait_kind(ConnectionUp, 2)
    pair.send(1)
    frame = pair.frames.wait_kind(FrameIn)
    assert (frame.body, frame.hello.generation) == (pair.sent[-1], again.generation)


@pytest.mark.parametrize("network", Network)
def test_a_stalled_connection_is_replaced_within_the_stream(pair, monkeypatch, network):
    pair.start(FIRST, SECOND)
    stalled = pair.dialer._peers[pair.address].connections[network is SECOND].sock
    for module in connection, dialing:
        monkeypatch.setattr(module, "read_tcp_info", lambda sock: TcpInfo(retransmits=2 * (sock is stalled)))
    pair.send()
    wait_until(lambda: stalled.fileno() < 0)
    pair.relays[other(network)].cut()
    pair.check()


def test_a_new_stream_resets_the_stalled_connection_on_the_other_network(pair, monkeypatch):
    up = pair.start(SECOND)
    stalled = pair.dialer._peers[pair.address].sock
    is_replacing = threading.Event()
    monkeypatch.setattr(dialing, "_start_attempt", lambda *_: is_replacing.set())
    for module in dialing, connection:
        monkeypatch.setattr(module, "read_tcp_info", lambda sock: TcpInfo(retransmits=2 * (sock is stalled)))
    # Until then, the thread would notice the new stream by itself.
    assert is_replacing.wait(DEADLINE_S)
    pair.relays[FIRST].is_cut = False
    pair.events.wait_kind(ConnectionUp, 2)
    assert ConnectionDown(pair.address, up.generation, "stalled") in pair.events.all
    wait_until(lambda: stalled.fileno() < 0)


def test_the_stream_ends_with_its_last_connection(pair):
    up = pair.start(FIRST, SECOND)
    for relay in pair.relays.values():
        relay.cut()
    assert pair.events.wait_kind(ConnectionDown).generation == up.generation
    assert pair.events.wait_kind(ConnectionDown, 2).generation == 0
    assert not pair.dialer.send(pair.address, RAFT, b"")


def test_p7_a_hello_that_joins_is_not_taken_for_a_rollback(pair):
    """Under load, the frames on the stream acknowledge more than a hello that is a moment older."""
    pair.start(FIRST)
    pair.refusal = PeerRefusal(PeerRefusalCode.OUTDATED)
    pair.relays[SECOND].is_cut = False
    pair.wait_for(FIRST, SECOND)


@pytest.mark.parametrize("change", [{"start_id": "restarted"}, {"second_address": None}])
def test_only_the_same_process_with_the_key_is_sent_the_stream(pair, change):
    pair.start(FIRST)
    pair.peer_hello = pair.peer_hello._replace(**change)
    pair.relays[SECOND].is_cut = False
    wait_until(lambda: len(pair.relays[SECOND].sources) > 2)
    assert pair.server.last_heard("i-h1", SECOND) is None


def test_another_host_at_the_second_address_is_not_taken_for_the_peer(pair):
    pair.peer_hello = hello("stranger", cluster_id="other")
    pair.refusal = PeerRefusal(PeerRefusalCode.CLUSTER)
    pair.relays[FIRST].is_cut = True
    pair.dialer.set_second(pair.routes)
    pair.dialer.set_targets([pair.address])
    wait_until(lambda: len(pair.relays[SECOND].sources) > 1)
    assert {(type(event), event.is_up) for event in pair.events.all} == {(ConnectionDown, False)}


def test_the_second_network_is_added_and_removed_within_the_stream(pair):
    pair.dialer.set_targets([pair.address])
    pair.events.wait_kind(ConnectionUp)
    pair.check()
    assert pair.server.last_heard("i-h1", FIRST) is None
    pair.dialer.set_second(pair.routes)
    pair.wait_for(FIRST, SECOND)
    pair.check()
    pair.dialer.set_second(None)
    pair.announced.wait(lambda ip: ip is None, 2)
    pair.check()
    assert pair.announced.all == [None, OWN_IP, None]
    assert pair.server.last_heard("i-h1", FIRST) is None
    assert pair.dialer.status()[pair.address].networks == ()


@pytest.mark.parametrize("network", Network)
def test_a_lost_network_is_in_the_status_and_the_log(pair, monkeypatch, caplog, network):
    caplog.set_level(logging.INFO)
    pair.start(FIRST, SECOND)
    monkeypatch.setattr(connection, "LOST_S", 3600)
    pair.relays[network].cut()
    pair.wait_for(other(network))
    assert pair.lost() == []
    monkeypatch.setattr(connection, "LOST_S", 0)
    assert pair.lost() == [network]
    assert pair.dialer.status()[pair.address].problem is None
    wait_until(lambda: f"on the {network.value} network: connection" in caplog.text)
    pair.relays[network].is_cut = False
    wait_until(lambda: not pair.lost())


def test_a_name_with_both_addresses_is_dialed_at_the_other_one_first(pair):
    pair.dialer.cached_addresses = lambda address: [
        (socket.AF_INET, (ip, address.port)) for ip in (PEER_IP, "127.0.0.1")
    ]
    pair.start(FIRST, SECOND)
    assert {ip for ip, _ in pair.relays[SECOND].sources} == {OWN_IP}


@pytest.mark.parametrize("ips", [(PEER_IP, "127.0.0.1"), (PEER_IP,)])
def test_a_connection_that_was_on_the_second_network_before_the_key_leaves_it_if_it_can(pair, ips):
    pair.dialer.cached_addresses = lambda address: [(socket.AF_INET, (ip, address.port)) for ip in ips]
    pair.dialer.set_targets([pair.address])
    pair.events.wait_kind(ConnectionUp)
    pair.send()
    pair.start(FIRST, SECOND)
    pair.wait_for(FIRST, SECOND)
    wait_until(lambda: len(pair.relays[FIRST].sources) == len(ips) - 1)
    pair.check()
    assert len(pair.relays[SECOND].sources) == 2


def test_p8_an_invalid_frame_closes_both_connections(pair):
    up = pair.start(FIRST, SECOND)
    pair.send(1)
    pair.server.close_connection(pair.frames.wait_kind(FrameIn), ProtocolError("invalid"))
    assert pair.events.wait_kind(ConnectionDown).generation == up.generation


def test_a_probe_needs_only_one_network(pair):
    name = str(pair.address)
    pair.relays[FIRST].is_open.clear()
    results = probe([pair.address], parse("tcp://h1:1"), (SECRET,), 600, {name: (OWN_IP, PEER_IP)})
    assert results[name].hello == pair.peer_hello
    pair.relays[FIRST].cut()
    pair.peer_hello = hello("stranger")
    results = probe([pair.address], parse("tcp://h1:1"), (SECRET,), 600, {name: (OWN_IP, PEER_IP)})
    assert results[name].hello is None


# --- the listener against a scripted dialer

ONE = encode(RAFT, b"one")


def join(pair, data, **changes):
    """Join the stream of generation 7, send `data`, and wait until the listener closes the connection."""
    sock, established = dial(pair.server.port, hello(**{"generation": 8, "joins": 7, **changes}), (SECRET,))
    with sock, contextlib.suppress(ConnectionError):
        sock.sendall(established.session.encrypt(data))
        read_all(sock)


@pytest.fixture
def opened(pair):
    """The socket of a stream that has delivered `ONE`."""
    sock, established = dial(pair.server.port, hello(generation=7), (SECRET,), admit)
    with sock:
        sock.sendall(wire(established, RAFT, b"one"))
        pair.frames.wait_kind(FrameIn)
        yield sock


def test_a_stream_that_has_ended_cannot_be_joined(pair, opened):
    discard_on_close(opened)
    opened.close()
    wait_until(lambda: not pair.server._streams)
    join(pair, encode_offset(0) + ONE)
    assert len(pair.frames.all) == 1


@pytest.mark.parametrize("change", [{"joins": 6}, {"start_id": "copy"}, {"instance": "other"}])
def test_only_its_own_dialer_can_join_a_stream(pair, opened, change):
    join(pair, encode_offset(len(ONE)) + ONE, **change)
    assert len(pair.frames.all) == 1


@pytest.mark.parametrize("header", [encode_offset(0), encode(RAFT, (len(ONE)).to_bytes(8, "big"))])
def test_p7_a_connection_cannot_join_behind_the_stream_or_without_an_offset(pair, opened, header):
    join(pair, header + ONE + ONE)
    assert len(pair.frames.all) == 1


def test_the_listener_follows_its_second_address(pair):
    for ip in ("127.0.9.3", "127.0.9.3", "127.0.9.4"):
        pair.server.listen_on_second(ip)
        connect(pair.server.port, ip).close()
    pair.server.listen_on_second("127.0.0.1")
    for ip in ("127.0.9.3", "127.0.9.4"):
        with pytest.raises(ConnectionRefusedError):
            connect(pair.server.port, ip)
