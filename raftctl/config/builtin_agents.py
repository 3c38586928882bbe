"""The agents that are part of this program, and which of them a configuration means."""

from __future__ import annotations

import os

from raftctl.agent.files import STALE_FILE, AgentLayout, describe_stale, find_drop_ins
from raftctl.postgres import layout as postgres
from raftctl.redis import layout as redis

AGENTS: dict[str, AgentLayout] = {postgres.AGENT: postgres, redis.AGENT: redis}


def is_builtin(argv: tuple[str, ...], directory: str) -> bool:
    """Return True if the agent `argv`, of a configuration in `directory`, means a built-in one.

    The name does, unless it finds a script. The scripts of a recipe count only if they have been edited.
    """
    path, *arguments = argv
    layout = AGENTS.get(os.path.basename(path))
    if arguments or not layout:
        return False
    if not os.path.lexists(path):
        return os.path.dirname(path) == directory
    try:
        return layout.is_recipe(path)
    except OSError:
        return False  # the recipe's files are public


def layout_of(argv: tuple[str, ...]) -> AgentLayout:
    """Return the layout of an agent that `is_builtin`."""
    return AGENTS[os.path.basename(argv[0])]


def find_prepared(service: str) -> AgentLayout | None:
    """Return the agent whose database starts read-only for `service`. Raises `OSError`."""
    return next((each for each in AGENTS.values() if each.find_prepared(service)), None)


def find_stale_copy(service: str) -> str:
    """Return the drop-in with which `service` has permanently stopped a copy, or ""."""
    found = (find_drop_ins(each.UNIT_NAMES, STALE_FILE, describe_stale(service)) for each in AGENTS.values())
    return next((path for paths in found for path in paths.values()), "")
