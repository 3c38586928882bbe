"""Decides what a standby's database needs to follow the primary without losing its own writes (P10). Pure."""

from __future__ import annotations

import enum
from typing import Annotated, NamedTuple

from raftctl.failover.database import rules
from raftctl.failover.database.rules import DatabaseRole, DataPosition, PrimaryRecord

# The last line of a `save` that has found no write which the primary lacks.
NOTHING_SAVED = "none"


class LocalData(NamedTuple):
    """What a host knows about its database's data. It is a file, and the defaults make the host save."""

    follows: str = ""
    """The promotion that has all local writes, unless `is_diverged`."""
    is_diverged: bool = False
    """It must be saved wherever it stands: it was a primary outside a takeover record, or `save` was due."""
    was_emergency_primary: Annotated[bool, "isMarked"] = False
    """See `DatabaseReport`."""
    saved_for: str = ""
    """The promotion for which `follow` may discard the data, until it has succeeded."""
    saved_at: DataPosition = DataPosition()
    """The position of the latest copy. A database can stay there for a while after `follow`."""
    is_copying: bool = False
    """`save` or `follow` has begun and not succeeded, which can leave the database stopped."""
    copies: tuple[str, ...] = ()
    needless_for: str = ""
    """The promotion that has every write, so that `save` made no copy. Any other needs a new `save`."""
    is_only_ahead: bool = False
    """`is_diverged` only because `save` was due, so all its writes were made under `follows`."""
    is_rebuilding: bool = False
    """An operator has asked for a fresh copy, and that has neither succeeded nor failed yet."""

    def after_emergency(self) -> LocalData:
        return LocalData(self.follows, is_diverged=True, was_emergency_primary=True, copies=self.copies)


class FollowStep(enum.Enum):
    NOTHING = enum.auto()
    SAVE = enum.auto()  # the primary may lack some of the local writes
    FOLLOW = enum.auto()  # the primary has them all, and `follow` must not discard anything
    REPLACE = enum.auto()  # `follow` may discard the data, which is saved or empty
    REBUILD = enum.auto()  # `follow` may discard the data, but only for this promotion, which has it all


def choose_step(
    primary: PrimaryRecord, position: DataPosition, data: LocalData, *, is_attached: bool, may_repeat: bool
) -> FollowStep:
    """Return the next step for a database at `position` that is not a primary.

    `is_attached`: the last `follow` was for this promotion, source and database process. `may_repeat`: the
    database has had time to show the effect of that `follow`, or of a new history.
    """
    is_down = position.role is DatabaseRole.DOWN
    if is_down and not (data.is_copying or data.is_rebuilding):
        return FollowStep.NOTHING  # an operator may have stopped the database, and `follow` would start it
    if position.is_restored and not data.is_rebuilding:
        return FollowStep.NOTHING
    may_discard = (
        position.history == rules.EMPTY
        or primary.promotion in (data.saved_for, data.needless_for)
        or (is_down and bool(data.saved_for))
        or (position.is_known and position == data.saved_at)
    )
    must_save = not may_discard and (data.is_diverged or rules.must_save(primary, position, data.follows))
    if data.follows == primary.promotion and not (data.is_diverged or data.is_copying or data.is_rebuilding):
        if is_attached and rules.count_reached(primary, position):
            return FollowStep.NOTHING
        if (is_attached or must_save) and not may_repeat:
            return FollowStep.NOTHING
    if must_save:
        return FollowStep.SAVE
    if data.is_rebuilding and not may_discard:
        return FollowStep.REBUILD
    return FollowStep.REPLACE if may_discard else FollowStep.FOLLOW


def is_kept(primary: PrimaryRecord, position: DataPosition, data: LocalData) -> bool:
    """Return True if the primary has every confirmed commit of a database that is to be saved."""
    # A replica that is told to follow may first receive the rest of the former primary's log.
    is_late = data.follows == primary.promotion and position.history in (
        each.history for each in primary.forks[-1:]
    )
    return data.is_only_ahead and (data.follows in primary.kept or (is_late and bool(primary.kept)))


def finish_step(data: LocalData, promotion: str) -> LocalData:
    """Return the data after a successful `follow` for `promotion`."""
    return data._replace(
        follows=promotion,
        is_diverged=False,
        saved_for="",
        needless_for="",
        is_copying=False,
        is_only_ahead=False,
    )


def prepare_step(data: LocalData, step: FollowStep, promotion: str) -> LocalData:
    """Return what must be on disk before the verb of `step` runs for `promotion`."""
    if step is FollowStep.SAVE:
        is_only_ahead = data.is_only_ahead or not data.is_diverged
        return data._replace(is_diverged=True, is_copying=True, is_only_ahead=is_only_ahead)
    if step is FollowStep.REBUILD or (step is FollowStep.REPLACE and data.needless_for == promotion):
        # Data that has diverged counts as such until `follow` has succeeded.
        return data._replace(needless_for=promotion, is_copying=True)
    if step is FollowStep.REPLACE:
        return data._replace(follows="", is_diverged=False, saved_for=promotion, is_copying=True)
    return data._replace(follows=promotion, saved_for="", is_copying=True)
