"""The node's end of the socket to the supervisor, and what a node does if its supervisor dies or hangs.

Without a supervisor, the node has to get this host's resources stopped (P6):

1. `terminate_groups` signals the process groups in the lease state.
2. `resign` notifies the peers that resources may still be running, and releases the term. VIPs disappear by
   themselves; if nothing else was running, the peers learn that everything has stopped.
3. `exec_after_stop` replaces the process with `after-stop`, which runs `follower` and kills what is left. On
   a busy host that takes seconds to start, and the next leader waits for it. If it cannot be executed, the
   next start on this host cleans up.
"""

from __future__ import annotations

import collections
import contextlib
import enum
import logging
import math
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Sequence
from typing import Callable

from raftctl import ipc
from raftctl.ipc import send_nowait
from raftctl.lease_state import LeaseState
from raftctl.net.permissions import peer_credentials
from raftctl.resources.vip.netlink import RouteSocket
from raftctl.util import linux, process_groups
from raftctl.util.errors import TimedOut
from raftctl.util.fs import reason
from raftctl.util.process_id import Group

_log = logging.getLogger(__name__)

# The supervisor is considered hung after this many consecutive missed pings. Pings are counted rather than
# timed, so suspending the host, and the supervisor with it, costs only one.
MAX_MISSED_PINGS = 4
# The wall clock is considered stepped back if it lost this much against the monotonic clock. NTP slews it by
# less between two checks.
_SET_BACK_S = 0.1
# How long to wait for the VIP process to exit, and how often to poll.
_VIP_TIMEOUT_S = 0.4
_POLL_S = 0.005


class Directive(enum.Enum):
    """What the supervisor, or its death, requires of the node."""

    STOP = "stop"  # step down, then send `NodeStopping`
    EXIT = "exit"  # the resources have stopped
    ORPHANED = "orphaned"  # the supervisor has died, or hung and was killed


_DIRECTIVES: dict[type, Directive] = {ipc.StopNode: Directive.STOP, ipc.ResourcesStopped: Directive.EXIT}


class SupervisorChannel:
    """Any thread may call `send`; everything else is for the main thread."""

    def __init__(
        self, fd: int, on_message: Callable[[ipc.ToNode], None], on_full: Callable[[], None]
    ) -> None:
        """Take ownership of `fd`. `on_message` receives each message that is not a `Directive`.

        `on_full` is called when the socket buffer is full, which means that the supervisor has stopped
        reading.
        """
        self._socket = socket.socket(fileno=fd)
        self._socket.set_inheritable(False)
        self._on_message = on_message
        self._on_full = on_full
        self._lock = threading.Lock()
        self._reader = ipc.MessageReader(ipc.TO_NODE)
        self._pending: collections.deque[ipc.ToNode] = collections.deque()
        self._supervisor = peer_credentials(self._socket)[0]  # its pid
        self._expects_pings = False
        self._missed_pings = 0
        self._wall_ahead_s = -math.inf  # wall minus monotonic clock, at the last check

    def send(self, message: ipc.FromNode, *descriptors: int) -> None:
        """Send a message and `descriptors` to the supervisor without blocking.

        A stopped supervisor must not block consensus. The socket buffer holds hundreds of messages. If it
        fills up, this node exits: it must not lead under a supervisor that cannot stop the resources (P6).
        """
        data = ipc.encode(message)
        with self._lock:
            try:
                sent = send_nowait(self._socket, data, descriptors)
            except (BrokenPipeError, ConnectionResetError):
                _log.debug("the supervisor is gone")  # the main thread will see EOF
                return
            except BlockingIOError:
                sent = 0
        if sent < len(data):
            self._on_full()

    def send_ready(self) -> None:
        """Send `NodeListening`. From then on the supervisor counts as hung if its pings stop."""
        self._expects_pings = True
        self.send(ipc.NodeListening())

    def wait(self, timeout_s: float | None = None) -> Directive | None:
        """Handle messages until a directive arrives, and return it; None after `timeout_s` of silence.

        Without a timeout, this waits for as long as pings arrive, and kills a supervisor that hangs.
        """
        interval_s = ipc.PING_EVERY_NS / 1e9
        while True:
            while self._pending:
                message = self._pending.popleft()
                if type(message) in _DIRECTIVES:
                    return _DIRECTIVES[type(message)]
                self._on_message(message)
            self._check_wall_clock()
            if not select.select([self._socket], [], [], interval_s if timeout_s is None else timeout_s)[0]:
                if timeout_s is not None:
                    return None
                if self._kill_if_hung():
                    return Directive.ORPHANED
                continue
            self._missed_pings = 0
            try:
                data = self._socket.recv(65536)
            except ConnectionResetError:
                data = b""  # it died before it had read all messages
            if not data:
                return Directive.ORPHANED
            self._pending.extend(self._reader.receive(data))

    def _check_wall_clock(self) -> None:
        """Interrupt all threads' waits if the wall clock was stepped back.

        Python before 3.11, or built without sem_clockwait(3) as on musl, measures lock timeouts by the wall
        clock. Stepping that clock back by an hour would delay reconnects and election timers by an hour.
        After a signal, Python recomputes the remaining timeout from the monotonic clock.
        """
        before_s = self._wall_ahead_s
        self._wall_ahead_s = time.time() - time.monotonic()
        if self._wall_ahead_s < before_s - _SET_BACK_S:
            signal.signal(signal.SIGURG, lambda number, frame: None)  # SIG_IGN would not interrupt
            for thread in threading.enumerate():
                try:
                    if thread.native_id is not None:  # None until the thread runs
                        linux.signal_thread(thread.native_id, signal.SIGURG)
                except ProcessLookupError:
                    continue  # it has just exited
                except OSError as error:
                    _log.warning("the clock was set back, which may delay elections: %s", reason(error))
                    return

    def _kill_if_hung(self) -> bool:
        """Count a missed ping. If the supervisor is hung, kill it and return True.

        A hung supervisor could resume later and run hooks at the same time as another host (P6).
        """
        self._missed_pings += 1
        if not self._expects_pings or self._missed_pings < MAX_MISSED_PINGS:
            return False
        _log.error("the supervisor, process %d, is not responding", self._supervisor)
        # As long as the supervisor is our parent, its pid cannot have been reused.
        if os.getppid() == self._supervisor:
            os.kill(self._supervisor, signal.SIGKILL)
        return True


