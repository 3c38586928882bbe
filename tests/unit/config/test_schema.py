"""The table of keys, and what is derived from its columns."""

from __future__ import annotations

import json
import re

import pytest
from support.keys import write_secret

from raftctl.config import reloading, schema
from raftctl.config.loader import load
from raftctl.config.schema import FIELDS, KEYS, NodeConfig, OnWitness
from raftctl.config.spelling import fold

# A value for each key that has scripts, or that a witness does not keep.
SAMPLES = {
    "services": ["db"],
    "same": "!*.bak",
    "events": {"leader": "./leader.sh", "start": "./start.sh"},
    "check": "./check.sh",
    "monitor": "./monitor.sh",
    "fence": "./off.sh",
    "watchdog": True,
    "alert": "./alert.sh",
    "replication": "./agent.sh",
    "acceptLoss": "unlogged tables",
    "vip": "10.0.0.50",
}


@pytest.fixture
def node_with(tmp_path):
    write_secret(tmp_path / "secret")

    def node_with(**keys):
        path = tmp_path / "config.json"
        path.write_text(json.dumps({"address": "localhost:8089", **keys}))
        return load(str(path), environ={}, as_root=True).nodes[0]

    return node_with


def scripts_in(value):
    if isinstance(value, (schema.Script, schema.Check)):
        return [value]
    return [script for item in value for script in scripts_in(item)] if isinstance(value, tuple) else []


def test_key_names_are_distinct_and_their_fields_exist():
    assert len({fold(key.name) for key in KEYS}) == len(KEYS)
    for key in KEYS:
        assert key.field in ("", *(schema.Config if key.scope is schema.Scope.FILE else NodeConfig)._fields)


def test_samples_cover_the_keys_that_need_one():
    assert set(SAMPLES) == {k.name for k in KEYS if k.map_scripts or k.on_witness is not OnWitness.KEPT}


def test_every_field_of_a_script_type_belongs_to_a_key_that_lists_its_scripts():
    hints = NodeConfig.__annotations__
    holders = {field for field, hint in hints.items() if re.search(r"\b(Script|Check)\b", str(hint))}
    assert holders and holders <= {key.field for key in FIELDS if key.map_scripts}


def test_every_script_is_listed_and_has_an_absolute_path(node_with, tmp_path):
    node = node_with(**SAMPLES)
    assert sorted(map(repr, scripts_in(node))) == sorted(repr(script) for _, script in node.scripts)
    assert all(script.argv[0].startswith(f"{tmp_path}/") for _, script in node.scripts)


def test_scripts_keep_the_indexes_that_releases_exchange(node_with):
    names = [name for name, _ in node_with(**SAMPLES).scripts]
    assert names[:6] == ["leader", "start", "check", "monitor", "fence", "alert"]


def test_witness_keeps_only_the_scripts_that_do_not_concern_resources(node_with):
    witness = node_with(priority=0, **SAMPLES)
    assert witness == node_with(priority=0, events={"start": "./start.sh"}, alert="./alert.sh")
    assert [name for name, _ in witness.scripts] == ["start", "alert"]


def test_reload_leaves_the_resources_alone_until_the_role_has_changed(node_with):
    server, witness = node_with(**SAMPLES), node_with(priority=0, **SAMPLES)
    assert reloading.update(server, witness) == server
    assert reloading.update(witness, server) == witness
