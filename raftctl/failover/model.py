"""The vocabulary of the resource controller: resources, states, events, actions and the report to the node.

Times ending in `_ns` are nanoseconds on a monotonic clock. Unix times are in seconds, and only for display.
"""

from __future__ import annotations

import enum
from typing import Annotated, NamedTuple, Optional, Union

from raftctl.failover.causes import Cause
from raftctl.failover.units.stop import STOP_LIMIT_NS, KillReason
from raftctl.util.process_id import Group
from raftctl.util.quantities import SECOND


class Kind(enum.Enum):
    """The types of resource. Each has a driver, and `Traits` that tell the controller how to treat it."""

    REPLICATION = "replication"  # the primary role of a database
    VIP = "vip"
    UNIT = "unit"
    SCRIPT = "script"  # the `leader` and `follower` hooks
    COMMAND = "command"  # all `lead` commands together
    ORPHANS = "orphans"  # process groups left by a previous run; only ever stopped
    HOOK = "hook"  # `start` or `stop`: not a resource, but run in sequence with the SCRIPT


class Traits(NamedTuple):
    """How the controller treats a `Kind`. The defaults give every guarantee; an exception needs a reason."""

    expires_with_lease: bool = False
    """The kernel removes it soon after the lease ends, whatever happens to raftctl. So it needs no journal,
    watchdog or record that covers processes, and without the lease it stops out of turn."""
    is_killed_at_deadline: bool = True
    """`Settings.kill_after_ns` after the end of the lease it is killed or frozen, even out of turn (P6.4)."""
    is_workload: bool = True
    """A standby stops it once after startup, and `plan.py` restricts how a reload may change it."""
    is_on_demand: bool = False
    """It runs only while a client asks for it. It starts last, and stops alongside the other resources."""
    waits_for_hooks: bool = False
    """Its stop waits for a `start` or `stop` hook that is in progress (P5.1)."""
    is_systemd_unit: bool = False
    """It is listed in `Report.units`. A reload may add or remove it at the end of that list."""
    is_primary_role: bool = False
    """It runs on standbys too, read-only, and its driver keeps it so. A reboot ends it. It is stopped at the
    deadline, even out of turn, and by the keeper. Only a new takeover record can add it (P10)."""
    starts_in_emergency: bool = False
    """`emergency start` starts it (P6.14). Otherwise that names it as skipped, and starts the rest."""


# A kind that is not listed has the defaults.
_TRAITS = {
    # Killing `demote` would leave the database writable.
    Kind.REPLICATION: Traits(is_killed_at_deadline=False, is_primary_role=True, starts_in_emergency=True),
    # Recovery removes it at every startup, and nothing depends on the order of the addresses.
    Kind.VIP: Traits(
        expires_with_lease=True, is_killed_at_deadline=False, is_workload=False, starts_in_emergency=True
    ),
    Kind.UNIT: Traits(is_systemd_unit=True, starts_in_emergency=True),
    # Killing the `follower` hook would leave running whatever it was about to stop.
    Kind.SCRIPT: Traits(is_killed_at_deadline=False, waits_for_hooks=True),
    Kind.COMMAND: Traits(is_workload=False, is_on_demand=True),
    # They are stopped first, and have a short timeout of their own.
    Kind.ORPHANS: Traits(is_killed_at_deadline=False, is_workload=False),
}
_DEFAULT_TRAITS = Traits()

# The name of the one resource that stands for all `lead` commands.
COMMANDS = "lead commands"
# The name of the resource of the kind REPLICATION, and of its key. No unit has a name without a dot.
DATABASE = "replication"
# The name in `status` of whatever the `leader` hook starts.
HOOK_SERVICE = "leader hook"
# The delay between the attempts of a script that has `retry`.
RETRY_DELAY_NS = SECOND


class Script(NamedTuple):
    """A hook. `argv[0]` is its absolute path; `retry` is how often it runs again after a failure."""

    argv: tuple[str, ...]
    timeout_ns: int
    retry: int = 0
    required: bool = False


