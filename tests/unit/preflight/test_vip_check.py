"""Warnings about VIPs: other programs that configure them, and clouds that ignore them."""

from __future__ import annotations

import errno
import json
import socket
import threading

import pytest
from support.preflight import run_rules

from raftctl.config.loader import load
from raftctl.config.vips import VirtualAddress
from raftctl.preflight import vip_check
from raftctl.resources.vip.interfaces import find_interface
from raftctl.resources.vip.netlink import Route, RouteSocket
from raftctl.util.addresses import Address
from raftctl.util.errors import UsageError


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Empty firmware and network configuration files in a temporary directory."""
    monkeypatch.setattr(vip_check, "FILES", (f"{tmp_path}/*.conf",))
    monkeypatch.setattr(vip_check, "CLOUDS", {f"{tmp_path}/vendor": {"Amazon EC2": "Amazon EC2"}})
    monkeypatch.setattr(vip_check, "find_interface", lambda kernel, wanted: 1)
    return tmp_path


def node(directory, vip, **more):
    path = directory / "config.json"
    path.write_text(json.dumps({"address": "tcp://10.0.0.11:1", "insecure": True, "vip": vip, **more}))
    return load(str(path), environ={"HOME": "/h"}).nodes[0]


@pytest.mark.parametrize(
    "text, is_named",
    [
        ("virtual_ipaddress {\n 10.0.0.5/24 dev eth0\n}", True),
        ("10.0.0.5.", True),
        ("fd00::5/64", True),
        ("10.0.0.50", False),
        ("110.0.0.5", False),
        ("10.0.0.5.1", False),
        ("fd00::51", False),
    ],
)
def test_file_that_also_configures_the_vip_is_reported(files, text, is_named):
    configured = node(files, ["10.0.0.5", "fd00::5"])
    assert run_rules({"vip"}, configured) == []
    (files / "keepalived.conf").write_text(text)
    warning = "".join(run_rules({"vip"}, configured))
    assert (f"is also configured in {files}/keepalived.conf" in warning) == is_named


def test_vip_added_by_another_program_is_reported(files):
    configured = node(files, "10.0.0.50")._replace(virtual_addresses=(VirtualAddress("127.0.0.1", 32),))
    (warning,) = run_rules({"vip", "foreign-vip"}, configured)
    assert warning.startswith('"vip": 127.0.0.1 was added to lo by another program, ')


def test_p9_vip_without_an_interface_is_reported(files, monkeypatch):
    """With a shared file, this would make every host ineligible."""
    monkeypatch.setattr(vip_check, "find_interface", find_interface)
    configured = node(files, {"address": "10.0.0.50", "dev": "nowhere9"})
    assert run_rules({"vip"}, configured) == [
        '"vip": this host would be unable to lead: 10.0.0.50: this host has no interface nowhere9'
    ]


def test_the_warning_about_a_vip_outside_the_local_subnets_does_not_advise_an_interface(files, monkeypatch):
    """Behind a router, "dev" would end the warning, but no client would reach the VIP."""
    monkeypatch.setattr(vip_check, "find_interface", find_interface)
    monkeypatch.setattr(RouteSocket, "route_to", lambda kernel, address: Route(1, has_gateway=True))
    (warning,) = run_rules({"vip"}, node(files, "10.0.0.50"))
    assert warning.endswith("raftctl help subnets") and '"dev"' not in warning


@pytest.mark.parametrize("label, count", [("lo:web", 0), ("ol:web", 1)])
def test_label_that_names_no_interface_is_reported(files, label, count):
    assert len(run_rules({"vip"}, node(files, {"address": "10.0.0.50", "label": label}))) == count


def test_cloud_hosts_get_a_warning(files):
    (files / "vendor").write_text("Amazon EC2\n")
    (warning,) = run_rules({"vip"}, node(files, "10.0.0.50"))
    assert warning.startswith('"vip": Amazon EC2 routes')
    assert run_rules({"vip"}, node(files, "10.0.0.50", events={"leader": "/cloud.sh"})) == []
    assert run_rules({"vip"}, node(files, "10.0.0.50", priority=0)) == [], "it never has the address"


def test_p9_node_address_is_rejected_as_a_vip(files):
    with pytest.raises(UsageError) as refused:
        node(files, "10.0.0.12", clusterNodes=["tcp://10.0.0.11:1", "tcp://10.0.0.12:1"])
    assert '"vip": 10.0.0.12 is the address of a node; choose an unused address' in str(refused.value)


def test_p9_resolved_node_address_is_not_reported_as_foreign(files, monkeypatch):
    """It is on that host's interface, as if another program had added it."""
    monkeypatch.setattr(vip_check, "_LOOKUP_S", 20.0)
    names = {"h1": "10.0.0.11", "h2": "10.0.0.50"}
    configured = node(files, "10.0.0.50")._replace(cluster_nodes=(Address("h1", 1), Address("h2", 1)))
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **__: [(2, 1, 6, "", (names[host], 0))])
    assert run_rules({"vip"}, configured) == [
        '"vip": 10.0.0.50 is the address of h2; choose an unused address'
    ]


