"""The enforcer of `raftctl lock`: a process that runs the command, and kills it unless the lock is renewed.

It depends on neither the daemon nor the `lock` process, which may be killed or stopped. It receives the send
time of each successful renewal over a socket, and treats the end of that stream as the loss of the lock.

It sends the command's group, and starts the command at the first renewal, so it can be forked before the
lock is held. If the command's session exits under the lock, it sends the exit status, and leaves any other
descendants running. Otherwise it closes the socket and terminates all descendants.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import signal
import socket
import struct
from collections.abc import Sequence

from raftctl.cli import reaper
from raftctl.cli.process import Prefork, Waiter
from raftctl.kv.locks import LockRecord
from raftctl.util import clock, process_groups
from raftctl.util.descendants import reap_orphans
from raftctl.util.exit_status import DONE, OWN_FAILURE
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.process_id import Group

_GROUP = struct.Struct("qq")
# A signal to forward, or 0 and the revision and the send time of a renewal.
_MESSAGE = struct.Struct("qqqq")
# The timeout of `select` does not count a suspend, so the deadline is checked at least this often.
_MAX_SLEEP_S = 0.25
_DAEMON_HINT = "use kill to end the wait, or setsid to start a daemon outside the lock"


class Enforcer:
    """The `lock` process's handle. `group` is that of the command. Main thread only."""

    def __init__(self, argv: Sequence[str], name: str, record: LockRecord) -> None:
        """Fork the enforcer of the lock `name`. It runs `argv` at the first `renew`. Raises `OSError`."""
        self._record = record
        self._renewed = LONG_AGO
        self._helper = reaper.Reaper("lock", lambda channel: _run(channel, argv, name, record))
        data = self._helper.channel.recv(_GROUP.size, socket.MSG_WAITALL)
        if not data:
            number = self._helper.wait() or 0
            self._helper.close()
            raise OSError(number, os.strerror(number) if number else "the helper process was killed")
        self.group = Group(*_GROUP.unpack(data))

    def forwarding_signals(self) -> contextlib.AbstractContextManager[None]:
        return self._helper.forwarding(lambda number: _MESSAGE.pack(number, 0, *LONG_AGO))

    def renew(self, revision: int, sent: Instant) -> None:
        self._renewed = sent
        self._helper.send(_MESSAGE.pack(0, revision, *sent))
        self._helper.resume()

    def wait(self, timeout_s: float) -> bool:
        """Return True once the session has exited, or the enforcer has fired or died; False on timeout."""
        is_over = bool(select.select([self._helper.channel], [], [], timeout_s)[0])
        if not is_over:
            reap_orphans(self._helper.pid)
        return is_over

    def finish(self) -> tuple[int | None, str]:
        """Terminate the command, unless its session has exited under the lock.

        Return its exit status in that case and otherwise None, and "" or why a process is left.
        """
        self._helper.channel.shutdown(socket.SHUT_WR)
        is_done = self._helper.wait() == DONE
        data = b""
        with contextlib.suppress(ConnectionResetError):  # it has exited with unread messages
            data = self._helper.channel.recv(1)
        problem = "" if is_done or data else _terminate(self.group, self._record, self._renewed)
        self._helper.close()
        return data[0] if data else None, problem


def _run(channel: socket.socket, argv: Sequence[str], name: str, record: LockRecord) -> int:
    """Return DONE unless a process has survived SIGKILL, or the errno if the command cannot be forked."""
    try:
        command = Prefork(argv, (channel.fileno(),))
        waiter = Waiter(command, (), _DAEMON_HINT, on_wake=lambda: reap_orphans(command.pid))
    except OSError as error:
        return error.errno or OWN_FAILURE
    group = process_groups.of(command.pid)
    environment = {**os.environ, "RAFTCTL_LOCK": name}
    renewed = LONG_AGO
    is_released = False

    def left_s() -> float:
        return clock.now().left_within(renewed.plus(record.terminate_ns)) / 1e9

    with waiter, contextlib.suppress(ConnectionError):  # the `lock` process has died
        channel.send(_GROUP.pack(*group), socket.MSG_NOSIGNAL)
        while True:
            sleep_s = math.inf if renewed == LONG_AGO else min(left_s(), _MAX_SLEEP_S)
            is_over = waiter.wait_for_session(sleep_s, channel)
            if select.select([channel], [], [], 0)[0]:
                data = channel.recv(_MESSAGE.size, socket.MSG_WAITALL)
                if len(data) < _MESSAGE.size:
                    break
                number, revision, *sent = _MESSAGE.unpack(data)
                if number:
                    command.forward(number)
                    continue
                renewed = Instant(*sent)
                if left_s() and not is_released:
                    is_released = True
                    command.release({**environment, "RAFTCTL_LOCK_TOKEN": str(revision)})
            elif not left_s():
                break
            elif is_over:
                channel.send(bytes([command.exit_status()]), socket.MSG_NOSIGNAL)
                command.reap()
                return DONE
    channel.close()
    if not is_released:
        command.forward(signal.SIGKILL)  # it has nothing to save, and may ignore SIGTERM
    if _terminate(group, record, renewed):
        return OWN_FAILURE
    command.reap()
    return DONE


def _terminate(group: Group, record: LockRecord, renewed: Instant) -> str:
    """Terminate the command's descendants, with SIGKILL before the lock can expire. Return "", or why not."""
    grace_ns = min(
        clock.now().left_within(renewed.plus(record.kill_ns)), record.kill_ns - record.terminate_ns
    )
    return reaper.terminate(group, grace_ns)