class Resource(NamedTuple):
    """Something that must be active on at most one host, with all that is needed to stop it after a crash.

    `stop_timeout_ns`: how long a graceful stop may take; see `stop_limit_ns`. `start` and `stop` are the
    scripts of a SCRIPT or HOOK; REPLICATION has its agent in `start`. `prefix`, `device` and `label` belong
    to a VIP, whose `name` is its address.
    """

    kind: Kind
    name: str
    stop_timeout_ns: int = 0
    start: Optional[Script] = None
    stop: Optional[Script] = None
    prefix: int = 0
    device: Optional[str] = None
    label: Optional[str] = None

    @property
    def traits(self) -> Traits:
        return _TRAITS.get(self.kind, _DEFAULT_TRAITS)

    @property
    def stop_limit_ns(self) -> int:
        """When a stop under the lease ends in a kill. systemd times that of a unit, so it has only a cap."""
        return STOP_LIMIT_NS if self.traits.is_systemd_unit else self.stop_timeout_ns

    def retries(self, op: Op) -> int:
        """Return how often `op` is repeated after a failure."""
        script = {Op.START: self.start, Op.STOP: self.stop}.get(op)
        return script.retry if script else 0


class FollowerHook(NamedTuple):
    """How to treat a `follower` hook that stops a service (`follower_hook.py`). The defaults mean none.

    It is not part of the `Resource`, so a reload changes it at once, without a restart of the service.
    """

    checksum: str = ""
    is_required: bool = False
    is_default: bool = False
    """It is required only because the file does not say otherwise."""
    timeout_ns: int = 0
    """Its timeout if the file sets one, otherwise 0."""
    takeover_delay_ns: int = 0
    limit_ns: int = 0
    """The longest that a successor may be made to wait for it."""
    fails_when_idle: bool = False
    """It `is_default`, and has failed at a standby's start."""
    is_alone: bool = False
    """It `is_default` on a single node, which never is a standby and has no successor to hold back."""
    units: tuple[str, ...] = ()
    """The *hook units*, which it stops and the `leader` hook starts (P6.19)."""

    def blocks(self, *, was_killed: bool) -> bool:
        """Return True if a failure of the hook is a failed stop."""
        return self.is_required and (was_killed or not (self.fails_when_idle or self.is_alone))


class StopRun(NamedTuple):
    """The `follower` hook with the checksum `hook` took this long to stop the service of `record`."""

    record: int
    hook: str
    duration_ms: int


class IdleRun(NamedTuple):
    """The result of the `follower` hook with the checksum `hook` when `instance` started as a standby.

    `is_unconfirmed`: the hook has only ever failed there, on a drained host, which may still run the service.
    """

    instance: str
    hook: str
    has_failed: bool
    is_unconfirmed: bool = False


class FollowerRuns(NamedTuple):
    """Recent runs of `follower` hooks, oldest first. It is also the value of a key in the store."""

    stops: tuple[StopRun, ...] = ()
    idle: tuple[IdleRun, ...] = ()


class Settings(NamedTuple):
    """The controller's part of the configuration.

    `resources` is in listed order. `commands` joins it while a `lead` command is connected. `kill_after_ns`:
    how long after the end of the lease resources are killed (P6.4). `watchdog` is the path of the device,
    and `watchdog_timeout_s` the timeout to request from it; a reload changes neither.
    `exclusive_disks` are the mounts whose disk no second host can mount. `builtin_agent` is the database's
    agent if that is part of raftctl.
    """

    resources: tuple[Resource, ...]
    commands: Resource
    kill_after_ns: int
    start_hook: Optional[Resource] = None
    stop_hook: Optional[Resource] = None
    watchdog: Optional[str] = None
    watchdog_timeout_s: int = 0
    follower: FollowerHook = FollowerHook()
    exclusive_disks: tuple[str, ...] = ()
    takeover_delay_ns: int = 3 * SECOND
    builtin_agent: Optional[Script] = None


class State(enum.Enum):
    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    STOP_FAILED = "stop_failed"
    UNMANAGED = "unmanaged"  # the cluster is paused


class Eligibility(enum.Enum):
    """How good a leader this host would be, from best to worst."""

    ELIGIBLE = "eligible"
    DEGRADED = "degraded"  # an optional check fails
    LAST_RESORT = "last_resort"  # a resource failed here recently
    UNHEALTHY = "unhealthy"  # never takes over, but keeps its resources until there is a successor
    INELIGIBLE = "ineligible"  # backing off after a failure, or a stop has failed


class Role(enum.Enum):
    LEADER = "leader"
    STANDBY = "standby"  # another node is known to lead
    UNKNOWN = "unknown"


