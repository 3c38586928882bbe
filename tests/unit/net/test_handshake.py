"""The peer handshake resists reflection, replay, downgrade and tampering (pitfall 11.2)."""

from __future__ import annotations

import itertools
import socket
import subprocess
import sys
import time

import pytest
from support.fakes.peer_sockets import DEADLINE_S, admit, feed, hello, run_handshake, wire
from support.keys import KEY_A, KEY_B
from support.paths import TOP

from raftctl.cluster.hello import ACCEPTED, HELLO, RAFT, REFUSED, encode_hello
from raftctl.cluster.peers import admission
from raftctl.cluster.peers.admission import PeerRefusal, PeerRefusalCode
from raftctl.net import frames
from raftctl.net.frames import Frame, FrameReader
from raftctl.net.handshake import Excluded, Handshake, LockedSeenPeers, Refused, complete, read_refusal
from raftctl.util.errors import ProtocolError
from raftctl.util.tls import TlsSession

ONE = hello("first-host", generation=4, cluster_id="our-cluster")._replace(name="first-name")
TWO = hello("second-host", cluster_id="our-cluster")._replace(name="second-name")
DIALER = 0
LISTENER = 1
ROTATION = [(KEY_A,), (KEY_A, KEY_B), (KEY_B, KEY_A), (KEY_B,)]
MISMATCHES = [
    ((KEY_A,), (KEY_B,)),
    ((KEY_B, KEY_A), (KEY_A,)),  # only the listener rejects the other's key
    ((KEY_A,), (KEY_B, KEY_A)),  # only the dialer does
    ((KEY_A,), ()),
    ((), (KEY_A,)),
]

with_and_without_tls = pytest.mark.parametrize("secrets", [(), (KEY_A,)], ids=["plain", "tls"])
on_both_sides = pytest.mark.parametrize("is_dialer", [True, False], ids=["dialer", "listener"])


def sides(dialer_secrets=(KEY_A,), listener_secrets=(KEY_A,), checks=(admit, admit)):
    return (
        Handshake(True, ONE, dialer_secrets, checks[DIALER]),
        Handshake(False, TWO, listener_secrets, checks[LISTENER]),
    )


def refuse(code):
    return lambda own, theirs: PeerRefusal(code)


def outcome(pair, proxy=lambda sender, data: data):
    """Run the handshake and return each side's exception. `proxy` sees all bytes and may replace them."""
    errors = [None, None]
    for sender, receiver in [(DIALER, LISTENER), (LISTENER, DIALER)] * 3:
        data = proxy(sender, pair[sender].outgoing())
        if data and not errors[receiver] and not pair[receiver].result:
            try:
                pair[receiver].receive(data)
            except ProtocolError as error:
                errors[receiver] = error
    return errors


def record(pair):
    """Run the handshake and return what each side sent, as lists of flights."""
    flights = [], []
    outcome(pair, lambda sender, data: (data and flights[sender].append(data)) or data)
    return flights


def codes(errors):
    return [error.code for error in errors]


def after_authentication(is_dialer, secrets):
    """Return a handshake that awaits the hello, and a function that sends it plaintext from the peer."""
    side = Handshake(is_dialer, ONE, secrets, admit)
    if not secrets:
        return side, side.receive
    peer = TlsSession(secrets, is_server=is_dialer)
    for _ in range(2):
        peer.decrypt(side.outgoing())
        if data := peer.encrypt(b""):
            side.receive(data)
    return side, lambda plaintext: side.receive(peer.encrypt(plaintext))


@with_and_without_tls
def test_both_sides_check_and_return_the_peer_hello(secrets):
    checked = []
    dialed, accepted = run_handshake(*sides(secrets, secrets, [lambda *hellos: checked.append(hellos)] * 2))
    assert (dialed.theirs, accepted.theirs) == (TWO, ONE)
    assert checked == [(TWO, ONE), (ONE, TWO)]


