"""The last step of a run with resources: the serving host loses power, and a standby must take over.

A recovery can leave a cluster that serves, but cannot fail over again. No safety check notices that, and
during the faults nothing is required to make progress.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable

from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.model import State
from raftctl.util.quantities import MILLISECOND, SECOND
from simulation import faults, transfers
from simulation.applications import DISK
from simulation.scripts import FENCE_MS

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.world import World

_POLL_NS = 20 * MILLISECOND
# Enough for the longest backoff of a host or a fence, and for the stops and starts after it.
_SETTLE_NS = 120 * SECOND
# By then the operator's last request has expired, so that no `fence confirm` can still take effect.
_UNATTENDED_NS = transfers.TIMEOUT_MS * MILLISECOND
# The fence script fails up to three times, with a backoff after each.
_FENCING_NS = 4 * FENCE_MS * MILLISECOND + 10 * SECOND


def must_take_over(world: World, follow_advice: Callable[[World], None]) -> None:
    """Let the cluster settle, power off its serving host, and require a takeover without an operator.

    No takeover is promised without a majority, or if only witnesses are left.
    """
    # A fault that has several steps may have struck again since the first healing.
    world.allows_follow_ups = False
    faults.heal(world)
    world.replication.must_converge(follow_advice)
    serving = _settle(world, follow_advice)
    others = [host for host in world.hosts if host is not serving]
    if 2 * len(others) <= len(world.hosts) or not any(host.eligibility.priority for host in others):
        return
    # If its supervisor has just died in a pause, the peers still wait for that notice to expire (P6.5).
    latest = max(world.now, world.left_behind_until) + _takeover_limit_ns(world, serving)
    # Without a fence script, a shared disk leaves the takeover to the operator (P6.17).
    needs_operator = DISK in world.applications.units and not (world.profile.fences or world.profile.watchdog)
    world.trace("fault", "the last power loss")
    serving.is_down = True
    serving.lose_power()
    while not _find_serving(world):
        if needs_operator:
            _confirm_off(world, serving)
        if world.now >= latest:
            world.fail("no takeover after the last power loss", _describe(world))
        world.run_until(world.now + _POLL_NS)


def _confirm_off(world: World, lost: Host) -> None:
    for host in world.hosts:
        wait = host.process.published.wait if host.process and host.process.published else None
        if wait and wait.needs_proof and wait.silent:
            world.transfers.request(host.process, lost.address, RequestKind.FENCED)


def _settle(world: World, follow_advice: Callable[[World], None]) -> Host:
    """Return the serving host, once the cluster has needed no operator for a while."""
    latest = world.now + _SETTLE_NS
    attended_at = world.now
    while True:
        serving = _find_serving(world)
        is_replicated = not world.replication.databases or world.replication.has_converged
        if not (serving and is_replicated and all(_is_settled(host, serving) for host in world.hosts)):
            follow_advice(world)
            attended_at = world.now
        elif world.now - attended_at > _UNATTENDED_NS:
            return serving
        if world.now >= latest:
            world.fail("the cluster does not settle after healing", _describe(world))
        world.run_until(world.now + _POLL_NS)


def _find_serving(world: World) -> Host | None:
    if not world.applications.at_leader or (world.profile.vips and not world.kernels.at_leader):
        return None
    return next((host for host in world.hosts if host.process and host.process.reports_leader), None)


def _is_settled(host: Host, serving: Host) -> bool:
    """Return True if `host` looks ready. This ignores the takeover record, which the power loss tests."""
    process = host.process
    if not (process and process.published and host.supervisor) or host.is_stopping:
        return False
    report = host.supervisor.report
    return (
        report.state is (State.RUNNING if host is serving and report.has_resources else State.STOPPED)
        and process.is_healthy
        and process.instance in serving.process.machine.core.configuration.voters
        and not (process.published.pause.is_on or host.emergency.resources or report.changes)
    )


def _takeover_limit_ns(world: World, serving: Host) -> int:
    profile = world.profile
    record = serving.process.store.takeover
    recorded_ns = record.delay_ns if record and not record.needs_proof else 0
    delay_ns = max(recorded_ns, max(profile.delays_ms) * MILLISECOND)
    # The delay is measured with the successor's clock, which may be slow.
    return 10 * profile.timing.election_max + delay_ns * 11 // 10 + (_FENCING_NS if profile.fences else 0)


def _describe(world: World) -> str:
    return "; ".join(
        f"{host.name}: {host.supervisor.report.state.value}, {host.supervisor.report.eligibility.name}, "
        f"{host.process.store.takeover}"
        if host.process and host.supervisor
        else f"{host.name}: down"
        for host in world.hosts
    )
