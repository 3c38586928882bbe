"""Decides whether a deployment is refused, and the order of its steps. Pure.

A plan follows from what the hosts report, so repeating an interrupted command plans what is left. Hosts are
given by name, and those of `--skip` are absent.
"""

from __future__ import annotations

import contextlib
import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from raftctl.cli.deploy.messages import HostChange, HostSurvey, MarkOutdated, StepKind
from raftctl.util.addresses import abbreviate, parse
from raftctl.util.errors import RaftctlError, TimedOut, UsageError
from raftctl.util.releases import rank
from raftctl.util.secret import Secret, parse_secrets
from raftctl.version import __version__

AllFacts = Mapping[str, HostSurvey]
AllChanges = Mapping[str, HostChange]
Keys = tuple[Secret, ...]

_WRONG_HOST = 'check the names in "clusterNodes"; to reuse a host, see: raftctl help uninstall'
_DROPPED_UNIT = "that service would stop; if the last deployment added it, use --rollback"
_DROPPED_DATABASE = "the database would become read-only; first drain the standbys, whose copies become stale"
_RELEASED_DATABASE = "only the primary would go on, without a failover"


class DeployStep(NamedTuple):
    """All `hosts` take this step at once. With `moves`, it is a switchover, to `target` if that is set.

    With `is_sole` too, no standby was ready for that at the time of the survey.
    """

    kind: StepKind
    hosts: tuple[str, ...]
    moves: bool = False
    target: str = ""
    is_sole: bool = False
    purpose: str = ""
    stays: bool = False  # the resources keep running on the host, in a pause

    @property
    def cost(self) -> str:
        """The end of the line that announces the step."""
        effect = "an outage unless a standby becomes ready" if self.is_sole else "a switchover"
        effect = "a short pause of failover, and no interruption" if self.stays else effect
        return self.purpose + (f", with {effect}" if self.moves or self.stays else "")


def check_membership(facts: AllFacts, listed: Sequence[str]) -> None:
    """Raise `UsageError` for a host of another cluster, and for a member that is not among `listed`."""
    names = [parse(address).host for address in listed]
    joined = {host: each for host, each in facts.items() if each.cluster_id}
    for host, each in joined.items():
        others = [abbreviate(member) for member in each.members if parse(member).host not in names]
        if 2 * len(others) > len(each.members):
            raise UsageError(f"{host} belongs to another cluster, with {', '.join(others)}; {_WRONG_HOST}")
    clusters = Counter(each.cluster_id for each in joined.values()).most_common()
    if len(clusters) > 1:
        usual, odd = (
            ", ".join(host for host, each in joined.items() if each.cluster_id == cluster_id)
            for cluster_id, _ in clusters[:2]
        )
        raise UsageError(f"{odd} belongs to another cluster than {usual}; {_WRONG_HOST}")
    # A standby's list may be stale.
    running = sorted((not each.is_active, host) for host, each in joined.items() if each.is_running)
    for _, host in running[:1]:
        for member in facts[host].members:
            if parse(member).host not in names:
                name = abbreviate(member)
                raise UsageError(
                    f"the member {name} is not listed; list it or, to take it out of the cluster, run on "
                    f"{host}: raftctl remove {shlex.quote(name)}; then see: raftctl help shrink"
                )


def read_keys(content: bytes) -> Keys:
    """Return the keys in a secret file, or none if it is damaged."""
    with contextlib.suppress(ValueError):
        return parse_secrets(content)
    return ()


def find_locked_out(facts: AllFacts, keys: Keys, skipped: Sequence[str]) -> list[str]:
    """Return the members that a host with `keys` could not reach. A minority with other keys is repaired."""
    held = {host: read_keys(each.secret) for host, each in facts.items() if each.cluster_id}
    held = {host: theirs for host, theirs in held.items() if theirs}
    refusing = [host for host, theirs in held.items() if not (keys[0] in theirs and theirs[0] in keys)]
    if 2 * len(refusing) >= len(held):
        return refusing
    # A skipped host may have any key that the others accept.
    is_narrowed = any(not set(theirs) <= set(keys) or theirs[0] != keys[0] for theirs in held.values())
    return list(skipped) if is_narrowed else []


def plan_rotation(facts: AllFacts, old: Secret, new: Secret) -> list[Keys]:
    """Return the secrets to deploy in turn. The first is the latest that any host has, so all get that."""
    stages: list[Keys] = [(old,), (old, new), (new, old), (new,)] if old != new else [(new,)]
    held = [read_keys(each.secret) for each in facts.values()]
    return stages[max((stages.index(keys) for keys in held if keys in stages), default=0) :]


def plan_forgetting(facts: AllFacts, deployment: str) -> list[DeployStep]:
    """Return the step that keeps a rollback after a mere rotation from undoing the edit before that."""
    has_edit = any(each.deployment != deployment or each.is_open for each in facts.values())
    return [] if has_edit else [DeployStep(StepKind.FORGET, tuple(facts))]


