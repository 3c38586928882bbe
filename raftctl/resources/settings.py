"""Translates a node's configuration into the controller's resources and timeouts."""

from __future__ import annotations

from raftctl.config.schema import HOOK_TIMEOUT_NS, NodeConfig
from raftctl.failover.database.scheduler import POSITION_TIMEOUT_NS
from raftctl.failover.follower_hook import DEADLINE_TENTHS, identify
from raftctl.failover.model import (
    COMMANDS,
    DATABASE,
    HOOK_SERVICE,
    FollowerHook,
    Kind,
    Resource,
    Script,
    Settings,
)
from raftctl.failover.notify.event_names import FOLLOWER_HOOK, LEADER_HOOK, START_HOOK, STOP_HOOK
from raftctl.failover.units.stop import DEFAULT_STOP_NS
from raftctl.failover.watchdog_timing import timeout_s
from raftctl.resources.process import GRACE_NS
from raftctl.util.limits import LONGEST_TAKEOVER_DELAY


def kill_after_ns(takeover_delay_ns: int) -> int:
    """Return the delay from lease expiry to SIGKILL, which must come before a successor starts (P6.4)."""
    return takeover_delay_ns * DEADLINE_TENTHS // 10


def configured_resources(node: NodeConfig) -> tuple[Resource, ...]:
    """Return the resources of `node` in start order, without `lead` commands."""
    hooks = dict(node.events)
    leader = hooks.get(LEADER_HOOK)
    follower = hooks.get(FOLLOWER_HOOK)
    resources = []
    # It comes first, so that neither clients nor units ever meet a read-only database.
    if node.replication:
        agent = node.replication.agent
        # Another verb may have to be terminated first, and `position` follows.
        timeout_ns = 2 * GRACE_NS + _run_limit_ns(agent) + POSITION_TIMEOUT_NS
        resources.append(Resource(Kind.REPLICATION, DATABASE, timeout_ns, agent))
    resources += [
        Resource(Kind.VIP, vip.address, GRACE_NS, prefix=vip.prefix, device=vip.device, label=vip.label)
        for vip in node.virtual_addresses
    ]
    # The timeout is unused, but a resource must equal the one that an earlier release has journaled.
    resources += [Resource(Kind.UNIT, unit, DEFAULT_STOP_NS) for unit in node.services]
    if leader or follower:
        # A `leader` hook that is still running has to be terminated first.
        timeout_ns = 2 * GRACE_NS + _run_limit_ns(follower)
        resources.append(Resource(Kind.SCRIPT, "hooks", timeout_ns, leader, follower))
    return tuple(resources)


def _started(node: NodeConfig) -> list[Resource]:
    # A `follower` hook alone starts nothing.
    return [each for each in configured_resources(node) if each.start or each.kind is not Kind.SCRIPT]


def has_workload(node: NodeConfig) -> bool:
    """Return True if `node` starts more than VIPs when it leads."""
    return any(each.traits.is_workload for each in _started(node))


def start_order(node: NodeConfig) -> tuple[str, ...]:
    """Return the names of all that `node` starts when it leads, as `status` shows them."""
    return tuple(HOOK_SERVICE if each.kind is Kind.SCRIPT else each.name for each in _started(node))


def service_names(node: NodeConfig) -> tuple[str, ...]:
    """Return the workloads that `status` expects by name, in start order: all but the hooks."""
    workloads = (each for each in configured_resources(node) if each.traits.is_workload)
    return tuple(each.name for each in workloads if each.kind is not Kind.SCRIPT)


def controller_settings(node: NodeConfig) -> Settings:
    hooks = dict(node.events)
    follower = hooks.get(FOLLOWER_HOOK)
    kill_ns = kill_after_ns(node.takeover_delay_ns)
    # Under the lease, a command gets as long to stop as the `follower` hook.
    commands = Resource(
        Kind.COMMAND, COMMANDS, max(follower.timeout_ns if follower else HOOK_TIMEOUT_NS, kill_ns)
    )
    start, stop = (
        Resource(Kind.HOOK, name, _run_limit_ns(hooks[name]), hooks[name]) if name in hooks else None
        for name in (START_HOOK, STOP_HOOK)
    )
    return Settings(
        configured_resources(node),
        commands,
        kill_ns,
        start,
        stop,
        node.watchdog,
        timeout_s(node.takeover_delay_ns),
        follower_hook(node),
        exclusive_disks=node.exclusive_disks,
        takeover_delay_ns=node.takeover_delay_ns,
        builtin_agent=node.replication.agent if node.replication and node.replication.is_builtin else None,
    )


def follower_hook(node: NodeConfig) -> FollowerHook:
    """Return how to treat the `follower` hook. Without a `leader` hook, it stops nothing unless required."""
    hooks = dict(node.events)
    script = hooks.get(FOLLOWER_HOOK)
    if script is None or not (LEADER_HOOK in hooks or script.required):
        return FollowerHook()
    # A stop can outlast the timeout, because a failed one is repeated.
    limit_ns = min(2 * (1 + script.retry) * script.timeout_ns, LONGEST_TAKEOVER_DELAY)
    return FollowerHook(
        checksum=identify(script),
        is_required=script.required or node.follower_omits_required,
        is_default=node.follower_omits_required,
        timeout_ns=script.timeout_ns if node.follower_sets_timeout else 0,
        takeover_delay_ns=node.takeover_delay_ns,
        # A watchdog resets a host whose hook is slow (P6.13), and no wait replaces a required fence (P6.9).
        limit_ns=0 if node.watchdog or node.fence_is_required else limit_ns,
    )


def _run_limit_ns(script: Script | None) -> int:
    return script.timeout_ns + 2 * GRACE_NS if script else 0
