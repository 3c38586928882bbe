"""Node names: the configured `name` if it is unique in the cluster, otherwise the host."""

from __future__ import annotations

from raftctl.util.addresses import Address

TYPE_CHECKING = False  # see errors.py
if TYPE_CHECKING:
    from collections.abc import Sequence


def default_name(address: Address, known: Sequence[Address]) -> str:
    """Return the host of `address`, or host:port if several of the `known` addresses share that host.

    `known` includes `address` itself.
    """
    return address.host if [one.host for one in known].count(address.host) == 1 else address.short


def member_names(members: Sequence[tuple[Address, str]]) -> list[str]:
    """Return a unique name for each (address, configured name or "") pair."""
    known = [address for address, _ in members]
    found = []
    for position, (address, given) in enumerate(members):
        others = [
            alias
            for other, (other_address, name) in enumerate(members)
            if other != position
            for alias in (name, other_address.host, other_address.short)
        ]
        found.append(given if given and given not in others else default_name(address, known))
    return found


def given_name(name: str, address: Address) -> str:
    """Return `name`, or "" if it is merely the default for `address`."""
    return "" if name in (address.host, address.short) else name
