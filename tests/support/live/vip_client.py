"""Observes VIPs in a `Network`: as the kernel of host 0 has them, and as host 1, a client, sees them."""

from __future__ import annotations

import json

from support.live.cluster import wait_for
from support.live.namespaces import Network, run

_STALE_MAC = "02:00:00:00:00:99"


def _ip(network: Network, number: int, command: str) -> str:
    return run(" ".join([*network.inside(number), "ip", command]))


def assigned(network: Network, field: str) -> dict[str, object]:
    """Return a `field` of `ip -json address` for each address on host 0 that has a limited lifetime."""
    (link,) = json.loads(_ip(network, 0, "-json address show dev eth0"))
    return {each["local"]: each.get(field) for each in link["addr_info"] if each.get("dynamic")}


def cache_stale_mac(network: Network, *addresses: str) -> None:
    """Make the client remember a previous holder of `addresses`."""
    for address in addresses:
        _ip(network, 1, f"neighbor replace {address} lladdr {_STALE_MAC} dev eth0 nud stale")


def wait_until_announced(network: Network, *addresses: str) -> None:
    """Wait until the client, which sends nothing, has the MAC address of host 0 for all `addresses`."""
    (link,) = json.loads(_ip(network, 0, "-json link show eth0"))

    def missing() -> set[str]:
        cache = json.loads(_ip(network, 1, "-json neighbor"))
        return set(addresses) - {each["dst"] for each in cache if each.get("lladdr") == link["address"]}

    wait_for(lambda: not missing(), lambda: f"an announcement of {missing()}")
