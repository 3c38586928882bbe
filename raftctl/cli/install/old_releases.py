"""Refuses to bring this release into a cluster that has a member from before `OLDEST_PEER`.

Only commands refuse, and only on a version that a daemon has named. A daemon starts beside any member, and a
host that already runs this release can still be changed.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftctl import actions, client
from raftctl.config.schema import NodeConfig
from raftctl.net.endpoints import read_second_routes
from raftctl.net.probe import probe
from raftctl.observe.report import StatusReply
from raftctl.preflight.hazards import has_host_run
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.releases import rank
from raftctl.version import OLDEST_PEER, __version__

_REQUEST_TIMEOUT_S = 5.0
_PROBE_S = 1.0


def refuse(versions: Mapping[str, str | None], outcome: str = "") -> None:
    """Raise `UsageError` if one of `versions`, which are by host, is known and too old."""
    old = {host: each for host, each in versions.items() if each and rank(each) < rank(OLDEST_PEER)}
    if old:
        raise UsageError(
            f"{', '.join(f'{host} runs {each}' for host, each in old.items())}, which raftctl {__version__} "
            "cannot upgrade",
            hint=f"first upgrade all hosts to {OLDEST_PEER}, and follow its: raftctl help upgrading",
            outcome=outcome,
        )


def check_status(status: StatusReply, outcome: str = "") -> None:
    """Refuse by the local daemon's `status`, unless that daemon is of this release."""
    if status.state.version != __version__:
        versions = {row.name: row.version for row in status.members}
        refuse(versions or {status.state.name: status.state.version}, outcome)


def check_daemon(node: NodeConfig, outcome: str = "") -> None:
    """Like `check_status`, if the daemon of `node` answers."""
    if not has_host_run(node):
        return
    try:
        daemon = client.find(client.Selection(node.path, str(node.address)))
        status = daemon.call(actions.STATUS, actions.StatusRequest(), _REQUEST_TIMEOUT_S)
    except RaftctlError:
        return  # there is no evidence
    check_status(status, outcome)


def check_members(node: NodeConfig, outcome: str = "") -> None:
    """Refuse a new host by the members that answer, unless one of them already runs this release."""
    results = probe(node.listed_peers, node.address, node.secrets, _PROBE_S, read_second_routes(node))
    versions = {abbreviate(address): each.hello.release for address, each in results.items() if each.hello}
    if __version__ not in versions.values():
        refuse(versions, outcome)