def find_settled(facts: AllFacts) -> str | None:
    """Return the last deployment that the members have finished: "" if none, and None without members."""
    outdated = _read_outdated(facts)
    members = [each for host, each in facts.items() if each.cluster_id and host not in outdated]
    finished = [(each.base or "") if each.is_open else each.deployment for each in members]
    return max(finished, key=finished.count, default=None)


def plan_marks(facts: AllFacts, skipped: Sequence[str], deployment: str | None) -> MarkOutdated:
    """Return which of the `skipped` servers have old files once all other hosts have `deployment` (P5.10).

    One that is not marked yet has the files of `find_settled`, unless it may have been lost halfway through
    a deployment.
    """
    known = _read_outdated(facts)
    usual = "unknown" if any(each.is_open for each in facts.values()) else find_settled(facts)
    held = {host: known.get(host, usual) for host in skipped}
    old = {host: files for host, files in held.items() if files is not None and files != deployment}
    return MarkOutdated(old, tuple(sorted({*facts, *known} - {*old})))


def _read_outdated(facts: AllFacts) -> dict[str, str]:
    return max(facts.values(), key=lambda each: (each.is_active, len(each.connected))).outdated


def find_overwritten(changes: AllChanges) -> Iterator[str]:
    """Yield what only --overwrite may replace."""
    for host, change in changes.items():
        for name in change.conflicts:
            yield f"{host}: /etc/raftctl/{name} differs, and was not written by deploy"
        if change.reverts:
            yield (
                f"{host}: the directory may be outdated, because it undoes another operator's change to "
                f"{', '.join(change.reverts)}; {change.last_operator} has deployed last"
            )
        if change.installs and rank(change.version) > rank(__version__):
            yield f"{host}: raftctl {change.version} is installed, which is newer than {__version__}"
        for name in change.drops:
            yield f"{host}: config.json no longer has {name}, so {_DROPPED_UNIT}"
        if change.drops_database:
            effect = _RELEASED_DATABASE if change.releases_database else _DROPPED_DATABASE
            yield f'{host}: config.json no longer has "replication", so {effect}'


def check_vips(changes: AllChanges, servers: Sequence[str]) -> None:
    """Raise `UsageError` if a new VIP would leave none of `servers` able to lead. A skipped one may be."""
    if servers and all(host in changes and changes[host].vip_problem for host in servers):
        raise UsageError(f"no server can hold the VIP; on {servers[0]}: {changes[servers[0]].vip_problem}")


def plan_deployment(facts: AllFacts, changes: AllChanges, deployment: str) -> list[DeployStep]:
    """Return the steps that deploy the directory with the digest `deployment`.

    The active host goes first, so that an addition is tested before a standby depends on it, but restarts
    last, so that the resources move once. After UPGRADE or CONFIGURE, another host may be active, so the
    rest is only a forecast.
    """
    active = _find_active(facts)
    saving = [host for host in facts if facts[host].deployment != deployment]
    stopped = [host for host in facts if not facts[host].is_running]
    standbys = [host for host in facts if host not in (*active, *stopped)]
    has_trial = any(changes[host].has_trial and not facts[host].is_paused for host in active)
    steps = [DeployStep(StepKind.SAVE, tuple(saving))]
    settings = _plan_settings(changes)
    if any(changes[host].upgrades and (has_trial or changes[host].previous) for host in active) or (
        settings and any(each.upgrades for each in changes.values())
    ):
        # An old daemon may not understand the new file, and a restart would skip the trial.
        steps.append(DeployStep(StepKind.START, tuple(stopped)))
        upgrading = [host for host in (*standbys, *active) if changes[host].upgrades]
        steps += [
            DeployStep(StepKind.UPGRADE, (host,), stays=True)
            if changes[host].previous
            else _restart(StepKind.UPGRADE, host, facts)
            for host in upgrading
        ]
        changes = {host: change._replace(upgrades=False) for host, change in changes.items()}
        stopped = []
    first = [
        host
        for host in active
        if _needs_apply(changes[host])
        and not changes[host].upgrades
        and (not changes[host].restarts or ((has_trial or facts[host].is_open) and _is_ours(changes[host])))
    ]
    steps += [*settings, DeployStep(StepKind.TRY, tuple(first)), DeployStep(StepKind.START, tuple(stopped))]
    steps += [_detach(active, changes), *_update(standbys, facts, changes)]
    if any(changes[host].ran_before for host in standbys):  # the trial has had to wait for their copies
        steps.append(DeployStep(StepKind.CONFIRM, tuple(first)))
    steps += _update([host for host in active if host not in first or changes[host].restarts], facts, changes)
    finishing = [host for host in facts if host in saving or facts[host].is_open or changes[host].removes]
    return [step for step in (*steps, DeployStep(StepKind.FINISH, tuple(finishing))) if step.hosts]


