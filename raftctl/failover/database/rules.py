"""The rules for a replicated database: who may be promoted, and whose data must be saved first (P10). Pure.

A database's position is an offset in a *history*. Promoting a replica begins a new history, so two
databases with the same history hold the same writes up to the lower of their offsets.

One `PrimaryRecord` in the store names the last primary, and lists its positions of the last `maxLag` as
*samples*. A replica is compared with those, so no rule depends on a wall clock, or on the replica's opinion
of its link. Three things stay true:

- The first sample covers every write that was `maxLag` old when the record was stored. A replica that lacks
  it is unfit. If the samples may have gaps, the record `may_have_gaps`, and every replica is unfit.
- After an orderly stop, the last sample covers all writes, and the record `is_final`. A successor needs it.
- The primary has whatever `contains` says it has. Any other data is saved before its host follows.

The order of the steps keeps them true. A leader first stores its nomination, and only then opens the takeover
record under which it is promoted. It publishes the new history before any replica follows it. It stores the
final position before it closes the takeover record. `cluster/database/promotion.py` takes these steps.
"""

from __future__ import annotations

import enum
import re
from typing import Annotated, NamedTuple

from raftctl.failover.database.findings import DatabaseFinding
from raftctl.failover.database.sync_state import SyncMode, SyncState

# In place of a history: the database has data but has forgotten its position, or it has no data.
UNKNOWN = "unknown"
EMPTY = "empty"
# A history that begins with this is of a restored database. Only an operator has it promoted or replaced.
RESTORED = "restored-"

_LINE = re.compile(
    r"(?:(primary|replica) (?!unknown |empty )([!-~]{1,128}) ([0-9]{1,20})|replica (unknown|empty))"
    r"(?: pid=([0-9]{1,9}))?(?: (?:waits|async)=.*)?"
)
# The length of each list in a `PrimaryRecord`, which is written up to once a second.
_LIST_LIMIT = 16


class DatabaseRole(enum.Enum):
    """The values appear in JSON output."""

    PRIMARY = "primary"
    REPLICA = "replica"
    DOWN = "down"  # `position` has failed, or has not run yet


class DataPosition(NamedTuple):
    """The result of the verb `position`. Offsets are comparable only within one history."""

    role: DatabaseRole = DatabaseRole.DOWN
    history: str = UNKNOWN
    offset: int = 0

    @property
    def is_known(self) -> bool:
        return self.history not in (UNKNOWN, EMPTY)

    @property
    def is_restored(self) -> bool:
        return self.history.startswith(RESTORED)


class DataSample(NamedTuple):
    """A position of the primary. The writes since the previous sample were at most `age_ms` old."""

    history: str = UNKNOWN
    offset: int = 0
    age_ms: int = 0


class PrimaryRecord(NamedTuple):
    """The value of `REPLICATION_KEY`. The defaults mean that there has been no primary."""

    host: str = ""
    """The instance of the last host that was nominated."""
    promotion: str = ""
    """Letters and digits that identify that nomination, in this cluster and any other."""
    term: int = 0
    """The last term in which `host` served; 0 until it has published its history."""
    samples: tuple[DataSample, ...] = ()
    """Oldest first. Only the first can be `maxLag` old."""
    forks: tuple[DataSample, ...] = ()
    """The earlier histories, oldest first, each with the last offset that the current one contains."""
    inherited: tuple[str, ...] = ()
    """The earlier promotions of which this one has every write."""
    nominated: Annotated[str, "claimed"] = ""
    """The history, UNKNOWN or EMPTY of the database when `host` was nominated."""
    is_final: bool = False
    has_failed: bool = False
    """The database or its network has failed. A successor needs the final position only while it advances."""
    may_have_gaps: Annotated[bool, "isUnwatched"] = False
    chosen: str = ""
    """The instance that an operator wants promoted, for as long as its history is `chosen_history`."""
    chosen_history: str = ""
    sync_limit: int = 0
    """Unless 0, a failover promotes only `host` or one of `synced`; see `cluster/database/sync_set.py`."""
    awaited: tuple[str, ...] = ()
    """The instances for which each commit is to wait."""
    change: int = 0
    """Counts the changes of `awaited` under this nomination."""
    synced: tuple[str, ...] = ()
    """The instances other than `host` that have every confirmed commit."""
    former: tuple[str, ...] = ()
    """Those that had at the nomination. They still have if it turns out that `host` was never promoted."""
    kept: tuple[str, ...] = ()
    """The earlier promotions of which this one has every confirmed commit."""
    stalled: tuple[str, ...] = ()
    """The instances that have stopped receiving writes; see `cluster/database/stalls.py`."""


