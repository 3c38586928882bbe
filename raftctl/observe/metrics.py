"""`/metrics` in the Prometheus text format, and the counters behind it.

Times are in seconds and sizes in bytes, as Prometheus recommends. Unknown values are omitted.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Callable, NamedTuple

from raftctl.failover.checks.verdict import Verdict
from raftctl.failover.database.rules import DatabaseRole
from raftctl.failover.model import State
from raftctl.kv.jobs import JOB_PREFIX, JobRecord
from raftctl.kv.records import parse_record
from raftctl.observe.history import was_lost
from raftctl.observe.report import DatabaseRow, MemberRow, StatusReply
from raftctl.util import node_states
from raftctl.util.instants import Instant
from raftctl.version import __version__

SYNC_PERIOD_NS = 3_600_000_000_000


class Syncs(NamedTuple):
    """The number of disk writes, their total time until durable, and the longest time."""

    writes: int
    total_ns: int
    longest_ns: int


class Counters:
    """Counters since the process started. Any thread may read them; each method names its caller."""

    def __init__(self) -> None:
        self.leader_changes = self.leaders_lost = 0
        self.syncs = 0
        self.sync_ns = 0
        self.longest_sync_ns = 0
        # A heartbeat may be late by this much, because nothing else runs during an iteration.
        self.longest_iteration_ns = 0
        self._last_leader: tuple[int, str] | None = None
        # `_period` is the start of the current `SYNC_PERIOD_NS`, on the `boot` clock. `_marks` holds `syncs`
        # and `sync_ns` at the start of the previous and the current period. Only a write starts a new period,
        # so an idle node keeps its last measurements.
        self._period = 0
        self._marks = (0, 0), (0, 0)
        self._longest_previous = self._longest_current = 0

    def record_leader(self, term: int, leader: str | None, released_term: int) -> None:
        """Count a new leader, or a new term of the same leader; None is not counted. Event loop only."""
        if leader is not None and (term, leader) != self._last_leader:
            old_term = self._last_leader[0] if self._last_leader else term
            self.leaders_lost += old_term < term and was_lost(old_term, term, released_term)
            self._last_leader = term, leader
            self.leader_changes += 1

    def record_sync(self, since: Instant, now: Instant) -> None:
        """Record that the write started at `since` is durable. Disk thread."""
        duration_ns = now.since(since)
        if now.boot - self._period >= SYNC_PERIOD_NS:
            self._period = now.boot
            self._marks = (self._marks[1], (self.syncs, self.sync_ns))
            self._longest_previous = self._longest_current
            self._longest_current = 0
        self._longest_current = max(self._longest_current, duration_ns)
        self.syncs = self.syncs + 1
        self.sync_ns = self.sync_ns + duration_ns
        self.longest_sync_ns = max(self.longest_sync_ns, duration_ns)

    @property
    def recent_syncs(self) -> Syncs:
        """The syncs of the last one or two periods (`SYNC_PERIOD_NS`) that had any. Any thread."""
        count, total_ns = self._marks[0]
        return Syncs(
            self.syncs - count, self.sync_ns - total_ns, max(self._longest_current, self._longest_previous)
        )

    def record_iteration(self, duration_ns: int) -> None:
        """Record the duration of an event loop iteration. Event loop only."""
        self.longest_iteration_ns = max(self.longest_iteration_ns, duration_ns)


class MetricSources(NamedTuple):
    """`free_bytes` is the disk thread's last measurement, because a scrape must not wait for the disk."""

    status: StatusReply
    counters: Counters
    hook_failures: Mapping[str, int]  # by event
    free_bytes: int | None
    log_lines_dropped: int
    job_records: Mapping[bytes, tuple[bytes, int]]  # the items under `JOB_PREFIX`


class Sample(NamedTuple):
    """One line of output: a value (None if unknown), label pairs, and a suffix for the metric's name."""

    value: float | None
    labels: tuple[tuple[str, str], ...] = ()
    suffix: str = ""


class Metric(NamedTuple):
    """`name` is prefixed with `raftctl_`. `read` returns the value, or a list of samples."""

    name: str
    kind: str
    help: str
    read: Callable[[MetricSources], float | list[Sample] | None]


def _by_peer(sources: MetricSources, read: Callable[[MemberRow], int | None], unit: int = 1) -> list[Sample]:
    values = {row.address: read(row) for row in sources.status.members}
    return [
        Sample(value / unit, (("peer", address),))
        for address, value in values.items()
        if value is not None and address != sources.status.state.address
    ]


def _networks_up(sources: MetricSources) -> list[Sample]:
    return [
        Sample(link.problem is None, (("peer", link.peer), ("network", link.network.value)))
        for row in sources.status.members
        if row.report and row.address == sources.status.state.address
        for link in row.report.links
    ]


