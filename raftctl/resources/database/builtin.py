"""Runs the agent that is part of this program: as a command, and for the steps of its setup."""

from __future__ import annotations

import functools
import json
import os
import shlex
from typing import Any

from raftctl.config.schema import NodeConfig
from raftctl.failover.database.agent_protocol import AgentSite, DatabasePlan, Farewell
from raftctl.failover.database.findings import LOSSES
from raftctl.failover.model import Script
from raftctl.postgres import layout
from raftctl.util import codec
from raftctl.util.errors import UsageError
from raftctl.util.installation import child_program, read_resource, run_child

_EXAMINE_S = 120.0
# Debian's unit allows an hour for a stop.
_CHANGE_S = 7200.0


def is_builtin(node: NodeConfig, agent: Script) -> bool:
    """`agent` may come from the journal, and the configuration may no longer have it."""
    if node.replication and node.replication.agent.argv == agent.argv:
        return node.replication.is_builtin
    return layout.is_builtin(agent.argv, os.path.dirname(node.path))


def command() -> tuple[str, ...]:
    return (*child_program(), layout.AGENT)


def describe_site(node: NodeConfig) -> AgentSite:
    return AgentSite(
        tuple(vip.address for vip in node.virtual_addresses),
        tuple(member.host for member in node.cluster_nodes),
        tuple(LOSSES[name] for name in node.accepted_losses),
    )


@functools.cache
def render_demotion() -> str:
    """Return the keeper's script, which needs no Python. Call before an upgrade can replace this program."""
    step = shlex.join(["sh", "-c", read_resource("postgres/demote.sh").decode(), "raftctl"])
    return f"""\
[ -e {layout.START_SCRIPT} ] || exit 0
cd / && . {layout.SITE} || exit
{{ timeout --kill-after=2 30 setpriv --reuid postgres --regid postgres --init-groups \\
    env -i PATH=/usr/bin:/bin {step} "$DATA" "/usr/lib/postgresql/$VERSION/bin" \\
    {" ".join(layout.UNPLANNED_MS)} && echo done; }} | {{
    while read -r step && [ "$step" != done ]; do
        [ "$step" != restart ] || systemctl --no-block restart "postgresql@$VERSION-$CLUSTER.service"
    done
    [ "$step" = done ]
}}
"""


# --- the steps of the setup, which need root and raise `RaftctlError`


def _run_step(step: str, node: NodeConfig | None, limit_s: float, *arguments: str) -> dict[str, Any]:
    site = describe_site(node)._replace(service=node.service_name) if node else AgentSite()
    if replication := node and node.replication:
        password_file = os.path.join(os.path.dirname(replication.agent.argv[0]), layout.PASSWORD_FILE)
        site = site._replace(
            password_file=password_file, cluster=replication.cluster, network=replication.network
        )
    reply = run_child([layout.AGENT, step, json.dumps(codec.encode(site)), *arguments], limit_s)
    if "cause" in reply:
        raise UsageError(reply["cause"], hint=reply["hint"])
    return reply


def examine(node: NodeConfig) -> DatabasePlan:
    return codec.decode(DatabasePlan, _run_step("examine", node, _EXAMINE_S))


def prepare(node: NodeConfig) -> None:
    _run_step("prepare", node, _CHANGE_S)


def release(node: NodeConfig, farewell: Farewell) -> None:
    _run_step("release", node._replace(replication=None), _CHANGE_S, farewell.value)


def read_password() -> bytes:
    """Return the password with which this host's database logs in, if it is prepared."""
    return os.fsencode(_run_step("password", None, _EXAMINE_S)["password"]) if layout.read_site() else b""
