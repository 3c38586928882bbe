"""Changes to the configured VIPs and units, and the checks for P6.12: they disturb nothing else."""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable

from raftctl.cluster.store.requests import RequestKind
from raftctl.config.schema import Check
from raftctl.failover.journal import peek_journal
from raftctl.failover.model import ChangeAction, ChangeState, Report, State
from simulation import last_host
from simulation.applications import DISK, SERVICES, UNIT, UNITS
from simulation.rng import Rng
from simulation.units import UNLISTED, StopFault
from simulation.vips import ADDRESSES

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.world import World

MS = 1_000_000
_ACTIVE = State.STARTING, State.RUNNING
MISTYPED_CHECK = Check(("/mistyped",), 200 * MS, 100 * MS, fall=1)


class ConfigFile:
    """The resources in the configuration file of one host: VIPs and units, in start order."""

    def __init__(self, host: Host) -> None:
        world = host.world
        self._host = host
        self.names = ADDRESSES[:1] * world.profile.vips
        if UNIT in world.applications.kinds:
            self.names += (DISK, UNIT) if world.applications.starts_with_disk else (UNIT,)
            self.names += SERVICES[1:] * world.profile.lists_all_services
        self.checks = world.profile.checks
        self.monitors = world.profile.monitors
        self.failed: set[str] = set()  # the additions that have failed since the resources started
        self._report = Report()
        # Unit → the hosts whose copy the running resources here must wait for.
        self._known_copies: dict[str, list[Host]] = {}
        # The resources that have started here, and have been in the file ever since.
        self._untouched: list[str] = []
        self._predates_mistyped_check = False  # the resources ran before the file had it

    @property
    def vips(self) -> tuple[str, ...]:
        return tuple(name for name in self.names if name in ADDRESSES)

    @property
    def services(self) -> tuple[str, ...]:
        return tuple(name for name in self.names if name in UNITS)

    def apply(self, names: tuple[str, ...]) -> None:
        """Edit the file, and reload if the supervisor is running."""
        host = self._host
        host.world.trace(host.name, f"is configured with {', '.join(names) or 'no VIP or unit'}")
        self.names = names
        self.failed &= set(names)
        self._untouched = [name for name in self._untouched if name in names]
        self._excuse_units()
        if host.supervisor:
            host.supervisor.loop.after(0, host.supervisor.reload)

    def apply_checks(self, *checks: Check) -> None:
        """Replace the checks, and reload like `apply`."""
        self.checks = checks
        self.apply(self.names)

    def apply_monitors(self, *monitors: Check) -> None:
        """Replace the monitors, and reload like `apply`."""
        self.monitors = monitors
        self.apply(self.names)

    def observe(self, report: Report) -> None:
        """Follow the controller, and check that a failed addition does not count against the host."""
        before = self._report
        self._report = report
        self._excuse_units()
        if report.state is not State.RUNNING:
            self._known_copies.clear()
        last_host.check_report(self._host, before, report)
        if report.down:
            running = (name for name in (*report.vips, *report.units) if name not in report.down)
            self._untouched = [name for name in running if name in self.names]
        elif report.state is State.RUNNING and not report.changes:
            self._untouched = [name for name in (*report.vips, *report.units) if name in self.names]
        elif report.state not in (*_ACTIVE, State.UNMANAGED):
            self._untouched = []
            self.failed.clear()
            self._predates_mistyped_check = False
        if report.state is State.RUNNING and MISTYPED_CHECK not in self.checks and not report.problems:
            self._predates_mistyped_check = True
        if self._predates_mistyped_check and report.cause and report.cause.subject == "mistyped":
            self._host.world.fail("P6.12: a check on trial counts against the host", self._host.name)
        failed = [change.name for change in report.changes if change.state is ChangeState.FAILED]
        self._untouched = [name for name in self._untouched if name not in failed]
        self.failed.update(name for name in failed if name in self.names)
        added = [
            change.name
            for change in before.changes
            if (change.action, change.state) == (ChangeAction.ADD, ChangeState.IN_PROGRESS)
        ]
        for failure in report.failures:
            if failure.cause.subject in added and failure not in before.failures:
                self._host.world.fail("P6.12: a failed addition counts as a failure", failure.cause.subject)

    def _excuse_units(self) -> None:
        """Note the units that raftctl has not started, and cannot be relied on to stop."""
        report = self._report
        for name, unit in self._host.units.items():
            if unit.is_manual and unit.is_running and name not in report.units:
                if name not in self.names:
                    unit.excuse = "a unit was started by hand, and then removed from the file"
                elif report.state is State.RUNNING and not report.units:
                    unit.excuse = "a unit that was started by hand has outlived those that raftctl started"

    def expect_answer(self, name: str, other: Host) -> None:
        """Note the copy of `name` on `other`, if this host has heard of it while waiting to add that unit."""
        process = self._host.process
        peers = process.published.peer_duplicates if process else ()
        is_known = any(name in peer.duplicates.running and other.name in peer.name for peer in peers)
        if is_known and name in (self._report.duplicates.wanted or ()):
            self._known_copies.setdefault(name, []).append(other)

    def check_addition(self, name: str) -> None:
        """Check that no partition, crash or restart of another host has made this one forget its copy."""
        for other in self._known_copies.pop(name, ()):
            copy = other.units[name]
            if copy.is_running and copy.excuse == UNLISTED and not self._host.units[name].is_running:
                self._host.world.fail("P6.16: added beside a copy", f"{self._host.name} and {other.name}")

    def check_stop(self, name: str) -> None:
        """Check that `name` may be stopped, or kept from restarting, while the other resources run."""
        if self._report.state in _ACTIVE and name in self._untouched:
            self._host.world.fail("P6.12: a reload interrupts another resource", f"{self._host.name}: {name}")

    def check_journal(self, text: str | None) -> None:
        """Check that the journal `text` names each unit that is running under the current record."""
        names = [each.name for each in peek_journal(text).resources]
        for name, unit in self._host.units.items():
            is_current = self._report.state in _ACTIVE and unit.record == self._report.record
            if is_current and unit.is_running and not unit.is_manual and name not in names:
                self._host.world.fail(
                    "P6.12: a running unit leaves the journal", f"{self._host.name}: {name}"
                )


