"""What a deployment decides about the databases of a built-in agent, from what the hosts report. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftctl.cli.deploy.plan import AllChanges, AllFacts
from raftctl.failover.database.agent_protocol import DatabasePlan
from raftctl.util.errors import UsageError


def find_password(facts: AllFacts, servers: Sequence[str], file: str) -> bytes:
    """Return the password that the `servers` have, or b"" if a new one locks nobody out."""
    held = {host: facts[host].password for host in servers if host in facts and facts[host].password}
    if len(set(held.values())) > 1:
        raise UsageError(
            f"{', '.join(held)} have different passwords for their databases",
            hint=f"put the one to keep in {file}, and add --overwrite",
        )
    if not held and (skipped := [host for host in servers if host not in facts]):
        raise UsageError(
            f"{file} is missing, and {', '.join(skipped)} may have one", hint="do not skip a server"
        )
    return next(iter(held.values()), b"")


def _plans(changes: AllChanges) -> dict[str, DatabasePlan]:
    return {host: change.database for host, change in changes.items() if change.database}


def check(changes: AllChanges, servers: Sequence[str]) -> None:
    """Raise `UsageError` if a new database does not match the others, or a removal misses a server."""
    skipped = [host for host in servers if host not in changes]
    if skipped and any(change.releases_database for change in changes.values()):
        raise UsageError(f'removing "replication" needs every server, also {", ".join(skipped)}')
    plans = _plans(changes)
    for name in next((plan.shared for plan in plans.values() if not plan.is_prepared), ()):
        if len({plan.shared[name] for plan in plans.values()} - {""}) > 1:
            values = ", ".join(f"{plan.shared[name]} on {host}" for host, plan in plans.items())
            raise UsageError(f"the databases differ in their {name}: {values}", hint="make them equal first")


def find_first_primary(changes: AllChanges) -> str:
    """Return the only host whose database is in use, if none has been prepared yet; otherwise ""."""
    plans = _plans(changes)
    used = [host for host, plan in plans.items() if plan.is_writable and plan.size]
    return used[0] if len(used) == 1 and not any(plan.is_prepared for plan in plans.values()) else ""


def describe(changes: AllChanges, *, is_dry_run: bool) -> Iterator[tuple[str, str]]:
    """Yield a host and a line for each database that is to be prepared."""
    plans = _plans(changes)
    first = find_first_primary(changes)
    is_new = not any(plan.is_prepared for plan in plans.values())
    for host, plan in ((host, plan) for host, plan in plans.items() if not plan.is_prepared):
        if host == first:
            fate = ", and becomes the primary"
        elif plan.size and not first and is_new:
            fate = "; the resources stay down until you choose the primary with: raftctl promote NAME"
        else:
            fate = ", which is saved if the primary lacks it" if plan.size else ""
        content = f"has data ({plan.size // 10**6} MB)" if plan.size else "has no data in use"
        yield host, f"{plan.name} {content}{fate}"
        if is_dry_run:
            yield host, f"would prepare {plan.name} for replication, and restart it"
