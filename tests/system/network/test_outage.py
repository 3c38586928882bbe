"""A peer connection during a real network outage. Needs root."""

from __future__ import annotations

import socket

import pytest
from support.fakes.peer_sockets import DEADLINE_S, LONG_NS, EventLog, admit, hello, wait_until
from support.live import namespaces
from support.live.namespaces import Network

from raftctl.cluster.hello import RAFT
from raftctl.net.dialer import ConnectionUp, Dialer
from raftctl.net.listener import FrameIn, PeerServer
from raftctl.util.addresses import parse

# After the third timeout, TCP stays silent for at least 1.6 s.
TIMEOUTS = 3


@pytest.mark.parametrize(
    "cut, heal",
    [
        ("ip route add blackhole {}", "ip route del blackhole {}"),
        ("ip neighbor replace {} lladdr 02:00:00:00:00:99 dev switch", "ip neighbor del {} dev switch"),
    ],
    ids=["local error", "silent loss"],
)
def test_connection_is_replaced_when_the_outage_ends(cut, heal):
    if reason := namespaces.unavailable_reason():
        pytest.skip(reason)
    events = EventLog()
    frames = EventLog()
    with Network(1) as network:
        ip = network.ip(0)
        with network.on(0):
            server = PeerServer(
                ip, 0, lambda *_: hello("h2"), (), admit, frames, silence_ns=LONG_NS, insecure=True
            )
        address = parse(f"tcp://{ip}:{server.port}")
        dialer = Dialer(lambda _, number: hello(generation=number), (), admit, events, silence_ns=LONG_NS)
        try:
            server.start()
            dialer.set_targets([address])
            events.wait_kind(ConnectionUp)
            old = dialer._peers[address].sock

            def has_backed_off():
                dialer.send(address, RAFT, b"lost")
                return old.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[4] >= TIMEOUTS  # tcpi_backoff

            namespaces.run(cut.format(ip))
            wait_until(has_backed_off)
            assert len(events.all) == 1
            namespaces.run(heal.format(ip))
            second = events.wait_kind(ConnectionUp, 2)
            dialer.send(address, RAFT, b"next")
            frame = frames.wait_kind(FrameIn)
            assert (frame.body, frame.hello.generation) == (b"next", second.generation)
        finally:
            dialer.close(DEADLINE_S)
            server.close(0.0)
