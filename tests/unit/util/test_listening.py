"""The listening ports and the connections, as the kernel reports them."""

import socket

import pytest

from raftctl.util import listening
from raftctl.util.listening import may_have_connections, read_ports


def test_a_port_is_listed_while_it_listens_and_not_for_its_connections():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        port = server.getsockname()[1]
        with server.accept()[0]:
            assert port in read_ports()
            server.close()
            assert port not in read_ports()


@pytest.mark.parametrize("is_dual_stack", [False, True])
def test_a_connection_counts_for_its_local_address_until_it_is_closed(monkeypatch, is_dual_stack):
    if is_dual_stack and not socket.has_dualstack_ipv6():
        pytest.skip("this host has no IPv6")
    monkeypatch.setattr(listening, "_ROW_LIMIT", 1 << 30)
    own = "127.83.0.1" if is_dual_stack else "127.83.0.2"
    family, host = (socket.AF_INET6, f"::ffff:{own}") if is_dual_stack else (socket.AF_INET, own)
    with socket.create_server((host, 0), family=family, dualstack_ipv6=is_dual_stack) as server:
        assert not may_have_connections([own])
        with socket.create_connection((own, server.getsockname()[1])), server.accept()[0]:
            assert may_have_connections(["fd00::50", own]) and not may_have_connections(["127.83.0.3"])
        assert not may_have_connections([own])


@pytest.mark.parametrize("name, value", [("_ROW_LIMIT", -1), ("_TABLES", ("/nonexistent",))])
def test_a_table_that_is_too_long_or_unreadable_may_have_a_connection(monkeypatch, name, value):
    monkeypatch.setattr(listening, name, value)
    assert may_have_connections(["127.83.0.3"])
