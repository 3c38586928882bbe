"""Rules about whether raftctl can start, watch and stop each unit in "services"."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from raftctl.config.schema import NodeConfig
from raftctl.failover.units.status import ONESHOT_HINT, Statuses, is_mount
from raftctl.observe.problems import Problem, ProblemCode, join_names
from raftctl.preflight.site import Hazard, Site
from raftctl.preflight.unit_view import SYSTEM_TARGETS, UnitQueryError, UnitView
from raftctl.resources.systemd import dropins
from raftctl.resources.systemd.systemctl import (
    is_removable_alias,
)

# A systemd LoadState → why the unit cannot be started.
_NOT_LOADED = {
    "not-found": "no such unit on this host; install it, then run: systemctl daemon-reload",
    "masked": "the unit is masked; run: systemctl unmask {unit}",
}
_UNMET = {"not-found": "does not exist", "masked": "is masked"}


def check_user(site: Site) -> Iterator[str]:
    if site.node.services and site.service.user not in (None, "root"):
        yield (
            f'"services": user {site.service.user} cannot start or stop units; run raftctl as root, or use '
            '"events" scripts with a polkit(8) rule'
        )


def check_loaded(site: Site) -> Iterator[str]:
    """Report the first unit that this host cannot start."""
    for unit, state in site.units.listed.items():
        if state.load != "loaded" and unit in site.items.units:
            why = _NOT_LOADED.get(state.load, "the unit failed to load; see: systemctl status {unit}")
            yield f'"services": {unit}: {why.format(unit=shlex.quote(unit))}'
            return


def check_targets(site: Site) -> Iterator[str]:
    """Report the first target that starts units which are neither listed nor its parts."""
    states = site.units.listed
    targets: Statuses = {unit: state for unit, state in states.items() if unit.endswith(".target")}
    managed = {*states, *SYSTEM_TARGETS}
    while targets:
        parts = {part for state in targets.values() for part in state.members} - managed
        managed |= parts
        for target, state in targets.items():
            unmanaged = sorted(set(state.pulls_in) - managed)
            if unmanaged:
                yield (
                    f'"services": {target} starts {", ".join(unmanaged)}, which raftctl cannot guard, '
                    "watch or stop; list each before the target if its other units use it, else after it; "
                    "or, if every host needs it, remove it from the target's Wants= and Requires=; for a "
                    "large group, see: raftctl help standby"
                )
                return
        targets = site.units.query(sorted(part for part in parts if part.endswith(".target")))


def check_aliases(site: Site) -> Iterator[Hazard]:
    """Report each name that exists only while its unit is enabled."""
    for unit, state in site.units.listed.items():
        if is_removable_alias(unit, state):
            yield Hazard(
                unit,
                f'"services": {unit} is an alias that exists only while its unit is enabled, and without it '
                "raftctl would take the running service for stopped",
                f"list {state.alias_of} instead",
            )


def check_manual_stops(site: Site) -> Iterator[Hazard]:
    for unit, state in site.units.managed.items():
        if state.refuses_stop:
            yield Hazard(
                unit,
                f'"services": {unit} has RefuseManualStop=yes, so systemd does not let raftctl stop it in '
                "an orderly way",
                f"set RefuseManualStop=no under [Unit] with: systemctl edit {shlex.quote(unit)}",
            )


def check_timer_groups(site: Site) -> Iterator[Hazard]:
    for group in dropins.find_timer_groups(site.node.services, site.units.managed):
        if group.is_certain:
            yield Hazard(
                group.unit,
                group.fact,
                f"take {group.timer} out of the group and its order, and list it on its own; see: raftctl "
                "help standby",
            )


def check_possible_timer_groups(site: Site) -> Iterator[str]:
    for group in dropins.find_timer_groups(site.node.services, site.units.managed):
        if not group.is_certain:
            yield f"{group.fact}; see: raftctl help standby"


def check_requirements(site: Site) -> Iterator[str]:
    for unit, needed in find_unmet(site.units, site.units.listed):
        yield f"{unit} cannot start, because it requires {needed}; see: raftctl help tested"


def find_unmet(units: UnitView, latest: Statuses) -> Iterator[tuple[str, str]]:
    """Yield each unit that `latest` require, even indirectly, and that is missing or masked.

    Each item is the unit that requires it, and a phrase such as "db.service, which is masked".
    """
    seen = set(latest)
    # An earlier unit may create a mount. A part exists, and a large group is slow to query.
    while needs := [
        (unit, needed)
        for unit, state in latest.items()
        for needed in dict.fromkeys(state.requires)
        if not is_mount(needed) and needed not in state.members and needed not in seen
    ]:
        required = units.query(sorted({needed for _, needed in needs}))
        seen.update(required)
        latest = {unit: state for unit, state in required.items() if state.is_down}
        for unit, needed in needs:
            if needed in latest and latest[needed].load in _UNMET:
                yield unit, f"{needed}, which {_UNMET[latest[needed].load]}"


def check_oneshots(site: Site) -> Iterator[str]:
    # A unit that is inserted before a running one gets no trial, so this would show only in a takeover.
    for unit, state in site.units.listed.items():
        # systemd also calls an invalid unit a oneshot, if it has no ExecStart=.
        if state.load == "loaded" and state.type == "oneshot" and not state.remains_after_exit:
            yield f"{unit} does not stay active, so its start will fail on every host; {ONESHOT_HINT}"


def check_wrappers(site: Site) -> Iterator[str]:
    """Report each unit that would hide the failure of its parts."""
    for unit, state in site.units.listed.items():
        if state.type == "oneshot" and state.parts:
            yield (
                f"{unit} stays active when {' or '.join(state.parts)} fails; if its parts are the daemons, "
                "list them all instead"
            )


def check_init_scripts(site: Site) -> Iterator[str]:
    for unit, state in site.units.listed.items():
        if state.hides_crash and not site.node.monitors:
            report = Problem(ProblemCode.UNIT_UNWATCHED, subject=unit).render()
            yield f"{report.problem}; {report.hint}"


def init_script_note(node: NodeConfig, units: Sequence[str]) -> str:
    """Return a note about the `units` that get no warning only because `node` has a monitor, or "".

    raftctl cannot tell what a monitor tests, so a lasting warning could never be cleared.
    """
    try:
        states = UnitView(node).query(units if node.monitors else ())
    except UnitQueryError:
        return ""  # the preflight has reported it
    names = join_names(unit for unit, state in states.items() if state.hides_crash)
    return names and (
        f"note: {names}: a unit that comes from an init script needs a monitor of its own; make sure that "
        "one of your monitors tests its daemon (see: raftctl help init scripts)"
    )
