"""A node's HTTP server: `/`, `/leader`, `/replica`, `/live`, `/ready`, `/status` and `/metrics`.

It serves one request per connection, and closes the oldest connection when there are more than
`MAX_CONNECTIONS`. Every page responds within `TIMEOUT_S` even if the event loop hangs, because load balancers
react faster to an error than to a timeout. The pages are read-only and contain no secrets, so clients are not
authenticated.
"""

from __future__ import annotations

import json
import logging
import re
import socket
import time
from http import HTTPStatus
from typing import Callable, NamedTuple, Optional

from raftctl.cluster.store.key_changes import KeyRange
from raftctl.config.schema import NodeConfig
from raftctl.kv.jobs import JOB_PREFIX
from raftctl.net import sockets as listening_sockets
from raftctl.net.acceptor import Servers, format_client, is_readable, lingering_close
from raftctl.net.log_limit import LogLimiter
from raftctl.observe import databases, metrics
from raftctl.observe import page as overview_page
from raftctl.observe.history import History
from raftctl.observe.page import STYLE_HASH
from raftctl.server.api import CommandHandlers
from raftctl.server.node_handle import NodeHandle
from raftctl.util import codec, node_states
from raftctl.util.addresses import packed
from raftctl.util.errors import ProtocolError, RaftctlError

HEAD_LIMIT = 8192
# The time limit for reading a request, and for sending its reply.
IO_TIMEOUT_S = 5.0
# The maximum number of open connections.
MAX_CONNECTIONS = 64
_HEAD_TERMINATORS = (b"\r\n\r\n", b"\n\n")
# Method, target and major version (RFC 9112, section 3). Hand-written health checks often omit the version.
_REQUEST_LINE = re.compile(r"(\S+)\s+(\S+)(?:\s+HTTP/([0-9])\.[0-9])?\s*")
# Only GET gets a body. HAProxy's `option httpchk` sends OPTIONS unless it names another method.
_METHODS = ("GET", "HEAD", "OPTIONS")

_log = logging.getLogger(__name__)


class Page(NamedTuple):
    """An HTTP response. `headers` are added to the standard ones."""

    status: int
    content_type: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()


def text_page(status: int, text: str) -> Page:
    """Return a page with a single line of plain text."""
    return Page(status, "text/plain; charset=utf-8", text.encode("utf-8") + b"\n")


Router = Callable[[str, str], Optional[Page]]


class HttpServer(Servers):
    """The constructor binds the port, and may raise `UsageError`. `start` begins accepting connections.

    `route(path, host)` returns the page, or None for 404. `path` excludes the query, and `host` is the result
    of `parse_host`. It is called from many threads at once and must enforce its own timeout.
    """

    def __init__(self, host: str, port: int, route: Router, *, cap: int = MAX_CONNECTIONS) -> None:
        self._route = route
        self._log_limiter = LogLimiter(_log)
        # The pages are read-only and contain no secrets, so remote access needs no shared secret (P8).
        sockets = listening_sockets.bind_tcp(host, port, key="http", allow_remote=True)
        self.port = listening_sockets.local_address(sockets[0])[1]
        super().__init__(sockets, self._handle_connection, lambda sock: None, cap)

    def _handle_connection(self, sock: socket.socket, address: tuple[str, int]) -> None:
        try:
            head = read_head(sock, time.monotonic() + IO_TIMEOUT_S)
            if head:
                sock.settimeout(IO_TIMEOUT_S)  # for the whole reply
                sock.sendall(reply_to(head, self._route))
                lingering_close(sock)
                if not _is_complete(head):
                    raise ProtocolError(f"request headers exceed {HEAD_LIMIT} bytes")
        except ProtocolError as error:
            self._log_limiter.problem(
                address[0], str(error), f"closed the HTTP connection from {format_client(address)}: {error}"
            )


def read_head(sock: socket.socket, deadline_s: float) -> bytes:
    """Return the request line and headers, including the blank line; b"" if the client closes first.

    They are cut off at `HEAD_LIMIT`. `deadline_s` is on the monotonic clock. Raises `ProtocolError` for a
    slow or non-HTTP request.
    """
    head = b""
    while not _is_complete(head) and len(head) < HEAD_LIMIT:
        if not is_readable(sock, deadline_s):
            raise ProtocolError(f"request timed out after {IO_TIMEOUT_S:g} s")
        data = sock.recv(HEAD_LIMIT - len(head))
        if not data:
            return b""
        head += data
        if not head[:1].isalpha():
            # Do not reply to TLS clients, raftctl peers or port scanners.
            raise ProtocolError("the request is not valid HTTP")
    return head


