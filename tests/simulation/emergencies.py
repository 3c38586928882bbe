"""What `raftctl emergency` does to a simulated host, and the file that it leaves for the daemon."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Callable

from raftctl.cluster.leadership.takeover import STOPPING_TTL_NS
from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.model import DATABASE, Emergency, Kind, Resource, State
from raftctl.resources.settings import configured_resources
from raftctl.resources.systemd.guards import FlagState
from raftctl.util.quantities import MILLISECOND, SECOND
from simulation.agents import AgentProcess
from simulation.units import StopFault

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.node import Process
    from simulation.rng import Rng
    from simulation.world import World

# Longer than a leader waits for other resources outside the latest record.
_LONGEST_DELAY_MS = 20_000
_SILENCE_POLL_NS = 20 * MILLISECOND


class File:
    """Replaces `raftctl.resources.emergency.EmergencyFile`."""

    def __init__(self, context: Any, data_dir: str, post: Callable[[Emergency], None]) -> None:
        self._host = context.loop.supervisor.host
        self._post = post
        self._last = Emergency()

    def refresh(self) -> None:
        if self._host.emergency != self._last:
            self._last = self._host.emergency
            self._post(self._last)

    def end(self) -> None:
        what = "handover" if self._last.is_handover else "emergency"
        self._host.world.announce(self._host.name, f"the {what} is over")
        self._host.emergency = Emergency()

    def close(self) -> None:
        """There is no timer to cancel."""


def start(host: Host) -> None:
    vips = [Resource(Kind.VIP, address, 2 * SECOND, prefix=32) for address in host.file.vips]
    units = [Resource(Kind.UNIT, name, 90 * SECOND) for name in host.file.services]
    roles = [each for each in configured_resources(host.supervisor.config) if each.name == DATABASE]
    host.emergency = Emergency((*roles, *vips, *units), 1.0, host.supervisor.loop.now())
    host.emergency_excuse = ""
    _track_silence(host, host.emergency)
    _start_once_stopped(host, host.emergency, has_frozen=bool(host.supervisor.report.frozen))
    host.supervisor.parts.lease.refresh()


def _start_once_stopped(host: Host, emergency: Emergency, *, has_frozen: bool) -> None:
    if host.emergency != emergency:
        return
    if has_frozen and host.supervisor and host.supervisor.report.state in (State.STOPPING, State.STARTING):
        host.world.after(200 * MILLISECOND, lambda: _start_once_stopped(host, emergency, has_frozen=True))
        return
    if host.database:
        host.local_data = host.local_data.after_emergency()
        steps = host.database.promote(f"emergency{host.world.now}", is_emergency=True)
        AgentProcess(host.database, steps, lambda outcome: _start_rest(host, emergency))
    else:
        _start_rest(host, emergency)


def _start_rest(host: Host, emergency: Emergency) -> None:
    for resource in emergency.resources if host.emergency == emergency else ():
        if resource.kind is Kind.VIP:
            host.world.kernels.keep(host, resource.name)
        elif resource.kind is Kind.UNIT:
            host.flag = FlagState.DETACHED
            host.units[resource.name].cgroup.thaw()
            host.units[resource.name].start()


def install(host: Host) -> None:
    """Hand over the running units as `svcinstall` does, and start raftctl."""
    running = [name for name in host.file.services if host.units[name].is_running]
    if running:
        units = tuple(Resource(Kind.UNIT, name, 90 * SECOND) for name in running)
        host.emergency = Emergency(units, 1.0, 1, is_handover=True)
    host.bring_up()


def _track_silence(host: Host, emergency: Emergency) -> None:
    world = host.world
    if host.emergency != emergency or not emergency.resources:
        return
    is_down = host.is_frozen or not (host.process and host.supervisor)
    for other in world.hosts:
        routes = (host.address, other.address), (other.address, host.address)
        if is_down or any(world.network.is_cut(*route) for route in routes):
            host.unheard_at[other] = world.now
    world.after(_SILENCE_POLL_NS, _track_silence, host, emergency)


def observe_takeover(leader: Process) -> None:
    """Excuse the emergencies that `leader`, which is about to start its resources, cannot know of."""
    now = leader.world.now
    for host in leader.world.hosts:
        if host is leader.host or not host.emergency.resources:
            continue
        if now - host.unheard_at.get(leader.host, 0) < STOPPING_TTL_NS:
            host.emergency_excuse = "the host of an emergency could not be heard"
        elif now - leader.host.started_at < SECOND and host.address not in leader.heard_from:
            host.emergency_excuse = (
                "a leader that had just started had not heard from the host of an emergency"
            )


def stop(host: Host) -> None:
    """Finish an `emergency stop`, which deletes the file only if no unit is left running."""
    units = [host.units[name] for name in host.emergency.names if name in host.units]
    if not host.emergency.resources or any(unit.is_running for unit in units):
        return
    for unit in units:
        unit.reset_failed()
    for address in host.world.kernels.addresses_at(host):
        host.world.kernels.remove(host, address)
    if host.database and host.database.is_primary:
        AgentProcess(host.database, host.database.demote(is_planned=True), lambda outcome: stop(host))
        return
    host.flag = FlagState.FORBIDDEN
    host.emergency = Emergency()
    if host.supervisor:
        host.supervisor.parts.resources._emergency.refresh()


def leave_alone(world: World, rng: Rng, survivor: Host) -> None:
    """Power off all other hosts, start an emergency on `survivor`, and bring the others back one by one."""
    if any(host.is_down or host.emergency.resources for host in world.hosts):
        return
    others = rng.shuffled([host for host in world.hosts if host is not survivor])
    for host in others:
        host.is_down = host.is_unplugged = True
        host.lose_power()
    when_ms = rng.between(4000, 6000)
    world.after(when_ms * MILLISECOND, _start_unless_refused, survivor, rng)
    for host in others:
        when_ms += rng.between(0, rng.choice((500, 2 * _LONGEST_DELAY_MS)))
        world.after(when_ms * MILLISECOND, plug_in, host)
        world.follow_up((when_ms + rng.between(0, _LONGEST_DELAY_MS)) * MILLISECOND, _confirm_off, world)


def _start_unless_refused(host: Host, rng: Rng) -> None:
    if not all(other.is_unplugged for other in host.world.hosts if other is not host):
        return  # healed in the meantime
    report = host.supervisor.report if host.supervisor and host.process else None
    if report is None or report.stop_error:
        return
    if report.state not in (State.STOPPED, State.UNMANAGED) and not report.frozen:
        return
    if host.world.replication.databases and not (host.database and host.database.may_serve):
        return
    start(host)
    if rng.chance(0.5):  # otherwise it is likely to adopt the resources
        host.set_check(passes=False)
        host.world.after(rng.between(1000, 3 * _LONGEST_DELAY_MS) * MILLISECOND, _heal_check, host)
    if rng.chance(0.2):
        host.unit.stop_fault = rng.choice(list(StopFault))
        host.world.after(rng.between(1000, 3 * _LONGEST_DELAY_MS) * MILLISECOND, _repair, host)


def _repair(host: Host) -> None:
    host.unit.repair()
    stop(host)


def plug_in(host: Host) -> None:
    if host.is_unplugged:
        host.is_unplugged = False
        host.bring_up()


def _heal_check(host: Host) -> None:
    host.set_check(passes=True)


def _confirm_off(world: World) -> None:
    """Run `fence confirm` for the hosts that are still off."""
    for host in world.hosts:
        if host.process and host.process.lease_state.leading:
            for other in world.hosts:
                if other.is_unplugged:
                    world.transfers.request(host.process, other.address, RequestKind.FENCED)
