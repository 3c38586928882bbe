"""The pins and warnings for every small layout of listed groups and a timer.

Nested groups, and groups that only After= connects, are known exceptions and are not generated.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

import pytest

from raftctl.failover.units.status import UnitStatus
from raftctl.resources.systemd import dropins

pytestmark = pytest.mark.slow

# The limit that `raftctl help standby` states.
MAX_QUICK_PARTS = 16
# The number of groups → their sizes, which add up to both sides of the limits of 16 and 32 parts.
WORKER_COUNTS = {1: range(1, 35), 2: (1, 15, 17, 33), 3: (1, 15, 33)}
A, B, C = "a.target", "b.target", "c.target"
# Each maps the listed targets to those that they require.
SHAPES = (
    {A: ()},
    {A: (), B: ()},
    {A: (), B: (A,)},
    {A: (), B: (), C: ()},
    {A: (), B: (A,), C: (B,)},
    {A: (), B: (A,), C: (A,)},
)
TIMER = "job.timer"
JOB = "job.service"


class Layout(NamedTuple):
    requires: dict[str, tuple[str, ...]]
    worker_counts: tuple[int, ...]
    has_timer: bool = False
    timer_group: str | None = None  # a timer that is not part of a group is listed
    job_requires: tuple[str, ...] = ()


class Outcome(NamedTuple):
    layout: Layout
    warnings: list[str]
    is_slow: bool
    keeps_timer_loaded: bool


def generate_layouts():
    for requires in SHAPES:
        for counts in itertools.product(WORKER_COUNTS[len(requires)], repeat=len(requires)):
            yield Layout(requires, counts)
            for timer_group in (None, *requires):
                others = tuple(target for target in requires if target != timer_group)
                none_one_or_all = {(), *((target,) for target in others), others}
                for job_requires in sorted(none_one_or_all):
                    yield Layout(requires, counts, True, timer_group, job_requires)


def build_units(layout):
    """Return the value of `services`, and what systemd reports for those units and their parts."""
    services = list(layout.requires)
    units = {}
    for (target, required), count in zip(layout.requires.items(), layout.worker_counts):
        parts = tuple(f"worker@{target}-{number}.service" for number in range(count))
        if target == layout.timer_group:
            parts += (TIMER,)
        units[target] = UnitStatus(members=parts, pulls_in=parts + required, after=parts + required)
        units.update(dict.fromkeys(parts, UnitStatus(part_of=(target,))))
    if layout.has_timer:
        units[TIMER] = units.get(TIMER, UnitStatus())._replace(triggered=(JOB,))
        units[JOB] = UnitStatus(
            triggers=(TIMER,), pulls_in=layout.job_requires, after=(TIMER, *layout.job_requires)
        )
        if not layout.timer_group:
            services.append(TIMER)
    return services, units


def find_loaded(roots, units):
    """Model systemd, which loads a unit together with all units that its file names, and so on."""
    loaded = set()
    pending = list(roots)
    while pending:
        name = pending.pop()
        if name not in loaded:
            loaded.add(name)
            unit = units[name]
            pending += (*unit.pulls_in, *unit.part_of, *unit.triggered)
    return loaded


def evaluate(layout, directory):
    services, units = build_units(layout)
    pins = dropins.plan_pins(directory, "raftctl", services, units)
    kept = find_loaded((text.rpartition("Before=")[2].strip() for text in pins.values()), units)
    unloaded_parts = {name for name, unit in units.items() if unit.part_of} - kept
    # The query of any part loads its target.
    reloaded = max(len(find_loaded([target], units) & unloaded_parts) for target in layout.requires)
    warnings = [group.fact for group in dropins.find_timer_groups(services, units)]
    return Outcome(layout, warnings, is_slow=reloaded > MAX_QUICK_PARTS, keeps_timer_loaded=TIMER in kept)


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    directory = str(tmp_path_factory.mktemp("units"))
    return [evaluate(layout, directory) for layout in generate_layouts()]


def test_a_slow_group_is_reported(outcomes):
    slow = [each for each in outcomes if each.is_slow]
    assert slow
    for outcome in slow:
        assert outcome.warnings, outcome.layout


def test_a_timer_that_a_pin_keeps_loaded_is_reported(outcomes):
    pinned = [each for each in outcomes if each.keeps_timer_loaded]
    assert pinned
    for outcome in pinned:
        assert outcome.warnings, outcome.layout


def test_a_layout_whose_timer_is_listed_or_absent_has_no_problem_and_no_warning(outcomes):
    advised = [each for each in outcomes if not each.layout.timer_group]
    assert advised
    for outcome in advised:
        assert not (outcome.warnings or outcome.keeps_timer_loaded or outcome.is_slow), outcome.layout


def test_a_harmless_timer_is_not_reported(outcomes):
    harmless = [each for each in outcomes if not (each.is_slow or each.keeps_timer_loaded)]
    assert any(each.layout.timer_group for each in harmless)
    for outcome in harmless:
        assert not outcome.warnings, outcome.layout
