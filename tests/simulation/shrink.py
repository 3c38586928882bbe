"""Minimizes a failing fault plan by dropping halves, then quarters and so on, while the same rule fails."""

from __future__ import annotations

from simulation.faults import Fault
from simulation.run import Result, run


def shrink(result: Result) -> tuple[Fault, ...]:
    """Return a plan from which no single fault can be removed."""
    plan = list(result.plan)
    size = max(len(plan) // 2, 1)
    while True:
        start = 0
        shorter = False
        while start < len(plan):
            rest = plan[:start] + plan[start + size :]
            if run(result.profile, result.seed, plan=tuple(rest)).rule == result.rule:
                plan = rest
                shorter = True
            else:
                start += size
        if size == 1 and not shorter:
            return tuple(plan)
        size = max(size // 2, 1)
