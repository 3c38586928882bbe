"""Which addresses a node uses on the second network, and which subnets it accepts."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.preflight import run_rules
from support.samples.config_files import write_config

from raftctl.config.loader import load
from raftctl.net.endpoints import has_second_address, known_ips
from raftctl.resources.vip.netlink import AssignedAddress, InterfaceAddress, RouteSocket
from raftctl.server.second_network import SecondNetwork, find_second_address
from raftctl.storage.side_files import write_peers
from raftctl.util.errors import UsageError

H2 = "tcp://h2:8089"


@pytest.fixture
def configure(tmp_path):
    def configure(subnet, **keys):
        keys = {"address": "10.1.0.1", "dataDir": ".", "insecure": True, "secondNetwork": subnet, **keys}
        return load(write_config(tmp_path, keys), environ={}).nodes[0]

    return configure


@pytest.fixture
def assigned(monkeypatch):
    """Sets the host's addresses. Each is an IP address, or a tuple with `is_permanent` and `is_vip`."""

    def assign(*addresses):
        rows = [each if isinstance(each, tuple) else (each, True, False) for each in addresses]
        found = [AssignedAddress(InterfaceAddress(2, ip, 24), *flags) for ip, *flags in rows]
        monkeypatch.setattr(RouteSocket, "addresses", lambda self: found)

    return assign


@pytest.mark.parametrize("written, subnet", [("10.9.0.7/24", "10.9.0.0/24"), ("FD09:0::/64", "fd09::/64")])
def test_a_subnet_has_one_form_on_all_hosts(configure, written, subnet):
    assert configure(written).second_network == subnet


@pytest.mark.parametrize(
    "written",
    [
        "10.9.0.0",
        "eth1",
        "10.9.0.0/33",
        "10.9.0.1/32",
        "0.0.0.0/0",
        "fe80::/64",
        "fd09::%eth1/64",
        ["10.9.0.0/24"],
    ],
)
def test_other_values_are_refused(configure, written):
    with pytest.raises(UsageError, match=r"secondNetwork.*such as"):
        configure(written)


def test_a_vip_is_never_the_own_address(configure, assigned):
    node = configure("10.9.0.0/24", vip="10.9.0.50")
    vips = ("10.9.0.50", ("10.9.0.51", False, True))
    assigned("10.1.0.1", *vips)
    assert find_second_address(node) == ""
    assigned(*vips, "10.9.0.1")
    assert find_second_address(node, last="10.9.0.50") == "10.9.0.1"


def test_the_own_address_stays_the_same_and_is_not_a_temporary_one(configure, assigned):
    assigned(("fd09::abcd", False, False), "fd09::2", "fd09::1")
    assert find_second_address(configure("fd09::/64")) == "fd09::2"
    assert find_second_address(configure("fd09::/64"), last="fd09::1") == "fd09::1"


@pytest.mark.parametrize("ip", ["10.8.0.2", "10.9.0.50", "10.9.2", "::ffff:10.9.0.2", "h9", "\0", "", None])
def test_a_peer_cannot_have_a_vip_or_anything_outside_the_subnet_dialed(configure, ip):
    dialed = []
    saved = []
    resolver = SimpleNamespace(second={H2: ("10.9.0.1", "10.9.0.2")}, set_second=saved.append)
    node = configure("10.9.0.0/24", vip="10.9.0.50")
    second = SecondNetwork(node, SimpleNamespace(set_second=dialed.append), resolver)
    second.note(H2, ip)
    assert [routes.peers for routes in dialed] == [{H2: "10.9.0.2"}, {}]
    assert saved == [resolver.second, {}]


def test_an_address_that_both_hosts_have_gets_no_notices_and_identifies_neither(configure):
    """Docker gives its bridge the same address on every host."""
    dialed = []
    saved = []
    resolver = SimpleNamespace(second={H2: ("10.9.0.1", "10.9.0.2")}, set_second=saved.append)
    second = SecondNetwork(configure("10.9.0.0/24"), SimpleNamespace(set_second=dialed.append), resolver)
    second.note(H2, "10.9.0.1")
    assert saved[-1] == {}
    assert dialed[-1].peers == {H2: "10.9.0.1"}  # so that the network is reported as lost


def test_only_the_host_that_has_the_remembered_address_starts_without_its_first(configure, tmp_path):
    peer = {"address": H2, "ip": ["10.1.0.2"], "port": 8089, "second": ["127.0.9.1", "127.0.9.2"]}
    write_peers(str(tmp_path), [peer])
    assert known_ips(peer) == ("127.0.9.2", "10.1.0.2")
    assert has_second_address(configure("127.0.9.0/24"))
    assert not has_second_address(configure("10.9.0.0/24"))
    write_peers(str(tmp_path), [{**peer, "second": ["198.51.100.1", "198.51.100.2"]}])
    assert not has_second_address(configure("198.51.100.0/24"))


@pytest.mark.parametrize(
    "subnet, is_first", [("10.1.0.0/24", True), ("10.0.0.0/8", True), ("10.9.0.0/24", False)]
)
def test_the_first_network_is_named_wherever_the_witness_is(configure, subnet, is_first):
    node = configure(subnet, clusterNodes=["10.1.0.1", "10.1.0.2"], witness="10.9.0.3")
    assert ["is the first network" in text for text in run_rules({"second-network"}, node)] == [
        True
    ] * is_first


def test_only_a_server_is_expected_to_have_an_address(configure, assigned):
    assigned("10.1.0.1")
    (warning,) = run_rules({"second-address"}, configure("10.9.0.0/24"))
    assert "no address in 10.9.0.0/24" in warning
    members = ["10.1.0.2", "10.1.0.3"]
    assert not run_rules(
        {"second-address"}, configure("10.9.0.0/24", clusterNodes=members, witness="10.1.0.1")
    )
    assigned("10.9.0.1")
    assert not run_rules({"second-address"}, configure("10.9.0.0/24"))
