"""One ssh connection to a host, with this program's agent running as root at its other end.

The remote command is only `sh`, which any login shell can run. Everything else goes through its standard
input, so nothing is quoted twice, and no secret is on a command line. Lines that are not ours, such as a
banner, are kept only to explain a failure.
"""

from __future__ import annotations

import contextlib
import getpass
import json
import os
import queue
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import zlib
from pathlib import Path
from typing import Callable, TypeVar

from raftctl.cli import output
from raftctl.cli.deploy import bootstrap
from raftctl.cli.deploy.messages import HEARTBEAT_S, REPLIES, REQUESTS, AgentRequest, OutputLine, StepOutcome
from raftctl.cli.install import pyz
from raftctl.config.command_line import SERVICE_PATH
from raftctl.config.own_address import find_bind_problem
from raftctl.util.errors import NotAllowed, OutcomeUnknown, RaftctlError, Unreachable, UsageError, not_none
from raftctl.util.fs import reason

ReplyT = TypeVar("ReplyT")

# The first notices a dead host. The others undo settings that are meant for logins, as scp(1) does.
_SSH_OPTIONS = ("ServerAliveInterval=5", "RemoteCommand=none", "ClearAllForwardings=yes")
# The timeout would also run while the operator answers a jump host.
_UNATTENDED = ("-oConnectTimeout=10", "-oBatchMode=yes")
_NEEDS_OPERATOR = ("Permission denied", "Host key verification failed")
# ssh ends with these lines, after the cause. The first three mean that a jump host has failed.
_ECHOES = (
    "UNKNOWN port 65535",
    "kex_exchange_identification",
    "stdio forwarding failed",
    "Disconnected from",
)
_SUDO_REMEDIES = {
    "must have a tty": "with visudo, add this as the last line: Defaults:{user} !requiretty",
    "incorrect password": "sudo wants the password of {user} on that host",
    "not found": "install sudo, or log in as root",
    "": "use a login that may run any command with sudo",
}
_USER = "raftctl is logged in as "
_READY = "raftctl is root"
_PROMPT = "raftctl needs the password"
_NO_PYTHON = "Python 3.9 or newer is not installed; see: raftctl help interpreter"
# The shell reads the whole block before it runs any of it, and nothing more is sent until Python asks.
_SCRIPT = f"""{{
exec 2>&1
PATH={SERVICE_PATH}:$PATH
printf '%s\\n' "{_USER}$(id -un)"
set -- -I -S -X utf8 -c 'import json; print("{_READY}", flush=True); exec(json.loads(input()))'
for name in python3 {" ".join(f"python3.{minor}" for minor in range(99, 8, -1))}; do
    command -v $name > /dev/null && python=$(command -v $name) || continue
    "$python" -I -S -c 'import sys; sys.exit(sys.version_info < (3, 9))' || continue
    [ "$(id -u)" = 0 ] && exec "$python" "$@"
    LANGUAGE=C exec sudo -S -p '{_PROMPT}
' -- "$python" "$@"
done
echo '{_NO_PYTHON}'
exit
}}
"""
_SERVE = """
with importable({digest!r}):
    from raftctl.cli.deploy.agent import serve
    serve()
"""
# How long a host may be silent: while it logs in, and in a step, whose commands have shorter deadlines.
_LOGIN_S = 120.0
_STEP_S = 2 * 3600.0
_EXIT_S = 1.0
_COMPILE_S = 60.0
_QUEUE_LIMIT = 1000


class OwnProgram:
    """This program, packed when the first host asks for it. Thread-safe."""

    def __init__(self) -> None:
        files = pyz.contents()
        source = files["raftctl/cli/deploy/bootstrap.py"].decode()
        self.starter = json.dumps(source + _SERVE.format(digest=bootstrap.digest_sources(files))).encode()
        self._lock = threading.Lock()
        self._packed: dict[str, bytes] = {}

    def pack(self, python: str) -> bytes:
        """With bytecode if this machine has the host's Python, which saves each host from compiling it.

        `python` is its minor version and its magic number, such as "11 a70d0d0a".
        """
        with self._lock:
            if python not in self._packed:
                minor, magic = python.split()
                packed = pyz.archive_for(bytes.fromhex(magic))
                if int(minor) != sys.version_info.minor:
                    packed = _compile_with(f"python3.{int(minor)}", packed)
                self._packed[python] = zlib.compress(packed, 1)
            return self._packed[python]


