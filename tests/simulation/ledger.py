"""The acknowledged writes to a replicated database, and the checks for P10.

The checks see only what the databases hold and what the faults have done. They use neither the rules in
`raftctl.failover.database.rules` nor the record that those keep.
"""

from __future__ import annotations

import collections
import itertools
from typing import TYPE_CHECKING

from raftctl.failover.causes import Reason
from raftctl.failover.model import DATABASE, Eligibility
from raftctl.util.quantities import MILLISECOND, SECOND
from simulation.databases import Entry, Log, is_prefix

if TYPE_CHECKING:
    from raftctl.cluster.visible_state import NodeStatus
    from simulation.databases import Database
    from simulation.hosts import Host
    from simulation.node import Process
    from simulation.world import World

# A failover may lose the writes of `maxLag` and this much more before its primary's trouble began (P10.4):
# a second in which no sample is stored, and one poll.
_LOSS_SLACK_NS = 2100 * MILLISECOND
# It may also lose what the primary accepts during the trouble: three polls that time out, and the stop.
_TROUBLE_NS = 21 * SECOND
# A server that has been free of faults for this long has made its position known.
_KNOWN_NS = 4 * SECOND
# A primary that raftctl has not promoted is noticed by the next poll.
_STRAY_NS = 2 * SECOND
# Beyond `maxLag`, commits may wait this long while their host could release them: 10 s in which a leader
# suspects itself, and a few polls.
_STALL_NS = 14 * SECOND
_LONG_AGO_NS = -(1 << 60)


def _is_backing_off(host: Host) -> bool:
    return host.supervisor is not None and host.supervisor.report.eligibility is Eligibility.INELIGIBLE


def _has_database_failed(host: Host) -> bool:
    return _is_backing_off(host) and host.supervisor.report.cause.subject == DATABASE


def _is_stranded(host: Host) -> bool:
    """Return True if `host` has given up the VIP's network, and the first network has no replica (P5.8)."""
    problems = host.supervisor.report.problems if host.supervisor else ()
    is_cut_off = any(each.reason is Reason.INTERFACE_DOWN for each in problems)
    return is_cut_off and host.world.networks.has_lost_replicas(host)


class _Tenure:
    """The time from one promotion by the cluster to the next."""

    def __init__(self, database: Database, record: int) -> None:
        self.database = database
        self.record = record
        self.is_over = False
        # It was demoted under the lease, and no fault has turned that into a failover.
        self.is_switchover = False
        self.is_closed = False  # its host has committed the end of `record`
        self.logs: dict[Database, Log] = {}  # what each database had when it ended
        self.followers: list[Database] = []  # those that had its history then


