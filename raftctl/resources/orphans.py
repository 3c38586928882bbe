"""The driver that terminates the process groups of a supervisor that died."""

from __future__ import annotations

import functools
import signal

from raftctl.failover.model import Call, Completed, Exited
from raftctl.resources.context import NodeContext
from raftctl.resources.driver import Driver, Post
from raftctl.util import descendants, process_groups
from raftctl.util.errors import InvariantError
from raftctl.util.process_groups import Termination
from raftctl.util.process_id import Group


class OrphanDriver(Driver):
    """Sends SIGTERM to the groups that still exist, and SIGKILL after the resource's stop timeout."""

    def __init__(self, context: NodeContext, post: Post) -> None:
        self._context = context
        self._post = post
        self._terminations: dict[Group, Termination] = {}
        self._call: Call | None = None

    def start(self, call: Call) -> None:
        raise InvariantError("leftover processes are never started")

    def stop(self, call: Call) -> None:
        self._call = call
        for group in call.groups:
            if group not in self._terminations and process_groups.has_leader(group):
                self._context.log.warning("terminating leftover process group %d", group.number)
                self._terminations[group] = Termination(
                    self._context.loop,
                    group,
                    call.resource.stop_timeout_ns,
                    on_end=functools.partial(self._exited, group),
                    on_stuck=functools.partial(self._context.log.error, "process group %d %s", group.number),
                    with_session=True,
                    detached=descendants.of_lead_command(group),
                )
        self._complete_if_done()

    def kill(self, call: Call) -> None:
        for termination in self._terminations.values():
            termination.kill_within(0)

    def close(self) -> None:
        for group, termination in self._terminations.items():
            termination.cancel()
            process_groups.send_signal(group, signal.SIGKILL, with_session=True)
            if process_groups.has_leader(group):
                descendants.of_lead_command(group).kill()

    def _exited(self, group: Group) -> None:
        del self._terminations[group]
        self._post(Exited(group))
        self._complete_if_done()

    def _complete_if_done(self) -> None:
        if self._call and not self._terminations:
            self._post(Completed(self._call.resource, self._call.op))