class DatabaseActivity(enum.Enum):
    """The long verb that is running. The values appear in JSON output."""

    NONE = ""
    SAVING = "saving"
    FOLLOWING = "following"


class AgentKind(enum.Enum):
    """The values appear in JSON output."""

    OTHER = ""
    BUILTIN = "built-in"
    CUSTOM = "custom"  # a script with the name of a built-in agent


class Verb(enum.Enum):
    POSITION = "position"
    PROMOTE = "promote"
    DEMOTE = "demote"
    SAVE = "save"
    FOLLOW = "follow"
    SYNC = "sync"


class VerbError(NamedTuple):
    """Why `verb` has failed. Its `output` is only for trusted clients. Members send it as one string.

    >>> VerbError.decode("follow: status 1: cannot connect: refused")
    VerbError(verb='follow', status='status 1', output='cannot connect: refused')
    >>> VerbError("save", "timed out").encode()
    'save: timed out'
    """

    verb: str = ""
    status: str = ""
    output: str = ""

    def encode(self) -> str:
        return ": ".join(filter(None, self))

    @staticmethod
    def decode(text: str) -> VerbError:
        return VerbError(*text.split(": ", 2))


class DatabaseReport(NamedTuple):
    """What the supervisor tells its node after each `position`, and whenever another field changes."""

    position: DataPosition = DataPosition()
    poll: Annotated[int, "round"] = 0
    """`ReplicationView.poll` when that `position` began."""
    record: int = 0
    """The takeover record under which `promote` last succeeded. `position` was taken after that."""
    is_final: bool = False
    """`position` was taken after the `demote` that ended `record`, and no `follow` has run since."""
    follows: str = ""
    """The last promotion that this host has followed, or has been promoted under. It survives a reboot."""
    was_emergency_primary: Annotated[bool, "isMarked"] = False
    """An emergency start has promoted this database, and since then no host has served under a record."""
    activity: DatabaseActivity = DatabaseActivity.NONE
    since: float = 0.0
    """The Unix time at which `activity` began."""
    progress: str = ""
    """The last line that it has printed."""
    error: str = ""
    """Why the last verb failed, until it succeeds; see `VerbError`."""
    saved: tuple[str, ...] = ()
    """The paths of the saved copies that still exist."""
    agent: AgentKind = AgentKind.OTHER
    is_replaying: bool = False
    """A promotion would first have to apply much of what this replica has received."""
    findings: tuple[DatabaseFinding, ...] = ()
    sync: SyncState = SyncState()
    confirmed: int = 0
    """The `PrimaryRecord.change` for which `sync` has succeeded. `position` was taken after that."""
    is_rebuilding: bool = False
    rebuilt_at: float = 0.0
    """The Unix time at which a rebuild last succeeded. A restart forgets it."""


class ReplicationView(NamedTuple):
    """What the node tells its supervisor. It precedes the `ClusterView` that names the same `record`."""

    primary: PrimaryRecord = PrimaryRecord()
    record: int = 0
    """The takeover record under which this host may run `promote`, or 0."""
    source: str = ""
    """Where to reach the member to follow, while that one serves and there is no pause; otherwise ""."""
    poll: Annotated[int, "round"] = 0
    """When this changes, run `position` now."""
    is_urgent: bool = False
    """A switchover or takeover waits for this database to catch up, so poll it quickly."""
    name: str = ""
    """Under this name, the replica must acknowledge commits; "" unless replication is synchronous."""
    change: int = 0
    awaited: tuple[str, ...] = ()
    """As in the last *committed* record, if that is this host's nomination. `primary` may be uncommitted."""
    rebuild: int = 0
    """When this grows, an operator has asked for a fresh copy of the primary."""