class AgentMode(enum.Enum):
    """What the driver of `replication` may do on its own, besides polling."""

    STANDBY = "standby"  # keep the database a replica of the primary
    HELD = "held"  # nothing, because the controller starts or stops it
    PAUSED = "paused"  # finish what it has begun
    EMERGENCY = "emergency"  # nothing, because an emergency start has promoted it
    SUSPENDED = "suspended"  # nothing, because raftctl is starting or stopping


class HookGuard(enum.Enum):
    """Whether systemd may start the hook units on this host (`units/hook_guard.py`)."""

    UNDECIDED = "undecided"  # as it was before this supervisor
    OPEN = "open"
    BLOCKED = "blocked"


class Notice(enum.IntEnum):
    """What a host tells its peers about the resources under a takeover record (P6)."""

    STOPPING = 1
    STOPPED = 2
    ORPHANED = 3  # no supervisor is left: `after-stop` or the next one will report
    STOP_FAILED = 4
    RETRY_FAILED = 5


NOTICE_INTERVAL_NS = 500_000_000
# Failed stops are counted up to this number, at which the host may be fenced.
FENCE_AFTER_FAILURES = 2


def failure_notice(stop_failures: int) -> Notice:
    """Return the notice that reports this many failed attempts to stop."""
    return Notice.RETRY_FAILED if stop_failures >= FENCE_AFTER_FAILURES else Notice.STOP_FAILED


class Now(NamedTuple):
    """The time of a step. `lease_ns` is what remains of the node's lease, read just before the step."""

    ns: int
    lease_ns: int = 0
    unix_time: float = 0.0


class After(NamedTuple):
    """systemd orders the listed `unit`, or a part of it, after the listed unit `other`, or a part of that."""

    unit: str
    other: str


class Journal(NamedTuple):
    """What may be running on this host. It is on disk before any resource but the VIP starts.

    `record` is the log index of the takeover record in the cluster of `instance`. `pause` is the log index
    of the pause during which the resources are unmanaged, 0 for none. `intact`: they had all started when
    that pause began, and the host has not rebooted since.
    """

    instance: str = ""
    record: int = 0
    term: int = 0
    started_at: float = 0.0
    resources: tuple[Resource, ...] = ()
    groups: tuple[Group, ...] = ()
    stop_error: Optional[Cause] = None
    stop_failures: int = 0
    pause: int = 0
    intact: bool = False
    started_ns: int = 0
    known_stopped: bool = False
    """Nothing that raftctl started can be running (after a reboot), so a failing script is harmless."""
    blocks_cluster: bool = False
    """The cluster has committed the failed stop, so it closes the record only on proof."""
    watchdog: Optional[str] = None
    """The watchdog device that this node may have armed (P6.13)."""
    is_stop_requested: bool = False
    """An operator has asked for these resources to stop."""
    follows_failed_stop: bool = False
    """The previous boot ended with a failed stop and an armed watchdog. It is kept for this whole boot."""
    follower: FollowerHook = FollowerHook()
    """The hook among `resources`. `after-stop` has no other way to know what the cluster has seen of it."""
    order: tuple[After, ...] = ()
    """What corrects the order of `resources`. A stop after a crash has no time to ask systemd first."""
    needs_proof: bool = False
    """The committed `record` asks for proof of the stop, so no successor counts on its deadline (P6.4)."""
    delay_ns: int = 0
    """How long the committed `record` makes a successor wait, if there are hook units (P6.19)."""


class Op(enum.Enum):
    """The operations of a driver; see `raftctl.resources.driver.Driver`."""

    START = "start"
    PROCEED = "proceed"
    STOP = "stop"
    KILL = "kill"
    FREEZE = "freeze"
    THAW = "thaw"
    DETACH = "detach"
    ADOPT = "adopt"


class Duplicates(NamedTuple):
    """What a server tells the others about units that run outside raftctl's control (`duplicates.py`)."""

    wanted: Optional[tuple[str, ...]] = None
    """The units that the active host is waiting to add; None on any other host."""
    checked: tuple[str, ...] = ()
    """Those of the latest `wanted` that this server has queried."""
    running: tuple[str, ...] = ()
    """Those of `checked` that run here."""
    stopping: tuple[str, ...] = ()


