"""The active host's promise to halt soon after its lease, which shortens its successor's wait (P6.20).

A promise is a duration: that long after the end of the lease, this host has no VIP, no writable database and
no running unit. What must stay true: while the record may hold a promise, the keeper enforces it, and nothing
runs that needs longer.

1. The controller puts the promise into the keeper's terms (`units/keeper_terms.py`).
2. Once a keeper is known to enforce those, the controller reports it, and the node commits it to the record.
3. From then on it only grows, at most to `WITHDRAWN_NS`. So the record never goes back to a shorter one.
4. The terms are relaxed, and a resource that needs longer starts, only once the record has the longer one.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftctl.failover.model import ClusterView, Resource, Settings
from raftctl.failover.vip_timing import TAKEOVER_DELAY_NS
from raftctl.util.quantities import MILLISECOND, SECOND

# The keeper begins this long after the lease, so that no renewal of a VIP can still be under way.
HALT_NS = 200 * MILLISECOND
# That, 0.6 s for `demote`, and 10% for the clocks (P2).
SHORTEST_NS = 900 * MILLISECOND
# By then the kernel has removed the VIPs, and a promise gains little. One of this length stands for none.
WITHDRAWN_NS = TAKEOVER_DELAY_NS
# The default `takeover delay`. An operator who has raised it wants that time.
LONGEST_DELAY_NS = 3 * SECOND


def is_binding(promise_ns: int) -> bool:
    return 0 < promise_ns < WITHDRAWN_NS


def find_shortest(resources: Sequence[Resource], settings: Settings) -> int:
    """Return the shortest promise that a host with `resources` can keep, or `WITHDRAWN_NS`."""
    others = [
        each
        for each in resources
        if not (each.traits.expires_with_lease or (each.start and each.start == settings.builtin_agent))
    ]
    is_possible = all(each.traits.is_systemd_unit for each in others) and not settings.watchdog
    if not is_possible or settings.takeover_delay_ns > LONGEST_DELAY_NS:
        return WITHDRAWN_NS
    # Any unit may be saving, so it keeps the deadline of P6.4.
    return min(max(SHORTEST_NS, settings.takeover_delay_ns if others else 0), WITHDRAWN_NS)


class Promise:
    """The promise of one activation."""

    def __init__(self) -> None:
        self.enforced_ns = 0  # what the keeper's terms are for, or 0
        self.reported_ns = 0  # 0 until the first report; then it only grows, and is at least `enforced_ns`
        self.is_kept = False  # a keeper enforces the terms

    def advance(self, resources: Sequence[Resource], settings: Settings, view: ClusterView) -> None:
        """Follow the `resources` that run or are about to, and the committed record."""
        needed_ns = WITHDRAWN_NS if view.needs_proof else find_shortest(resources, settings)
        if not self.reported_ns:
            has_vips = any(each.traits.expires_with_lease for each in resources)
            # For VIPs alone, the successor's probes are quicker (P6.8).
            is_useful = any(each.traits.is_workload for each in resources) and (
                has_vips or needed_ns < settings.takeover_delay_ns
            )
            self.enforced_ns = needed_ns if is_useful and is_binding(needed_ns) else 0
            self.is_kept &= self.enforced_ns > 0
            self.reported_ns = self.enforced_ns if self.is_kept else 0
            return
        self.reported_ns = max(self.reported_ns, needed_ns if self.is_kept else WITHDRAWN_NS)
        if view.promise_ns >= self.reported_ns:
            self.enforced_ns = self.reported_ns if is_binding(self.reported_ns) else 0

    @property
    def is_growing(self) -> bool:
        """True while a successor may still rely on a shorter promise than the reported one."""
        return 0 < self.enforced_ns < self.reported_ns

    @property
    def halt_after_ns(self) -> int:
        """When the keeper removes the VIPs and begins `demote`, from the end of the lease; 0 for no terms."""
        return self.enforced_ns and HALT_NS + (self.enforced_ns - SHORTEST_NS) * 9 // 10