class UnfitReason(enum.Enum):
    """Why a database must not be promoted. The values appear in JSON output."""

    DOWN = "down"
    NOT_CHOSEN = "not_chosen"
    NO_PRIMARY = "no_primary"
    EMPTY = "empty"
    UNKNOWN = "unknown"
    DIVERGED = "diverged"
    LAGGING = "lagging"
    UNWATCHED = "unwatched"
    INCOMPLETE = "incomplete"
    NOT_SYNCED = "not_synced"
    STALLED = "stalled"

    def describe(self) -> str:
        """Return a phrase that can follow "the database"."""
        return {
            UnfitReason.DOWN: "does not answer",
            UnfitReason.NOT_CHOSEN: "is not the one that an operator has chosen",
            UnfitReason.NO_PRIMARY: "has not been chosen as the first primary",
            UnfitReason.EMPTY: "is empty",
            UnfitReason.UNKNOWN: "has not synchronized since it started",
            UnfitReason.DIVERGED: "is not a copy of the last primary",
            UnfitReason.LAGGING: "is too far behind the primary",
            UnfitReason.UNWATCHED: "may lack writes, as the primary's last position is not known",
            UnfitReason.INCOMPLETE: "lacks the primary's last writes",
            UnfitReason.NOT_SYNCED: "may lack confirmed commits, as the primary does not wait for it",
            UnfitReason.STALLED: "has stopped receiving the primary's writes",
        }[self]


class ServerDatabase(NamedTuple):
    """The database of the server `instance`, as that server has described it within the last 2.5 s."""

    instance: str
    report: DatabaseReport
    unfit: UnfitReason | None  # None on the primary
    lag_ms: int | None  # for how long the primary has taken writes that it lacks; None if unknown
    lag_offset: int | None  # its distance from the last sample; None unless it has that history
    can_take_over: bool  # it is a fit replica, on a host that is otherwise eligible
    offer: str  # changes with anything that could make an operator choose differently
    is_synced: bool = False


class ReplicationStatus(NamedTuple):
    """The state of the replicated database (P10). `is_serving`: `view.primary.host` is the primary now."""

    view: ReplicationView
    is_serving: bool
    servers: tuple[ServerDatabase, ...]
    mode: SyncMode = SyncMode.UNSUPPORTED


def parse_position(line: str) -> tuple[DataPosition, int]:
    """Return the position in an agent's last line, and the PID or 0. Any other line means DOWN.

    >>> position, pid = parse_position("primary 7f3a 1200 pid=88")
    >>> position.role.value, position.history, position.offset, pid
    ('primary', '7f3a', 1200, 88)
    >>> parse_position("replica empty")[0].history
    'empty'
    >>> parse_position("primary unknown") == (DataPosition(), 0)
    True
    """
    found = _LINE.fullmatch(line.strip())
    if not found:
        return DataPosition(), 0
    role, history, offset, word, pid = found.groups()
    return DataPosition(DatabaseRole(role or "replica"), history or word, int(offset or 0)), int(pid or 0)


# --- comparing a database with the primary


def contains(primary: PrimaryRecord, position: DataPosition) -> bool:
    """Return True if the primary is known to have every write of a database at `position`."""
    if primary.samples and primary.samples[-1].history == position.history:
        return True
    return any(each.history == position.history and position.offset <= each.offset for each in primary.forks)


def count_reached(primary: PrimaryRecord, position: DataPosition) -> int:
    """Return how many of the samples a database at `position` has; 0 if it has diverged."""
    same = [number for number, each in enumerate(primary.samples) if each.history == position.history]
    if not (same and contains(primary, position)):
        return 0
    reached = sum(primary.samples[number].offset <= position.offset for number in same)
    # A replica can take the name of a new history before it has the end of the previous one.
    return reached and same[0] + reached


