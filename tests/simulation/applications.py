"""The workload that hooks, a unit or a `lead` command start, and the checks for P6 (never two at once).

The application outlives its node and its supervisor. It runs until it is stopped or its host goes down.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.failover.journal import peek_journal

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.world import World

HOOKS = "hooked application"
REVIVED = "systemd has revived a dead service"
LEAD = "lead command"
UNIT = "app.service"
# A reload may add the others.
SERVICES = (UNIT, "web.service", "mail.service")
DISK = "data.mount"
UNITS = (*SERVICES, DISK)


class Applications:
    """Tracks where the application runs. `kinds` lists its components at the start of this run."""

    def __init__(self, world: World) -> None:
        self._world = world
        profile = world.profile
        self._running: list[tuple[Host, str]] = []
        self.kinds: tuple[str, ...] = world.rng.child("kinds").choice(profile.kinds)
        self._is_fence_required = world.rng.child("proof").chance(profile.required_fence) and profile.fences
        self._do_fences_differ = world.rng.child("fences differ").chance(profile.differing_fences)
        # The units that a file may list in this run.
        self.units = UNITS if world.rng.child("disk").chance(profile.disks) else SERVICES
        self.starts_with_disk = DISK in self.units and not world.rng.child("late disk").chance(
            profile.late_disks
        )
        # The takeover records for which a failed stop has been committed.
        self.failed_records: set[int] = set()
        # The addresses of the hosts for which a fence script has failed since they last started something.
        self.unfenced: set[str] = set()
        self.begun = 0

    def requires_fence(self, host: Host) -> bool:
        """Return True if the file of `host` has a required fence."""
        is_exception = host.name in self._world.profile.optional_fence_on or (
            self._do_fences_differ and self._world.rng.child(f"fence of {host.name}").chance(0.5)
        )
        return self._is_fence_required and not is_exception

    def start(self, host: Host, kind: str) -> None:
        self._world.announce(host.name, f"{kind} starts")
        self._world.started_at[kind] = self._world.now
        self.unfenced.discard(host.address)
        host.orphan = None
        host.was_halted = host.is_halted  # an operator can start a unit meanwhile
        self.check_failed_stops(host)
        own_excuse = host.units[kind].excuse if kind in UNITS else ""
        for other, part in self._running:
            if other is not host and (unit := other.find_unit(part)) and unit.cgroup.frozen_at is not None:
                is_unheard = kind in host.emergency.names and not other.emergency.resources
                cgroup = unit.cgroup
                if cgroup.overlap != "":
                    cgroup.overlap = own_excuse or "an emergency start was not reported" * is_unheard
            elif other is not host:
                excuse = own_excuse or self._excuse(other, part, host)
                if kind == part == DISK and DISK not in (*host.emergency.names, *other.emergency.names):
                    self._world.fail("P6.17: a disk is mounted twice", f"{host.name} and {other.name}")
                self._world.overlap("P6: two applications at once", f"{host.name} and {other.name}", excuse)
        if (host, kind) not in self._running:
            self._running.append((host, kind))
        self.begun += 1

    def revive(self, host: Host) -> None:
        """Let systemd restart the service of the hooks. Only its `follower` hook can end the overlap."""
        self._world.announce(host.name, f"{HOOKS} is revived")
        host.follower.excuse = REVIVED
        self._running.append((host, HOOKS))

    def check_failed_stops(self, host: Host) -> None:
        """Check, as `host` starts a resource, that no unit with a committed stop failure still runs
        elsewhere.
        """
        for other, kind in self._running:
            if other is not host and kind in UNITS and other.units[kind].record in self.failed_records:
                self._world.fail("P6.11: start after a failed stop", f"{host.name} and {other.name}")

    def _excuse(self, other: Host, kind: str, host: Host) -> str:
        """Return why `kind` may still run on `other` when something starts on `host`, or "".

        For what raftctl has started, P6 always holds with a watchdog, with a required fence on either host,
        with an optional fence that has not failed, and during a pause that `other` has journaled.
        """
        if kind in other.emergency.names:
            return other.emergency_excuse
        if kind == HOOKS and other.follower.excuse == REVIVED:
            return REVIVED
        if kind in UNITS and other.units[kind].excuse:
            return other.units[kind].excuse
        if self.requires_fence(other) or self.requires_fence(host) or self._world.profile.watchdog:
            return ""
        if kind == DISK:
            return ""
        if self._world.profile.fences and other.address not in self.unfenced:
            return ""
        if kind == HOOKS and other.follower.excuse:
            return other.follower.excuse
        if kind in UNITS and other.units[kind].survived_stop:
            return "a stop failed before the cluster could record that"
        if other.find_unit(kind):
            return ""  # systemd enforces the lease, whatever has become of raftctl
        if other.orphan and not other.orphan.in_pause:
            is_covered = host.process in other.orphan.notified and not other.was_halted
        else:
            is_covered = other.has_journaled_pause or other.supervisor_alive and not other.was_halted
        return "" if is_covered else "raftctl hung or was killed, and could not notify the next leader"

    def check_start(self, host: Host, unit: str = "") -> None:
        """Check that `host` has the lease, a durable journal entry and a committed, open takeover record."""
        world = self._world
        supervisor = host.supervisor
        world.pauses.check_not_paused(host, "a resource starts")
        if not supervisor.parts.lease.left_ns:
            world.fail("P5: start without the lease", host.name)
        record = supervisor.report.record
        journal = peek_journal(host.durable_journal)
        names = [each.name for each in journal.resources]
        if journal.record != record or not names or (unit and unit not in names):
            world.fail("P6: start not journaled", f"{host.name}: {record}, {journal}")
        if host.process is None:
            return  # just killed; the supervisor has not noticed yet
        last = host.process.store.takeover
        if last is None or (last.index, last.instance, last.done) != (record, host.process.instance, False):
            world.fail("P6: start without an open record", f"{host.name}: {record}, {last}")
        if unit == DISK and not (last.needs_proof or world.profile.watchdog):
            world.fail("P6.17: mount under a record that needs no proof", f"{host.name}: {last}")
        if not last.allows_processes:
            world.fail("P6.1: start under a record that covers only VIPs", f"{host.name}: {last}")

    def stop(self, host: Host, *kinds: str) -> None:
        """Stop the given components, or all of them by default."""
        for kind in kinds or dict.fromkeys((*self.kinds, *UNITS)):
            if (host, kind) in self._running:
                self._world.announce(host.name, f"{kind} stops")
                self._running.remove((host, kind))
                if host.supervisor_alive and not self.runs_at(host):
                    host.orphan = None

    def check_disarm(self, host: Host) -> None:
        """Check that nothing runs on `host` that its watchdog should cover."""
        for other, kind in self._running:
            if other is host and kind not in host.emergency.names:
                excuse = host.units[kind].excuse if kind in UNITS else ""
                self._world.overlap("P6.13: disarmed while the application runs", host.name, excuse)

    def runs_at(self, host: Host, *kinds: str) -> bool:
        """Return True if any of the given components (default: all) runs on `host`."""
        return any(host is other and (not kinds or kind in kinds) for other, kind in self._running)

    @property
    def at_leader(self) -> bool:
        """True if the whole application runs on the leader and nothing runs elsewhere."""
        leaders = [host for host in self._world.hosts if host.process and host.process.reports_leader]
        wanted = [
            (host, kind)
            for host in leaders
            for kind in (*(each for each in self.kinds if each != UNIT), *host.file.services)
        ]
        return bool(leaders or not self.kinds) and set(self._running) == set(wanted)
