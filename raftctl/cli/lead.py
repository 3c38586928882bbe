"""`lead -- CMD`: runs CMD while this node leads, and stops it before another node starts its own (P6).

The supervisor decides when CMD starts and stops (`raftctl.resources.lead`), and can stop it without this
process. This module holds the connection, and stops CMD if that is lost. During a pause it keeps CMD running
instead, and reconnects to the next supervisor. The process for CMD is forked in advance (`Prefork`), and
executes CMD at the message GO.

All that happens in a helper process (`raftctl.cli.reaper`), because the supervisor accepts only a child of
the process that has connected. `lead` itself forwards its signals to the helper. Single-threaded.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import functools
import os
import signal
import socket
import struct

from raftctl import client, ipc
from raftctl.cli import output, reaper
from raftctl.cli.process import EXIT_SIGNALS, Prefork
from raftctl.config import locate
from raftctl.config.installed_unit import start_hint
from raftctl.config.schema import TAKEOVER_DELAY_NS, error_prefix
from raftctl.ipc import send_nowait
from raftctl.net import unix_socket
from raftctl.resources.environment import hook_environment
from raftctl.resources.lead_process import WHO_MAY_LEAD, brief
from raftctl.resources.process import GRACE_NS
from raftctl.resources.settings import kill_after_ns
from raftctl.util import linux, process_groups, quantities, selinux
from raftctl.util.descendants import LEAD_REAPER, reap_orphans
from raftctl.util.errors import ProtocolError, RaftctlError, Unreachable, UsageError
from raftctl.util.event_loop import READ, Loop, Timer
from raftctl.util.exit_status import INTERRUPTED_BY_CLUSTER, OWN_FAILURE, TIMED_OUT
from raftctl.util.fs import reason

_CONNECT_TIMEOUT_S = 5.0
# A shorter wait is not reported: on the leader CMD starts at once, and cron would mail the message.
_WAIT_NOTICE_NS = quantities.SECOND
_RETRY_NS = 500 * quantities.MILLISECOND
# From `lead` to its helper: a signal that it has received, and whether it has a terminal.
_SIGNAL = struct.Struct("B?")


class _Done(Exception):
    """Makes `LeadClient.run` return `status`."""

    def __init__(self, status: int) -> None:
        super().__init__(status)
        self.status = status


def run(options: argparse.Namespace) -> int:
    """Run CMD while this node leads; return the exit status. Raises `UsageError`. Single-threaded."""
    if not options.cmd[0]:
        raise UsageError("CMD is empty; check for an unset variable")
    client.preload()  # a reconnect locates the daemon again
    found = client.locate_daemon(options)
    grace_ns = _find_grace_ns(found)

    def serve(channel: socket.socket) -> int:
        try:
            require_pidfds()
            with contextlib.closing(Loop()) as loop:
                return LeadClient(options, grace_ns, loop, channel).run()
        except RaftctlError as error:
            hint = f"; start one: {start_hint(found)}" if isinstance(error, Unreachable) else ""
            output.report(f"{error}{hint}")
        except OSError as error:
            output.report(reason(error))
        return OWN_FAILURE

    try:
        helper = reaper.Reaper(LEAD_REAPER, serve)
    except OSError as error:
        output.report(f"cannot fork: {reason(error)}")
        return OWN_FAILURE
    with helper.forwarding(lambda number: _SIGNAL.pack(number, _has_terminal())):
        status = helper.wait()
        if status is None:
            problem = reaper.terminate(process_groups.of(helper.pid), grace_ns)
            result = f"a process of CMD {problem}" if problem else "CMD is not running"
            output.report(f"the helper process {helper.pid} was killed; {result}")
    helper.close()
    return OWN_FAILURE if status is None else status


def _find_grace_ns(found: locate.Location) -> int:
    delay = found.takeover_delay
    with error_prefix(f'{found.path}: "takeover delay": '):
        delay_ns = TAKEOVER_DELAY_NS if delay is None else quantities.parse_duration(delay)
    return min(GRACE_NS, kill_after_ns(delay_ns))


class LeadClient:
    """The helper of one `raftctl lead`: the connection to the supervisor, the signals, and the CMD process.

    `grace_ns` is the time between SIGTERM and SIGKILL, and `channel` leads to `lead` itself. All work happens
    in callbacks of `loop`, which exit the loop by raising an exception.
    """

    def __init__(
        self, options: argparse.Namespace, grace_ns: int, loop: Loop, channel: socket.socket
    ) -> None:
        self._options = options
        self._grace_ns = grace_ns
        self._loop = loop
        self._channel = channel
        self._paths: list[str] = []
        self._sock: socket.socket | None = None
        self._reader = ipc.MessageReader(ipc.TO_LEAD)
        self._command: Prefork | None = None
        self._is_running = False  # CMD was released
        self._is_kept = False  # CMD outlives the connection: the cluster is paused
        self._exit_status = 0  # 128 plus the number of a received signal, or 0
        # Timers that run until CMD starts: one for --timeout, and one for the "waiting" message.
        self._timeout = self._wait_notice = Timer(lambda: None)

    def run(self) -> int:
        """Wait for leadership, run CMD, and return the exit status. Always terminates CMD's descendants."""
        self._loop.on_signal = lambda number: reap_orphans(self._command.pid if self._command else 0)
        self._loop.catch([signal.SIGCHLD])
        self._loop.watch(self._channel, READ, self._receive_signal)
        if self._options.timeout is not None:
            self._timeout = self._loop.after(int(self._options.timeout * quantities.SECOND), self._time_out)
        try:
            self._connect()
            while True:
                self._loop.run_once()
        except _Done as done:
            return done.status
        finally:
            self._disconnect()
            self._terminate_command()

    def _time_out(self) -> None:
        output.report("timed out waiting for this node to become the leader; see: raftctl status")
        raise _Done(TIMED_OUT)

    # --- the connection

    def _connect(self) -> None:
        """Connect to the supervisor, or schedule a retry."""
        # Check before connecting: after a pause, a restarted daemon may itself have terminated CMD.
        has_exited = self._command is not None and self._command.has_exited()
        # Reread the file, because a new port means a new socket. If the file is invalid, no daemon can start
        # with it, so keep the old paths.
        with contextlib.suppress(UsageError):
            self._paths = [locate.lead_socket(path) for path in client.locate_daemon(self._options).sockets]
        problems = []
        denial = ""
        for path in self._paths:
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            try:
                sock.settimeout(_CONNECT_TIMEOUT_S)
                unix_socket.connect_unix(sock, path)
                hello = ipc.LeadHello(brief(self._options.cmd), bool(self._options.restart))
                # A rejected connection may be closed already, but the reason can still be read from it.
                with contextlib.suppress(BrokenPipeError):
                    sock.sendall(ipc.encode(hello))
            except OSError as error:
                sock.close()
                # SELinux may also hide that the socket exists.
                if error.errno == errno.EACCES:
                    denial = selinux.denial_hint()
                # An inaccessible directory, such as another user's home, may not hold a socket at all.
                if error.errno == errno.EACCES and os.path.exists(path):
                    raise RaftctlError(f"{path}: permission denied; {denial or WHO_MAY_LEAD}") from None
                problems.append(f"{path} ({str(error.strerror or error).lower()})")
                continue
            self._sock = sock
            self._reader = ipc.MessageReader(ipc.TO_LEAD)
            self._loop.watch(sock, READ, functools.partial(self._receive, sock))
            return
        if not (self._options.restart or self._command):
            problem = f"no daemon at {' or '.join(problems)}"
            raise RaftctlError(f"{problem}; {denial}") if denial else Unreachable(problem)
        if has_exited:
            raise _Done(self._terminate_command())
        self._loop.after(_RETRY_NS, self._connect)

    def _disconnect(self) -> None:
        if self._sock:
            self._loop.forget(self._sock)
            self._sock.close()
            self._sock = None

    def _lost_daemon(self) -> None:
        """Handle a lost connection to the supervisor: terminate CMD, unless the cluster is paused."""
        self._disconnect()
        if self._is_running and self._is_kept:
            output.report("the daemon is gone; CMD keeps running because the cluster is paused")
        else:
            self._lose_command("the daemon is gone")
            if not self._options.restart:
                raise Unreachable("the daemon is gone")
        self._loop.after(0, self._connect)

    def _lose_command(self, why: str) -> None:
        """Terminate CMD if there is one, then exit unless CMD may be restarted."""
        had_started = self._is_running
        self._terminate_command()
        if self._exit_status:
            raise _Done(self._exit_status)
        if had_started:
            output.report(f"terminated CMD: {why}")
            if not self._options.restart:
                raise _Done(INTERRUPTED_BY_CLUSTER)

    def _receive(self, sock: socket.socket) -> None:
        data = b""
        messages = []
        try:
            data = sock.recv(65536)
            messages = self._reader.receive(data)
        except ConnectionResetError:
            pass  # treated as EOF
        except ProtocolError as error:
            output.report(str(error))
            data = b""
        if not data:
            self._lost_daemon()
        for message in messages:
            if self._sock is sock:  # a handler may have lost the connection
                self._handle(message)

    def _receive_signal(self) -> None:
        data = self._channel.recv(_SIGNAL.size, socket.MSG_WAITALL)
        if not data:
            # `lead` was killed. The supervisor sends SIGTERM at EOF, and a second could cut a cleanup short.
            is_signaled = self._is_running and self._sock is not None
            self._disconnect()
            raise _Done(self._terminate_command(is_signaled=is_signaled))
        number, has_terminal = _SIGNAL.unpack(data)
        if self._is_running and self._command:
            self._command.forward(number)
            if number == signal.SIGHUP and not has_terminal:
                return  # without a terminal, SIGHUP means reload
        if number in EXIT_SIGNALS:
            if not self._is_running:
                raise _Done(128 + number)
            self._exit_status = 128 + number

    # --- messages from the supervisor

    def _handle(self, message: ipc.ToLead) -> None:
        if isinstance(message, ipc.LeadWait):
            self._receive_wait()
        elif isinstance(message, ipc.LeadPrepare):
            self._receive_prepare()
        elif isinstance(message, ipc.LeadGo):
            self._receive_go(message)
        elif isinstance(message, ipc.LeadPause):
            self._is_kept = message.is_on
        elif isinstance(message, ipc.LeadTerminating):
            if self._is_running:
                output.report(f"terminating CMD: {message.reason}")
        elif isinstance(message, ipc.LeadFinished):
            self._receive_finished(message)
        else:
            raise RaftctlError(f"rejected by the daemon: {message.reason}")

    def _receive_wait(self) -> None:
        """Keep waiting. The supervisor has no record of CMD, so terminate one that survived a pause."""
        self._lose_command("the daemon is not tracking CMD")
        self._wait_notice.cancel()
        self._wait_notice = self._loop.after(
            _WAIT_NOTICE_NS, lambda: output.report("waiting for this node to become the leader")
        )

    def _receive_prepare(self) -> None:
        sock = self._sock
        if self._command or sock is None:
            raise ProtocolError("unexpected request for a process from the daemon")
        if process_groups.is_stopped(os.getppid()):  # a suspended job starts nothing
            self._loop.after(_RETRY_NS, lambda: self._receive_prepare() if self._sock is sock else None)
            return
        # The child closes the socket, because the supervisor relies on EOF to notice that this process died.
        try:
            self._command = Prefork(self._options.cmd, (sock.fileno(), self._channel.fileno()))
            pidfd = linux.pidfd_open(self._command.pid)
        except OSError as error:
            raise RaftctlError(f"cannot fork: {reason(error)}") from None
        try:
            send_nowait(sock, ipc.encode(ipc.LeadOffer()), (pidfd,))
        except (BrokenPipeError, ConnectionResetError):
            self._lost_daemon()
        finally:
            os.close(pidfd)

    def _receive_go(self, message: ipc.LeadGo) -> None:
        if self._command and not self._is_running:
            self._is_running = True
            self._is_kept = False
            self._timeout.cancel()
            self._wait_notice.cancel()
            self._command.release(hook_environment(os.environ, message.hook_input))
            with contextlib.suppress(UsageError):  # only a running node reveals the delay in a private file
                self._grace_ns = self._grace_ns or _find_grace_ns(client.locate_daemon(self._options))

    def _receive_finished(self, message: ipc.LeadFinished) -> None:
        """Handle the end of CMD."""
        if self._command is None:
            return
        had_started = self._is_running
        status = self._terminate_command()  # the supervisor may not have seen every descendant
        if had_started and not message.lost:
            raise _Done(status)
        if self._exit_status:
            raise _Done(self._exit_status)
        if had_started and not self._options.restart:
            raise _Done(INTERRUPTED_BY_CLUSTER)

    # --- terminating CMD without the supervisor

    def _terminate_command(self, *, is_signaled: bool = False) -> int:
        """Send all descendants SIGTERM, then SIGKILL after the grace period. Return CMD's exit status."""
        if self._command is None:
            return 0
        command = self._command
        self._command = None
        self._is_running = False
        problem = reaper.terminate(process_groups.of(command.pid), self._grace_ns, is_signaled=is_signaled)
        if problem:
            output.report(f"process group {command.pid} {problem}")
            return OWN_FAILURE
        return command.reap()


def _has_terminal() -> bool:
    """Return whether this process has a controlling terminal, so that SIGHUP means a hang-up."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


def require_pidfds() -> None:
    """Raise `RaftctlError` if this host lacks pidfds, so that it fails now rather than in a takeover."""
    try:
        descriptor = linux.pidfd_open(os.getpid())
        linux.pidfd_send_signal(descriptor, 0)
        os.close(descriptor)
    except OSError as error:
        raise RaftctlError(f"cannot use pidfds ({reason(error)}); CMD needs Linux 5.3 or later") from None