class PeerDuplicates(NamedTuple):
    """The latest `duplicates` of another server, which are recent if it `is_heard`."""

    name: str
    duplicates: Annotated[Duplicates, "copies"] = Duplicates()
    is_heard: bool = False
    can_answer: bool = True


# --- events


class ClusterView(NamedTuple):
    """What the node knows of the cluster.

    `record`: the open takeover record under which this host may start resources, 0 for none. `delay_ns` and
    `stop_limit_ns` are its limits. `pause_index`: the log index of the last pause or resume.
    `last_*`: the latest takeover record, of whichever host. `probe`: its index if this leader wants to know
    whether another host answers for the VIPs, otherwise 0. `must_yield`: this host has reported an emergency
    start, and another one runs the resources or is about to. `is_stop_requested`: this leader is in a
    switchover that an operator has asked for. `follower_runs`: those of all members, or None if unknown.
    `is_host_stopping`: the host is rebooting or powering off.
    `needs_proof`: the latest record asks that of a successor. `held_record`: this host's open record, if it
    is the Raft leader and knows that no other host has run resources since that was opened; otherwise 0.
    `asked`: the latest `Duplicates.wanted`. `is_last_host`: this leader has nowhere to move the resources
    (P5.7). `cut_off`: this host has lost a VIP's network, which another server has (P5.8). `is_drained`: an
    operator has drained this host. `promise_ns`: the latest record's promise for `term`, or 0 (P6.20).
    `is_handed_over`: the leader of the previous term has closed its own record, and this node leads.
    """

    role: Role = Role.UNKNOWN
    term: int = 0
    record: int = 0
    delay_ns: int = 0
    stop_limit_ns: int = 0
    pause_index: int = 0
    paused: bool = False
    last_record: int = 0
    last_closed: bool = False
    last_stop_failed: bool = False
    probe: int = 0
    must_yield: bool = False
    is_stop_requested: bool = False
    follower_runs: Optional[FollowerRuns] = None
    is_only_member: bool = False
    is_host_stopping: bool = False
    needs_proof: bool = False
    held_record: int = 0
    asked: tuple[str, ...] = ()
    peers: tuple[PeerDuplicates, ...] = ()
    is_last_host: bool = False
    cut_off: Optional[Cause] = None
    is_drained: bool = False
    promise_ns: int = 0
    is_handed_over: bool = False

    @property
    def is_served_elsewhere(self) -> bool:
        """True if another host says that it runs its resources."""
        return any(peer.duplicates.wanted is not None for peer in self.peers)


class Emergency(NamedTuple):
    """The VIPs and units of an emergency start, in listed order; none if there is no emergency (P6.14).

    If there is one, this event precedes even `Recover`. `is_handover`: no operator has declared it, but
    `svcinstall` has found these units running (P6.16).
    """

    resources: tuple[Resource, ...] = ()
    started_at: float = 0.0
    started_ns: int = 0
    is_handover: bool = False

    @property
    def is_declared(self) -> bool:
        """True if this is an emergency to the operator."""
        return bool(self.resources) and not self.is_handover

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(each.name for each in self.resources)

    @property
    def units(self) -> tuple[str, ...]:
        return tuple(each.name for each in self.resources if each.traits.is_systemd_unit)


class Recover(NamedTuple):
    """The first event: what the previous run left. `orphans` are process groups missing from the journal.

    `was_reset`: the watchdog device that the journal names says that it caused the last reboot.
    """

    instance: str
    journal: Optional[Journal]
    same_boot: bool = True
    orphans: tuple[Group, ...] = ()
    was_reset: bool = False


class NodeReady(NamedTuple):
    """A node process has started. Its `instance` differs from the last one after it has changed clusters."""

    instance: str


class Reload(NamedTuple):
    """The operator has reloaded the configuration, which clears the failures and retries failed changes."""

    settings: Settings


class Shutdown(NamedTuple):
    """Stop everything until the next `NodeReady`. Only an `orderly` shutdown runs the `stop` hook."""

    orderly: bool


class Signal(enum.Enum):
    """Events without data."""

    TICK = "tick"  # a deadline has passed, or the lease may have changed
    FORCE_STOP = "force_stop"  # a second stop signal: kill whatever is still stopping
    VIP_TAKEN = "vip_taken"  # another host answers for a VIP while units are frozen here


