"""`upgrade --finish`: enable the formats that the previous release cannot read."""

from __future__ import annotations

import argparse

from raftctl import actions, client
from raftctl.actions import Empty, StatusRequest
from raftctl.cli import output
from raftctl.observe.report import StatusReply
from raftctl.util.exit_status import DONE


def run(options: argparse.Namespace) -> int:
    """Raise the format level, once an operator has confirmed it; print the resulting level."""
    daemon = client.find_any(options)
    if not options.yes and _may_be_ready(daemon.call(actions.STATUS, StatusRequest(), options.timeout)):
        output.confirm(
            "after this, the cluster cannot be rolled back to the previous release", "finish", is_given=False
        )
    reply = daemon.call(actions.UPGRADE, Empty(), options.timeout)
    output.show(
        reply,
        f"the upgrade is finished: the cluster uses format level {reply.format_level}",
        as_json=options.json,
    )
    return DONE


def _may_be_ready(status: StatusReply) -> bool:
    """Return True if the leader might be able to finish now. It may reach members that this node cannot."""
    return bool(status.next_format_level) or not all(row.connected for row in status.members)