def is_complete(primary: PrimaryRecord, position: DataPosition) -> bool:
    """Return True if a database at `position` has the last sample."""
    return 0 < count_reached(primary, position) == len(primary.samples)


def must_save(primary: PrimaryRecord, position: DataPosition, follows: str) -> bool:
    """Return True if following the primary could destroy writes that only this database has.

    `follows` is as in `DatabaseReport`, or "" if something other than a takeover has promoted it since.
    """
    if position.is_known:
        return not contains(primary, position)
    return position.history != EMPTY and follows not in (primary.promotion, *primary.inherited)


# --- who may be promoted


def succeeds_by_emergency(primary: PrimaryRecord, host: str, report: DatabaseReport) -> bool:
    """Return True if an emergency start has made `host` the primary, and no promotion has overtaken it."""
    is_next = primary.host in ("", host) or report.follows == primary.promotion
    return report.was_emergency_primary and is_next and report.position.history != EMPTY


def inherit(primary: PrimaryRecord, heir: str) -> PrimaryRecord:
    """Return the record in which `heir` is the last primary, with writes that no sample covers."""
    return lose_sight(primary)._replace(host=heir, term=0, nominated="", is_final=False, kept=())


def lose_sight(primary: PrimaryRecord) -> PrimaryRecord:
    """Return the record for a primary that may have taken and confirmed writes on its own."""
    return primary._replace(may_have_gaps=True, synced=(), former=())


def has_all_confirmed(primary: PrimaryRecord, host: str, position: DataPosition) -> bool:
    """Return True if the database of `host` provably has every confirmed commit."""
    return host in primary.synced or (primary.is_final and is_complete(primary, position))


def find_distrust(primary: PrimaryRecord, host: str) -> UnfitReason | None:
    """Return why the replica on `host` may be promoted only with the primary's final position, or None."""
    if host == primary.host or host in primary.synced:
        return None
    return (
        UnfitReason.NOT_SYNCED
        if primary.sync_limit
        else UnfitReason.STALLED
        if host in primary.stalled
        else None
    )


def _is_continuation(primary: PrimaryRecord, host: str, position: DataPosition) -> bool:
    """Return True if `host` is the last primary, but its position cannot be compared with the samples."""
    if host != primary.host or position.is_restored:
        return False
    if position.history == EMPTY:
        return primary.nominated == EMPTY and not primary.term
    return not position.is_known or not (primary.term or contains(primary, position))


def why_unfit(primary: PrimaryRecord, host: str, position: DataPosition) -> UnfitReason | None:
    """Return why the database of the instance `host` must not be promoted, or None."""
    if position.role is DatabaseRole.DOWN:
        return UnfitReason.DOWN
    if primary.chosen:
        is_chosen = (host, position.history) == (primary.chosen, primary.chosen_history)
        return None if is_chosen else UnfitReason.NOT_CHOSEN
    if not primary.host:
        return UnfitReason.NO_PRIMARY
    if _is_continuation(primary, host, position):
        return None
    if not position.is_known:
        return UnfitReason.EMPTY if position.history == EMPTY else UnfitReason.UNKNOWN
    if not contains(primary, position):
        return UnfitReason.DIVERGED
    if not count_reached(primary, position):
        return UnfitReason.LAGGING
    distrust = find_distrust(primary, host)
    if distrust is UnfitReason.STALLED and is_complete(primary, position):
        distrust = None  # only its raftctl was away
    if primary.is_final:
        is_excused = primary.has_failed and not distrust
        return None if is_excused or is_complete(primary, position) else UnfitReason.INCOMPLETE
    is_unwatched = primary.may_have_gaps and host not in (primary.host, *primary.synced)
    return UnfitReason.UNWATCHED if is_unwatched else distrust


