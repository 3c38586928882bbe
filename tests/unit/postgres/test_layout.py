"""Which agent the name "postgres-agent" means, and which clusters reach root's shell."""

from __future__ import annotations

import hashlib

import pytest

from raftctl.config import builtin_agents
from raftctl.postgres import layout
from raftctl.util.errors import RaftctlError
from raftctl.util.installation import read_resource

AGENT = b"#!/bin/sh\n# the recipe's agent\n"
STEPS = b"#!/bin/sh\n# the recipe's steps\n"
OWN_START = read_resource("postgres/start.sh")


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "_AGENT_SHA256", hashlib.sha256(AGENT).hexdigest())
    monkeypatch.setattr(layout, "_STEPS_SHA256", hashlib.sha256(STEPS).hexdigest())
    monkeypatch.setattr(layout, "START_SCRIPT", str(tmp_path / "steps"))
    return tmp_path / layout.AGENT


@pytest.mark.parametrize(
    ("agent", "steps", "is_builtin"),
    [
        pytest.param(None, None, True, id="no script"),
        pytest.param(None, OWN_START, True, id="prepared"),
        pytest.param(AGENT, STEPS, True, id="the recipe"),
        pytest.param(AGENT, OWN_START, True, id="the recipe, upgraded"),
        pytest.param(AGENT, None, True, id="the recipe's agent on a new host"),
        pytest.param(AGENT + b"#", STEPS, False, id="edited agent"),
        pytest.param(AGENT + b"#", OWN_START, False, id="agent edited after the upgrade"),
        pytest.param(AGENT, STEPS + b"#", False, id="edited steps"),
    ],
)
def test_the_name_means_the_builtin_agent_unless_a_script_is_edited(path, agent, steps, is_builtin):
    for file, content in ((path, agent), (path.with_name("steps"), steps)):
        if content:
            file.write_bytes(content)
    assert builtin_agents.is_builtin((str(path),), str(path.parent)) == is_builtin


def test_another_name_another_directory_or_an_argument_means_a_script(path):
    for argv in ([path.with_name("mysql-agent")], [path.parent / "lib" / path.name], [path, "-v"]):
        assert not builtin_agents.is_builtin(tuple(map(str, argv)), str(path.parent))


def test_a_script_that_cannot_be_read_is_not_replaced(path):
    path.symlink_to("missing")
    assert not builtin_agents.is_builtin((str(path),), str(path.parent))
    path.unlink()
    path.mkdir()
    assert not builtin_agents.is_builtin((str(path),), str(path.parent))


@pytest.mark.parametrize("data", ["/a b", "/a;b", "/$(a)", "/a\nB=c", "/a%h", "relative", "/é"])
def test_a_cluster_that_a_shell_or_a_unit_would_interpret_is_refused(data):
    cluster = layout.PgCluster("15", "main", "5432", "/srv/pg")
    assert layout.parse_site(cluster.site_line) == cluster
    with pytest.raises(RaftctlError):
        layout.parse_site(cluster._replace(data=data).site_line)
