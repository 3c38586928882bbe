"""Rules about units that could start without raftctl."""

from __future__ import annotations

from collections.abc import Iterator

from raftctl.preflight.site import Site


def check_triggers(site: Site) -> Iterator[str]:
    """Report the timers, sockets and the like that may now start a listed unit."""
    states = site.units.listed
    # Triggers that are stopped together with their unit are skipped: they start nothing.
    found = {
        trigger: unit
        for unit, state in states.items()
        for trigger in state.triggers
        if trigger not in states and trigger not in state.parts
    }
    for trigger, state in site.units.query(tuple(found)).items():
        if state.is_active or state.starts_at_boot:
            yield f"{trigger} may start {found[trigger]}, but only raftctl should; see: raftctl help sockets"
