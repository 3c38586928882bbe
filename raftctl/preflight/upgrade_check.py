"""The rule that tells a site of release 1 which changed defaults it will meet; see raftctl-stability(7)."""

from __future__ import annotations

import os
from typing import Callable

from raftctl.config.schema import NodeConfig
from raftctl.failover.units.status import CleanupState, UnitStatus
from raftctl.preflight.site import Site
from raftctl.resources.settings import follower_hook


def _has_redis_hooks(node: NodeConfig) -> bool:
    return any(os.path.basename(script.argv[0]) == "redis.sh" for _, script in node.events)


# Each row has a condition, and the change with its step.
_SETTINGS: tuple[tuple[Callable[[NodeConfig], object], str], ...] = (
    (
        lambda node: follower_hook(node).is_default and not _has_redis_hooks(node),
        'a failed "follower" hook blocks failover; make it succeed when nothing runs, or set its "required" '
        "to false if it only notifies",
    ),
    (
        lambda node: follower_hook(node).is_default and _has_redis_hooks(node),
        'a failure of redis.sh blocks failover; first set "required" to false for the "follower" hook',
    ),
    (
        _has_redis_hooks,
        'redis.sh can still promote an outdated replica; once all hosts are upgraded, move to "replication"',
    ),
    (
        lambda node: follower_hook(node).timeout_ns and follower_hook(node).limit_ns,
        'a failover waits for the "timeout" of the "follower" hook until that hook has been timed; once all '
        "hosts are upgraded, run: raftctl transfer",
    ),
    (
        lambda node: node.fence and node.fence_is_required,
        'a required "fence" also binds a successor that has none; give every server a fence script',
    ),
    (
        lambda node: node.fence and not node.fence_is_required,
        'a failover waits for the whole "timeout" of an optional "fence"; lower that if the script can hang',
    ),
    (
        lambda node: node.has_manual_fence,
        '"fence": "manual" runs no script; for a script of that name, first write "./manual"',
    ),
    (
        lambda node: node.http and node.services,
        "/leader returns 200 even if a unit has failed on the last host; let a load balancer check the "
        "service itself",
    ),
)
_UNITS: tuple[tuple[Callable[[UnitStatus], object], str], ...] = (
    (
        lambda unit: unit.kill_mode == "process",
        "a stop ends all processes of {}, despite KillMode=process; move any job that must outlast a "
        "switchover to an unlisted unit",
    ),
    (
        lambda unit: unit.is_persistent,
        "Persistent=true is ignored for {}; if a job must catch up, run it more often, with raftctl once",
    ),
    (
        lambda unit: unit.bound,
        "a failed stop of a unit with BindsTo={} blocks failover; begin its ExecStop= with - if that needs "
        "the listed unit",
    ),
    (
        lambda unit: unit.cleanup is not CleanupState.NONE,
        "a failed ExecStopPost= of {} blocks failover; if it only tidies up, begin it with: -timeout 5",
    ),
    (
        lambda unit: unit.type == "oneshot" and unit.needs_full_start,
        "a stop waits up to 90 s for the start of {}; if that can take longer, add an ExecStopPost= that "
        "undoes it",
    ),
)


def check_defaults(site: Site) -> list[str]:
    if not site.service.precedes_release_2:
        return []
    found = [text for applies, text in _SETTINGS if applies(site.node)]
    managed = site.units.managed
    for affects, text in _UNITS:
        if names := [unit for unit, status in managed.items() if affects(status)]:
            found.append(text.format(", ".join(names)))
    for unit, status in managed.items():
        wrapper = f"{unit.partition('@')[0]}.service"
        if wrapper in set(status.part_of) - set(managed) and site.units.query([wrapper])[wrapper].is_down:
            found.append(
                f"{wrapper} need not be disabled; once all hosts are upgraded, enable and start it, so that "
                "reloads work"
            )
    return [f"after the upgrade, {text}" for text in found]
