"""The kernel's view of a TCP connection (`struct tcp_info` in linux/tcp.h), and when it counts as stalled."""

from __future__ import annotations

import socket
import struct
from typing import NamedTuple

_LAYOUT = struct.Struct("2xBB64xI76xI76xI")
_NOT_MEASURED = 0xFFFFFFFF
# A single timeout is routine on a lossy link. On a LAN, the second comes after 0.6 to 0.8 s.
_STALL_TIMEOUTS = 2


class TcpInfo(NamedTuple):
    """Fields of `struct tcp_info`. Those that an old kernel or a sandbox does not report are 0."""

    retransmits: int = 0  # consecutive retransmission timeouts
    probes: int = 0  # consecutive unanswered probes, which TCP sends when it cannot send data
    rtt_us: int = 0  # smoothed, and inflated by delayed acknowledgments
    min_rtt_us: int = 0
    send_window: int = 0  # bytes; since Linux 5.4

    @property
    def is_stalled(self) -> bool:
        """Whether TCP is backing off because the network does not deliver.

        Probes with a closed window mean that the peer is busy. With an open window, they mean that this host
        drops its own packets, for example because the route is gone.
        """
        return self.retransmits >= _STALL_TIMEOUTS or (
            self.probes >= _STALL_TIMEOUTS and self.send_window > 0
        )

    @property
    def min_rtt_ms(self) -> float | None:
        """The recent minimum round-trip time, or None if it is unknown."""
        return None if self.min_rtt_us in (0, _NOT_MEASURED) else self.min_rtt_us / 1000


def read_tcp_info(sock: socket.socket | None) -> TcpInfo:
    """Return the state of `sock`, or all zeros if it is None or closed. Thread-safe."""
    if sock is None:
        return TcpInfo()
    try:
        data = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAYOUT.size)
    except OSError:
        return TcpInfo()  # another thread has just closed it
    return TcpInfo(*_LAYOUT.unpack(data.ljust(_LAYOUT.size, b"\0")))