def _by_server(
    sources: MetricSources, read: Callable[[DatabaseRow], int | None], unit: int = 1
) -> list[Sample]:
    values = {row.address: read(row.database) for row in sources.status.members if row.database}
    return [Sample(value / unit, (("server", key),)) for key, value in values.items() if value is not None]


def _database_roles(sources: MetricSources) -> list[Sample]:
    return [
        Sample(row.database.role is role, (("server", row.address), ("role", role.value)))
        for row in sources.status.members
        if row.database
        for role in DatabaseRole
    ]


def _job_successes(sources: MetricSources) -> list[Sample]:
    samples = []
    for key, (value, _) in sorted(sources.job_records.items()):
        # Any client can write these keys. `once` reports an invalid value.
        with contextlib.suppress(ValueError):
            success = parse_record(JobRecord, value).last_success
            samples.append(Sample(success or 0, (("name", key.decode().removeprefix(JOB_PREFIX)),)))
    return samples


METRICS = (
    Metric("up", "gauge", "Always 1 while the node responds.", lambda src: 1),
    Metric(
        "info",
        "gauge",
        "Always 1, labeled with the node's name, address and version.",
        lambda src: [
            Sample(
                1,
                (
                    ("name", src.status.state.name),
                    ("address", src.status.state.address),
                    ("version", __version__),
                ),
            )
        ],
    ),
    Metric(
        "is_leader",
        "gauge",
        "Whether this node is the leader and holds the lease.",
        lambda src: src.status.state.state == node_states.LEADER,
    ),
    Metric(
        "has_leader",
        "gauge",
        "Whether this node knows of a leader.",
        lambda src: src.status.state.leader is not None,
    ),
    Metric(
        "paused",
        "gauge",
        "Whether the cluster is paused (failover is suspended).",
        lambda src: src.status.pause is not None,
    ),
    Metric(
        "problems",
        "gauge",
        "Number of problems that raftctl status shows on this node, by severity.",
        lambda src: [
            Sample(
                sum(problem.critical is critical for problem in src.status.problems), (("severity", label),)
            )
            for label, critical in (("critical", True), ("warning", False))
        ],
    ),
    Metric("term", "gauge", "Current Raft term.", lambda src: src.status.state.term),
    Metric(
        "leader_changes_total",
        "counter",
        "Number of leader changes seen, including re-elections.",
        lambda src: src.counters.leader_changes,
    ),
    Metric(
        "leaders_lost_total",
        "counter",
        "Number of leaders replaced without a leadership transfer.",
        lambda src: src.counters.leaders_lost,
    ),
    Metric(
        "lease_remaining_seconds",
        "gauge",
        "Time until the leader lease expires; 0 on followers.",
        lambda src: src.status.state.lease_ms / 1000,
    ),
    Metric(
        "commit_index",
        "gauge",
        "Index of the last log entry known to be committed.",
        lambda src: src.status.state.commit_index,
    ),
    Metric(
        "applied_index",
        "gauge",
        "Index of the last log entry applied to the store.",
        lambda src: src.status.state.last_applied,
    ),
    Metric(
        "store_bytes",
        "gauge",
        "Size of the keys and values that count toward storeLimit.",
        lambda src: src.status.store_bytes,
    ),
    Metric("store_keys", "gauge", "Number of keys in the store.", lambda src: src.status.store_keys),
    Metric(
        "store_limit_bytes",
        "gauge",
        "Maximum size of the store (storeLimit).",
        lambda src: src.status.store_limit,
    ),
    Metric(
        "voters_reachable",
        "gauge",
        "Number of voters that this node can reach, including itself.",
        lambda src: src.status.voters_reachable,
    ),
    Metric(
        "voters_needed",
        "gauge",
        "Number of voters needed for a quorum.",
        lambda src: src.status.voters_needed,
    ),
    Metric(
        "peer_connected",
        "gauge",
        "Whether the peer is connected.",
        lambda src: _by_peer(src, lambda row: row.connected),
    ),
    Metric(
        "peer_network_up",
        "gauge",
        "Whether the peer is connected on the network. Absent unless both have an address in secondNetwork.",
        _networks_up,
    ),
    Metric(
        "peer_last_contact_seconds",
        "gauge",
        "Time since the last message from the peer.",
        lambda src: _by_peer(src, lambda row: row.last_contact_ms, 1000),
    ),
    Metric(
        "peer_match_index",
        "gauge",
        "Index of the last log entry known to be on the peer's disk.",
        lambda src: _by_peer(src, lambda row: row.match_index),
    ),
    Metric(
        "frames_dropped_total",
        "counter",
        "Number of peer messages dropped because of overload.",
        lambda src: src.status.frames_dropped,
    ),
    Metric(
        "sync_seconds",
        "summary",
        "Latency of durable disk writes.",
        lambda src: [
            Sample(src.counters.sync_ns / 1e9, suffix="_sum"),
            Sample(src.counters.syncs, suffix="_count"),
        ],
    ),
    Metric(
        "sync_longest_seconds",
        "gauge",
        "Duration of the slowest disk write since the node started.",
        lambda src: src.counters.longest_sync_ns / 1e9,
    ),
    Metric(
        "sync_in_flight_seconds",
        "gauge",
        "Age of the disk write in progress; 0 if there is none.",
        lambda src: (src.status.disk_write_ms or 0) / 1000,
    ),
    Metric(
        "loop_longest_seconds",
        "gauge",
        "Duration of the longest event loop iteration.",
        lambda src: src.counters.longest_iteration_ns / 1e9,
    ),
    Metric(
        "hook_failures_total",
        "counter",
        "Number of hook failures since raftctl started, by event.",
        lambda src: [Sample(count, (("event", hook),)) for hook, count in sorted(src.hook_failures.items())],
    ),
    Metric(
        "check_ok",
        "gauge",
        "Whether all health checks pass. Absent if none are configured.",
        lambda src: src.status.state.check.state is Verdict.PASSING if src.status.state.check else None,
    ),
    Metric(
        "resources_state",
        "gauge",
        "1 for the current state of this host's resources, 0 for the others.",
        lambda src: [
            Sample(src.status.resources.state is state, (("state", state.value),)) for state in State
        ],
    ),
    Metric(
        "resources_last_run_timestamp_seconds",
        "gauge",
        "Unix time at which the server last ran the resources; 0 if it is not known to have run them.",
        lambda src: [
            Sample(row.report.last_run_at, (("server", row.address),))
            for row in src.status.members
            if row.report and row.can_run
        ],
    ),
    Metric(
        "resource_failures",
        "gauge",
        "Number of resource failures that have not expired or been cleared.",
        lambda src: sum(failure.count_ for failure in src.status.resources.failures),
    ),
    Metric(
        "stop_failed",
        "gauge",
        "Whether a resource failed to stop on this host and may still be running.",
        lambda src: src.status.resources.stop_error is not None,
    ),
    Metric(
        "database_role",
        "gauge",
        "1 for the role of the server's database, 0 for the others.",
        _database_roles,
    ),
    Metric(
        "database_lag_seconds",
        "gauge",
        "How far the server's database is behind the primary. Absent if unknown.",
        lambda src: _by_server(src, lambda database: database.lag_ms, 1000),
    ),
    Metric(
        "database_can_take_over",
        "gauge",
        "Whether the server's database is a replica that a failover could promote.",
        lambda src: _by_server(src, lambda database: database.can_take_over),
    ),
    Metric(
        "database_synchronous",
        "gauge",
        "Whether the server's database is a replica that has every confirmed commit.",
        lambda src: _by_server(src, lambda database: database.synchronous),
    ),
    Metric(
        "replication_mode",
        "gauge",
        "Always 1, labeled with synchronous, or with the reason why raftctl makes no commit wait.",
        lambda src: [Sample(1, (("mode", each.mode.value),)) for each in [src.status.replication] if each],
    ),
    Metric(
        "database_copy_seconds",
        "gauge",
        "How long the server's database has been saving or synchronizing; 0 if it is not.",
        lambda src: _by_server(src, lambda database: database.activity_ms or 0, 1000),
    ),
    Metric(
        "database_saved_copies",
        "gauge",
        "Number of saved copies of the database that remain on the server.",
        lambda src: _by_server(src, lambda database: len(database.saved)),
    ),
    Metric(
        "once_last_success_timestamp_seconds",
        "gauge",
        "Unix time at which a job of raftctl once last succeeded; 0 if it never has.",
        _job_successes,
    ),
    Metric(
        "log_lines_dropped_total",
        "counter",
        "Number of log lines that could not be written.",
        lambda src: src.log_lines_dropped,
    ),
    Metric(
        "disk_free_bytes",
        "gauge",
        "Free space in the file system that holds the data directory.",
        lambda src: src.free_bytes,
    ),
)


def render(sources: MetricSources) -> str:
    """Return the body of `/metrics`. Metrics without samples are omitted."""
    lines: list[str] = []
    for metric in METRICS:
        value = metric.read(sources)
        samples = value if isinstance(value, list) else [Sample(value)]
        rendered = [
            f"raftctl_{metric.name}{sample.suffix}{_labels(sample)} {_number(sample.value)}"
            for sample in samples
            if sample.value is not None
        ]
        if rendered:
            lines += [
                f"# HELP raftctl_{metric.name} {metric.help}",
                f"# TYPE raftctl_{metric.name} {metric.kind}",
                *rendered,
            ]
    return "\n".join(lines) + "\n"


def _number(value: float) -> str:
    return str(int(value)) if value == int(value) else repr(float(value))


def _labels(sample: Sample) -> str:
    if not sample.labels:
        return ""
    return "{" + ",".join(f'{name}="{_escape(text)}"' for name, text in sample.labels) + "}"


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