def _compile_with(name: str, packed: bytes) -> bytes:
    """Return `packed` with bytecode for the Python `name`. If that fails, the hosts compile it instead."""
    python = shutil.which(name, path=os.pathsep.join((SERVICE_PATH, *os.get_exec_path())))
    with contextlib.suppress(OSError, subprocess.SubprocessError), tempfile.TemporaryDirectory() as directory:
        if python:
            plain = Path(directory, "plain")
            plain.write_bytes(packed)
            argv = [python, "-I", "-S", str(plain), "pack", "--compile", "-o", f"{plain}.pyz"]
            subprocess.run(
                argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=_COMPILE_S, check=True
            )
            return plain.with_suffix(".pyz").read_bytes()
    return packed


class AgentSession:
    """Call `connect`, `log_in` and `start` in turn. Errors are `RaftctlError`, and do not name the host."""

    def __init__(self, host: str) -> None:
        self.host = host
        self._channel: _Channel | None = None
        self._answer = ""
        self._user = ""

    def connect(self) -> None:
        """Get as far as is possible without the operator, so that all hosts can do this at once."""
        if self._has_proxy():
            return  # BatchMode does not reach a jump host, so that may ask for a password
        self._reach(self._ssh(*_UNATTENDED))
        why = not_none(self._channel).last_words
        if not self._answer and not (output.can_prompt() and any(each in why for each in _NEEDS_OPERATOR)):
            raise self._refusal()

    def log_in(self, password: str) -> str:
        """Let the operator answer ssh and sudo. `password` is that of the previous host; returns this one."""
        if not self._answer:
            self._reach(self._ssh() if output.can_prompt() else self._ssh(*_UNATTENDED))
        channel = not_none(self._channel)
        if self._answer == _PROMPT and not output.can_prompt():
            raise NotAllowed("sudo needs a password, but there is no terminal to ask for it")
        hint = " (Enter for the same)" if password else ""
        while self._answer == _PROMPT:  # sudo limits the attempts
            with contextlib.suppress(EOFError):
                password = getpass.getpass(f"sudo password on {self.host}{hint}: ") or password
            channel.send(password.encode(errors="surrogateescape") + b"\n")
            self._answer = channel.read(_LOGIN_S, _READY, _PROMPT)
            hint = " (try again)"
        if not self._answer:
            raise self._refusal()
        return password

    def start(self, program: OwnProgram, show: Callable[[str], None]) -> None:
        """Start the agent, which then holds the host's lock until `close`."""
        channel = not_none(self._channel)
        channel.send(program.starter + b"\n")
        line = channel.read(_LOGIN_S, bootstrap.WANTS, '{"kind"')
        if line.startswith(bootstrap.WANTS):
            packed = program.pack(line.removeprefix(bootstrap.WANTS))
            channel.send(b"%d\n%s" % (len(packed), packed))
            line = ""
        channel.has_heartbeat = True
        self._receive(StepOutcome, show, line)

    def call(self, request: AgentRequest, reply_type: type[ReplyT], show: Callable[[str], None]) -> ReplyT:
        """Return the agent's reply. `show` gets each line that it prints meanwhile."""
        not_none(self._channel).send(json.dumps(REQUESTS.encode(request)).encode() + b"\n")
        return self._receive(reply_type, show)

    def close(self) -> None:
        if self._channel:
            self._channel.close()

    def _receive(self, reply_type: type[ReplyT], show: Callable[[str], None], line: str = "") -> ReplyT:
        channel = not_none(self._channel)
        while line := line or channel.read(_STEP_S, '{"kind"'):
            reply = REPLIES.decode(json.loads(line))
            if isinstance(reply, StepOutcome) and reply.exit_status:
                error = RaftctlError(reply.error)
                error.exit_status = reply.exit_status
                raise error
            if isinstance(reply, reply_type):
                return reply
            if isinstance(reply, OutputLine):
                show(reply.text)
            line = ""
        raise OutcomeUnknown(f"the connection was lost ({channel.last_words})")

    def _ssh(self, *more: str) -> list[str]:
        try:
            command = shlex.split(os.environ.get("RAFTCTL_SSH", "")) or ["ssh"]
        except ValueError:
            raise UsageError("RAFTCTL_SSH has an unclosed quote") from None
        return [*command, "-T", *more, *(f"-o{each}" for each in _SSH_OPTIONS), "--", self.host, "sh"]

    def _has_proxy(self) -> bool:
        with contextlib.closing(_Channel(self._ssh("-G", *_UNATTENDED))) as settings:
            settings.send(b"")
            return bool(settings.read(_LOGIN_S, "proxyjump ", "proxycommand "))

    def _reach(self, ssh: list[str]) -> None:
        self._open(ssh)
        if not self._answer and sys.platform == "linux" and find_bind_problem(self.host) is None:
            self._open(["sh"])  # a host often cannot log in to itself

    def _open(self, argv: list[str]) -> None:
        self.close()
        self._channel = _Channel(argv)
        self._channel.send(_SCRIPT.encode())
        self._user = self._channel.read(_LOGIN_S, _USER).removeprefix(_USER)
        self._answer = self._user and self._channel.read(_LOGIN_S, _READY, _PROMPT)

    def _refusal(self) -> RaftctlError:
        why = not_none(self._channel).last_words
        if _NO_PYTHON in why:
            return UsageError(_NO_PYTHON)
        if self._user and ("sudo" in why or "is not allowed to" in why):
            remedy = next(text for sign, text in _SUDO_REMEDIES.items() if sign in why)
            return NotAllowed(f"cannot become root ({why}); {remedy.format(user=self._user)}")
        hint = f"make sure that this works: ssh {shlex.quote(self.host)}"
        if not any(each in why for each in _NEEDS_OPERATOR):
            hint += f"; to go on without this host, add: --skip {shlex.quote(self.host)}"
        return Unreachable(f"{why}; {hint}")


