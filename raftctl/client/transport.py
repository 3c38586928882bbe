"""One connection to a daemon: connects, verifies the server, sends requests and reads their replies."""

from __future__ import annotations

import enum
import errno
import json
import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, cast

from raftctl.actions import ApiAction, PackedEntry, ReplyT, RequestT, Trait, has_trait
from raftctl.net import protocol, unix_socket
from raftctl.net.deadlines import resolve_host, time_left_s
from raftctl.net.protocol import LineReader, from_reply
from raftctl.util import codec
from raftctl.util.addresses import is_loopback
from raftctl.util.errors import (
    OutcomeUnknown,
    ProtocolError,
    RaftctlError,
    Unreachable,
    not_none,
)

if TYPE_CHECKING:
    from typing_extensions import Self

# Extra time for the daemon's own "timeout" reply to arrive.
GRACE_S = 1.0
# Values of SO_LINGER: whether closing a connection sends a reset or a FIN, see socket(7).
_RESET = struct.pack("ii", 1, 0)
_FIN = struct.pack("ii", 0, 0)


class ConnectFailure(enum.Enum):
    """Why no daemon was reached."""

    DENIED = enum.auto()  # this user may not connect
    WRONG_USER = enum.auto()  # another user's program listens on the port
    NOT_LOCAL = enum.auto()  # the configured command port is on another host
    ABSENT = enum.auto()
    REFUSED = enum.auto()
    TIMEOUT = enum.auto()
    BAD_REPLY = enum.auto()


class DaemonUnreachable(Unreachable):
    """No usable reply arrived, and nothing was changed."""

    def __init__(self, message: str, failure: ConnectFailure) -> None:
        super().__init__(message)
        self.failure = failure

    @property
    def is_access_problem(self) -> bool:
        """True if this user may not connect, so the daemon may well be running."""
        return self.failure is ConnectFailure.DENIED


# Errno of a failed connect → cause. If endpoints fail differently, the earlier entry wins.
_CAUSES = {errno.EACCES: ConnectFailure.DENIED, errno.ECONNREFUSED: ConnectFailure.REFUSED}
# ("tcp", host, port) or ("unix", path)
Endpoint = tuple[Any, ...]


