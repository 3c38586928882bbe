"""The enforcer of `raftctl lock`: a process that kills the command unless the lock is renewed in time.

It depends on neither the daemon nor the `lock` process, which may be killed or stopped. It receives the send
time of each successful renewal over a socket, and treats the end of that stream as the loss of the lock.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import struct

from raftctl.kv.locks import LockRecord
from raftctl.util import clock
from raftctl.util.event_loop import Loop
from raftctl.util.fork import fork
from raftctl.util.instants import Instant
from raftctl.util.process_groups import Termination
from raftctl.util.process_id import Group

_READY = b"."
_RENEWAL = struct.Struct("qq")
# The timeout of `select` does not count a suspend, so the deadline is checked at least this often.
_MAX_SLEEP_S = 0.25


class Enforcer:
    """The `lock` process's handle. It becomes readable when the enforcer fires or dies. Main thread only."""

    def __init__(self, group: Group, record: LockRecord, renewed: Instant) -> None:
        """Fork the enforcer for `group`. Raises `OSError`."""
        self._pid, self._channel = fork(lambda channel: _watch(channel, group, record, renewed))
        # Until it has its own session, a signal to our process group would kill or stop it too.
        self._channel.recv(len(_READY))

    def fileno(self) -> int:
        return self._channel.fileno()

    @property
    def has_fired(self) -> bool:
        return bool(select.select([self], [], [], 0)[0])

    def renew(self, sent: Instant) -> None:
        # If the enforcer has died, `has_fired` shows that.
        with contextlib.suppress(OSError):
            self._channel.send(_RENEWAL.pack(*sent), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def finish(self) -> None:
        """Make the enforcer terminate the session now, and wait until it has exited.

        It is not killed: if it has fired, only it still knows the groups of the command's descendants.
        """
        self._channel.close()
        os.kill(self._pid, signal.SIGCONT)
        os.waitpid(self._pid, 0)


def _watch(channel: socket.socket, group: Group, record: LockRecord, renewed: Instant) -> int:
    # Stopping a service, or `pkill raftctl`, signals the enforcer together with the `lock` process.
    for number in (
        signal.SIGHUP,
        signal.SIGINT,
        signal.SIGQUIT,
        signal.SIGTERM,
        signal.SIGUSR1,
        signal.SIGUSR2,
    ):
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(ConnectionError):  # the `lock` process has died
        channel.send(_READY, socket.MSG_NOSIGNAL)
        while True:
            left_s = clock.now().left_within(renewed.plus(record.terminate_ns)) / 1e9
            if select.select([channel], [], [], min(left_s, _MAX_SLEEP_S))[0]:
                data = channel.recv(_RENEWAL.size, socket.MSG_WAITALL)
                if len(data) < _RENEWAL.size:
                    break
                renewed = Instant(*_RENEWAL.unpack(data))
            elif not left_s:
                break
    channel.close()
    terminate(group, record, renewed)
    return 0


def terminate(group: Group, record: LockRecord, renewed: Instant) -> str:
    """Terminate the session of `group`, with SIGKILL before the lock can expire. Return "", or why not."""
    grace_ns = min(
        clock.now().left_within(renewed.plus(record.kill_ns)), record.kill_ns - record.terminate_ns
    )
    results: list[str] = []
    with contextlib.closing(Loop()) as loop:
        Termination(
            loop, group, grace_ns, lambda: results.append(""), results.append, with_session=True
        ).poll()
        loop.run(lambda: bool(results))
    return results[0]
