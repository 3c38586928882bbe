"""Looks up the hosts' names for the commands whose replies have only addresses."""

from __future__ import annotations

import argparse
from typing import Callable

from raftctl import actions, client
from raftctl.actions import StatusRequest
from raftctl.util.addresses import abbreviate
from raftctl.util.errors import RaftctlError

_TIMEOUT_S = 2.0


def look_up(daemon: client.Daemon, options: argparse.Namespace) -> Callable[[str], str]:
    """Return a function from an address to the name that `status` shows. With --json, nothing is asked."""
    if options.json:
        return abbreviate
    try:
        return daemon.call(actions.STATUS, StatusRequest(no_output=True), _TIMEOUT_S).name
    except RaftctlError:
        return abbreviate  # the command's own request decides whether it has failed