class _Channel:
    """A process with a thread for each direction, so that no read or write blocks without a deadline."""

    def __init__(self, argv: list[str]) -> None:
        self.has_heartbeat = False
        self._noise = ""
        self._is_local = argv == ["sh"]
        self._outbox: queue.Queue[bytes] = queue.Queue(_QUEUE_LIMIT)
        self._inbox: queue.Queue[bytes] = queue.Queue(_QUEUE_LIMIT)
        # Not a pipe, which the master process of ControlPersist would keep open.
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115 (`close` closes it)
        try:
            self._process = subprocess.Popen(
                argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                start_new_session=self._is_local,  # Ctrl-C must not reach a step
            )
        except OSError as error:
            self._errors.close()
            raise UsageError(f"cannot run {argv[0]}: {reason(error)}") from None
        for target in (self._write_all, self._read_all):
            threading.Thread(target=target, daemon=True).start()

    @property
    def last_words(self) -> str:
        """What ssh, or else the host, said last."""
        errors = os.pread(self._errors.fileno(), 1 << 16, 0).decode(errors="replace").strip()
        lines = errors.splitlines() or [""]
        causes = [line for line in lines if not any(each in line for each in _ECHOES)]
        last = (causes or lines)[-1].strip()
        is_from_ssh = self._process.poll() in (None, 255)
        return (last if is_from_ssh else self._noise or last).rstrip(".") or "no reply"

    def send(self, data: bytes) -> None:
        self._outbox.put_nowait(data)

    def read(self, limit_s: float, *markers: str) -> str:
        """Return the next line from one of `markers` on, or "" at the end or after `limit_s` of silence."""
        with contextlib.suppress(queue.Empty, subprocess.TimeoutExpired):
            while data := self._inbox.get(timeout=limit_s):
                line = data.decode(errors="replace").strip()
                for marker in markers:
                    if marker in line and data.endswith(b"\n"):
                        return line[line.index(marker) :]
                self._noise = line[:300] or self._noise
            self._inbox.put(b"")
            self._process.wait(_EXIT_S)
        return ""

    def close(self) -> None:
        self.send(b"")
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_S)
        if not self._is_local:  # there, the process is the agent, which finishes its step
            self._process.terminate()
        self._errors.close()

    def _write_all(self) -> None:
        with contextlib.suppress(OSError), not_none(self._process.stdin) as pipe:  # `read` notices the end
            data = b""
            while True:
                pipe.write(data)
                pipe.flush()
                try:
                    if not (data := self._outbox.get(timeout=HEARTBEAT_S)):
                        return
                except queue.Empty:
                    data = b"\n" if self.has_heartbeat else b""

    def _read_all(self) -> None:
        with not_none(self._process.stdout) as pipe:
            for line in pipe:
                self._inbox.put(line)
        self._inbox.put(b"")