def _is_complete(head: bytes) -> bool:
    return any(terminator in head for terminator in _HEAD_TERMINATORS)


def parse_host(header: str) -> str:
    """Return the lowercase host from a `Host` header, without port or brackets."""
    if header.startswith("["):
        return header[1:].partition("]")[0].lower()
    return header.partition(":")[0].lower().removesuffix(".")


def reply_to(head: bytes, route: Router) -> bytes:
    """Return the whole reply to a request with this `head`.

    Only the request line and the `Host` header are parsed. http.server is avoided because it passes all
    headers to the MIME parser of `email`, which raises arbitrary exceptions on crafted input.
    """
    request_line, *lines = head.decode("latin-1").replace("\r\n", "\n").partition("\n\n")[0].split("\n")
    request = _REQUEST_LINE.fullmatch(request_line)
    if len(head) >= HEAD_LIMIT and not _is_complete(head):
        return _encode_reply(request[1] if request else "GET", _error_page(HTTPStatus(431)))
    if request is None:
        return _encode_reply("GET", _error_page(HTTPStatus.BAD_REQUEST))
    method, target, major_version = request.groups("1")
    if major_version not in ("0", "1"):
        page = _error_page(HTTPStatus.HTTP_VERSION_NOT_SUPPORTED)
    elif method not in _METHODS:
        page = _error_page(HTTPStatus.METHOD_NOT_ALLOWED)
    else:
        host = next((line[len("host:") :].strip() for line in lines if line.lower().startswith("host:")), "")
        page = route(target.partition("?")[0], parse_host(host)) or _error_page(HTTPStatus.NOT_FOUND)
    return _encode_reply(method, page)


def _error_page(status: HTTPStatus) -> Page:
    return text_page(status.value, f"{status.value} {status.phrase}")


def _encode_reply(method: str, page: Page) -> bytes:
    # HEAD reports the length that GET would send, OPTIONS that of its own, empty body.
    body = b"" if method == "OPTIONS" else page.body
    headers = (
        ("Server", "raftctl"),
        ("Date", time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime())),
        ("Content-Type", page.content_type),
        ("Content-Length", len(body)),
        ("Cache-Control", "no-store"),
        ("X-Content-Type-Options", "nosniff"),
        *page.headers,
        ("Connection", "close"),
    )
    lines = [
        f"HTTP/1.1 {page.status} {HTTPStatus(page.status).phrase}",
        *(f"{name}: {value}" for name, value in headers),
        "",
        "",
    ]
    return "\r\n".join(lines).encode("ascii") + (b"" if method == "HEAD" else body)


TIMEOUT_S = 2.0
OK = 200
MISDIRECTED = 421
UNAVAILABLE = 503
# Another web site can make its own name resolve to this host (DNS rebinding), and then read these pages
# through a visitor's browser. So they are served only under IP addresses and the names of this cluster.
_HOST_CHECKED_PATHS = ("/", "/status")
_UNKNOWN_HOST = 'unknown host name: use an IP address, or add the name to "httpHosts" and restart this node'
_HTML_HEADERS = (
    (
        "Content-Security-Policy",
        f"default-src 'none'; style-src '{STYLE_HASH}'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'",
    ),
    ("Referrer-Policy", "no-referrer"),
)


