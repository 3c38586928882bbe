"""The HTTP server: parsing, limits and hostile clients."""

from __future__ import annotations

import contextlib
import http.client
import socket
import threading
import time
from types import SimpleNamespace

import pytest
from support.live.cluster import NEVER_S

from raftctl.server import http_server
from raftctl.server.http_server import HEAD_LIMIT, HttpServer, Page, read_head, reply_to, text_page
from raftctl.util.errors import ProtocolError, UsageError

TIMEOUT_S = 20
PAGES = {
    "/leader": text_page(503, "FOLLOWER"),
    "/status": Page(200, "application/json", b"{}\n", (("Referrer-Policy", "no-referrer"),)),
}


@pytest.fixture(autouse=True)
def no_idle_timeout(monkeypatch):
    """The timeout must not close a connection that a test expects to be evicted or dropped."""
    monkeypatch.setattr(http_server, "IO_TIMEOUT_S", NEVER_S)


def route_path(path, host):
    return PAGES.get(path)


@contextlib.contextmanager
def listening(route=route_path, host="127.0.0.1", **options):
    listener = HttpServer(host, 0, route, **options)
    listener.start()
    try:
        yield listener
    finally:
        listener.close(2.0)


def fetch(listener, method, path, body=None):
    connection = http.client.HTTPConnection("127.0.0.1", listener.port, timeout=TIMEOUT_S)
    with contextlib.closing(connection):
        connection.request(method, path, body)
        reply = connection.getresponse()
        return reply.status, reply.read(), reply


def dial(listener):
    return socket.create_connection(("127.0.0.1", listener.port), timeout=TIMEOUT_S)


def test_head_and_options_match_get_without_the_body():
    with listening() as listener:
        for method, body, size in (("GET", b"FOLLOWER\n", "9"), ("HEAD", b"", "9"), ("OPTIONS", b"", "0")):
            status, received, reply = fetch(listener, method, "/leader?x=1")
            assert (status, received) == (503, body)
            assert reply.getheader("Content-Length") == size
            assert reply.getheader("Cache-Control") == "no-store"
            assert reply.getheader("Connection") == "close"
        reply = fetch(listener, "GET", "/status")[2]
        assert reply.getheader("Content-Type") == "application/json"
        assert reply.getheader("Referrer-Policy") == "no-referrer"


@pytest.mark.parametrize(
    "header, host",
    [
        (b"Host: h1:9080", "h1"),
        (b"host: H1.Example.COM.", "h1.example.com"),
        (b"Host: [FE80::1]:9080", "fe80::1"),
        (b"Host: 10.0.0.1", "10.0.0.1"),
        (b"Host:", ""),
        (b"Accept: */*", ""),
        (b"Host: [", ""),
        (b"X-Host: a\r\nHost: b\r\nHost: c", "b"),
        (b"Accept: */*\r\n\r\nHost: in-the-body", ""),
    ],
)
def test_host_header_is_parsed(header, host):
    requests = []
    reply_to(b"GET / HTTP/1.1\r\n" + header + b"\r\n\r\n", lambda *request: requests.append(request))
    assert requests == [("/", host)]


def test_head_reply_has_no_body_on_the_wire():
    # http.client would ignore a body, so check the raw bytes.
    received = reply_to(b"HEAD /leader HTTP/1.1\r\n\r\n", lambda path, host: text_page(503, "FOLLOWER"))
    assert received.endswith(b"\r\n\r\n") and b"Content-Length: 9\r\n" in received


def test_reply_does_not_reveal_the_python_version():
    with listening() as listener:
        assert "Python" not in str(fetch(listener, "GET", "/leader")[2].headers)


@pytest.mark.parametrize("path", ["/", "/leader/", "/../etc/passwd", "/%6ceader"])
def test_any_other_path_is_not_found(path):
    with listening() as listener:
        assert fetch(listener, "GET", path)[:2] == (404, b"404 Not Found\n")


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "TRACE"])
def test_other_methods_are_not_allowed(method):
    with listening() as listener:
        assert fetch(listener, method, "/leader", b"x" * 20_000)[:2] == (405, b"405 Method Not Allowed\n")


