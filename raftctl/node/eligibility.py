"""Whether a node may lead: not while an operator has drained it, nor while its host's check fails.

A node that may not lead votes and stores, campaigns later than the others, and as a rule is not LEADER
(`_judge` in cluster/leader_and_application.py has the exceptions). If it is elected all the same, because no
other node could be, it is a caretaker. The drain is a file in the data directory, so it survives restarts.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from typing import Any

from raftctl.base.files import sync_directory, write_atomic
from raftctl.hook_rules.health_verdict import NONE, Checked, unknown
from raftctl.node.inbox import Call, Inbox

_NAME = "drained"


class Drain:
    """The file that says that this node is drained. Any thread. `is_on` is what the disk holds."""

    def __init__(self, data_dir: str) -> None:
        self._path = os.path.join(data_dir, _NAME)
        self._lock = threading.Lock()
        self.is_on = _may_be_there(self._path)

    def set(self, is_on: bool) -> None:
        """Write or remove the file, durably; raise `OSError` if the change may not be on disk."""
        with self._lock:
            if is_on:
                write_atomic(self._path, b"")
            elif self.is_on:
                # An operator may have removed it by hand, which means the same.
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(self._path)
                sync_directory(os.path.dirname(self._path))
            self.is_on = is_on


def _may_be_there(path: str) -> bool:
    """Is there a file at `path`? Also True if `stat` fails otherwise, so that no drain is ignored."""
    try:
        os.stat(path)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    return True


class Eligibility:
    """Combines the drain and the health check. Any thread may use it; only the main thread calls `take`.

    `checked`: the verdict that the guardian reported last.
    """

    def __init__(self, drain: Drain, inbox: Inbox, *, has_check: bool) -> None:
        """`has_check`: there is a check, so the node may not lead until it has passed."""
        self.drain, self._inbox = drain, inbox
        self.checked = unknown(time.time()) if has_check else Checked()

    @property
    def why_not(self) -> str:
        """The reason why this node may not lead, for people; "" if it may."""
        drained = ["drained by an operator"] if self.drain.is_on else []
        return ", and ".join(drained + ([] if self.checked.is_fit else [self.checked.cause]))

    @property
    def has_check(self) -> bool:
        return self.checked.state != NONE

    def take(self, checked: Checked) -> bool:
        """Record the guardian's report of a check; return whether the verdict has changed."""
        before, self.checked = self.checked, checked
        if (before.state, before.yields) == (checked.state, checked.yields):
            return False
        self._apply(checked.cause, outgoing_first=True)
        return True

    def apply_drain(self) -> None:
        """Pass the drain state on to the node: after the hand-over for a drain, or after an undrain."""
        self._apply("undrained by an operator", outgoing_first=False)

    def _apply(self, why: str, *, outgoing_first: bool) -> None:
        def act(node: Any, now: Any) -> None:
            why_not = self.why_not       # read here, as two changes may have overtaken each other
            node.health(now, not why_not, why_not or why, outgoing_first=outgoing_first,
                        yields=self.checked.yields and not self.drain.is_on)

        self._inbox.post(Call(act))