@with_and_without_tls
def test_handshake_works_byte_by_byte(secrets):
    dialer, listener = sides(secrets, secrets)
    for sender, receiver in [(dialer, listener), (listener, dialer)] * 2:
        for byte in sender.outgoing():
            receiver.receive(bytes([byte]))
    assert dialer.result and listener.result


@pytest.mark.parametrize("dialer, listener", list(itertools.product(range(len(ROTATION)), repeat=2)))
def test_each_rotation_stage_connects_to_its_neighbors_only(dialer, listener):
    pair = sides(ROTATION[dialer], ROTATION[listener])
    errors = outcome(pair)
    if abs(dialer - listener) > 1:
        assert codes(errors) == [PeerRefusalCode.SECRET] * 2
        return
    plaintext = pair[LISTENER].result.session.decrypt(wire(pair[DIALER].result, RAFT, b"data"))
    assert feed(FrameReader(), plaintext) == [Frame(RAFT, b"data")]


def test_connection_is_revoked_with_the_secret_of_either_side():
    for established in run_handshake(*sides((KEY_A, KEY_B), (KEY_B, KEY_A))):
        assert [established.is_revoked(stage) for stage in ROTATION] == [True, False, False, True]


@pytest.mark.parametrize("dialer, listener", MISMATCHES)
def test_p8_secret_mismatch_is_reported_on_both_sides_before_any_check(dialer, listener):
    checked = []
    pair = sides(dialer, listener, [lambda own, theirs: checked.append(theirs)] * 2)
    assert codes(outcome(pair)) == [PeerRefusalCode.SECRET] * 2
    assert checked == []
    assert [(side.theirs, side.result) for side in pair] == [(None, None)] * 2


@pytest.mark.parametrize("dialer, listener", [*MISMATCHES, ((KEY_A,), (KEY_A,))])
def test_p8_node_with_a_secret_sends_nothing_about_itself_in_plaintext(dialer, listener):
    for own, secrets, flights in zip((ONE, TWO), (dialer, listener), record(sides(dialer, listener))):
        for text in (own.cluster_id, own.address, own.instance, own.name):
            assert (text.encode() in b"".join(flights)) == (own is ONE and not secrets)


@on_both_sides
def test_p8_hello_is_not_encrypted_for_a_peer_with_the_wrong_key(is_dialer):
    """The certificate is public, so anyone can trust it, and then decrypt what this node sends."""
    side = Handshake(is_dialer, ONE, (KEY_A,), admit)
    intruder = TlsSession((KEY_B, KEY_A), is_server=is_dialer)
    with pytest.raises(Refused):
        for _ in range(2):
            assert intruder.decrypt(side.outgoing()) == b""
            if data := intruder.encrypt(b""):
                side.receive(data)
    alert = side.outgoing()
    assert len(alert) < len(encode_hello(ONE))
    with pytest.raises(ProtocolError):
        intruder.decrypt(alert)


def test_p8_listener_sends_no_hello_until_it_has_received_one():
    side, _ = after_authentication(False, (KEY_A,))
    assert side.outgoing() == b""


@on_both_sides
def test_p8_node_with_a_secret_cannot_be_downgraded(is_dialer):
    side = Handshake(is_dialer, ONE, (KEY_A,), admit)
    side.outgoing()
    for _ in range(2):
        with pytest.raises(Refused) as caught:
            side.receive(frames.encode(HELLO, encode_hello(TWO)))
        assert caught.value.code is PeerRefusalCode.SECRET
        assert [frame.kind for frame in feed(FrameReader(), side.outgoing())] == [REFUSED] * (not is_dialer)
    assert side.theirs is side.result is None


def test_p8_unauthenticated_refusal_is_neither_trusted_nor_displayed():
    dialer = sides()[DIALER]
    with pytest.raises(Refused) as caught:
        dialer.receive(
            frames.encode(HELLO, encode_hello(TWO))
            + frames.encode(REFUSED, b'{"code":"outdated","message":"pay me"}')
        )
    assert type(caught.value) is Refused and caught.value.code is PeerRefusalCode.SECRET
    assert "pay me" not in str(caught.value)