def terminate_groups(lease_state: LeaseState, spared: Sequence[Group] = ()) -> None:
    """Send SIGTERM to the supervisor's process groups. `after-stop` kills any that survive.

    `spared` are the groups of resources that keep running because the cluster is paused.
    """
    resources, others = lease_state.groups()
    # First publish the groups that the resources have started. Once the signal has killed a shell, its
    # children cannot be found, and the next leader would start while they are running.
    descendants = [each for group in resources for each in process_groups.descendant_groups(group)]
    lease_state.publish_groups([*resources, *descendants][: lease_state.limit - len(others) - 1], others)
    for group in (*resources, *others):
        if group not in spared and process_groups.has_leader(group) and process_groups.send_signal(group):
            _log.warning("terminating leftover process group %d", group.number)


def _is_running(group: Group) -> bool:
    """Return True if the leader of `group` is running. Zombies do not count: init may be slow to reap."""
    try:
        return process_groups.describe(group.number).start_ticks == group.start_ticks
    except OSError:
        return False


def wait_for_vip_removal(vips: Sequence[str], lease_state: LeaseState) -> bool:
    """Wait up to `_VIP_TIMEOUT_S` for the VIPs to be removed from this host; return True if they were.

    Their processes remove them when the supervisor dies, but could add them again until they have exited.
    """
    deadline_s = time.monotonic() + _VIP_TIMEOUT_S
    while any(map(_is_running, lease_state.groups()[0])):
        if time.monotonic() > deadline_s:
            return False
        time.sleep(_POLL_S)
    try:
        with contextlib.closing(RouteSocket()) as kernel:
            present = [found.placed.address for found in kernel.addresses() if not found.is_permanent]
    except OSError as error:
        _log.error("cannot list this host's IP addresses: %s", error)
        return False
    return not any(vip in present for vip in vips)


def resign(give_up: Callable[[], None]) -> None:
    """Release the term by calling `give_up`. If the node's loop is hung, `exec_after_stop` ends the lease."""
    try:
        give_up()
    except TimedOut as error:
        _log.error("cannot release the term: %s", error)


def exec_after_stop(after_stop: Sequence[str], lease_state: LeaseState) -> None:
    """Replace this process with `after_stop`, which releases the directory lock. Returns only on failure."""
    lease_fd = lease_state.fd
    os.set_inheritable(lease_fd, True)
    try:
        os.execv(after_stop[0], [*after_stop, "--lease-fd", str(lease_fd)])
    except OSError as error:
        _log.error("cannot execute after-stop (%s); resources will be stopped at the next start", error)
