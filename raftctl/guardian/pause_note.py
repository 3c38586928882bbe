"""Tracks whether the cluster is paused (cluster/pause.py), so that this host leaves its application alone.

The note `paused` in the data directory records the pause for the next start and for `after-stop`. Invariant:
*while the application may outlive the lease, the note is there*, so that no process of ours ends it. Child
processes write and remove the note, because the guardian must not wait for a disk.
"""

from __future__ import annotations

import contextlib
import functools
import os
from typing import Callable, NamedTuple

from raftctl import ipc
from raftctl.base.files import reason
from raftctl.config.keys import NodeConfig
from raftctl.guardian.hook_process import Forked, complain, write_note
from raftctl.guardian.node_reports import NodeContext

_NAME = "paused"
_WHOLE = "whole"
_AGAIN_NS = 1_000_000_000


class Noted(NamedTuple):
    """The content of the note. `index`: the pause's index in the log of `instance`; 0 and "" if unreadable.

    `is_whole`: no `leader` hook had failed, and the host was not rebooted since, so the application may keep
    running after the pause.
    """

    index: int = 0
    instance: str = ""
    is_whole: bool = False


def parse(text: str | None) -> Noted | None:
    """Parse the text of the note, None for no note. An unreadable note still counts as a pause."""
    if text is None:
        return None
    index, instance, word = [*text.split(), "", "", ""][:3]
    if not (index.isascii() and index.isdigit()):
        return Noted()
    return Noted(int(index), instance, word == _WHOLE)


# Stands for the unknown content of the note while a child process writes or removes it, or has failed to.
_UNSURE = Noted(-1)


class HostPause:
    """The pause on this host, over all processes of the node. For the guardian's thread.

    `is_on`: raftctl neither starts nor stops anything here. `index`: the log index of the pause or resume
    that this host has carried out. It is 0 for none, and until the note is up to date. A leader compares it
    with the pause in its log, so 0 only makes the leader wait.
    """

    def __init__(self, context: NodeContext, node: NodeConfig, is_whole: Callable[[], bool]) -> None:
        """`is_whole` returns the present value for `Noted.is_whole`."""
        self._loop, self._log, self._is_whole = context.loop, context.log, is_whole
        self._path = os.path.join(node.data_dir, _NAME)
        self.is_on, self.index = False, 0
        # The (index, is_on) that the node reported last, and the instance whose log the index refers to.
        self._wanted, self._instance = (0, False), ""
        # Whether the application has ended with its host since the pause began.
        self._has_ended = False
        # The note on disk, None for none; and the note that the child process is writing.
        self._note: Noted | None = None
        self._next: Noted | None = None
        self._child: Forked | None = None

    def left_behind(self, noted: Noted, *, goes_on: bool) -> None:
        """Continue the pause that a previous run has noted. Call it before anything may run.

        `goes_on`: see `LeftOpen`. If a reboot has ended the application, record that for the next run.
        """
        self.is_on, self.index, self._instance = True, noted.index, noted.instance
        self._wanted, self._has_ended, self._note = (noted.index, True), not goes_on, noted
        if noted.is_whole and not goes_on:
            self.look()

    def of_instance(self, instance: str) -> None:
        """Forget the pause if the node has a new instance: the log indexes of its new cluster start again."""
        was_of, self._instance = self._instance, instance
        if was_of not in ("", instance):
            self._wanted = 0, False
            self.look()

    def tell(self, index: int, *, is_on: bool) -> bool:
        """Handle the last pause or resume that the node has applied; return whether it is carried out now.

        A node that has just started may report an older one, before it has the whole log.
        """
        if index <= self._wanted[0]:
            return False
        self._wanted = index, is_on
        return self.look()

    def look(self) -> bool:
        """Start to update the note if it is stale; return whether it is up to date.

        Also to be called when the application may have ended or begun.
        """
        if self._child:
            return False
        index, is_on = self._wanted
        wanted = Noted(index, self._instance, self._is_whole() and not self._has_ended) if is_on else None
        if wanted == self._note:
            self.index = index
            return True
        self.index, self._note, self._next = 0, _UNSURE, wanted
        try:
            self._child = self._begin(_text(wanted))
        except OSError as error:
            self._failed(reason(error))
        return False

    def _begin(self, text: str) -> Forked:
        """Begin to write the note, or with "" to remove it."""
        return Forked(functools.partial(write_note if text else _remove, self._path, text), stdin=0, output=2)

    def _failed(self, why: str) -> None:
        self._log.error("%s: %s; it is tried again", self._path, why)
        self._loop.after(_AGAIN_NS, self.look)

    def reap(self) -> bool:
        """After SIGCHLD: return whether this host has just carried out a pause, or the end of one."""
        status = self._child.poll() if self._child else None
        if status is None:
            return False
        self._child = None
        if status:
            self._failed("see the daemon's standard error")
            return False
        self._note, self.is_on = self._next, self._next is not None
        self._has_ended = self._has_ended and self.is_on
        self._log.info("the cluster is paused: this host leaves its application alone" if self.is_on else
                       "the cluster is not paused any more")
        self.look()
        return True


def _text(noted: Noted | None) -> str:
    """Return the text that `parse` reads; "" for no note."""
    return f"{noted.index} {noted.instance} {_WHOLE if noted.is_whole else ipc.NOT_WHOLE}\n" if noted else ""


def _remove(path: str, _: str) -> int:
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
    except OSError as error:
        complain(f"{path}: {reason(error)}")
        return 1
    return 0
