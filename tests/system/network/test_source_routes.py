"""The unit of `raftctl help outgoing` changes the source of traffic, and keeps the host's own routes."""

import re
import subprocess

import pytest
from support.live import namespaces
from support.live.namespaces import TIMEOUT_S, Network, run
from support.man_pages import example

VIP = "10.0.0.50"


@pytest.fixture(params=["", "metric 100"])
def own_routes(request):
    """The routes of a host before it gets the VIP."""
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with Network(0):
        for line in (
            "link add name eth0 type veth peer name far",
            "link set eth0 up",
            "link set far up",
            f"address add 10.0.0.11/24 dev eth0 {request.param}",
            f"route add default via 10.0.0.1 {request.param}",
        ):
            run(f"ip {line}")
        routes = read_routes()
        run(f"ip address add {VIP}/32 dev eth0")
        yield routes


def read_routes():
    # The kernel clears this flag some time after the link has come up.
    return run("ip route show dev eth0").replace(" linkdown", "")


def execute(setting):
    """Run the unit's commands for a setting. As in systemd, one that starts with a dash may fail."""
    unit = example("raftctl-migration.7", "ExecStart=ip route prepend default")
    for dash, command in re.findall(rf"^{setting}=(-?)(.*)", unit, re.MULTILINE):
        subprocess.run(command.split(), capture_output=True, timeout=TIMEOUT_S, check=not dash)


def test_the_vip_is_the_source_until_the_unit_stops_and_again_after_a_restart(own_routes):
    for _ in range(2):
        execute("ExecStart")
        assert f"src {VIP} " in run("ip route get 192.0.2.1")
        execute("ExecStopPost")
        assert read_routes() == own_routes


def test_the_host_keeps_its_routes_if_the_vip_is_removed_before_the_unit_stops(own_routes):
    execute("ExecStart")
    run(f"ip address del {VIP}/32 dev eth0")
    execute("ExecStopPost")
    assert read_routes() == own_routes


def test_cluster_traffic_does_not_come_from_the_vip(own_routes):
    """A switchover resets the VIP's connections, and fails if the one to the successor is among them."""
    run("ip route add 192.0.2.3 via 10.0.0.1")
    execute("ExecStart")
    for member in ("10.0.0.12", "192.0.2.3"):
        assert "src 10.0.0.11 " in run(f"ip route get {member}")
