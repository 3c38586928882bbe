"""The code that reads the configuration, and not the traits, knows every kind of resource.

A new `Kind` needs a row in `SAMPLES`. Each test that then fails names the place to extend.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest
from support.samples.config_files import write_config

from raftctl.cli.install import unit_file
from raftctl.config.loader import load
from raftctl.config.pending import AddedItems
from raftctl.config.reloading import find_changes
from raftctl.failover.model import Kind
from raftctl.preflight import reload_check
from raftctl.preflight.rules import DefectKind
from raftctl.resources.settings import configured_resources
from raftctl.util.errors import UsageError


class Sample(NamedTuple):
    keys: dict
    """The keys that configure one resource of the kind."""
    unusable: DefectKind
    """The preflight's finding if the resource cannot work on this host."""
    capabilities: set
    """Those that its driver needs."""
    is_per_host: bool
    """Two nodes on one host would stop each other's resource."""


SAMPLES = {
    Kind.REPLICATION: Sample({"replication": "/agent.sh"}, DefectKind.SCRIPT_UNUSABLE, set(), False),
    Kind.VIP: Sample({"vip": "10.0.0.50"}, DefectKind.VIP_UNUSABLE, {"CAP_NET_ADMIN", "CAP_NET_RAW"}, False),
    Kind.UNIT: Sample({"services": ["db"]}, DefectKind.UNIT_UNAVAILABLE, set(), True),
    Kind.SCRIPT: Sample({"events": {"leader": "/leader.sh"}}, DefectKind.SCRIPT_UNUSABLE, set(), False),
}
NOT_CONFIGURED = {Kind.COMMAND, Kind.ORPHANS, Kind.HOOK}

every_kind = pytest.mark.parametrize("kind", SAMPLES)


def read(directory, **keys):
    content = keys if "nodes" in keys else {"address": "localhost:8089", **keys}
    return load(write_config(directory, content), environ={}, as_root=True)


def test_every_kind_has_a_sample():
    assert set(SAMPLES) == set(Kind) - NOT_CONFIGURED


@every_kind
def test_server_has_the_resource_and_a_witness_does_not(tmp_path, kind):
    server, witness = (read(tmp_path, **SAMPLES[kind].keys, priority=each).nodes[0] for each in (100, 0))
    assert [each.kind for each in configured_resources(server)] == [kind], "see configured_resources"
    assert not configured_resources(witness), "set on_witness in the key's row"


# A change to "replication" needs a restart, before which `apply` checks everything.
@pytest.mark.parametrize("kind", [kind for kind in SAMPLES if kind is not Kind.REPLICATION])
def test_reload_checks_an_added_resource(tmp_path, kind):
    running, edited = read(tmp_path), read(tmp_path, **SAMPLES[kind].keys)
    changes = find_changes(running, edited, running.nodes[0], edited.nodes[0])
    assert changes.additions != AddedItems(), "see _find_additions in config/reloading.py"
    (resource,) = configured_resources(edited.nodes[0])
    watchdog = () if resource.traits.expires_with_lease else (DefectKind.WATCHDOG_UNUSABLE,)
    stopping = reload_check._stopping_kinds(reload_check.EditedNode(edited.nodes[0], changes, ()))
    assert {SAMPLES[kind].unusable, *watchdog} <= stopping, "see _stopping_kinds in preflight/reload_check.py"


@pytest.mark.parametrize("kind", [kind for kind, sample in SAMPLES.items() if sample.is_per_host])
def test_nodes_of_one_file_cannot_share_a_resource_of_the_host(tmp_path, kind):
    """See `reject_collisions` in config/loader.py."""
    nodes = [{"address": f"localhost:{port}", **SAMPLES[kind].keys} for port in (8089, 8090)]
    with pytest.raises(UsageError, match="|".join(SAMPLES[kind].keys)):
        read(tmp_path, nodes=nodes)


@every_kind
@pytest.mark.parametrize("hardened", [False, True])
def test_service_of_another_user_gets_the_capabilities_of_the_driver(tmp_path, kind, hardened):
    loaded = read(tmp_path, **SAMPLES[kind].keys, user="raftctl", hardened=hardened)
    lines = unit_file.render(loaded, None, ["/usr/bin/raftctl"]).text.splitlines()
    granted = " ".join(line.partition("=")[2] for line in lines if line.startswith("AmbientCapabilities="))
    assert set(granted.split()) == SAMPLES[kind].capabilities, "see cli/install/unit_file.py"