@pytest.mark.parametrize(
    "head, status",
    [
        (b"GET /leader HTTP/1.0\n\n", b"503"),
        (b"GET /leader HTTP/9.9\r\n\r\n", b"505"),
        (b"GET\r\n\r\n", b"400"),
        (b"GET /leader HTTP/x\r\n\r\n", b"400"),
        (b"A B C D\r\n\r\n", b"400"),
        (b"GET /leader HTTP/1.1\r\n" + b"a: b\r\n" * 150 + b"\r\n", b"503"),
        (b"GET /leader\r\n\r\n", b"503"),
        (b"GET /leader HTTP/1.1\r\nContent-Type: multipart/a; boundary*=idna''x\r\n\r\n", b"503"),
        (b"GET /leader HTTP/1.1\r\nExpect: 100-continue\r\n\r\n", b"503"),
        (b"GET /leader HTTP/1.1\r\n\xff\x00: \xc3\r\n :\r\n\r\n", b"503"),
    ],
)
def test_every_request_gets_exactly_one_reply(head, status):
    reply = reply_to(head, route_path)
    assert reply.startswith(b"HTTP/1.1 " + status)
    assert reply.count(b"HTTP/1.1 ") == 1


def test_p8_malformed_requests_raise_no_exception():
    for length in range(40):
        whole = b"GET /leader HTTP/1.1\r\nHost: h\r\n\r\n"
        reply_to(whole[:length] + b"\r\n\r\n", route_path)
        reply_to(b"G" + bytes((length * 7 + i * 31) % 256 for i in range(200)) + b"\r\n\r\n", route_path)


def test_p8_an_exception_closes_only_its_connection_and_is_logged_once(monkeypatch, caplog):
    errors = []
    monkeypatch.setattr(threading, "excepthook", errors.append)
    with listening(lambda path, host: PAGES[path]) as listener:
        for number in range(5):
            with pytest.raises(ConnectionError):
                fetch(listener, "GET", f"/{number}")
        assert fetch(listener, "GET", "/status")[0] == 200
    assert errors == []
    assert [record.levelname for record in caplog.records if "KeyError" in record.getMessage()] == ["ERROR"]


def test_request_may_arrive_byte_by_byte():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        head = b"GET / HTTP/1.1\r\n\r\n"
        theirs.sendall(head)
        trickle = SimpleNamespace(fileno=ours.fileno, recv=lambda size: ours.recv(1))
        assert read_head(trickle, time.monotonic() + TIMEOUT_S) == head


def test_p8_slow_request_has_an_overall_deadline():
    """With only a per-read timeout, one byte per second could hold a thread for hours."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        done = threading.Event()

        def trickle():
            while not done.wait(0.01):
                theirs.send(b"G")

        writer = threading.Thread(target=trickle)
        writer.start()
        try:
            with pytest.raises(ProtocolError, match="timed out"):
                read_head(ours, time.monotonic() + 0.2)
        finally:
            done.set()
            writer.join()


@pytest.mark.parametrize(
    "data, error",
    [
        (b"\x16\x03\x01\x02\x00", "not valid HTTP"),
        (b'{"action": "state"}\n', "not valid HTTP"),
    ],
)
def test_p8_non_http_requests_are_rejected(data, error):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.send(data)
        with pytest.raises(ProtocolError, match=error):
            read_head(ours, time.monotonic() + TIMEOUT_S)


@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
@pytest.mark.parametrize(
    "size, status", [(HEAD_LIMIT, b"200"), (HEAD_LIMIT + 1, b"431"), (60 * HEAD_LIMIT, b"431")]
)
def test_p8_client_with_oversized_headers_can_send_them_all_and_read_a_431(method, size, status):
    head = (method + b" /status HTTP/1.1\r\nCookie: ").ljust(size - 4, b"c") + b"\r\n\r\n"
    with listening() as listener, dial(listener) as sock, sock.makefile("rb") as reader:
        sock.sendall(head)
        reply = reader.read()
    assert reply.split()[1] == status
    assert reply.endswith(b"\r\n\r\n") == (method == b"HEAD")


def test_client_that_disconnects_early_gets_no_reply():
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            theirs.send(b"GET / HT")
        assert read_head(ours, time.monotonic() + TIMEOUT_S) == b""


def test_p8_idle_connections_are_evicted_for_a_new_client():
    with listening(cap=4) as listener:
        silent = [dial(listener) for _ in range(20)]
        try:
            assert fetch(listener, "GET", "/status")[0] == 200
        finally:
            for sock in silent:
                sock.close()


def test_close_stops_listening_and_drops_idle_connections():
    with listening() as listener:
        with dial(listener) as silent:
            fetch(listener, "GET", "/leader")
            listener.close(0.5)
            assert silent.recv(1) == b""
        with pytest.raises(OSError):
            dial(listener)


def test_port_in_use_error_names_the_configuration_key():
    with listening() as listener, pytest.raises(UsageError, match=f'"http": .*{listener.port}'):
        HttpServer("127.0.0.1", listener.port, route_path)


def test_p8_public_address_needs_no_secret():
    with listening(host="0.0.0.0") as listener:
        assert fetch(listener, "GET", "/status")[:2] == (200, b"{}\n")
