"""Whether a standby saves its data before it follows the primary, and may then discard it (P10)."""

import pytest

from raftctl.failover.database.following import FollowStep, LocalData, choose_step, prepare_step
from raftctl.failover.database.rules import EMPTY, DatabaseRole, DataPosition, DataSample, PrimaryRecord

PRIMARY = PrimaryRecord("h1", "p2", samples=(DataSample("new", 20),), forks=(DataSample("old", 10),))
DOWN = DataPosition()


def replica(history, offset=0):
    return DataPosition(DatabaseRole.REPLICA, history, offset)


@pytest.mark.parametrize(
    ("position", "data", "step"),
    [
        (replica("old", 10), LocalData("p1"), FollowStep.FOLLOW),
        (replica("old", 11), LocalData("p1"), FollowStep.SAVE),
        (replica("old", 10), LocalData("p1", is_diverged=True), FollowStep.SAVE),
        (replica("old", 11), LocalData(saved_for="p2"), FollowStep.REPLACE),
        (replica("old", 11), LocalData(saved_for="p1"), FollowStep.SAVE),
        (replica("old", 11), LocalData(saved_at=replica("old", 11)), FollowStep.REPLACE),
        (replica(EMPTY), LocalData(), FollowStep.REPLACE),
        (DOWN, LocalData("p1"), FollowStep.NOTHING),
        (DOWN, LocalData(saved_for="p1", is_copying=True), FollowStep.REPLACE),
    ],
)
def test_p10_data_is_discarded_only_if_it_is_saved_or_empty(position, data, step):
    assert choose_step(PRIMARY, position, data, is_attached=False, may_repeat=True) is step


@pytest.mark.parametrize(
    ("offset", "may_repeat", "step"),
    [(20, True, FollowStep.NOTHING), (19, False, FollowStep.NOTHING), (19, True, FollowStep.FOLLOW)],
)
def test_an_attached_replica_follows_again_only_if_it_stays_behind(offset, may_repeat, step):
    position = replica("new", offset)
    assert choose_step(PRIMARY, position, LocalData("p2"), is_attached=True, may_repeat=may_repeat) is step


@pytest.mark.parametrize(
    ("position", "data", "step"),
    [
        (replica("new", 20), LocalData("p2"), FollowStep.REBUILD),
        (replica("new", 20), LocalData("p2", is_diverged=True), FollowStep.SAVE),
        (replica("old", 11), LocalData("p1"), FollowStep.SAVE),
        (replica("old", 11), LocalData(saved_for="p2"), FollowStep.REPLACE),
        (DOWN, LocalData("p2"), FollowStep.REBUILD),
        (DOWN, LocalData("p1"), FollowStep.SAVE),
        (DOWN, LocalData(), FollowStep.SAVE),
    ],
)
def test_p10_a_rebuild_first_saves_what_the_primary_may_lack(position, data, step):
    data = data._replace(is_rebuilding=True)
    assert choose_step(PRIMARY, position, data, is_attached=True, may_repeat=False) is step


@pytest.mark.parametrize("position", [DOWN, replica("new", 21)])
def test_p10_a_rebuild_may_discard_nothing_for_the_next_primary(position):
    data = prepare_step(LocalData("p2", is_rebuilding=True), FollowStep.REBUILD, "p2")
    successor = PrimaryRecord("h3", "p3", samples=(DataSample("newer", 30),), forks=PRIMARY.samples)
    assert choose_step(successor, position, data, is_attached=False, may_repeat=True) is FollowStep.SAVE


@pytest.mark.parametrize("data", [LocalData("p1"), LocalData(saved_for="p2", is_copying=True)])
def test_p10_only_a_rebuild_touches_a_restored_database(data):
    def choose(data):
        return choose_step(PRIMARY, replica("restored-1", 5), data, is_attached=False, may_repeat=True)

    assert choose(data) is FollowStep.NOTHING
    assert choose(data._replace(is_rebuilding=True)) is not FollowStep.NOTHING
