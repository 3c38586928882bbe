"""Socket options on systems that differ from the one that runs the tests."""

import socket
import sys
from unittest import mock

import pytest

from raftctl.net.acceptor import set_kernel_timeout


@pytest.mark.parametrize("time_size", [4, 8])
def test_a_timeout_has_the_size_that_the_kernel_expects(time_size):
    sock = mock.Mock()
    sock.getsockopt = lambda level, option, limit: bytes(2 * time_size)[:limit]
    set_kernel_timeout(sock, socket.SO_RCVTIMEO, 2_500_000_000)
    timeval = b"".join(field.to_bytes(time_size, sys.byteorder) for field in (2, 500_000))
    sock.setsockopt.assert_called_once_with(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
