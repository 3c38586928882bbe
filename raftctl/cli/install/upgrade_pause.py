"""The pause in which the active host restarts for an upgrade, as commands see it (P6.10).

The daemon may still be 2.0.0, whose pause entry says only when and by whom. So `UPGRADE_PAUSE_KEY` names the
pause, before it begins. The restarted node ends that pause and no other, and then deletes the key
(`server/restart_lock.py`). `raftctl pause` waits for that, so that the operator gets a pause that lasts.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from typing import Callable

from raftctl import actions
from raftctl.actions import DeleteRequest, Empty, PutRequest, StatusRequest
from raftctl.cli.cluster.maintenance import find_upgrade_pause, wait_for_free_commits
from raftctl.cli.waiting import retry
from raftctl.client import Daemon
from raftctl.kv.rules import UPGRADE_PAUSE_KEY
from raftctl.kv.takeover_record import BY_LIMIT
from raftctl.net.permissions import user_name
from raftctl.net.protocol import CommandError
from raftctl.observe.report import PauseSummary, StatusReply
from raftctl.observe.restart_recovery import awaits_first_check, is_upgrade_pause, name_pause
from raftctl.util import clock

_KEY = UPGRADE_PAUSE_KEY.decode()
_TIMEOUT_S = 15
# How long the restarted node may take to lead again, and to run its first check.
_END_S = 60.0


def is_on(daemon: Daemon, status: StatusReply) -> bool:
    return bool(status.pause) and is_upgrade_pause(status, find_upgrade_pause(daemon, _TIMEOUT_S))


def begin(daemon: Daemon) -> bool:
    """Pause the cluster. Return False if an operator was quicker. Raises `RaftctlError`."""
    # In case this command is killed, first record each name that the pause can get.
    by = f"{user_name(os.geteuid())}@{socket.gethostname()}"[:BY_LIMIT]
    times = (clock.wall_text(int(time.time()) + late_s) for late_s in range(_TIMEOUT_S))
    names = "\n".join(name_pause(PauseSummary(since, by)) for since in times)
    daemon.call(actions.PUT, PutRequest(_KEY, names), _TIMEOUT_S)
    is_new = daemon.call(actions.PAUSE, Empty(), _TIMEOUT_S).changed
    pause = daemon.call(actions.STATUS, StatusRequest(), _TIMEOUT_S).pause
    if not (is_new and pause):
        daemon.call(actions.DELETE, DeleteRequest(_KEY), _TIMEOUT_S)
        return False
    daemon.call(actions.PUT, PutRequest(_KEY, name_pause(pause)), _TIMEOUT_S)
    wait_for_free_commits(daemon, _TIMEOUT_S)
    return True


def wait_for_end(find: Callable[[], Daemon]) -> None:
    """Wait until the restarted node has ended the pause, or end it for 2.0.0. Raises `TimedOut`."""

    def has_ended() -> bool:
        daemon = find()
        # Not a stale read: until the node has caught up, its own copy may lack the key.
        found = daemon.call(actions.READ, actions.ReadRequest(prefix=_KEY), _TIMEOUT_S).entries
        status = daemon.call(actions.STATUS, StatusRequest(), _TIMEOUT_S)
        if found and status.own_row and status.own_row.version == "2.0.0" and not awaits_first_check(status):
            with contextlib.suppress(CommandError):  # the leader has yet to hear from this host
                if is_upgrade_pause(status, found[0].value):
                    daemon.call(actions.RESUME, Empty(), _TIMEOUT_S)
                daemon.call(actions.DELETE, DeleteRequest(_KEY), _TIMEOUT_S)
        return not found

    retry(has_ended, time.monotonic() + _END_S, "the pause has not ended yet")
