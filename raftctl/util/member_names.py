"""Node names: the configured `name` if it is unique in the cluster, otherwise the host.

A host has one name in all text for people, and every command accepts it. `member_name` returns that name;
`Core.name`, `NodeHandle.name` and `StatusReply.name` call it with the members they know. Data for programs
(JSON fields, metrics labels, the hook environment) has addresses instead.
"""

from __future__ import annotations

from raftctl.util.addresses import Address, abbreviate, is_canonical, parse

TYPE_CHECKING = False  # see errors.py
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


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


def member_name(address: str, members: Mapping[str, str]) -> str:
    """Return the name of the host at `address`, as in the NAME column of `status`.

    `members` maps each member's address to its configured name, or to "". Any other host is named by its
    address, with the port if it could be mistaken for a member. `address` may also be the instance prefix
    that stands for a former member, which is returned as it is.
    """
    if not is_canonical(address):
        return abbreviate(address)
    named = [(parse(one), name) for one, name in members.items()]
    if address in members:
        return dict(zip(members, member_names(named)))[address]
    other = parse(address)
    is_ambiguous = any(other.host in (one.host, name) for one, name in named)
    return other.short if is_ambiguous else abbreviate(address)


def given_name(name: str, address: Address) -> str:
    """Return `name`, or "" if it is merely the default for `address`."""
    return "" if name in (address.host, address.short) else name