class CommandClient:
    """A connection to the first reachable one of `endpoints`, opened by the first request. Not thread-safe.

    `timeout_s` applies to each request, including the connect. The request's "timeoutMs" should be slightly
    shorter, so that a definite reply arrives in time.

    Any local user can bind the port of a stopped node, so a TCP server on this host gets a request only if
    `is_trusted_uid` accepts its owner. With `must_be_local`, a server on another host gets none: if
    "command_host" were a virtual IP, a standby would otherwise report the leader's state as its own.
    """

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        *,
        timeout_s: float = 5.0,
        is_trusted_uid: Callable[[int], bool] | None = None,
        must_be_local: bool = False,
    ) -> None:
        self._is_trusted_uid = is_trusted_uid
        self._must_be_local = must_be_local
        self._endpoints = endpoints
        self.timeout_s = timeout_s
        self._sock: socket.socket | None = None
        self._pid = 0  # the process that opened `_sock`
        self.where = ""  # the connected endpoint, for messages
        self._lines = LineReader(protocol.REPLY_LIMIT)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._sock is not None:
            self._sock.close()
            self._sock = None

    def close_if_broken(self) -> None:
        """Drop an idle connection that must not carry another request.

        If the daemon has closed it, a write's outcome would be unknown. If it was inherited through `fork`,
        two processes would read each other's replies.
        """
        if self._sock is not None:
            poller = select.poll()
            poller.register(self._sock, select.POLLIN)
            if self._pid != os.getpid() or poller.poll(0):
                self.close()

    def call(
        self, action: ApiAction[RequestT, ReplyT], request: RequestT, *, daemon_timeout_s: float | None = None
    ) -> ReplyT:
        """Send a request and return its reply; raise `CommandError` for an error reply. See also `request`.

        The pages of a streamed list are joined into one reply; the timeout applies to each page. By default
        the daemon gets slightly less time than the client waits, so that a definite reply arrives.
        """
        timeout_ms = max(1, round((daemon_timeout_s or self.timeout_s - GRACE_S) * 1000))
        reply = self.request(action.message(request, timeout_ms))
        if not reply.get("ok"):
            raise from_reply(reply)
        packed = []
        if "stream" in reply:
            field = reply.pop("stream")
            reply.update({field: [], "more": True})
            while reply["more"]:
                page = self._read_reply(time.monotonic() + self.timeout_s, is_read_only=True)
                if "sizes" in page:
                    values = (b"".join(self.receive(size)) for size in page["sizes"])
                    packed += list(map(PackedEntry, page["keys"], page["revisions"], values))
                else:
                    reply[field] += page[field]
                reply["more"] = page["more"]
        del reply["ok"]
        try:
            record: Any = codec.decode(action.reply_type, reply, lenient=Trait.REPORT in action.traits)
        except codec.DecodeError as error:
            raise self._no_reply(
                f"invalid reply: {error}",
                ConnectFailure.BAD_REPLY,
                is_read_only=Trait.READ_ONLY in action.traits,
            ) from None
        return cast(ReplyT, record._replace(entries=tuple(packed)) if packed else record)

    def receive(self, size: int) -> Iterator[bytes]:
        """Yield the `size` bytes that follow the last reply, in chunks. The timeout applies to each chunk.

        Raises `Unreachable` if the stream ends early or stalls.
        """
        remaining = size
        chunk = self._lines.take(size)
        while True:
            yield chunk
            remaining -= len(chunk)
            if not remaining:
                return
            try:
                self._connected.settimeout(self.timeout_s)
                chunk = self._connected.recv(min(max(remaining, 1 << 16), 1 << 18))
                if not chunk:
                    raise ConnectionAbortedError(None, "connection closed")
            except OSError as error:
                self.close()
                raise DaemonUnreachable(
                    f"{self.where}: {_reason(error)} with {remaining} bytes remaining",
                    ConnectFailure.BAD_REPLY,
                ) from None
            if len(chunk) > remaining:
                self._lines.receive(chunk[remaining:])
                chunk = chunk[:remaining]

    def request(self, request: dict[str, Any]) -> dict[str, Any]:
        """Send one JSON object and return the reply object, whether its "ok" is true or false.

        Raises `Unreachable` if nothing was changed, or `OutcomeUnknown` if a write was sent but no reply
        arrived.
        """
        deadline_s = time.monotonic() + self.timeout_s
        if self._sock is None:
            self._connect(deadline_s)
            self._pid = os.getpid()
        is_read_only = has_trait(request.get("action", ""), Trait.READ_ONLY)
        return self._exchange(request, deadline_s, is_read_only=is_read_only)

    @property
    def _connected(self) -> socket.socket:
        return not_none(self._sock)

    def _connect(self, deadline_s: float) -> None:
        problems = []
        errnos = set()
        for endpoint in self._endpoints:
            where = endpoint[1] if endpoint[0] == "unix" else f"{endpoint[1]}:{endpoint[2]}"
            try:
                self._sock = _connect(endpoint, deadline_s)
                self.where = where
                self._lines = LineReader(protocol.REPLY_LIMIT)
                if endpoint[0] == "tcp":
                    self._verify_server()
                return
            except (OSError, UnicodeError) as error:
                self.close()
                problems.append(f"{where} ({_reason(error)})")
                errnos.add(getattr(error, "errno", None))
        cause = next((cause for number, cause in _CAUSES.items() if number in errnos), ConnectFailure.ABSENT)
        raise DaemonUnreachable(f"no daemon at {' or '.join(problems)}", cause)

    def _verify_server(self) -> None:
        """Raise `Unreachable` or `OSError` unless the TCP server may be the node."""
        ours = self._connected.getsockname()[0]
        theirs = self._connected.getpeername()[0]
        if ours == theirs or is_loopback(theirs):
            if self._is_trusted_uid:
                self._verify_owner(self._is_trusted_uid)
        elif self._must_be_local:
            self.close()
            raise DaemonUnreachable(
                f"the port {self.where} is on another host, so no request was sent", ConnectFailure.NOT_LOCAL
            )

    def _verify_owner(self, is_trusted_uid: Callable[[int], bool]) -> None:
        """Raise `Unreachable` unless the listening socket belongs to a user who can run the node."""
        from raftctl.net.sockets import listeners

        uids = listeners(*self._connected.getpeername()[:2])
        untrusted = [uid for uid in uids if not is_trusted_uid(uid)]
        if untrusted or not uids:
            self.close()
            owner = f"untrusted uid {untrusted[0]}" if untrusted else "an unknown process"
            raise DaemonUnreachable(
                f"the port {self.where} is held by {owner}, so no request was sent", ConnectFailure.WRONG_USER
            )

    def _exchange(self, request: dict[str, Any], deadline_s: float, *, is_read_only: bool) -> dict[str, Any]:
        data = json.dumps(request).encode("ascii") + b"\n"
        # If the client exits before the reply, a reset tells the node to abandon the request. A FIN would
        # not, because a client that has sent one can still read.
        self._connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        send_error = None
        try:
            self._connected.settimeout(time_left_s(deadline_s))
            self._connected.sendall(data)
        except OSError as error:
            send_error = error
        # Read even if sending failed: the node may have sent the reason before it closed.
        return self._read_reply(deadline_s, is_read_only=is_read_only, send_error=send_error)

    def _read_reply(
        self, deadline_s: float, *, is_read_only: bool, send_error: OSError | None = None
    ) -> dict[str, Any]:
        cause = ConnectFailure.BAD_REPLY
        try:
            line = self._read_line(deadline_s)
            reply = json.loads(line)
            if isinstance(reply, dict):
                self._connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _FIN)
                return reply
            reason = "not a JSON object"
        except (OSError, ProtocolError, ValueError, RecursionError) as error:
            failure = send_error or error
            reason = _reason(failure) if isinstance(failure, (OSError, ProtocolError)) else "invalid JSON"
            if isinstance(failure, socket.timeout):
                cause = ConnectFailure.TIMEOUT
        raise self._no_reply(reason, cause, is_read_only=is_read_only)

    def _no_reply(self, reason: str, cause: ConnectFailure, *, is_read_only: bool) -> RaftctlError:
        """Close the connection, and return the error for a request that got no usable reply."""
        self.close()
        if is_read_only:
            return DaemonUnreachable(f"no reply from {self.where} ({reason})", cause)
        return OutcomeUnknown(
            f"no reply from {self.where} ({reason}): the request may or may not have taken "
            "effect; check raftctl status before retrying"
        )

    def _read_line(self, deadline_s: float) -> bytes:
        while True:
            line = self._lines.next_line()
            if line is not None:
                return line
            self._connected.settimeout(time_left_s(deadline_s))
            data = self._connected.recv(65536)
            if not data:
                raise ConnectionAbortedError(None, "connection closed")
            self._lines.receive(data)


def _dial(host: str, port: int, deadline_s: float) -> socket.socket:
    """Connect to the first reachable address of `host`. All attempts share the deadline."""
    last_error = OSError(errno.EHOSTUNREACH, "no address")
    for *_, sockaddr in resolve_host(host, port, deadline_s):
        # A link-local address needs its interface.
        address = f"{sockaddr[0]}%{sockaddr[3]}" if len(sockaddr) == 4 and sockaddr[3] else sockaddr[0]
        try:
            return socket.create_connection((address, port), timeout=time_left_s(deadline_s))
        except OSError as error:
            last_error = error
    raise last_error


def _connect(endpoint: Endpoint, deadline_s: float) -> socket.socket:
    if endpoint[0] == "tcp":
        sock = _dial(endpoint[1], endpoint[2], deadline_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.settimeout(time_left_s(deadline_s))
        unix_socket.connect_command(sock, endpoint[1])
    except OSError:
        sock.close()
        raise
    return sock


def _reason(error: Exception) -> str:
    if isinstance(error, socket.timeout):
        return "timed out"
    if isinstance(error, (socket.gaierror, UnicodeError)):
        return "unknown name"
    return str(getattr(error, "strerror", None) or error).lower()
