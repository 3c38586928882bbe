"""The profile `swarm`, in which each seed draws its own features, faults and operator actions.

The other profiles keep the features apart, and so miss the bugs where two of them meet. Enabling everything
at once would miss them too, because frequent faults reset the state that a rare one needs. See Groce et al.,
"Swarm Testing" (ISSTA 2012).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulation.applications import HOOKS, LEAD, UNIT
from simulation.watchdogs import Resets

if TYPE_CHECKING:
    from simulation.profiles import Profile
    from simulation.rng import Rng

# The weights that they have in a run that draws them.
ACTIONS = {
    "reconfigure": 6,
    "add_units": 6,
    "start_unit_by_hand": 6,
    "transfer": 3,
    "pause_cluster": 3,
    "drain": 2,
    "restart": 2,
    "stop_leader": 1,
    "emergency": 1,
}
# No wipes: a host that has lost its journal cannot know what it runs.
FAULTS = {
    "crash_unit": 3,
    "break_unit": 2,
    "jam_unit": 2,
    "break_hook": 1,
    "break_journal": 1,
    "fail_monitor": 2,
    "health_flap": 2,
    "all_unhealthy": 1,
    "kill_leader": 1,
    "kill_supervisor": 2,
    "crash": 1,
    "power": 1,
    "halt_leader": 1,
    "pause_leader": 1,
    "cut_off_leader": 1,
    "partition": 1,
    "one_way": 1,
    "reset": 1,
    "hung_disk": 1,
}


def draw(whole: Profile, rng: Rng) -> Profile:
    """Return the profile of one run: a random part of `whole`, which has every feature."""
    faults = {
        kind: weight for kind, weight in whole.faults.items() if rng.chance(0.5 if kind in ACTIONS else 0.25)
    }
    kinds = tuple(kind for kind, share in ((UNIT, 0.7), (HOOKS, 0.4), (LEAD, 0.3)) if rng.chance(share))
    is_unattended = rng.chance(0.3)
    return whole._replace(
        faults=faults,
        # An emergency needs time for the other hosts to return.
        span_ms=whole.span_ms * 5 // 3 if "emergency" in faults else whole.span_ms,
        unattended_ms=35_000 if is_unattended else 0,
        # Most outages end with the next failover, so those runs have fewer faults.
        every_ms=(50, 8000) if is_unattended else whole.every_ms,
        kinds=(kinds,),
        vips=rng.chance(0.6),
        checks=whole.checks if rng.chance(0.5) else (),
        monitors=whole.monitors if rng.chance(0.5) else (),
        fences=rng.chance(0.4),
        watchdog=Resets.ALLOWED if rng.chance(0.3) else None,
    )
