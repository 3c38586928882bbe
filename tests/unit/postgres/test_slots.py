"""What a replica does with its replication slots."""

import pytest

from raftctl.postgres.slots import PgSlot, SlotOwners, find_overtaken, plan_slots

HORIZON = 10
REDO = 50


def plan(local, theirs, *, is_own=False, **options):
    slots = ({"s": each} if each else {} for each in (local, theirs))
    steps = plan_slots(*slots, ["s"] * is_own, REDO, HORIZON, **options)
    return " ".join(action.name for action, _ in steps)


@pytest.mark.parametrize(
    ("local", "theirs", "steps"),
    [
        (None, PgSlot(offset=20), "CREATE"),
        (None, PgSlot(is_logical=True, offset=20), ""),
        (PgSlot(offset=20), PgSlot(offset=21), "ADVANCE"),
        (PgSlot(offset=20), PgSlot(offset=20), ""),
        (PgSlot(offset=20), PgSlot(offset=19), ""),
        (PgSlot(), PgSlot(), ""),
        (PgSlot(), PgSlot(offset=20), "DROP CREATE"),
        (PgSlot(offset=20), PgSlot(), "DROP CREATE"),
        (PgSlot(offset=20, keeps_rows=True), PgSlot(offset=REDO), "DROP CREATE"),
        (PgSlot(offset=20, keeps_rows=True), PgSlot(offset=REDO - 1), "ADVANCE"),
        (PgSlot(offset=20), None, "DROP"),
        (PgSlot(is_logical=True, offset=HORIZON), None, "REPORT"),
        (PgSlot(is_logical=True, offset=HORIZON - 1), None, "DROP"),
    ],
)
def test_a_replica_mirrors_the_physical_slots_of_its_primary(local, theirs, steps):
    assert plan(local, theirs) == steps


def test_a_logical_slot_is_dropped_at_once_if_its_loss_is_accepted():
    assert plan(PgSlot(is_logical=True, offset=20), None, keeps_logical=False) == "DROP"


@pytest.mark.parametrize("theirs", [None, PgSlot(), PgSlot(offset=60), PgSlot(is_logical=True, offset=60)])
def test_a_slot_that_is_in_use_or_the_replicas_own_is_never_dropped(theirs):
    assert plan(PgSlot(is_active=True, offset=1), theirs) == ""
    assert "DROP" not in plan(PgSlot(offset=1, keeps_rows=True), theirs, is_own=True)


def test_an_own_slot_is_reported_once_it_keeps_too_much_wal():
    assert plan(PgSlot(offset=HORIZON), None, is_own=True) == ""
    assert plan(PgSlot(offset=HORIZON - 1), None, is_own=True) == "REPORT"


def test_a_slot_is_a_replicas_own_if_it_has_appeared_there():
    owners = SlotOwners(known=None).update(["inherited"])
    assert owners.own == ()
    owners = owners.update(["inherited", "made"]).update(["inherited", "made"])
    assert owners.own == ("made",)
    assert owners._replace(known=None).update(["inherited", "made", "as_primary"]).own == ("made",)
    assert owners.update(["inherited"]).own == ()


@pytest.mark.parametrize(
    ("local", "theirs", "own", "found"),
    [
        (PgSlot(is_active=True, offset=30), PgSlot(offset=20), [], {"s": 30}),
        (PgSlot(offset=30), PgSlot(offset=20), ["s"], {"s": 30}),
        (PgSlot(offset=30), PgSlot(offset=20), [], {}),
        (PgSlot(is_active=True, offset=30), PgSlot(is_active=True, offset=20), [], {}),
        (PgSlot(is_active=True, offset=30), PgSlot(is_logical=True, offset=20), [], {}),
        (PgSlot(is_active=True, offset=30), PgSlot(offset=40), [], {}),
    ],
)
def test_the_primarys_slot_follows_only_a_consumer_that_reads_from_the_replica(local, theirs, own, found):
    assert find_overtaken({"s": local}, {"s": theirs}, own) == found
