"""`emergency start` and `emergency stop` in a network namespace, with a fake systemctl and a private /run."""

from __future__ import annotations

import os

import pytest
from support.fakes.systemctl import FakeSystemctl
from support.live import namespaces
from support.live.cluster import Cluster, require_wrapper, wait_for
from support.live.namespaces import Network, run
from support.live.vip_client import assigned, cache_stale_mac, wait_until_announced

from raftctl.failover.vip_timing import LIFETIME_S

ADDRESSES = ("10.99.0.50", "10.99.0.51")
VIPS = [ADDRESSES[0], {"address": ADDRESSES[1], "prefix": 24, "label": "eth0:db"}]
UNIT = "db.service"
YEAR_S = 365 * 24 * 3600


@pytest.fixture
def network():
    """Host 0 is for a cluster of one. Host 1 is a machine outside the cluster."""
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with Network(2) as made:
        yield made


@pytest.fixture
def systemd(tmp_path):
    return FakeSystemctl(tmp_path / "bin")


@pytest.fixture
def host(tmp_path, network, systemd):
    """A host whose daemon is not running."""
    runtime = tmp_path / "run"
    runtime.mkdir(0o755)
    private_run = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /run && exec "$@"', str(runtime)]
    require_wrapper(*private_run)
    with Cluster(tmp_path, 1, network, vip=VIPS, services=UNIT) as cluster:
        (made,) = cluster.hosts
        made._inside += [*private_run, "env", f"PATH={systemd.directory}:{os.environ['PATH']}"]
        yield made


def test_p6_an_emergency_runs_the_vips_and_units_unless_another_host_has_a_vip(host, network, systemd):
    other = " ".join(network.inside(1))
    run(f"{other} ip address add {ADDRESSES[1]} dev eth0")
    refused = host.raftctl("emergency", "start", "--yes")
    assert refused.returncode == 1 and ADDRESSES[1].encode() in refused.stderr
    assert (assigned(network, "label"), systemd.calls()) == ({}, [])
    run(f"{other} ip address flush to {ADDRESSES[1]}")

    cache_stale_mac(network, *ADDRESSES)
    started = host.raftctl("emergency", "start", "--yes")
    assert started.returncode == 0, started.stderr
    assert systemd.state(UNIT) == "active"
    assert assigned(network, "label") == dict(zip(ADDRESSES, ("eth0", "eth0:db")))
    assert assigned(network, "prefixlen") == dict(zip(ADDRESSES, (32, 24)))
    assert min(assigned(network, "valid_life_time").values()) > YEAR_S, "nothing renews them"
    wait_until_announced(network, *ADDRESSES)

    assert host.raftctl("emergency", "stop").returncode == 0
    assert (assigned(network, "label"), systemd.state(UNIT)) == ({}, "inactive")


def test_p6_a_leader_adopts_its_emergency_without_a_stop_and_ends_it(host, network, systemd):
    assert host.raftctl("emergency", "start", "--yes").returncode == 0
    host.start()
    wait_for(lambda: host.request("status").get("resources", {}).get("state") == "running", host.log_text)
    lifetimes = assigned(network, "valid_life_time")
    assert set(lifetimes) == set(ADDRESSES) and max(lifetimes.values()) <= LIFETIME_S

    assert host.raftctl("emergency", "stop").returncode == 0  # the resources are now the daemon's
    assert not [call for call in systemd.calls() if "stop" in call.split()]
    assert host.stop() == 0
    assert (assigned(network, "label"), systemd.state(UNIT)) == ({}, "inactive")
