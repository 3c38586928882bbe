"""A host's end of a session. It runs as root, and answers one request at a time under the host's lock.

A request that has begun is finished even if the operator is gone. Each heartbeat touches the lock file, so
the next session can tell a second operator, whom it refuses, from such a step, for which it waits.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import select
import signal
import threading
import time

from raftctl.cli.deploy import host_check, host_state, host_steps
from raftctl.cli.deploy.messages import (
    HEARTBEAT_S,
    REPLIES,
    REQUESTS,
    AgentReply,
    Conclude,
    MarkOutdated,
    OutputLine,
    Stage,
    StepKind,
    StepOutcome,
    TakeSurvey,
)
from raftctl.cli.install.rolling_restart import IN_ORDER_VARIABLE
from raftctl.cli.output import DEPLOY_VARIABLE
from raftctl.storage.disk_io import SYSTEM
from raftctl.util.errors import RaftctlError, TimedOut, full_text, not_none
from raftctl.util.exit_status import NO
from raftctl.util.fs import reason

_LOCK = "/run/raftctl-deploy.lock"
_LOCK_TIMEOUT_S = 900.0
# After this long without a heartbeat, the connection counts as lost, although sshd may not notice for hours.
_SILENCE_S = 20.0


def serve() -> None:
    """Answer the requests on standard input until it ends."""
    signal.signal(signal.SIGHUP, lambda *_: None)
    os.chdir("/")
    os.umask(0o022)
    os.environ.pop("RAFTCTL_CONFIG", None)
    os.environ[IN_ORDER_VARIABLE] = os.environ[DEPLOY_VARIABLE] = "1"
    try:
        lock = _take_lock()
    except RaftctlError as error:
        _send(StepOutcome(error.exit_status, str(error)))
        return
    lines: queue.Queue[bytes] = queue.Queue(2)
    threading.Thread(target=_read_lines, args=(lock, lines), daemon=True).start()
    _send(StepOutcome())
    secret_name = ""
    staged = None
    while line := lines.get():
        request = REQUESTS.decode(json.loads(line))
        reply: AgentReply = StepOutcome()
        try:
            if isinstance(request, TakeSurvey):
                secret_name = request.secret_name
                reply = host_state.survey(request.address, secret_name)
                if request.wants_password:
                    reply = reply._replace(password=host_state.read_password(request.wants_password))
            elif isinstance(request, Stage):
                staged = host_check.stage(request, secret_name)
                reply = staged.change
            elif isinstance(request, MarkOutdated):
                host_steps.mark_outdated(request, _say)
            elif isinstance(request, Conclude):
                host_steps.conclude(request, _say)
            else:
                host_steps.StepRunner(not_none(staged), _say).run(StepKind[request.step], request.target)
        except RaftctlError as error:
            reply = StepOutcome(error.exit_status, full_text(error))
        except OSError as error:
            reply = StepOutcome(NO, f"{error.filename or 'cannot write a file'}: {reason(error)}")
        _send(reply)


def _send(reply: AgentReply) -> None:
    left = memoryview(json.dumps(REPLIES.encode(reply)).encode() + b"\n")
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # the step goes on
        while left:
            left = left[os.write(1, left) :]


def _say(text: str) -> None:
    _send(OutputLine(text))


def _take_lock() -> int:
    lock = os.open(_LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    end_s = time.monotonic() + _LOCK_TIMEOUT_S
    touches: list[int] = []
    while not SYSTEM.try_lock(lock):
        touches.append(os.fstat(lock).st_mtime_ns)
        if len(set(touches)) > 3:
            raise RaftctlError("another deploy is running on this host")
        if time.monotonic() >= end_s:
            raise TimedOut(f"an earlier deploy has not finished its step; see: fuser -v {_LOCK}")
        if len(touches) == 6:
            _say("waiting for an interrupted deploy to finish its step")
        time.sleep(HEARTBEAT_S)
    return lock


def _read_lines(lock: int, lines: queue.Queue[bytes]) -> None:
    pending = bytearray()
    with contextlib.suppress(ConnectionResetError):
        while select.select([0], [], [], _SILENCE_S)[0] and (data := os.read(0, 1 << 16)):
            os.utime(lock)
            pending += data
            if b"\n" in data:
                *complete, pending = pending.split(b"\n")
                for line in filter(None, complete):
                    lines.put(bytes(line))
    lines.put(b"")