def test_hung_resolver_does_not_delay_warnings(files, monkeypatch):
    configured = node(files, "10.0.0.50")
    expected = run_rules({"vip"}, configured)
    replies = threading.Event()
    answered = []
    monkeypatch.setattr(vip_check, "_LOOKUP_S", 0.01)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: answered.append(replies.wait(20)) or [])
    configured = configured._replace(cluster_nodes=(Address("h1", 1), Address("h2", 1)))
    found = run_rules({"vip"}, configured) + vip_check.gateway_check_advice(configured)
    assert (found, answered) == (expected, [])
    replies.set()


@pytest.mark.parametrize(
    "hosts, more, is_advised",
    [
        pytest.param(["10.1.0.12", "10.1.0.13"], {}, True, id="members on another interface"),
        pytest.param(["10.1.0.12", "10.0.0.13"], {}, False, id="one member on the same interface"),
        pytest.param(["10.1.0.12", "10.2.0.13"], {}, False, id="one member behind its router"),
        pytest.param(["10.1.0.12", "10.1.0.13"], {"check": "/bin/true"}, False, id="a check"),
        pytest.param(["10.1.0.12"], {"secondNetwork": "10.0.0.0/24"}, False, id="the second network"),
        pytest.param(["10.1.0.12", "unknown"], {}, False, id="a name that does not resolve"),
        pytest.param(["127.0.0.1"], {}, False, id="members on loopback"),
        pytest.param([], {}, False, id="no members"),
    ],
)
def test_gateway_check_is_advised_for_an_unwatched_interface(files, monkeypatch, hosts, more, is_advised):
    def resolve(host, *_, **__):
        if host == "unknown":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(2, 1, 6, "", (host, 0))]

    routes = {
        "10.0": Route(1, False),
        "10.1": Route(2, False),
        "10.2": Route(1, True),
        "127.": Route(3, False),
    }
    configured = node(files, ["10.0.0.50", "10.0.0.51"], **more)
    configured = configured._replace(cluster_nodes=tuple(Address(host, 1) for host in hosts))
    monkeypatch.setattr(vip_check, "_LOOKUP_S", 20.0)
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(RouteSocket, "route_to", lambda _, address: routes[address[:4]])
    assert len(vip_check.gateway_check_advice(configured)) == int(is_advised)


def test_netlink_failure_gets_a_warning(files, monkeypatch):
    """A sandbox may have no netlink."""

    def refuse():
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(vip_check, "RouteSocket", refuse)
    assert run_rules({"vip"}, node(files, "10.0.0.50")) == [
        '"vip": cannot list the addresses of this host: address family not supported by protocol'
    ]


def test_vanishing_interface_gets_a_warning(files, monkeypatch):
    def refuse(_):
        raise OSError(errno.ENODEV, "No such device")

    monkeypatch.setattr(vip_check.socket, "if_indextoname", refuse)
    configured = node(files, "10.0.0.50")._replace(virtual_addresses=(VirtualAddress("127.0.0.1", 32),))
    assert run_rules({"foreign-vip"}, configured) == [
        '"vip": cannot list the addresses of this host: no such device'
    ]