class Completed(NamedTuple):
    """A driver has finished its latest START, STOP, FREEZE, DETACH or ADOPT of `resource`."""

    resource: Resource
    op: Op
    error: Optional[Cause] = None
    was_killed: bool = False
    """The script did not end by itself, as after its timeout."""


class MustKill(NamedTuple):
    """The unit `resource` is past its deadline, and cannot be frozen or is not using its second chance."""

    resource: Resource
    reason: KillReason


class Fault(NamedTuple):
    """A started resource has failed or disappeared, or the monitor has failed.

    `source` names the resource, if any. The subject of `cause` may be only a part of it.
    """

    cause: Cause
    source: str = ""


class Restarting(NamedTuple):
    """Whether systemd or an administrator is restarting the started resource `name`.

    `restarts` changes with every restart, even with one that was over too soon to be seen in progress.
    """

    name: str
    in_progress: bool
    restarts: int = 0


class StopConfirmed(NamedTuple):
    """An operator vouches for a failed stop on this host, for which the cluster is not waiting."""


class PartRunning(NamedTuple):
    """A part of the stopped unit `name` is active. Each poll repeats this."""

    name: str


class HealthChanged(NamedTuple):
    """`source`, such as a check, has a new `problem`, or none. An optional one only lowers the preference.

    `is_changing`: the latest run of the check had the opposite result, but has not changed the verdict yet.
    """

    source: str
    problem: Optional[Cause]
    required: bool = True
    is_changing: bool = False


class PortsRead(NamedTuple):
    """The TCP ports that listen on this host. This precedes a failed `follower`, and each `ProbeOutcome`.

    For a run that has passed, they are those at its start.
    """

    ports: tuple[int, ...]


class ProbeOutcome(NamedTuple):
    """A run of the check or monitor `source` has ended. `is_failing` is the verdict after it."""

    source: str
    has_passed: bool
    is_failing: bool
    is_required: bool = True


class HookUnitsFound(NamedTuple):
    """The scripts of the configured resource `hooks`, if there is one, have these hook units."""

    hooks: Optional[Resource] = None
    names: tuple[str, ...] = ()


class HookUnitsChecked(NamedTuple):
    """Those of the hook units that are not down, or have a part that is not."""

    running: tuple[str, ...]


class TrialsChanged(NamedTuple):
    """The new entries of `Report.trials` for the configuration `key`."""

    key: str
    trials: tuple[Change, ...]


class Spawned(NamedTuple):
    """A process group exists and waits for PROCEED before it runs anything."""

    resource: Resource
    group: Group


class Exited(NamedTuple):
    group: Group


class CommandsChanged(NamedTuple):
    """The number of `lead` commands that are waiting or running has changed."""

    total: int


class OrderFound(NamedTuple):
    """The `pairs` among the queried `units`. If `is_pending`, no unit starts before the next such event."""

    units: tuple[str, ...] = ()
    pairs: tuple[After, ...] = ()
    is_pending: bool = False


class UnitsChecked(NamedTuple):
    """Which of the `units` of `Report.to_check` are `running`, or have a part that is."""

    units: tuple[str, ...] = ()
    running: tuple[str, ...] = ()


class DisksFound(NamedTuple):
    """The managed `mounts` that two hosts must not have at once. The start of `waiting` expects PROCEED."""

    mounts: tuple[str, ...]
    waiting: Optional[Resource] = None


class PromiseChecked(NamedTuple):
    """Whether a running keeper enforces the promise in `Controller.leased_units`."""

    is_kept: bool


class JournalWritten(NamedTuple):
    """The last `WriteJournal` is durable, or has failed with `error`."""

    error: str = ""


class WatchdogArmed(NamedTuple):
    """The watchdog is armed, and its driver reports `timeout_s`; or arming it has failed with `error`."""

    timeout_s: int = 0
    error: str = ""


Event = Union[
    ClusterView,
    Emergency,
    Recover,
    NodeReady,
    Reload,
    StopConfirmed,
    Shutdown,
    Signal,
    Completed,
    MustKill,
    Fault,
    HealthChanged,
    PortsRead,
    ProbeOutcome,
    HookUnitsFound,
    HookUnitsChecked,
    TrialsChanged,
    Spawned,
    Exited,
    CommandsChanged,
    OrderFound,
    UnitsChecked,
    DisksFound,
    PromiseChecked,
    JournalWritten,
    Restarting,
    PartRunning,
    WatchdogArmed,
]


