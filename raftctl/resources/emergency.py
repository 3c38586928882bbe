"""The file by which `raftctl emergency` tells the daemon and `status` about an emergency start (P6.14).

`svcinstall` hands over the units that already run in the same way (P6.16).

It is on tmpfs, so these functions do not block and a reboot removes it. Only root can write there. Its name
is derived from the data directory, which identifies a node to the daemon, `after-stop` and clients alike.

`started_ns` identifies an emergency. A daemon that may not delete the file of one that has ended leaves a
marker with that number in its data directory instead, and `read` then treats the file as absent.
"""

from __future__ import annotations

import json
import os
import threading
import zlib
from typing import Callable

from raftctl.config import locate
from raftctl.failover.model import Emergency
from raftctl.resources.context import NodeContext
from raftctl.resources.systemd import guards
from raftctl.util import codec
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import make_parents, reason, remove_file, write_atomic
from raftctl.util.quantities import SECOND

POLL_NS = 2 * SECOND
# How long an exiting process waits for the marker, since the disk may hang.
_MARKER_TIMEOUT_S = 1.0


def path_of(data_dir: str) -> str:
    return os.path.join(locate.SYSTEM_RUNTIME, f"emergency-{zlib.crc32(os.fsencode(data_dir)):08x}.json")


def _marker_path(data_dir: str, emergency: Emergency) -> str:
    return os.path.join(data_dir, f"emergency-{emergency.started_ns}.ended")


def read(data_dir: str) -> Emergency:
    """Return the emergency start that is in effect on the node, or an empty one. Raises `RaftctlError`."""
    path = path_of(data_dir)
    if not os.path.exists(path):
        return Emergency()
    try:
        with open(path, encoding="ascii") as file:
            found = codec.decode(Emergency, json.load(file))
    except FileNotFoundError:
        return Emergency()
    except OSError as error:
        raise RaftctlError(f"cannot read {path}: {reason(error)}") from None
    except ValueError:
        raise RaftctlError(f"{path} is damaged; delete it, and see: raftctl help emergency") from None
    return Emergency() if os.path.lexists(_marker_path(data_dir, found)) else found


def write(data_dir: str, emergency: Emergency) -> None:
    """Create the file, which every user may read. Raises `OSError`."""
    # A soft reboot keeps /run, so have the next boot remove what allows a start; see tmpfiles.d(5).
    rules = os.path.join(os.path.dirname(locate.SYSTEM_RUNTIME), "tmpfiles.d/raftctl-emergency.conf")
    paths = os.path.join(locate.SYSTEM_RUNTIME, "emergency-*.json"), guards.flag_path("*")
    make_parents(rules)
    write_atomic(rules, "".join(f"r! {path}\n" for path in paths).encode(), 0o644)
    make_parents(path_of(data_dir))
    write_atomic(path_of(data_dir), json.dumps(codec.encode(emergency)).encode("ascii"), 0o644)


def delete(data_dir: str) -> None:
    """Delete the file if it exists. Raises `OSError`."""
    remove_file(path_of(data_dir))


class EmergencyFile:
    """Passes each change of the file to `post`. Runs on the event loop."""

    def __init__(self, context: NodeContext, data_dir: str, post: Callable[[Emergency], None]) -> None:
        self._context = context
        self._data_dir = data_dir
        self._post = post
        self._last = Emergency()
        self._ended = Emergency()  # its marker may not exist yet, or the disk may have refused it
        self._marking: threading.Thread | None = None
        self._error = ""
        self._timer = context.loop.after(POLL_NS, self._poll)

    def refresh(self) -> None:
        try:
            found = read(self._data_dir)
        except RaftctlError as error:
            if str(error) != self._error:
                self._context.log.error("%s", error)
            self._error = str(error)
            return
        if found == self._ended:
            found = Emergency()
        if found != self._last:
            before = self._last
            self._last = found
            if found.is_handover:
                self._context.log.info("already running here: %s", ", ".join(found.names))
            elif found.resources:
                self._context.log.warning("an emergency start is in effect: %s", ", ".join(found.names))
            elif before.is_declared:
                self._context.log.info("the emergency start has ended")
            self._post(found)

    def end(self) -> None:
        """Make the emergency that was last posted absent for every reader."""
        if not self._last.resources:
            return
        self._ended = self._last
        try:
            delete(self._data_dir)
        except OSError:
            self._marking = threading.Thread(
                target=self._mark_ended, args=(self._ended,), name="emergency", daemon=True
            )
            self._marking.start()

    def close(self) -> None:
        self._timer.cancel()
        if self._marking:
            self._marking.join(_MARKER_TIMEOUT_S)

    def _mark_ended(self, emergency: Emergency) -> None:
        marker = _marker_path(self._data_dir, emergency)
        try:
            # No fsync: a crash of the host also removes the file that the marker cancels.
            os.close(os.open(marker, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644))
        except OSError as error:
            self._context.log.error(
                "cannot record the end of the emergency start in %s: %s; run as root: rm %s",
                self._data_dir,
                reason(error),
                path_of(self._data_dir),
            )

    def _poll(self) -> None:
        self._timer = self._context.loop.after(POLL_NS, self._poll)
        self.refresh()
