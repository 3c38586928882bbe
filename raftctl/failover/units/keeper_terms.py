"""Decides when the keeper stops the units in place of a raftctl that is frozen or dead (P6.4).

The *keeper* is a shell script in a systemd unit of its own; see `raftctl.resources.systemd.keeper`. It acts
on `Terms`, which are in a file on tmpfs. What must stay true: a unit that runs under a takeover record is
killed or frozen before a successor's takeover delay ends, even if no process of raftctl runs another
instruction.

1. The supervisor writes the terms before it starts or adopts a unit, and withdraws them only after the units
   have stopped, have failed to stop, or were detached for a pause. A database whose `demote` has failed
   stays in them, and is left to the keeper, until the cluster has committed that failure.
2. The node writes the end of its lease, before it sends anything that releases it. While the lease lasts no
   other host can start, so a stall of the supervisor alone, or a slow stop, is none of the keeper's business.
3. Once the lease has ended, the supervisor stops the units itself. It keeps the keeper waiting by moving
   `silent_at_ns` forward, but past the deadline only if it has killed or frozen them. So no unit stays
   frozen for long without a supervisor.
4. If the supervisor falls silent, the keeper marks the terms, stops the units in order, and kills them at the
   deadline. A supervisor that finds the mark treats it as the end of the lease, even if that is valid again.
5. Only raftctl can run the `follower` hook or end a `lead` command. So the keeper kills a silent supervisor
   that owes either, and systemd runs `after-stop`. If that is silent too, the keeper stops the hook units.
6. A keeper that has overslept has woken with the rest of the host, and kills nothing for `WAKING_NS`.
7. Under a promise (`failover/promise.py`), the keeper marks the terms, removes the VIPs and demotes the
   database at a fixed time after the lease. The supervisor cannot postpone that, only finish its stop first.

Times are nanoseconds of CLOCK_BOOTTIME, which includes a suspend.
"""

from __future__ import annotations

from typing import NamedTuple

from raftctl.failover.units.status import Statuses, group_of
from raftctl.util.quantities import MILLISECOND, SECOND

# The supervisor leaves the end of the lease to the node, unless that lags by this much.
_LAG_NS = 100 * MILLISECOND
# If the supervisor dies, its node releases the lease at once. `after-stop` gets up to this long to take over,
# because the keeper would stop the units before the `follower` hook has run.
_AFTER_STOP_NS = 2 * SECOND
_SHORTEST_RENEWAL_NS = 10 * MILLISECOND
_LONGEST_PATIENCE_NS = SECOND
# Frozen units do no harm, and a busy host may stall the supervisor at some time during a long outage.
FROZEN_PATIENCE_NS = 5 * SECOND
WAKING_NS = SECOND
# A stop that has begun goes on without the supervisor, so a short stall is no reason to interrupt it.
STOPPING_GRACE_NS = SECOND


class HookTerms(NamedTuple):
    """What the keeper does for the hooks and the `lead` commands."""

    grace_ns: int
    """How long after `Terms.stop_at_ns` it kills the supervisor `pid`."""
    kill_after_ns: int = 0
    units: tuple[str, ...] = ()
    """The hook units and their parts, which have this long after the end of the lease."""
    pid: int = 0


class PromiseTerms(NamedTuple):
    """The keeper removes `vips` and demotes the database `halt_after_ns` after the end of the lease."""

    halt_after_ns: int
    vips: tuple[str, ...] = ()


class LeasedUnits(NamedTuple):
    """The listed units that depend on the lease, in stop order, and their deadline after its end.

    The last name may be `DATABASE`, which the keeper demotes at once. `are_halted`: the controller has asked
    for each to be killed, frozen or demoted. `are_frozen`: all are frozen, and so are the hook units.
    `hooks` has neither parts nor a `pid` yet, and `are_hook_units_halted` is like `are_halted`.
    If it `is_stopping`, the promise in the terms stays, even one that an earlier supervisor has made.
    If it `needs_keeper`, that acts as soon as the lease has ended, as for a silent supervisor.
    """

    names: tuple[str, ...]
    kill_after_ns: int
    are_halted: bool = False
    are_frozen: bool = False
    hooks: HookTerms | None = None
    are_hook_units_halted: bool = True
    promise: PromiseTerms | None = None
    is_stopping: bool = False
    needs_keeper: bool = False