# --- actions


class Call(NamedTuple):
    """Have the driver of `resource` perform `op`.

    `term` is the fencing token. `groups`: for PROCEED the group to release, otherwise the groups in the
    journal. `cause`: why it is stopped. `since`: for DETACH, when the resource started, or 0 if not intact.
    """

    op: Op
    resource: Resource
    term: int = 0
    attempt: int = 1
    groups: tuple[Group, ...] = ()
    cause: Optional[Cause] = None
    since: float = 0.0
    started_ns: int = 0
    """When the resources began to start, 0 if unknown. An older failure of a unit is not theirs."""
    is_addition: bool = False
    """A reload has added the resource, and it is being started on its own (P6.12)."""
    kill_reason: KillReason = KillReason.DEADLINE
    record: int = 0
    """The takeover record of the resources, or 0."""
    is_partial: bool = False
    """Other resources keep running during this stop (P5.7, P6.12)."""


class WriteJournal(NamedTuple):
    """Replace the journal, or delete it if None, and answer with `JournalWritten`."""

    journal: Optional[Journal]


class WatchdogOp(enum.Enum):
    ARM = "arm"
    FEED = "feed"
    DISARM = "disarm"


class WatchdogCall(NamedTuple):
    """Perform `op` on the watchdog `device` now. ARM requests `timeout_s`, and expects `WatchdogArmed`."""

    op: WatchdogOp
    device: str
    timeout_s: int = 0


class WatchdogUnfed(NamedTuple):
    """Log that the armed watchdog is no longer fed. It fires in `left_ns`, or None if that is unknown."""

    left_ns: Optional[int] = None


class ArmedReboot(NamedTuple):
    """The last boot ended with the watchdog `device` armed. As an action: log that and add it to the history.

    Unless `was_reset`, the host may also have lost power.
    """

    device: str
    was_reset: bool
    had_failed_stop: bool


class Notify(NamedTuple):
    """Send `notice` about the takeover record `record` to all peers."""

    notice: Notice
    record: int


class Transition(NamedTuple):
    """Log that the controller has entered `state`."""

    state: State
    cause: Optional[Cause] = None


class LogFailure(NamedTuple):
    """Log a resource failure or a failed stop, and add it to the history."""

    cause: Cause
    stop_failed: bool = False


class LogServiceGone(NamedTuple):
    """Log that a failed `follower` hook does not block the failover, because `port` has closed (P6.15)."""

    port: int


class ShutdownComplete(NamedTuple):
    """Nothing more can be done for the last `Shutdown`. The journal may still be being written."""

    state: State


class EndEmergency(NamedTuple):
    """Delete the file of the emergency start, whose resources have been adopted or have stopped."""


Action = Union[
    EndEmergency,
    Call,
    WriteJournal,
    WatchdogCall,
    ArmedReboot,
    WatchdogUnfed,
    Notify,
    Transition,
    LogFailure,
    LogServiceGone,
    ShutdownComplete,
]


# --- the report


class Failure(NamedTuple):
    """A resource failure that still counts, and its Unix time."""

    cause: Cause
    at: float


class ChangeAction(enum.Enum):
    ADD = "add"
    REMOVE = "remove"
    RESTART = "restart"  # hooks that have changed, or a unit after a changed position in `services`


class ChangeState(enum.Enum):
    IN_PROGRESS = "in_progress"
    DEFERRED = "deferred"  # until the next failover or `hook rerun`
    PAUSED = "paused"  # until `resume`
    FAILED = "failed"  # a reload retries it; a failed removal is also retried periodically
    BLOCKED = "blocked"  # until an earlier change no longer fails, or another server has stopped its copy


class Change(NamedTuple):
    """A difference between what runs here and the loaded configuration. `cause` is why it has FAILED."""

    name: str
    action: ChangeAction
    state: ChangeState
    cause: Optional[Cause] = None


class UnitTrial(NamedTuple):
    """An added unit that would fail alone until `ends_ns`, which is the Unix time `ends_at`."""

    name: str
    ends_ns: int = 0
    ends_at: float = 0.0


