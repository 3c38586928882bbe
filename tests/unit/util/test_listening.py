"""The listening ports, as the kernel reports them."""

import socket

from raftctl.util.listening import read_ports


def test_a_port_is_listed_while_it_listens_and_not_for_its_connections():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        port = server.getsockname()[1]
        with server.accept()[0]:
            assert port in read_ports()
            server.close()
            assert port not in read_ports()