class Terms(NamedTuple):
    """What the keeper enforces. Without `groups`, `hooks` or a `promise`, it does nothing."""

    lease_end_ns: int = 0
    silent_at_ns: int = 0
    """When the supervisor counts as frozen, unless it has renewed the terms."""
    kill_after_ns: int = 0
    groups: tuple[tuple[str, ...], ...] = ()
    """Each listed unit followed by its parts, in stop order."""
    has_expired: bool = False
    """The keeper has begun to stop the units."""
    hooks: HookTerms | None = None
    promise: PromiseTerms | None = None

    @property
    def is_in_force(self) -> bool:
        return bool(self.groups or self.hooks or self.promise)

    @property
    def patience_ns(self) -> int:
        """How long a supervisor without the lease may be silent. A kill that late is still in time."""
        return min(self.kill_after_ns // 12, _LONGEST_PATIENCE_NS)

    @property
    def stop_at_ns(self) -> int:
        return max(self.lease_end_ns + self.patience_ns, self.silent_at_ns)

    @property
    def kill_at_ns(self) -> int:
        return max(self.lease_end_ns + self.kill_after_ns, self.silent_at_ns)


def names_in_group(unit: str, statuses: Statuses) -> tuple[str, ...]:
    """Return `unit` and its parts for systemctl. A pattern stands for the instances that a socket starts."""
    group = group_of(unit, statuses)
    sockets = [name for name, status in group.items() if status.accepts]
    instances = {name for socket in sockets for name in group[socket].triggered}
    patterns = (f"{socket.removesuffix('.socket')}@*.service" for socket in sockets)
    return (*(name for name in group if name not in instances), *patterns)


def lease_end_ns(now_ns: int, lease_ns: int, written_ns: int, lag_ns: int) -> int:
    """Return what the terms should say instead of `written_ns`, with `lease_ns` left on the lease.

    An extension of up to `lag_ns` is not worth a write.
    """
    if not lease_ns:
        # After a RELEASE, a successor's takeover delay begins at once.
        return min(written_ns, now_ns)
    return written_ns if written_ns >= now_ns + lease_ns - lag_ns else now_ns + lease_ns


def renew(
    before: Terms,
    now_ns: int,
    lease_ns: int,
    units: LeasedUnits,
    known: dict[str, tuple[str, ...]],
    pid: int = 0,
) -> Terms:
    """Return the terms that replace `before`, which may be those of a supervisor that has died.

    `known` has the result of `names_in_group` for the units that this process, `pid`, has queried.
    """
    groups = {**{group[0]: group for group in before.groups}, **known}
    # A stop that begins without terms, such as one after a pause, has the whole time.
    written_ns = before.lease_end_ns if before.is_in_force or lease_ns else now_ns
    hooks = units.hooks
    if hooks:
        # Until its first poll, `after-stop` knows the parts only from the terms.
        earlier = before.hooks.units if before.hooks and hooks.units and not known else ()
        parts = (part for name in hooks.units for part in known.get(name, (name,)))
        hooks = hooks._replace(units=tuple(dict.fromkeys((*earlier, *parts))), pid=pid)
    terms = Terms(
        lease_end_ns(now_ns, lease_ns, written_ns, _LAG_NS),
        kill_after_ns=units.kill_after_ns,
        groups=tuple(groups.get(name, (name,)) for name in units.names),
        hooks=hooks,
        promise=before.promise if units.is_stopping else units.promise,
    )
    if lease_ns:
        return terms._replace(silent_at_ns=now_ns + _after_stop_ns(terms))
    if units.needs_keeper:
        return terms
    if units.are_frozen:
        return terms._replace(silent_at_ns=now_ns + FROZEN_PATIENCE_NS)
    # `after-stop` counts its own deadline from its start, which may be seconds after the end of the lease.
    alive_ns = now_ns if units.are_halted else min(now_ns, terms.kill_at_ns)
    if hooks and not units.are_hook_units_halted:
        alive_ns = min(alive_ns, terms.lease_end_ns + hooks.kill_after_ns)
    return terms._replace(silent_at_ns=alive_ns + terms.patience_ns)


def renewal_interval_ns(terms: Terms, lease_ns: int) -> int:
    """Return how soon the supervisor must renew `terms` again."""
    interval_ns = min(max(lease_ns // 2, terms.patience_ns // 3), _after_stop_ns(terms) // 4)
    return max(interval_ns, _SHORTEST_RENEWAL_NS)


def _after_stop_ns(terms: Terms) -> int:
    return min(terms.kill_after_ns * 2 // 3, _AFTER_STOP_NS)