def reconfigure(world: World, rng: Rng, leader: Host) -> None:
    """Change the leader's resources, and give most hosts the same ones, each at its own time."""
    vips = leader.file.vips
    services = leader.file.services
    if rng.chance(0.6):
        vips = tuple(address for address in rng.shuffled(list(ADDRESSES)) if rng.chance(0.6))
    if rng.chance(0.15):
        services = tuple(rng.shuffled(list(services)))
    elif rng.chance(0.8):
        kept = services[: max(len(services) - rng.between(0, 1) - 2 * rng.chance(0.1), 0)]
        services = (
            *kept,
            *(name for name in world.applications.units if name not in services and rng.chance(0.5)),
        )
    for name, unit in leader.units.items():
        if (name in services) != (name in leader.file.services) and rng.chance(0.25):
            if name in services:
                unit.is_broken = True
            else:
                unit.stop_fault = rng.choice(list(StopFault))
            world.after(rng.between(200, 4000) * MS, unit.repair)
    if rng.chance(0.1):
        _mistype_check(world, rng)
    for host in world.hosts:
        if rng.chance(0.9):
            world.follow_up(rng.between(0, rng.choice((5, 800))) * MS, host.file.apply, (*vips, *services))


def add_units(world: World, rng: Rng, leader: Host) -> None:
    """Append all the other units on every host. Later, usually crash one of them and run `apply` again."""
    added = [name for name in world.applications.units if name not in leader.file.names]
    if not added:
        return
    for host in world.hosts:
        world.follow_up(rng.between(0, 800) * MS, host.file.apply, (*leader.file.names, *added))
    if rng.chance(0.7):
        unit = leader.units[rng.choice(added)]
        crash_ms = rng.between(1000, 10_000)
        world.follow_up(crash_ms * MS, lambda: unit.crash(restarts=False))
        world.follow_up((crash_ms + rng.between(0, 6000)) * MS, lambda: leader.file.apply(leader.file.names))


def add_running_unit(world: World, rng: Rng, leader: Host, disturb: Callable[[Host], None]) -> None:
    """Append a unit that runs on a standby, in any order of the hosts. Often `disturb` that standby."""
    standby = rng.choice([host for host in world.hosts if host is not leader] or [leader])
    listed = [name for host in world.hosts for name in host.file.names]
    unused = [name for name in SERVICES if name not in listed and not _is_anywhere(world, name)]
    if standby is leader or standby.supervisor is None or not unused:
        return
    name = unused[0]
    standby.units[name].start_unlisted()
    for host in world.hosts:
        world.follow_up(
            rng.between(0, rng.choice((800, 6000))) * MS, host.file.apply, (*leader.file.names, name)
        )
    for delay_ms in range(0, 6000, 100):
        world.after(delay_ms * MS, leader.file.expect_answer, name, standby)
    if rng.chance(0.75):
        world.follow_up(rng.between(500, 4000) * MS, disturb, standby)


def _is_anywhere(world: World, name: str) -> bool:
    return any(
        not host.units[name].status.is_down or (host.supervisor and name in host.supervisor.report.units)
        for host in world.hosts
    )


def _mistype_check(world: World, rng: Rng) -> None:
    """Give every host a check that always fails, and undo that a little later."""
    undo_ms = rng.between(300, 1500)
    for host in world.hosts:
        world.follow_up(rng.between(0, 200) * MS, host.file.apply_checks, MISTYPED_CHECK)
        world.after(undo_ms * MS, host.file.apply_checks, *world.profile.checks)


def follow_advice(world: World) -> None:
    """Do what `status` advises about failed and deferred changes. Called after all faults are healed."""
    for host in world.hosts:
        for unit in host.units.values():
            if unit.excuse:
                unit.stop()
        changes = host.supervisor.report.changes if host.supervisor and host.process else ()
        states = [change.state for change in changes]
        if ChangeState.FAILED in states:
            for unit in host.units.values():
                unit.repair()
                unit.reset_failed()
            host.supervisor.reload()
        if ChangeState.DEFERRED in states and host.process.reports_leader:
            world.transfers.request(host.process, "", RequestKind.RERUN)


def unify_files(world: World) -> None:
    """Give all hosts the same resources, as `status` advises if they differ."""
    names = max((host.file.names for host in world.hosts), key=len)
    for host in world.hosts:
        if host.file.names != names:
            host.file.apply(names)