def may_be_first(position: DataPosition, others: list[DataPosition]) -> bool:
    """Return True if a database at `position` has all the data of the `others`, so that nothing is lost."""

    def is_covered(other: DataPosition) -> bool:
        is_copy = other.is_known and other.history == position.history and other.role is DatabaseRole.REPLICA
        is_older = other.offset <= position.offset or position.role is DatabaseRole.PRIMARY
        return other.history == EMPTY or (is_copy and is_older)

    return (
        position.role is not DatabaseRole.DOWN and not position.is_restored and all(map(is_covered, others))
    )


def rank_data(primary: PrimaryRecord, host: str, position: DataPosition) -> tuple[int, int]:
    """Return a key that sorts fit databases from the oldest to the newest."""
    total = len(primary.samples)
    if not _is_continuation(primary, host, position):
        return count_reached(primary, position), position.offset
    # A restart may have cost the last primary its newest writes, so a replica with the last sample wins.
    return (total + 1, 0) if position.is_known else (total, -1)


# --- changing the record


def nominate(primary: PrimaryRecord, host: str, position: DataPosition, promotion: str) -> PrimaryRecord:
    """Return the record for a promotion of `host`. Whatever it lacks is no longer part of the history."""
    fresh = PrimaryRecord(host, promotion, nominated=position.history, sync_limit=primary.sync_limit)
    if primary.sync_limit and not primary.chosen:
        # Promoting a primary keeps its history, so nothing would show that it has confirmed commits.
        if position.role is DatabaseRole.REPLICA:
            fresh = fresh._replace(former=tuple(sorted({primary.host, *primary.synced} - {host})))
        if has_all_confirmed(primary, host, position):
            fresh = fresh._replace(kept=(*primary.kept, primary.promotion)[-_LIST_LIMIT:])
    has_restarted = host == primary.host and position.history == UNKNOWN
    if primary.is_final and (has_restarted or is_complete(primary, position)):
        last = primary.samples[-1] if has_restarted else DataSample(position.history, position.offset)
        inherited = (*primary.inherited, primary.promotion)[-_LIST_LIMIT:]
        return fresh._replace(samples=(last,), forks=primary.forks, inherited=inherited)
    if not position.is_known:
        return fresh
    histories = [each.history for each in (*primary.forks, *primary.samples[-1:])]
    count = count_reached(primary, position)
    forks = primary.forks[: histories.index(position.history)] if count else ()
    age_ms = sum(each.age_ms for each in primary.samples[count : count + 1])
    return add_sample(fresh._replace(samples=primary.samples[:count], forks=forks), position, age_ms)


def add_sample(primary: PrimaryRecord, position: DataPosition, age_ms: int) -> PrimaryRecord:
    """Add the primary's known `position`, whose writes since the last sample are at most `age_ms` old."""
    samples = list(primary.samples)
    forks = primary.forks
    if samples and samples[-1].history != position.history:
        forks = (*forks, samples[-1]._replace(age_ms=0))[-_LIST_LIMIT:]
    elif samples and samples[-1].offset >= position.offset:
        return primary
    samples.append(DataSample(position.history, position.offset, age_ms))
    if len(samples) > _LIST_LIMIT:
        # Merging two neighbors makes the later writes seem older, which errs on the safe side.
        at = min(range(1, len(samples) - 2), key=lambda at: samples[at].age_ms - samples[at + 2].age_ms)
        samples[at : at + 2] = [samples[at + 1]._replace(age_ms=samples[at].age_ms)]
    return primary._replace(samples=tuple(samples), forks=forks)


def age_samples(primary: PrimaryRecord, elapsed_ms: int, max_lag_ms: int) -> PrimaryRecord:
    """Return the record `elapsed_ms` later, without the samples that a newer, overdue one covers."""
    samples = [each._replace(age_ms=min(each.age_ms + elapsed_ms, max_lag_ms)) for each in primary.samples]
    overdue = [number for number, each in enumerate(samples) if each.age_ms >= max_lag_ms]
    return primary._replace(samples=tuple(samples[max(overdue, default=0) :]))
