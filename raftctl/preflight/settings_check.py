"""Rules about settings that are valid, but look like a mistake."""

from __future__ import annotations

from collections.abc import Iterator

from raftctl.config.schema import NodeConfig
from raftctl.net import sockets
from raftctl.preflight.site import Hazard, Site
from raftctl.util import quantities
from raftctl.util.addresses import is_loopback
from raftctl.util.secret import describe_keys

_SHORTEST_DELAY_NS = quantities.SECOND // 2


def check_node_count(site: Site) -> Iterator[str]:
    if len(site.node.cluster_nodes) == 2:
        yield (
            "a two-node cluster has no leader while either node is down; add a third machine as "
            '"witness": "HOST"'
        )


def check_delay(site: Site) -> Iterator[str]:
    if 0 < site.node.takeover_delay_ns < _SHORTEST_DELAY_NS and not (
        site.node.services or site.node.replication
    ):
        delay = quantities.render_duration(site.node.takeover_delay_ns)
        yield f'"takeover delay" is {delay}, too short for resources to stop; raise it'


def check_delay_for_units(site: Site) -> Iterator[Hazard]:
    risk = (
        'start "services" before they have stopped'
        if site.node.services
        else "be promoted before demote has ended"
    )
    if site.node.takeover_delay_ns < _SHORTEST_DELAY_NS and (site.node.services or site.node.replication):
        yield Hazard(
            "",
            f'"takeover delay" is {quantities.render_duration(site.node.takeover_delay_ns)}, so another '
            f"host can {risk} here",
            f"remove the key, or raise it to at least {quantities.render_duration(_SHORTEST_DELAY_NS)}",
        )


def check_follower_timeout(site: Site) -> Iterator[str]:
    node = site.node
    delay = quantities.render_duration(node.takeover_delay_ns)
    follower = dict(node.events).get("follower")
    if node.watchdog and follower and follower.timeout_ns > node.takeover_delay_ns:
        yield (
            f'"follower" may take {quantities.render_duration(follower.timeout_ns)}, but without a quorum '
            f'the watchdog may reset this host if a stop takes over {delay}; raise "takeover delay", or '
            f'lower the "timeout" if the hook never needs more than {delay}; see: raftctl help watchdog'
        )


def check_exposure(site: Site) -> list[str]:
    """Return warnings if "insecure" opens the node to others."""
    node = site.node
    if node.secrets:
        return []
    found = []
    is_command_port_open = node.command_port is not None and not is_loopback(node.command_host)
    if not is_loopback(node.listen_host):
        found.append(f'"insecure" without a secret: {describe_secrets(node)}')
    if is_command_port_open:
        found.append(
            f"without a secret, the command port on {node.command_host} serves only state, status and wait"
        )
    return found


def check_listeners(site: Site) -> list[str]:
    """Return warnings about listeners that cannot be bound now, or would bind a different address."""
    node = site.node
    hosts = {
        "address": node.listen_host,
        "command_port": node.command_port and node.command_host,
        "http": node.http and node.http.host,
    }
    problems = {key: sockets.listen_problem(host, key) for key, host in hosts.items() if host}
    elsewhere = "" if problems["address"] else sockets.peer_listen_host(node.listen_host)[1]
    return [
        *filter(None, [elsewhere]),
        *(f"{problem}; the daemon will keep retrying" for problem in problems.values() if problem),
    ]


def describe_secrets(node: NodeConfig) -> str:
    """Describe the keys of `node` or, if it has none, who can change its data."""
    if not node.secrets:
        return f"{who_can_reach(node.listen_host, node.address.port)} can change its data"
    return f"TLS with {describe_keys([secret.fingerprint for secret in node.secrets])}"


def who_can_reach(host: str, port: int) -> str:
    """Describe who can connect to a listener."""
    return "any user on this host" if is_loopback(host) else f"any host that can reach port {port}"
