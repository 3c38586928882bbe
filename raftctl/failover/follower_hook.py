"""What the runs of the `follower` hook tell about its failures, and about how long it takes (P6.15). Pure.

raftctl cannot see the service that a `leader` hook starts. It knows only how `follower` has behaved:

- *At a standby's start* nothing runs. A hook that fails even then, such as `nginx -s stop`, says nothing with
  its exit status. Unless the file sets "required", only its timeout is then a failed stop.
- *When it stops the service*, it shows how long a host that is cut off will need. The takeover record makes
  the successor wait that long. A run that may have found the service dead counts only if it was slow.
- *If it fails on a service that is gone* (`checks/listeners.py`), the failover goes ahead. The hook is then
  *owed*, and runs again until it succeeds, because systemd may revive the service in its old role.

A host may lead without ever having been a standby, or having stopped the service. So each host reports its
own runs to its node, `cluster/leadership/follower_runs.py` shares them through the store, and they return to
the controller in the `ClusterView`.
"""

from __future__ import annotations

import zlib

from raftctl.failover.activation import Activation
from raftctl.failover.causes import Reason
from raftctl.failover.model import (
    ClusterView,
    Completed,
    FollowerHook,
    FollowerRuns,
    IdleRun,
    Role,
    Script,
    StopRun,
)
from raftctl.util.limits import LONGEST_TAKEOVER_DELAY, MEMBER_LIMIT
from raftctl.util.quantities import MILLISECOND

# Resources have this part of a successor's wait to stop, after the end of the lease (P6.4).
DEADLINE_TENTHS = 8
# The slowest of this many stops counts, so an unusual one is forgotten after as many more.
RECENT_STOPS = 3
# The hosts can have different hooks, for example while an edit is being applied.
_STOPS_LIMIT = 3 * RECENT_STOPS
# The service is presumably running when it is stopped for one of these reasons.
_WHILE_RUNNING = (Reason.DEMOTED, Reason.LEASE_EXPIRED, Reason.NEW_TERM, Reason.SHUTDOWN)


def identify(script: Script) -> str:
    """Return what identifies `script` on any host. Its arguments may be secret, so this is a checksum."""
    words = script.argv[0].rpartition("/")[2], *script.argv[1:]
    return f"{zlib.crc32(ascii(words).encode()):08x}"


def merge(runs: FollowerRuns, newer: FollowerRuns) -> FollowerRuns:
    """Return the latest stops of both, and each host's latest run at its start."""
    by_record = {each.record: each for each in (*runs.stops, *newer.stops)}
    by_host = {each.instance: each for each in runs.idle}
    for each in newer.idle:
        before = by_host.get(each.instance)
        is_known = before and before.hook == each.hook and not before.is_unconfirmed
        by_host[each.instance] = each._replace(is_unconfirmed=False) if is_known else each
    return FollowerRuns(
        tuple(sorted(by_record.values()))[-_STOPS_LIMIT:], tuple(by_host.values())[-MEMBER_LIMIT:]
    )


def slowest_stop_ns(hook: FollowerHook, runs: FollowerRuns) -> int | None:
    """Return the longest of the recent stops by `hook`, or None if there has been none.

    Until then, a hook with other arguments may have stopped the same service. It counts only if it was slow.
    """
    own = [each for each in runs.stops if each.hook == hook.checksum]
    slowest_ns = max([0, *(each.duration_ms for each in (own or runs.stops)[-RECENT_STOPS:])]) * MILLISECOND
    return slowest_ns if own or _with_margin(slowest_ns) > hook.timeout_ns else None


def _with_margin(duration_ns: int) -> int:
    return duration_ns * 3 // 2