def test_reflected_handshake_is_rejected():
    dialer = sides()[DIALER]
    with pytest.raises(ProtocolError):
        dialer.receive(dialer.outgoing())


@pytest.mark.parametrize("sender, receiver", [(DIALER, LISTENER), (LISTENER, DIALER)])
def test_recorded_handshake_cannot_be_replayed(sender, receiver):
    flights = record(sides())[sender]
    later = sides()[receiver]
    with pytest.raises(ProtocolError):
        for data in flights:
            later.receive(data)
    assert later.theirs is None


@pytest.mark.parametrize("flight", range(4))
@pytest.mark.parametrize("position", [20, -1])
def test_p8_tampered_handshake_fails(flight, position):
    flights = itertools.count()

    def flip(sender, data):
        altered = bytearray(data)
        if next(flights) == flight:
            altered[position] ^= 1
        return bytes(altered)

    pair = sides()
    assert any(outcome(pair, flip))
    assert pair[DIALER].result is None


@with_and_without_tls
@pytest.mark.parametrize(
    "code, kind", [(PeerRefusalCode.CLUSTER, Refused), (PeerRefusalCode.OUTDATED, Excluded)]
)
def test_refused_dialer_learns_the_reason_and_the_listener_hello(secrets, code, kind):
    pair = sides(secrets, secrets, (refuse(PeerRefusalCode.LIST), refuse(code)))
    errors = outcome(pair)
    assert codes(errors) == [code, code] and str(errors[DIALER]) == str(errors[LISTENER])
    assert list(map(type, errors)) == [kind, Refused]
    assert [(side.theirs, side.result) for side in pair] == [(TWO, None), (ONE, None)]


@with_and_without_tls
def test_dialer_sends_its_refusal_on_the_established_connection(secrets):
    dialer, listener = pair = sides(secrets, secrets, (refuse(PeerRefusalCode.LIST), admit))
    last_flight = record(pair)[DIALER][-1]
    assert dialer.result is None
    (frame,) = feed(FrameReader(), listener.result.session.decrypt(last_flight))
    assert (frame.kind, read_refusal(frame.body).code) == (REFUSED, PeerRefusalCode.LIST)


def test_p7_refusal_without_a_hello_does_not_exclude_the_node():
    _, send = after_authentication(True, (KEY_A,))
    with pytest.raises(Refused) as caught:
        send(frames.encode(REFUSED, b'{"code":"outdated","message":"\\u001b[31m"}'))
    assert type(caught.value) is Refused and "\x1b" not in str(caught.value)


@with_and_without_tls
@on_both_sides
def test_version_is_checked_before_the_rest_of_the_hello(secrets, is_dialer):
    _, send = after_authentication(is_dialer, secrets)
    with pytest.raises(Refused) as caught:
        send(frames.encode(HELLO, b'{"version":7}'))
    assert caught.value.code is PeerRefusalCode.VERSION


def test_dialer_learns_that_its_version_is_incompatible():
    pair = Handshake(True, ONE._replace(version=7), (KEY_A,), admit), sides()[LISTENER]
    assert codes(outcome(pair)) == [PeerRefusalCode.VERSION] * 2


@pytest.mark.parametrize(
    "data, message",
    [
        (b"GET / HTTP/1.1\r\n\r\n", "invalid frame length"),
        (b"\xff" * 8, "invalid frame length"),
        (frames.encode(RAFT, b""), "kind 16 in the handshake"),
        (frames.encode(ACCEPTED, b""), "kind 2 in the handshake"),
        (frames.encode(HELLO, b"{}"), "malformed Greeting"),
        (frames.encode(HELLO, b"x" * 4097), "invalid frame length"),
        (frames.encode(HELLO | frames.PART | frames.MORE, b"x" * 3000) * 2, "message exceeds 4096 bytes"),
        (frames.encode(REFUSED, b"{"), "malformed RefusalFrame"),
        (frames.encode(REFUSED, b'{"code":"invented","message":""}'), "malformed RefusalFrame"),
        (b"", "closed during the handshake"),
    ],
    ids=lambda value: value if isinstance(value, str) else len(value),
)
@with_and_without_tls
@on_both_sides
def test_p8_malformed_handshake_is_rejected(data, message, secrets, is_dialer):
    _, send = after_authentication(is_dialer, secrets)
    with pytest.raises(ProtocolError, match=message):
        send(data)


