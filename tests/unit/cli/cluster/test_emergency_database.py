"""The agent's verbs in `emergency start` and `emergency stop` (P10)."""

from __future__ import annotations

import pytest
from support.fakes.database_agent import FakeDatabase
from support.fakes.hook_processes import node

from raftctl.cli.cluster import emergency_database
from raftctl.config.schema import Replication
from raftctl.failover.database.following import LocalData
from raftctl.failover.model import Script
from raftctl.resources.database import local_data
from raftctl.resources.settings import configured_resources
from raftctl.util.errors import RaftctlError
from raftctl.util.quantities import HOUR

pytestmark = pytest.mark.slow


@pytest.fixture
def database(tmp_path):
    return FakeDatabase(tmp_path, "h1", ["old"])


@pytest.fixture
def target(tmp_path, database):
    """The node and its resource."""
    made = node([], 0, str(tmp_path))._replace(replication=Replication(Script(tuple(database.agent), HOUR)))
    return made, *configured_resources(made)


def test_p10_the_database_is_marked_before_it_is_promoted(tmp_path, database, target):
    local_data.write(str(tmp_path), LocalData("p1", saved_for="p1", copies=("/copy",)))
    database.set(fails=["promote"])
    with pytest.raises(RaftctlError):
        emergency_database.promote(*target)
    marked = LocalData("p1", is_diverged=True, was_emergency_primary=True, copies=("/copy",))
    assert local_data.read(str(tmp_path)) == marked
    assert emergency_database.unmark(target[0]) == ""
    assert local_data.read(str(tmp_path)) == marked._replace(was_emergency_primary=False)


def test_p10_without_the_mark_nothing_is_promoted(tmp_path, database, target):
    (tmp_path / local_data.FILE_NAME).mkdir()
    with pytest.raises(RaftctlError):
        emergency_database.promote(*target)
    assert database["verbs"] == []


@pytest.mark.parametrize("state", [{"history": "empty"}, {"is_down": True}])
def test_a_database_with_nothing_to_serve_is_refused(database, target, state):
    emergency_database.require_data(*target)
    database.set(**state)
    with pytest.raises(RaftctlError):
        emergency_database.require_data(*target)


def test_a_failed_demote_is_an_error(database, target):
    emergency_database.promote(*target)
    database.set(fails=["demote"])
    assert "cannot demote" in emergency_database.demote(*target)
    database.set(fails=[])
    assert emergency_database.demote(*target) == "" and not database.write("late")
