"""Which changes to the resources are applied in place."""

from __future__ import annotations

import pytest
from support.fakes.future_kind import FutureKind

from raftctl.failover.model import Kind, Resource
from raftctl.failover.plan import plan_changes

KINDS = {"v": Kind.VIP, "u": Kind.UNIT, "h": Kind.SCRIPT, "c": Kind.COMMAND, "x": FutureKind.FUTURE}


def resources(names):
    return [Resource(KINDS[name[0]], name) for name in names.split()]


@pytest.mark.parametrize(
    "running, wanted, stop, start, deferred",
    [
        ("v1 v2 u1 h1 c1", "v2 v1 u1 h1", "", "", ""),
        ("v1 v2 u1 u2 u3 h1", "v3 v2 u1 u4 h1", "u3 u2 v1", "v3 u4", ""),
        ("u1", "v1 u2 u1 u3", "", "v1", "restart:u1 add:u2 add:u3"),
        ("u1 u2 u3", "u1 u3", "", "", "remove:u2 restart:u3"),
        ("u1 u2", "u2 u1", "", "", "restart:u1 restart:u2"),
        ("u1 h1", "u1 u2", "", "u2", "remove:h1"),
        ("u1", "u1 h1", "", "", "add:h1"),
        ("v1", "v1 h1", "", "h1", ""),
        ("x1 u1 h1", "x1 u1 h2", "", "", "remove:h1 add:h2"),
        ("x1 h1", "x2 h1", "", "", "remove:x1 add:x2"),
        ("x1", "x1 h1", "", "", "add:h1"),
        ("h1", "x1", "", "", "remove:h1 add:x1"),
        ("v1", "v1 x1", "", "x1", ""),
    ],
)
def test_vips_and_the_last_units_change_in_place_and_the_rest_waits(running, wanted, stop, start, deferred):
    plan = plan_changes(resources(running), resources(wanted))
    assert (list(plan.stop), list(plan.start)) == (resources(stop), resources(start))
    assert [f"{change.action.value}:{change.name}" for change in plan.deferred] == deferred.split()