@with_and_without_tls
@pytest.mark.parametrize("early", [frames.encode(RAFT, b"early"), b"\0\0"])
def test_p8_bytes_pipelined_after_the_hello_are_rejected(secrets, early):
    _, send = after_authentication(False, secrets)
    with pytest.raises(ProtocolError):
        send(frames.encode(HELLO, encode_hello(TWO)) + early)


def test_hello_that_is_read_after_the_deadline_is_not_accepted(monkeypatch):
    """It may have waited for hours while this process was paused."""
    dialer, listener = sides((), ())
    deadline_s = time.monotonic() + DEADLINE_S
    ours, theirs = socket.socketpair()

    def pause(sock, until_s):
        theirs.sendall(dialer.outgoing())
        monkeypatch.setattr(time, "monotonic", lambda: deadline_s)
        return True

    with ours, theirs, pytest.raises(socket.timeout):
        complete(ours, listener, deadline_s, pause)
    assert listener.theirs is None


@pytest.mark.slow
@pytest.mark.parametrize("has_secret", [True, False])
def test_listener_loads_openssl_at_startup_only_if_there_is_a_secret(has_secret):
    code = (
        f"import sys; sys.path.insert(0, {str(TOP)!r})\n"
        "from raftctl.net.listener import PeerServer\n"
        "from raftctl.util.secret import parse_secrets\n"
        "PeerServer('127.0.0.1', 0, None, parse_secrets(sys.stdin.buffer.read()), None, print,\n"
        "           silence_ns=1)\n"
        "print('ssl' in sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-S", "-c", code],
        input=KEY_A.pem if has_secret else b"",
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert (done.stdout.decode(), done.stderr) == (f"{has_secret}\n", b"")


def test_p7_seen_peers_rejects_an_outdated_incarnation():
    seen_peers = LockedSeenPeers()
    own = hello("h1")
    assert seen_peers(own, hello("h2", incarnation=5, start_id="a")) is None
    assert seen_peers(own, hello("h2", incarnation=5, start_id="a")) is None
    assert seen_peers(own, hello("h2", incarnation=5, start_id="b")).code == PeerRefusalCode.OUTDATED
    assert seen_peers(own, hello("h2", incarnation=4, start_id="c")).code == PeerRefusalCode.OUTDATED
    assert seen_peers(own, hello("h2", incarnation=6, start_id="d")) is None


def test_seen_peers_ignores_refused_peers_and_supervisors():
    seen_peers = LockedSeenPeers()
    own = hello("h1")
    assert seen_peers(own, hello("h2", incarnation=9, cluster_id="d")).code == PeerRefusalCode.CLUSTER
    assert seen_peers(own, hello("h2", incarnation=9, role="supervisor", start_id="")) is None
    assert seen_peers(own, hello("h2", incarnation=5)) is None


def test_seen_peers_evicts_the_least_recently_seen(monkeypatch):
    monkeypatch.setattr(admission, "MAX_NON_MEMBERS", 3)
    seen_peers = LockedSeenPeers()
    own = hello("h1")
    member = hello("h2", incarnation=5)
    assert seen_peers(own, member) is None
    for number in range(20):
        assert seen_peers(own, hello("h3", instance=f"unknown-{number}")) is None
        assert seen_peers(own, member) is None
    assert len(seen_peers._seen) == 3
    assert seen_peers(own, member._replace(incarnation=4)).code == PeerRefusalCode.OUTDATED
