"""Runs an agent that is part of this program: as a command, and for the steps of its setup."""

from __future__ import annotations

import functools
import json
import os
from typing import Any

from raftctl.agent.files import AgentLayout
from raftctl.config import builtin_agents
from raftctl.config.schema import NodeConfig
from raftctl.failover.database.agent_protocol import AgentSite, DatabasePlan, Farewell, SettingsPlan
from raftctl.failover.database.findings import LOSSES
from raftctl.failover.model import Script
from raftctl.util import codec
from raftctl.util.errors import UsageError, not_none
from raftctl.util.installation import child_program, run_child

_EXAMINE_S = 120.0
# Debian's unit allows an hour for a stop.
_CHANGE_S = 7200.0


def is_builtin(node: NodeConfig, agent: Script) -> bool:
    """`agent` may come from the journal, and the configuration may no longer have it."""
    if node.replication and node.replication.agent.argv == agent.argv:
        return node.replication.is_builtin
    return builtin_agents.is_builtin(agent.argv, os.path.dirname(node.path))


def command(agent: Script) -> tuple[str, ...]:
    return (*child_program(), os.path.basename(agent.argv[0]))


def describe_site(node: NodeConfig) -> AgentSite:
    return AgentSite(
        tuple(vip.address for vip in node.virtual_addresses),
        tuple(member.host for member in node.cluster_nodes),
        tuple(LOSSES[name] for name in node.accepted_losses),
    )


@functools.cache
def render_demotions(directory: str) -> dict[str, str]:
    """Return the keeper's script for each agent. Call before an upgrade can replace this program."""
    return {name: layout.render_demotion(directory) for name, layout in builtin_agents.AGENTS.items()}


# --- the steps of the setup, which need root and raise `RaftctlError`


def _run_step(layout: AgentLayout, step: str, site: AgentSite, limit_s: float, *rest: str) -> dict[str, Any]:
    reply = run_child([layout.AGENT, step, json.dumps(codec.encode(site)), *rest], limit_s)
    if "cause" in reply:
        raise UsageError(reply["cause"], hint=reply["hint"])
    return reply


def _run_configured(step: str, node: NodeConfig, limit_s: float, *rest: str) -> dict[str, Any]:
    replication = not_none(node.replication)
    layout = not_none(node.agent_layout)
    other = builtin_agents.find_prepared(node.service_name)
    if other not in (None, layout):
        raise UsageError(
            f"this host replicates {not_none(other).TITLE}, and a cluster has one database",
            hint='first remove "replication", and deploy or apply that',
        )
    site = describe_site(node)._replace(
        service=node.service_name,
        password_file=os.path.join(os.path.dirname(replication.agent.argv[0]), layout.PASSWORD_FILE),
        cluster=replication.cluster,
        network=replication.network,
        host=node.address.host,
    )
    return _run_step(layout, step, site, limit_s, *rest)


def examine(node: NodeConfig) -> DatabasePlan:
    return codec.decode(DatabasePlan, _run_configured("examine", node, _EXAMINE_S))


def prepare(node: NodeConfig) -> None:
    _run_configured("prepare", node, _CHANGE_S)


def review_settings(node: NodeConfig) -> SettingsPlan:
    """The plan is empty if the host is not prepared yet, because `prepare` then installs the settings."""
    layout = node.agent_layout
    if not (layout and layout.SETTINGS_FILES and layout.read_site()):
        return SettingsPlan()
    return codec.decode(SettingsPlan, _run_configured("review", node, _EXAMINE_S))


def hand_over(node: NodeConfig) -> None:
    _run_configured("hand-over", node, _CHANGE_S)


def configure(node: NodeConfig, restarts: dict[str, str]) -> None:
    _run_configured("configure", node, _CHANGE_S, json.dumps(restarts))


def find_installed() -> AgentLayout | None:
    """Return the agent that has left something on this host, which `release` would remove."""
    agents = builtin_agents.AGENTS.values()
    return next((each for each in agents if each.read_site() or each.find_prepared()), None)


def release(node: NodeConfig, farewell: Farewell) -> None:
    if layout := builtin_agents.find_prepared(node.service_name) or find_installed():
        _run_step(layout, "release", AgentSite(service=node.service_name), _CHANGE_S, farewell.value)


def read_password(layout: AgentLayout) -> bytes:
    """Return the password that this host's database has, or b"" if a new one would lock nobody out."""
    return os.fsencode(_run_step(layout, "password", AgentSite(), _EXAMINE_S)["password"])