def wait_ns(hook: FollowerHook, runs: FollowerRuns | None) -> int:
    """Return how long a successor must wait for `hook`, or 0 if the takeover delay is enough."""
    if runs is None:
        return 0
    slowest_ns = slowest_stop_ns(hook, runs)
    # The limit comes from the file, so no value in the store can hold up a failover for longer.
    needed_ns = min(hook.timeout_ns if slowest_ns is None else _with_margin(slowest_ns), hook.limit_ns)
    if hook.units and hook.limit_ns:
        # Their deadline is a part of the wait, and must leave the hook all the time that it needs.
        return min(max(needed_ns, hook.takeover_delay_ns) * 10 // DEADLINE_TENTHS, LONGEST_TAKEOVER_DELAY)
    return needed_ns if needed_ns > hook.takeover_delay_ns else 0


def _fails_when_idle(hook: FollowerHook, runs: FollowerRuns, instance: str) -> bool:
    """Return True if `hook` failed at the start of `instance` or, if it did not run there, of any host."""
    known = [each for each in runs.idle if each.hook == hook.checksum]
    own = [each for each in known if each.instance == instance]
    return any(each.has_failed for each in own or known)


class FollowerTracker:
    """Observes this host's `follower` hook. Part of the controller; `own` is what the node has to share."""

    def __init__(self) -> None:
        self.own = FollowerRuns()
        self._is_service_gone = False  # since the last success of the hook
        self._may_be_down = False  # the service, at the hook's last failure

    def is_owed(self, hook: FollowerHook, view: ClusterView, instance: str) -> bool:
        """Return True if `hook` has failed, and must run again although no host waits for it."""
        return hook.is_required and (self._may_be_down or self.is_unconfirmed(hook, view, instance))

    def is_unconfirmed(self, hook: FollowerHook, view: ClusterView, instance: str) -> bool:
        """Return True if the service that `hook` has failed to stop in a cutover may run beside another."""
        is_at_risk = hook.is_required and view.is_drained and view.is_served_elsewhere
        return is_at_risk and any(each.hook == hook.checksum for each in self._unconfirmed(view, instance))

    def _unconfirmed(self, view: ClusterView, instance: str) -> list[IdleRun]:
        runs = merge(view.follower_runs or FollowerRuns(), self.own)
        # Once the hook has stopped the service somewhere, the cutover is over.
        proven = [each.hook for each in runs.stops]
        own = (each for each in runs.idle if each.instance == instance and each.hook not in proven)
        return [each for each in own if each.is_unconfirmed]

    def confirm(self, view: ClusterView, instance: str) -> None:
        """End a cutover: an operator vouches for the stop."""
        for each in self._unconfirmed(view, instance):
            self.own = self.own._replace(idle=(each._replace(is_unconfirmed=False),))

    def observe_view(self, view: ClusterView, instance: str) -> None:
        if view.role is not Role.UNKNOWN and view.follower_runs and not view.is_drained:
            self.confirm(view, instance)

    def set_service_gone(self, *, is_gone: bool) -> None:
        """Note that the hook has failed on a dead service, or that this host starts the service again."""
        self._is_service_gone = self._may_be_down = is_gone

    def judge(self, hook: FollowerHook, view: ClusterView, instance: str) -> FollowerHook:
        """Return `hook` with what is known now. Without a node, as in `after-stop`, it stays as it is."""
        if view.follower_runs is None or not hook.is_default:
            return hook
        runs = merge(view.follower_runs, self.own)
        return hook._replace(
            fails_when_idle=_fails_when_idle(hook, runs, instance), is_alone=view.is_only_member
        )

    def observe_idle(
        self, hook: FollowerHook, event: Completed, instance: str, *, is_drained: bool, is_check_failing: bool
    ) -> None:
        """Note the result of an attempt on a standby. A failure beside a failing check says nothing yet."""
        has_failed = event.error is not None
        self._is_service_gone &= has_failed
        self._may_be_down = has_failed and hook.is_default and (self._is_service_gone or is_check_failing)
        has_exited = not event.was_killed and (not event.error or event.error.reason is Reason.SCRIPT_FAILED)
        is_telling = has_exited and not self._may_be_down
        if is_telling or is_drained:
            run = IdleRun(instance, hook.checksum, has_failed and is_telling, has_failed and is_drained)
            self.own = self.own._replace(idle=merge(self.own, FollowerRuns(idle=(run,))).idle[-1:])

    def observe_stop(self, run: Activation, event: Completed, duration_ns: int, *, is_healthy: bool) -> None:
        """Note an attempt to stop the service of `run`. The attempts of one stop add up.

        Unless `is_healthy`, a check or the host's shutdown suggests that the service was down already.
        """
        hook = run.follower
        is_planned = run.stop_cause is not None and run.stop_cause.reason in _WHILE_RUNNING
        was_running = run.was_intact and is_planned and is_healthy
        run.was_intact = False
        if event.error and not hook.is_required:
            return  # the operator has said that such a run leaves no service running
        is_slow = _with_margin(duration_ns) > hook.takeover_delay_ns
        if hook.limit_ns and (is_slow or (was_running and not event.error)):
            run.follower_ns = min(run.follower_ns + duration_ns, hook.limit_ns)
            stop = StopRun(run.record, hook.checksum, run.follower_ns // MILLISECOND)
            self.own = self.own._replace(stops=(stop,))
