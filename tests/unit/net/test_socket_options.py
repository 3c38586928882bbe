"""Setting up connections on systems that differ from the one that runs the tests."""

import errno
import logging
import os
import socket
import sys
from unittest import mock

import pytest
from support.fakes.peer_sockets import connect, read_all, wait_until
from support.fakes.rpc_server import serving

from raftctl.net import acceptor, rpc
from raftctl.net.acceptor import set_kernel_timeout


@pytest.mark.parametrize("time_size", [4, 8])
def test_a_timeout_has_the_size_that_the_kernel_expects(time_size):
    sock = mock.Mock()
    sock.getsockopt = lambda level, option, limit: bytes(2 * time_size)[:limit]
    set_kernel_timeout(sock, socket.SO_RCVTIMEO, 2_500_000_000)
    timeval = b"".join(field.to_bytes(time_size, sys.byteorder) for field in (2, 500_000))
    sock.setsockopt.assert_called_once_with(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("code, count", [(errno.EINVAL, 1), (errno.ECONNRESET, 0), (errno.ENOTCONN, 0)])
def test_a_local_failure_warns_once_and_a_disconnect_never(code, count, monkeypatch, caplog):
    monkeypatch.setattr(rpc, "set_kernel_timeout", mock.Mock(side_effect=OSError(code, os.strerror(code))))
    with serving(has_secret=True) as listener:
        for _ in range(3):
            with connect(listener.port) as sock:
                assert read_all(sock) == b""
    assert [os.strerror(code) in line for line in warnings(caplog)] == [True] * count


def test_a_lack_of_descriptors_is_logged(monkeypatch, caplog):
    monkeypatch.setattr(acceptor, "_RESERVED_FDS", sys.maxsize)
    with serving(has_secret=True) as listener, connect(listener.port):
        wait_until(lambda: warnings(caplog))
    assert os.strerror(errno.EMFILE) in warnings(caplog)[0]