class Report(NamedTuple):
    """What the controller tells its node after every change. The defaults describe a host without resources.

    Takeover records are named by their log index.
    """

    state: State = State.STOPPED
    idle: bool = True
    """Nothing can be running here."""
    record: int = 0
    """The record under which resources may be running; 0 if there is none or it is unknown."""
    stopped_through: int = 0
    """Nothing runs, or will ever start, under this record or an earlier one."""
    has_resources: bool = False
    """This host needs a takeover record when it leads."""
    stop_limit_ns: int = 0
    """The longest a stop may take; 0 if there is nothing to stop but a VIP."""
    vip_expiry_ns: int = 0
    """How long the VIP can outlast the lease; 0 without a VIP."""
    pause_index: int = 0
    """The last pause or resume that has taken full effect here; 0 while one is in progress."""
    interrupted: bool = False
    """The cluster is paused, and the resources here are not all running."""
    eligibility: Eligibility = Eligibility.ELIGIBLE
    cause: Optional[Cause] = None
    """Why the host is not ELIGIBLE."""
    outlook: Eligibility = Eligibility.ELIGIBLE
    """The eligibility by health problems alone, if the latest run of each check were its verdict.
    It is LAST_RESORT only on a standby whose resources have failed repeatedly (P5.7)."""
    problems: tuple[Cause, ...] = ()
    """All current health problems."""
    failures: tuple[Failure, ...] = ()
    stop_error: Optional[Cause] = None
    stop_failures: int = 0
    units: tuple[str, ...] = ()
    """The units that may be running here, or else the configured ones. They need their drop-ins."""
    vips: tuple[str, ...] = ()
    """The addresses that may be on this host, or else the configured ones."""
    waiting_for: tuple[str, ...] = ()
    """The resources that are starting, restarting or stopping right now, or are `down`."""
    down: tuple[str, ...] = ()
    """A failed unit and the resources after it, while the rest keeps running (P5.7)."""
    down_cause: Optional[Cause] = None
    restarts: int = 0
    """Changes whenever systemd or an administrator has restarted a running resource."""
    changes: tuple[Change, ...] = ()
    """What is left to do after a reload. A resource is listed until it has started or verifiably stopped."""
    trials: tuple[Change, ...] = ()
    """The checks and monitors that a reload has added or changed under running resources, until they pass."""
    emergency: Emergency = Emergency()
    """What runs without a record. The other fields disregard it until it is being adopted or stopped."""
    disks: tuple[str, ...] = ()
    """The managed mounts for which a takeover needs proof, from this host or by it (P6.17)."""
    watchdog_delay_ns: int = 0
    """How long after the lease the watchdog may take to reset this host; 0 if no resource needs it."""
    follower: FollowerHook = FollowerHook()
    """The hook that would stop what may be running here, or else the configured one."""
    follower_runs: FollowerRuns = FollowerRuns()
    """This host's own latest runs, for the node to share."""
    follower_wait_ns: int = 0
    """How long the record of the running resources makes a successor wait for that hook; 0 if not at all."""
    follower_stop_ns: Optional[int] = None
    """The longest of the hook's recent stops, if `follower_wait_ns` is set and there has been one."""
    is_watchdog_armed: bool = False
    """This node or an earlier supervisor has armed the watchdog, or is about to."""
    armed_reboot: Optional[ArmedReboot] = None
    """How the last boot ended, until that expires or is cleared like a failure."""
    units_on_trial: tuple[UnitTrial, ...] = ()
    """The running units whose failure would not move the other resources (P6.12)."""
    frozen: tuple[str, ...] = ()
    """The units whose stop was frozen at its deadline (P6.4)."""
    duplicates: Annotated[Duplicates, "copies"] = Duplicates()
    to_check: tuple[str, ...] = ()
    """The units for which the controller expects `UnitsChecked`."""
    blocking_duplicate: Annotated[tuple[str, str], "blockingCopy"] = ("", "")
    """The unit that cannot be added yet, and the server that keeps running it (P6.16)."""
    hook_guard: HookGuard = HookGuard.UNDECIDED
    stray_hook_units: tuple[str, ...] = ()
    """The hook units that run here although `follower` has run."""
    is_follower_unconfirmed: bool = False
    """In a cutover, this drained host's `follower` hook has failed, so it must stay drained (P6.12)."""
    has_commands: bool = False
    """A `lead` command is waiting or running."""
    promise_ns: int = 0
    """What `record` is to promise (`promise.py`), or 0."""