class Ledger:
    """`counts` says how often each rule was put to the test."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._numbers = itertools.count(1)
        self._histories = itertools.count(1)
        self.counts: collections.Counter[str] = collections.Counter()
        self.tenure: _Tenure | None = None
        # The latest takeover record, and whose it is.
        self.nomination: tuple[int, Database | None] = (0, None)
        self.heirs: set[Database] = set()  # those that an emergency start has promoted since `tenure` began
        self.live: list[Entry] = []  # the writes that the next primary should have
        self._confirmed: set[Entry] = set()  # those of which a client was told, by any database
        self.is_lossless = False  # synchronous replication has begun, and nothing may end it
        self.promoted_logs: dict[str, Log] = {}  # what each promotion began with
        self.longest_wait_ns = 0  # of any commit that was confirmed
        self._stalled_since = 0  # when the primary was last unable to release its commits
        self._served_ns = 0  # for how long primaries have accepted writes
        self._written_ns: dict[Entry, int] = {}  # that time at each write
        self._watched_ns = 0  # that time when the primary last answered, and its leader could commit
        self._saved: set[Entry] = set()
        self._copies = 0
        self._last_copy: dict[Database, Log] = {}
        self._served_record = 0  # the last takeover record under which a primary has had the VIP
        self._was_cut_short = False  # a record has been closed before that, which may cost a copy (P10.8)
        self.waived: dict[object, set[Entry]] = {}  # the losses that each command of an operator accepts
        self.chosen_restores: set[str] = set()  # their histories; an operator gives up all later writes
        self._troubled_at: dict[Host, int] = collections.defaultdict(int)
        self._entitled_at: dict[Database, int] = {}  # when each was last allowed to be a primary
        self._strays: set[Database] = set()
        self.erased: set[Database] = set()  # those that cannot prove their data since their last promotion

    def count(self, what: str) -> None:
        self.counts[what] += 1

    def new_history(self) -> str:
        return f"H{next(self._histories)}"

    def new_entry(self, history: str, *, is_write: bool) -> Entry:
        return Entry(next(self._numbers), history, self._world.now, is_write)

    def _is_current(self, database: Database) -> bool:
        return bool(self.tenure and self.tenure.database is database and not self.tenure.is_over)

    # --- writes

    def seed(self, database: Database) -> None:
        """Give `database` data from before raftctl, which only an operator may give up."""
        entry = database.append(is_write=True)
        database.sync()
        self.live.append(entry)
        self._confirmed.add(entry)
        self._written_ns[entry] = _LONG_AGO_NS

    def write(self, database: Database) -> None:
        entry = database.append(is_write=database.commits())
        if not entry.is_write:
            return
        self._written_ns[entry] = self._served_ns
        if self._is_current(database) or (self.tenure is None and not database.host.emergency.resources):
            self.live.append(entry)
        database.commit(entry)

    def note_confirmation(self, entry: Entry) -> None:
        self._confirmed.add(entry)
        self.longest_wait_ns = max(self.longest_wait_ns, self._world.now - entry.at_ns)

    def note_sync(self, names: tuple[str, ...]) -> None:
        replication = self._world.replication
        if len(names) > 2 * replication.sync_limit:  # each may be about to make room for a better one
            self._world.fail("P10: commits wait for too many replicas", ", ".join(names))
        self.is_lossless = self.is_lossless or bool(names and replication.is_synchronous)

    def _check_stall(self, database: Database) -> None:
        """Check that commits do not go on waiting on a primary that has a majority."""
        now = self._world.now
        host = database.host
        is_able = host.process and host.process.has_lease and host.supervisor_alive
        is_able = is_able and not (host.is_frozen or host.disk_hangs) and self._answers(database)
        if not is_able or now < max(database.busy_until, database.misconfigured_until):
            self._stalled_since = now
        since = max(self._stalled_since, database.unconfirmed[0][1].at_ns)
        if now - since > self._world.profile.max_lag_ms * MILLISECOND + _STALL_NS:
            self._world.fail("P10: writes do not resume", f"{host.name} waits for {database.waits}")

    def waive(self, command: object, database: Database) -> None:
        """Note that an operator accepts the loss of whatever `database` lacks."""
        self.waived.setdefault(command, set()).update(set(self.live) - set(database.log))

    # --- only one primary

    def tick(self, span_ns: int) -> None:
        """Check the primaries, after `span_ns` has passed."""
        world = self._world
        tenure = self.tenure
        serving = [each for each in world.replication.serving if each not in self._strays]
        self._served_ns += span_ns if serving else 0
        if tenure and tenure.database in serving:
            self._served_record = tenure.record
        if len(serving) > 1:
            self._overlap("P10: two primaries accept writes from the VIP", *serving[:2])
        troubled = [host for host in world.hosts if self._is_troubled(host)]
        failing = [host for host in world.hosts if _is_backing_off(host) or _is_stranded(host)]
        self._troubled_at.update(dict.fromkeys((*troubled, *failing), world.now))
        if tenure and (troubled or _is_stranded(tenure.database.host)) and not tenure.is_closed:
            tenure.is_switchover = False
        for database in serving if 2 * len(troubled) < len(world.hosts) else ():
            if database.host not in troubled and self._answers(database):
                self._watched_ns = self._served_ns
        for database in world.replication.databases:
            self._check_lease(database)
            if database.unconfirmed:
                self._check_stall(database)

    def _overlap(self, rule: str, one: Database, other: Database) -> None:
        excuse = ""
        for host in (one.host, other.host):
            excuse = excuse or (host.emergency_excuse if host.emergency.resources else host.keeper.excuse)
        self._world.overlap(rule, f"{one.host.name} and {other.host.name}", excuse)

    def _is_troubled(self, host: Host) -> bool:
        """Return True if a fault keeps `host` from talking to the cluster."""
        process = host.process
        network = self._world.network
        is_cut = network.has_cuts and any(
            network.is_cut(host.address, other.address) or network.is_cut(other.address, host.address)
            for other in self._world.hosts
        )
        return is_cut or host.is_frozen or host.disk_hangs or not (process and host.supervisor_alive)

    def _check_lease(self, database: Database) -> None:
        world = self._world
        host = database.host
        process = host.process
        is_stray = database in self._strays
        if not database.is_primary:
            self._strays.discard(database)
        is_paused = host.has_journaled_pause or bool(process and process.store.pause.is_on)
        # Only a running raftctl notices a stray primary, and only if the database answers.
        is_unnoticed = is_stray and (
            self._is_troubled(host) or not self._answers(database) or host.is_stopping
        )
        # No other host starts after a failed stop that is committed, so the retry may take its time (P6.11).
        is_blocking = self.tenure and self.tenure.record in world.applications.failed_records
        is_blocking = is_blocking and self.tenure.database is database
        if (
            not database.is_primary
            or database.is_asleep
            or (process and process.has_lease)
            or host.emergency.resources
            or (is_paused or is_unnoticed or is_blocking or self.tenure is None)
        ):
            self._entitled_at[database] = world.now
        elif world.now - self._entitled_at.get(database, 0) > host.takeover_delay + _STRAY_NS * is_stray:
            world.fail("P10: a primary without the lease", host.name)

    def _answers(self, database: Database) -> bool:
        return database.is_responsive and self._world.now >= database.slow_until + 7 * SECOND * bool(
            database.slow_until
        )

    def note_stray(self, database: Database) -> None:
        """Note that something other than raftctl has promoted `database`."""
        self._strays.add(database)
        self.erased.add(database)  # it has left the history that raftctl knows

    # --- the end of a tenure

    def _end(self, database: Database, *, is_switchover: bool) -> None:
        if self._is_current(database):
            self.tenure.is_over = True
            self.tenure.is_switchover = is_switchover
            databases = self._world.replication.databases
            self.tenure.logs = {each: each.log for each in databases}
            self.tenure.followers = [each for each in databases if each.history == database.history]

    def note_demotion(self, database: Database) -> None:
        """Note that `demote` is about to make `database` read-only."""
        if self._is_current(database) and database in self._world.replication.serving:
            self.write(database)
        process = database.host.process
        is_orderly = process and process.has_lease and not _has_database_failed(database.host)
        is_orderly = is_orderly and not _is_stranded(database.host)
        self._end(database, is_switchover=bool(is_orderly and self._answers(database)))

    def note_crash(self, database: Database) -> None:
        self._troubled_at[database.host] = self._world.now
        self._end(database, is_switchover=False)
        tenure = self.tenure
        if tenure and tenure.database is database and not tenure.is_closed:
            tenure.is_switchover = False
        elif tenure and self.nomination[0] > tenure.record and self.nomination[1] is database:
            # From its nomination on, the successor is the primary that has failed.
            tenure.is_switchover = False

    def observe(self, process: Process, status: NodeStatus) -> None:
        """Follow the takeover records. Until the last primary's is closed, a fault makes a failover."""
        tenure = self.tenure
        record = status.last_record
        if record and record.instance == process.instance and record.index > self.nomination[0]:
            self.nomination = record.index, process.host.database
        if tenure is None or record is None:
            return
        if record.done and record.index > self._served_record:
            self._was_cut_short = True
        if record.index == tenure.record and record.done and process.host is tenure.database.host:
            tenure.is_closed = True

    # --- promotions

    def check_promotion(self, database: Database, *, is_emergency: bool) -> None:
        """Check that `database` may become the primary now."""
        world = self._world
        if is_emergency:
            self.count("an emergency start")
            self.waive(database, database)
            self.heirs.add(database)
            return
        for other in world.replication.databases:
            if other is not database and other.is_writable and other not in self._strays and self.tenure:
                self._overlap("P10: two primaries", database, other)
        held = set(database.log)
        waived = set().union(*self.waived.values())
        lacking = [each for each in self.live if each not in held]
        lost = [each for each in lacking if each not in waived]
        if database.restored:
            if database.restored not in self.chosen_restores:
                world.fail("P10: a restored database is promoted unasked", database.host.name)
            self.count("a promotion of a restored database")
            lost = []
        if missed := self._confirmed.intersection(lacking):
            world.announce(database.host.name, f"the database lacks {len(missed)} acknowledged writes")
        if len(lost) < len(lacking):
            self.count("a loss that an operator has accepted")
        self._check_loss(database, lost)
        self.live = [each for each in database.log if each.is_write]
        self.tenure = _Tenure(database, database.host.supervisor.report.record)
        self.heirs.clear()
        self._strays.discard(database)
        self.erased.discard(database)
        world.replication.on_promoted(database)

    def _check_loss(self, database: Database, lost: list[Entry]) -> None:
        world = self._world
        tenure = self.tenure
        name = database.host.name
        if tenure is None:
            self.count("a first primary")
            # A server that is neither listed nor a member saves its data when it joins.
            members = database.host.process.published.view.configuration.members
            known = {*database.host.listed, *(member.address for member in members)}
            others = [each for each in world.replication.databases if each.host.address in known]
            if any(each in other.log for each in lost for other in others):
                world.fail("P10: the first primary lacks data", name)
            return
        is_same = tenure.database is database
        # What a crash has taken from the primary's own disk is not the switchover's loss.
        if tenure.is_switchover and not is_same:
            self.count("a switchover")
            if lost:
                world.fail("P10: a switchover loses writes", f"{name} lacks {len(lost)}")
        else:
            self.count(f"{'a restart in place' if is_same else 'a failover'}{' with a loss' * bool(lost)}")
        if self.is_lossless:
            self.count("a promotion that may lose no confirmed commit")
            if missed := self._confirmed.intersection(lost):
                world.fail(
                    "P10: a confirmed commit is lost", f"{name} lacks {len(missed)}, from {min(missed)}"
                )
        if self.is_lossless or not lost:
            return
        age_ns = max(self._watched_ns, self._served_ns - _TROUBLE_NS) - self._written_ns[lost[0]]
        if age_ns > world.profile.max_lag_ms * MILLISECOND + _LOSS_SLACK_NS:
            world.fail("P10: a failover loses too much", f"{name} lacks the last {age_ns / SECOND:.1f} s")
        for other, log in tenure.logs.items():
            if is_same and not database.has_position and other not in tenure.followers:
                continue  # only a replica with the last sample beats that primary (P10.5)
            if other is not database and lost[0] in log and lost[0] in other.log and self._is_eligible(other):
                world.fail("P10: a newer replica is passed over", f"{other.host.name} by {name}")

    def _is_eligible(self, database: Database) -> bool:
        """Return True if nothing has kept the host of `database` from offering it for some time."""
        host = database.host
        return (
            self._world.now - self._troubled_at[host] > _KNOWN_NS
            and database.has_position
            and self._answers(database)
            and not (host.is_drained or host.is_stopping)
            and host.process.is_healthy
            and not self.waived
        )

    # --- copies

    def _check_save(self, database: Database) -> None:
        if self._world.profile.is_orderly and not self._was_cut_short:
            self._world.fail("P10: a copy without a fault", database.host.name)

    def note_needless_copy(self, database: Database) -> None:
        """Note that `save` has made no copy. That excuses no later discard."""
        self._check_save(database)
        self.count("a save that needs no copy")
        self._world.announce(database.host.name, "the database has nothing to save")

    def note_copy(self, database: Database, log: Log) -> int:
        """Note a saved copy, and return its number."""
        self._check_save(database)
        self._saved.update(log)
        self._last_copy[database] = log
        self._copies += 1
        self.count("a copy")
        self._world.announce(database.host.name, "the database is saved")
        return self._copies

    def check_optional_copy(self, database: Database, promotion: str) -> None:
        """Check that no client was told of a write that `database` has and `promotion` lacks."""
        self._check_save(database)
        extra = set(database.log) - set(self.promoted_logs[promotion])
        if missed := extra & self._confirmed:
            name = database.host.name
            self._world.fail("P10: an optional copy has a confirmed commit", f"{name}: {min(missed)}")
        self._saved.update(extra)
        self.count("an optional copy")
        self._world.announce(database.host.name, "the database has only unconfirmed commits to save")

    def check_discard(self, database: Database, log: Log) -> None:
        """Check that `database` may replace its data with `log`."""
        kept = set(log)
        dropped = [each for each in database.log if each.is_write and each not in kept]
        # After its copy, a standby may receive more from its former source, which must save that in turn.
        copy = self._last_copy.get(database)
        others = [each for each in self._world.replication.databases if each is not database]
        has_grown = copy and is_prefix(copy, database.log)
        if has_grown and any(is_prefix(database.log, each.durable) for each in others):
            kept.update(database.log)
        unseen = [each for each in dropped if each not in self._saved and each not in kept]
        if unseen:
            name = database.host.name
            self._world.fail("P10: writes are discarded unseen", f"{name}: {len(unseen)}, from {unseen[0]}")
        self.count("a discard of saved writes" if dropped else "a full copy that discards nothing")