def _plan_settings(changes: AllChanges) -> list[DeployStep]:
    """The replicas restart one at a time, and the primary last."""
    plans = {host: change.settings for host, change in changes.items()}
    reloading = tuple(host for host, each in plans.items() if each.writes and not each.restarts)
    restarts = [
        DeployStep(StepKind.CONFIGURE, (host,), each.is_primary, purpose=f" for {', '.join(each.restarts)}")
        for host, each in sorted(plans.items(), key=lambda item: item[1].is_primary)
        if each.restarts
    ]
    return [step for step in (DeployStep(StepKind.RELOAD, reloading), *restarts) if step.hosts]


def _detach(active: Sequence[str], changes: AllChanges) -> DeployStep:
    return DeployStep(StepKind.DETACH, tuple(host for host in active if changes[host].releases_database))


def _needs_apply(change: HostChange) -> bool:
    return change.applies and not change.has_only_settings


def _is_ours(change: HostChange) -> bool:
    return not change.is_foreign or change.version == __version__


def _find_active(facts: AllFacts) -> list[str]:
    return [host for host, each in facts.items() if each.is_active][:1]


def _restart(kind: StepKind, host: str, facts: AllFacts) -> DeployStep:
    seen = facts[host]
    return DeployStep(kind, (host,), moves=seen.is_active and not seen.is_paused, is_sole=seen.is_sole)


def _update(hosts: Sequence[str], facts: AllFacts, changes: AllChanges) -> list[DeployStep]:
    restarting = [host for host in hosts if changes[host].restarts or changes[host].upgrades]
    applying = tuple(host for host in hosts if _needs_apply(changes[host]) and host not in restarting)
    return [DeployStep(StepKind.APPLY, applying), *(_restart(StepKind.RESTART, h, facts) for h in restarting)]


def check_quorum(facts: AllFacts, steps: Sequence[DeployStep]) -> None:
    """Raise `TimedOut` if a restart would wait in vain for a skipped voter."""
    for step in (step for step in steps if step.kind in (StepKind.RESTART, StepKind.UPGRADE)):
        seen = facts[step.hosts[0]]
        down = [each for each in seen.voters if each not in seen.connected and parse(each).host not in facts]
        if down and len(seen.voters) - len(down) == len(seen.voters) // 2 + 1:
            raise TimedOut(
                f"{step.hosts[0]} must restart, but the cluster would lose its quorum while "
                f"{', '.join(map(abbreviate, down))} is down; bring that back or replace it first"
            )


def choose_rollback(facts: AllFacts) -> list[str]:
    """Return the hosts that --rollback restores. Raises `RaftctlError` if the hosts would then differ."""
    restorable = [each for each in facts.values() if each.base is not None]
    latest = Counter((each.deployment, each.base) for each in restorable if each.is_open)
    latest = latest or Counter((each.deployment, each.base) for each in restorable)
    if not latest:
        raise RaftctlError(
            "there is no deployment to roll back, or an upgrade or a rotation has followed it; for a "
            "release, see: raftctl help upgrade"
        )
    deployment, base = latest.most_common()[0][0]
    hosts = [host for host, each in facts.items() if (each.deployment, each.base) == (deployment, base)]
    for host in facts:
        if host not in hosts and facts[host].deployment != base:
            raise RaftctlError(
                f"{host} does not have the previous files; undo the edit in the directory, and deploy that; "
                'if it has added to "services", first see: raftctl help undo'
            )
    return hosts


def plan_rollback(facts: AllFacts, changes: AllChanges) -> list[DeployStep]:
    """Return the steps that restore the hosts of `changes`, as in `raftctl help undo`.

    A unit that leaves `services` stops. If it ran on a standby too, the resources first move there.
    Otherwise no host starts it before the active one has stopped it. Raises `RaftctlError`.
    """
    active = [host for host in _find_active(facts) if host in changes]
    stopped = [host for host in changes if not facts[host].is_running]
    standbys = [host for host in changes if host not in (*active, *stopped)]
    reviving = tuple(host for host in (*stopped, *standbys) if changes[host].ran_before)
    shared = {unit for host in active if changes[host].applies for unit in changes[host].ran_before}
    if any(facts[host].is_paused for host in changes) and (shared or reviving):
        raise RaftctlError("the cluster is paused, so no unit can be released; first run: raftctl resume")
    twins = [host for host in reviving if set(changes[host].ran_before) == shared]
    steps = [
        *_plan_settings(changes),
        DeployStep(StepKind.START, tuple(stopped)),
        _detach(active, changes),
        *_update(standbys, facts, changes),
    ]
    if twins:
        steps.append(DeployStep(StepKind.REVIVE, tuple(twins)))
        steps.append(DeployStep(StepKind.MOVE, tuple(active), moves=True, target=twins[0]))
        facts = {**facts, active[0]: facts[active[0]]._replace(is_active=False)}
    steps += _update(active, facts, changes)
    if reviving or any(changes[host].ran_before for host in active):
        steps.append(DeployStep(StepKind.REVIVE, tuple(active)))  # fails while a unit is still managed there
        steps.append(DeployStep(StepKind.REVIVE, tuple(host for host in reviving if host not in twins)))
    return [step for step in (*steps, DeployStep(StepKind.FINISH, tuple(changes))) if step.hosts]
