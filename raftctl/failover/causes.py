"""Reason codes for stopping resources or not leading, and the one place that turns them into text."""

from __future__ import annotations

import enum
from typing import NamedTuple


class Reason(enum.Enum):
    """The values appear in JSON output and in the journal."""

    # Health problems. They make the host a worse candidate, but stop nothing.
    CHECK_PENDING = "check_pending"
    CHECK_FAILED = "check_failed"
    UNIT_UNLOADABLE = "unit_unloadable"
    INTERFACE_DOWN = "interface_down"
    DISK_FULL = "disk_full"
    DISK_READ_ONLY = "disk_read_only"
    # Resource failures.
    SCRIPT_FAILED = "script_failed"
    RESOURCE_FAILED = "resource_failed"
    RESTARTED = "restarted"
    MONITOR_FAILED = "monitor_failed"
    JOURNAL_FAILED = "journal_failed"
    # Failed stops. SCRIPT_FAILED is one too if the script is required.
    STOP_FAILED = "stop_failed"
    STOP_UNVERIFIABLE = "stop_unverifiable"
    # Other reasons to stop.
    STOPPED_EXTERNALLY = "stopped_externally"
    LEASE_EXPIRED = "lease_expired"
    DEMOTED = "demoted"
    NEW_TERM = "new_term"
    SHUTDOWN = "shutdown"
    RECOVERY = "recovery"
    STANDBY = "standby"
    IDLE = "idle"
    RECONFIGURED = "reconfigured"
    # Why the leader changed, other than for a health problem or a resource failure.
    STARTUP = "startup"
    ELECTION = "election"
    UNREACHABLE = "unreachable"
    QUORUM_LOST = "quorum_lost"
    CRASHED = "crashed"
    DAEMON_STOPPED = "daemon_stopped"
    PLANNED_RESTART = "planned_restart"
    HOST_REBOOT = "host_reboot"
    HOST_SHUTDOWN = "host_shutdown"
    TRANSFER = "transfer"
    DRAINED = "drained"
    REMOVED = "removed"
    PREEMPTED = "preempted"
    DISK_HUNG = "disk_hung"
    PAUSED = "paused"
    UNKNOWN = "unknown"


class Cause(NamedTuple):
    """Why something happened.

    `subject` is the resource or script concerned, and `detail` its exit status or state. Anyone may read
    both. `output` is a script's last line, which may contain secrets: show it only to trusted clients.
    """

    reason: Reason
    subject: str = ""
    detail: str = ""
    output: str = ""
    was_killed: bool = False  # a signal has ended a unit's main process


_TEXTS = {
    Reason.CHECK_PENDING: "check has not run yet{on}",
    Reason.CHECK_FAILED: "check failed{on}",
    Reason.UNIT_UNLOADABLE: "{subject} cannot be loaded{on}",
    Reason.INTERFACE_DOWN: "the interface for {subject} is unusable{on}",
    Reason.DISK_FULL: "disk full{on}",
    Reason.DISK_READ_ONLY: "disk read-only{on}",
    Reason.SCRIPT_FAILED: "{subject} hook failed{on}",
    Reason.RESOURCE_FAILED: "{subject} failed{on}",
    Reason.RESTARTED: "{subject} failed{on} and was restarted by systemd",
    Reason.MONITOR_FAILED: "monitor failed{on}",
    Reason.JOURNAL_FAILED: "the resource journal cannot be written{on}",
    Reason.STOP_FAILED: "{subject} failed to stop{on}",
    Reason.STOP_UNVERIFIABLE: "the stop command of {subject} failed{on}",
    Reason.STOPPED_EXTERNALLY: "{subject} was stopped{on}",
    Reason.LEASE_EXPIRED: "the lease expired{on}",
    Reason.DEMOTED: "no longer the leader{on}",
    Reason.NEW_TERM: "a new leadership began{on}",
    Reason.SHUTDOWN: "raftctl is stopping{on}",
    Reason.RECOVERY: "cleaning up after the previous run of raftctl{on}",
    Reason.STANDBY: "another host is the leader",
    Reason.IDLE: "nothing is left to run{on}",
    Reason.RECONFIGURED: "the configuration has changed{on}",
    Reason.STARTUP: "election after startup",
    Reason.ELECTION: "another node started an election",
    Reason.UNREACHABLE: "{host} unreachable",
    Reason.QUORUM_LOST: "{host} lost its quorum",
    Reason.CRASHED: "raftctl crashed or hung{on}",
    Reason.DAEMON_STOPPED: "raftctl stopped{on}",
    Reason.PLANNED_RESTART: "planned restart{on} by svcrestart or apply",
    Reason.HOST_REBOOT: "reboot of {host}",
    Reason.HOST_SHUTDOWN: "shutdown of {host}",
    Reason.TRANSFER: "transfer by {subject}",
    Reason.DRAINED: "{host} drained",
    Reason.REMOVED: "{host} removed from the cluster",
    Reason.PREEMPTED: "{host} preempted by a host with a higher priority",
    Reason.DISK_HUNG: "disk not responding{on}",
    Reason.PAUSED: "return to the host that has the resources during the pause",
    Reason.UNKNOWN: "{host} stepped down",
}


def summarize(cause: Cause, host: str = "") -> str:
    """Return a short phrase such as "haproxy.service failed on h1"."""
    return _TEXTS[cause.reason].format(
        subject=cause.subject, host=host or "this host", on=f" on {host}" if host else ""
    )


def describe(cause: Cause, host: str = "", *, with_output: bool = False) -> str:
    """Return `summarize` followed by the detail and, if `with_output`, the script's last line."""
    parts = summarize(cause, host), cause.detail, cause.output if with_output else ""
    return ": ".join(filter(None, parts))
