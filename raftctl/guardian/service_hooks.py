"""The systemd units of the key `services`, as parts of the hooks `leader` and `follower` (P6.7).

`leader` first starts the units in order, then runs its script. `follower` runs its script, then stops the
units in reverse order; a script that still runs at the units' kill deadline is killed too. So the rules for
these hooks also hold for the units: they start under a lease and an open takeover record, a failure moves the
leadership, and the next process that cleans up stops the units of a killed daemon. Each part is a process:
the script, or an action of guardian/start_and_stop_services.py.
"""

from __future__ import annotations

from raftctl.base.process_groups import KILL_LASTS_NS
from raftctl.config.keys import Hook, NodeConfig, Units
from raftctl.guardian.application_end import kill_ns, patience_ns
from raftctl.guardian.start_and_stop_services import START, START_LIMIT_NS, STOP
from raftctl.hook_rules.event_names import FOLLOWER_HOOK, LEADER_HOOK
from raftctl.hook_rules.hook_order_and_retries import FIRST_QUEUE

# How long systemd may take to report that killed processes have ended.
_KILL_LASTS_NS = 2 * KILL_LASTS_NS


def first_queue(node: NodeConfig) -> dict[str, Hook]:
    """Return the hooks of the first queue. `leader` and `follower` carry the units, even without a script."""
    hooks = {event: hook for event, hook in node.events if event in FIRST_QUEUE}
    if node.services:
        units = Units(node.services, kill_ns(node.takeover_delay_ns), patience_ns(node) + _KILL_LASTS_NS)
        for event in (LEADER_HOOK, FOLLOWER_HOOK):
            hooks[event] = hooks.get(event, Hook((), 0, 0))._replace(units=units)
    return hooks


def parts(event: str, hook: Hook, *, is_late: bool) -> list[Hook]:
    """Return the parts that `hook` runs for `event`, in order: its script, and the action for its units.

    `is_late`: the units of `follower` have no time left, so they are stopped before the script runs.
    """
    script = [hook._replace(units=None)] if hook.argv else []
    units = hook.units
    if units is None:
        return script
    if event == LEADER_HOOK:
        return [Hook((START, *units.names), START_LIMIT_NS, 0), *script]
    stop = Hook((STOP, *units.names), units.limit_ns, 0)
    return [stop, *script] if is_late else [*script, stop]


def time_ns(units: Units) -> int:
    """Return how long `units` may take to stop before they are killed, even while the lease lasts."""
    return units.limit_ns - _KILL_LASTS_NS


def in_words(hook: Hook) -> str:
    """Return the script and the units of `hook`, for people."""
    return " and ".join([*hook.argv[:1], *(hook.units.names if hook.units else ())])
