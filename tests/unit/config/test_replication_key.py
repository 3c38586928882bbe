"""The keys "replication" and "acceptLoss"."""

from __future__ import annotations

import pytest
from support.samples.config_files import write_config

from raftctl.config.loader import load
from raftctl.failover.database.findings import FindingKind
from raftctl.resources.database.builtin import describe_site
from raftctl.util.errors import UsageError

SETTINGS = {"cluster": "15/main", "network": "10.0.0.0/16"}


def load_node(directory, **keys):
    content = {"address": "tcp://localhost:8089", "dataDir": "data", **keys}
    return load(write_config(directory, content), environ={}).nodes[0]


@pytest.mark.parametrize("agents", [["postgres-agent", "redis-agent"], "redis-agent postgres-agent"])
def test_a_list_of_two_agents_is_refused(tmp_path, agents):
    for value in agents, {"run": agents}:
        with pytest.raises(UsageError, match="one database"):
            load_node(tmp_path, replication=value)


@pytest.mark.parametrize("agent", ["postgres-agent", "redis-agent"])
def test_each_name_means_its_own_agent(tmp_path, agent):
    assert agent == load_node(tmp_path, replication=agent).agent_layout.AGENT


def test_the_builtin_agent_needs_no_file_and_is_no_script(tmp_path):
    node = load_node(tmp_path, replication={"run": "postgres-agent", **SETTINGS})
    assert node.replication.is_builtin and node.scripts == ()
    assert (node.replication.cluster, node.replication.network) == tuple(SETTINGS.values())


def test_a_script_with_that_name_stays_the_agent(tmp_path):
    (tmp_path / "postgres-agent").write_text("#!/bin/sh\n")
    node = load_node(tmp_path, replication="postgres-agent")
    assert not node.replication.is_builtin
    assert node.scripts == (("replication", node.replication.agent),)


@pytest.mark.parametrize("key", SETTINGS)
@pytest.mark.parametrize("agent", ["redis-agent", "mysql-agent"])
def test_another_agent_has_no_cluster_or_network(tmp_path, agent, key):
    with pytest.raises(UsageError, match="only for the built-in"):
        load_node(tmp_path, replication={"run": agent, key: SETTINGS[key]})


@pytest.mark.parametrize("key", SETTINGS)
@pytest.mark.parametrize("value", [15, "", "15/a b", "15/../a", "a,b", "0.0.0.0/0 trust"])
def test_a_malformed_cluster_or_network_is_refused(tmp_path, key, value):
    with pytest.raises(UsageError, match=key):
        load_node(tmp_path, replication={"run": "postgres-agent", key: value})


@pytest.mark.parametrize(
    ("keys", "accepted"),
    [
        ({}, set()),
        ({"acceptLoss": "Unlogged Tables"}, {FindingKind.UNLOGGED}),
        (
            {"acceptLoss": ["logical slots", "unlogged tables"]},
            {FindingKind.UNLOGGED, FindingKind.LOGICAL_SLOTS},
        ),
    ],
)
def test_the_agent_is_told_the_accepted_losses(tmp_path, keys, accepted):
    assert set(describe_site(load_node(tmp_path, replication="postgres-agent", **keys)).accepted) == accepted


@pytest.mark.parametrize("value", [True, "", "all", "tablespaces", ["unlogged tables", 1]])
def test_only_a_loss_that_is_named_can_be_accepted(tmp_path, value):
    with pytest.raises(UsageError, match="acceptLoss"):
        load_node(tmp_path, replication="postgres-agent", acceptLoss=value)


@pytest.mark.parametrize(("keys", "limit"), [({}, 2), ({"synchronous": 0}, 0), ({"synchronous": 6}, 6)])
def test_commits_wait_for_two_replicas_unless_the_file_says_otherwise(tmp_path, keys, limit):
    assert load_node(tmp_path, replication={"run": "postgres-agent", **keys}).replication.sync_limit == limit


@pytest.mark.parametrize("value", [-1, 7, 1.5, True, "on", []])
def test_synchronous_must_be_a_number_of_replicas(tmp_path, value):
    with pytest.raises(UsageError, match="synchronous"):
        load_node(tmp_path, replication={"run": "postgres-agent", "synchronous": value})