class Pages:
    """Renders the pages. The HTTP server calls `route` from many threads at once."""

    def __init__(
        self,
        node: NodeConfig,
        handle: NodeHandle,
        handlers: CommandHandlers,
        history: History,
        log_lines_dropped: Callable[[], int],
    ) -> None:
        self._node = node
        self._handle = handle
        self._handlers = handlers
        self._history = history
        self._log_lines_dropped = log_lines_dropped
        history.track_leaderships()

    def route(self, path: str, host: str) -> Page | None:
        """Return the page at `path`, or None if there is none. `host` comes from the `Host` header."""
        page = _PAGES.get(path)
        if page is None:
            return None
        if path in _HOST_CHECKED_PATHS and not self._is_known(host):
            return text_page(MISDIRECTED, _UNKNOWN_HOST)
        try:
            return page(self)
        except RaftctlError as error:
            return text_page(UNAVAILABLE, str(error))

    def _is_known(self, host: str) -> bool:
        """Return True for an IP address, a name of this cluster, or "", which no browser sends."""
        return (
            host in ("", "localhost", *self._node.http_hosts)
            or packed(host) is not None
            or host in self._handle.member_names()
        )

    def _overview(self) -> Page:
        """Return the overview page. It is HTML even if the node is hung, so the browser keeps refreshing."""
        now_s = time.time()
        try:
            status = self._handlers.cluster_status(TIMEOUT_S)
        except RaftctlError as error:
            body = overview_page.render_failure(self._node.name, str(error), now_s)
            return Page(UNAVAILABLE, "text/html; charset=utf-8", body, _HTML_HEADERS)
        overview = overview_page.Overview(status, self._history.leaderships, now_s)
        return Page(OK, "text/html; charset=utf-8", overview_page.render(overview), _HTML_HEADERS)

    def _leader(self) -> Page:
        """Return 200 if this node holds the lease right now (P2) and its resources have started."""
        state = self._handle.state()
        if state == node_states.LEADER and not self._handle.latest.has_started:
            return text_page(UNAVAILABLE, "LEADER, but its resources are still starting")
        return text_page(OK if state == node_states.LEADER else UNAVAILABLE, state)

    def _replica(self) -> Page:
        """Return 200 if this host's database is a fit replica of a primary that serves."""
        self._handle.ping_loop(TIMEOUT_S)
        latest = self._handle.latest
        status = latest.replication
        own = (each for each in (status.servers if status else ()) if each.instance == self._handle.instance)
        row = next((databases.to_row(each, 0.0, with_output=False) for each in own), None)
        why = databases.why_no_reads(row, is_serving=bool(status and status.is_serving))
        why = "STOPPING" if self._handlers.stopping or latest.stopping else why
        return text_page(UNAVAILABLE if why else OK, why or "REPLICA")

    def _live(self) -> Page:
        """Return 200 if the event loop responds in time."""
        self._handle.ping_loop(TIMEOUT_S)
        return text_page(OK, "LIVE")

    def _ready(self) -> Page:
        """Return 200 if this node would serve requests: it responds, is a member and knows of a leader."""
        self._handle.ping_loop(TIMEOUT_S)
        problem = self._why_not_ready()
        return text_page(UNAVAILABLE if problem else OK, problem or "READY")

    def _why_not_ready(self) -> str:
        latest = self._handle.latest
        if self._handlers.stopping or latest.stopping:
            return "STOPPING"
        if self._handlers.cannot_listen:
            return "WAITING"
        if self._handle.state() == node_states.UNINITIALIZED:
            return node_states.UNINITIALIZED
        if latest.conflict:
            return "CONFLICT"
        return "" if latest.leader_address is not None else "LEADERLESS"

    def _status_json(self) -> Page:
        text = json.dumps(codec.encode(self._handlers.cluster_status(TIMEOUT_S)), indent=2)
        return Page(OK, "application/json", text.encode("ascii") + b"\n")

    def _metrics(self) -> Page:
        jobs = self._handlers.watches.observe(KeyRange(JOB_PREFIX.encode(), is_prefix=True), TIMEOUT_S)
        sources = metrics.MetricSources(
            self._handlers.cluster_status(TIMEOUT_S),
            self._handle.counters,
            self._handle.supervisor.hooks.failures,
            self._handle.disk_watch.free_bytes,
            self._log_lines_dropped(),
            jobs.items,
        )
        return Page(OK, "text/plain; version=0.0.4; charset=utf-8", metrics.render(sources).encode("utf-8"))


_PAGES: dict[str, Callable[[Pages], Page]] = {
    "/": Pages._overview,
    "/leader": Pages._leader,
    "/replica": Pages._replica,
    "/live": Pages._live,
    "/ready": Pages._ready,
    "/status": Pages._status_json,
    "/metrics": Pages._metrics,
}
