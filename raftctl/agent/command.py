"""`raftctl NAME-agent VERB`, which the daemon and the install commands run as root.

Besides the public verbs, `serve` answers calls for as long as the supervisor runs, and `examine`, `prepare`,
`release` and `password` are the steps of a host's setup. `undo [primary]` is for an operator whose raftctl is
gone.
"""

from __future__ import annotations

import abc
import fcntl
import json
import os
import signal
import sys
from collections.abc import Iterator
from typing import Protocol

from raftctl.agent.files import AgentLayout
from raftctl.agent.verbs import DatabaseAgent, explain, read_calls, send
from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall, AgentSite, DatabasePlan, Farewell
from raftctl.failover.database.findings import DatabaseFinding, FindingKind
from raftctl.util import codec
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.exit_status import DONE, NO

_VERBS = ("position", "promote", "demote", "save", "follow", "sync")


class DatabaseSetup(Protocol):
    """Each change can be repeated after an interruption. Raises `RaftctlError` or `OSError`."""

    def examine(self) -> DatabasePlan:
        """Return what `prepare` would do, and change nothing. Raises `UsageError` if it must not."""

    def prepare(self) -> None:
        """Update the files. The first time, also restart the server; after a failure, it is as before."""

    def release(self, farewell: Farewell) -> None: ...

    def is_primary(self) -> bool: ...

    def find_source(self) -> str:
        """Return the host from which the server is replicating now, or ""."""


class AgentCommand(abc.ABC):
    layout: AgentLayout
    setup_steps: tuple[str, ...] = ("examine", "prepare", "release", "password")

    @abc.abstractmethod
    def start(self, verb: str) -> DatabaseAgent:
        """Return the agent of a prepared host, and give up root as far as `verb` allows."""

    @abc.abstractmethod
    def open_setup(self, site: AgentSite) -> DatabaseSetup: ...

    @abc.abstractmethod
    def read_password(self) -> str:
        """Return the password that the database has, or "" if a new one would lock nobody out."""

    @abc.abstractmethod
    def find_stale(self) -> str:
        """Return the database that a release has left stopped, named as by `find_prepared`, or ""."""

    def main(self, arguments: list[str]) -> int:
        """Return the exit status, or raise `RaftctlError`."""
        name = self.layout.AGENT
        verb, *rest = arguments or [""]
        is_valid = len(rest) == (verb == "follow") if verb in _VERBS else verb in (*self.setup_steps, "serve")
        if not (is_valid or arguments in (["undo"], ["undo", "primary"])):
            raise UsageError(
                f"usage: raftctl {name} position | promote | demote | save | follow HOST | undo [primary]"
            )
        if os.geteuid():
            raise RaftctlError(f"{name} must be started by root")
        os.chdir("/")
        os.umask(0o077)
        for variable in [each for each in os.environ if each.startswith("PG") or each == "HOME"]:
            del os.environ[variable]
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        try:
            self._run(verb, rest)
        except (RaftctlError, OSError) as error:
            if verb not in self.setup_steps:
                print(explain(error), file=sys.stderr)
                return NO
            cause, hint = (
                (error.cause, error.hint) if isinstance(error, RaftctlError) else (explain(error), "")
            )
            send({"cause": cause, "hint": hint})
        return DONE

    @property
    def _unprepared(self) -> str:
        return f"{self.layout.TITLE} is not prepared for replication; run: raftctl apply"

    def _run(self, verb: str, rest: list[str]) -> None:
        if verb in self.setup_steps:
            signal.signal(signal.SIGHUP, lambda *_: None)  # the operator's session may run through the VIP
            send(self.run_setup(verb, codec.decode(AgentSite, json.loads(rest[0])), *rest[1:]))
        elif verb == "serve":
            self._serve()
            os._exit(DONE)  # a verb must not outlive its supervisor
        elif verb == "undo":
            print(self._undo(is_primary=bool(rest)))
        elif self.layout.read_site():
            line = self.start(verb).run(verb, *rest)
            print(line, end=line and "\n")
        elif verb != "demote" or not self.layout.is_released():
            raise RaftctlError(self._unprepared)

    def run_setup(self, step: str, site: AgentSite, argument: str = "") -> object:
        if step == "password":
            return {"password": self.read_password()}
        host = self.open_setup(site)
        if step == "examine":
            return host.examine()
        if step == "prepare":
            host.prepare()
        else:
            host.release(Farewell(argument))
        return {}

    def _lock_service(self, mode: int) -> None:
        """Hold the lock that shows a serving agent, until this process exits. Raises `BlockingIOError`."""
        lock = os.open(f"/run/raftctl-{self.layout.AGENT}.serving", os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(lock, mode | fcntl.LOCK_NB)

    def _undo(self, *, is_primary: bool) -> str:
        title = self.layout.TITLE
        label = self.layout.find_prepared() or self.find_stale()
        if not label:
            raise RaftctlError(f"{title} is not prepared for replication here")
        try:
            self._lock_service(fcntl.LOCK_EX)
        except BlockingIOError:
            raise RaftctlError('raftctl manages the database; remove "replication", and deploy') from None
        host = self.open_setup(AgentSite(service="raftctl", cluster=label))
        if is_primary and (source := host.find_source()):
            raise RaftctlError(f"this is a replica of {source}; run this command there")
        if is_primary or host.is_primary():
            host.release(Farewell.KEEP)
            return f"{title} is writable, and no longer replicates"
        host.release(Farewell.STOP)
        return (
            f"{title} keeps its data, but stays stopped here, because this copy gets no more writes; "
            f"only if this server was the last primary, run: raftctl {self.layout.AGENT} undo primary"
        )

    def _refuse(self, call: AgentCall) -> None:
        if call.verb == "demote" and self.layout.is_released():
            send(AgentAnswer(call.number))
        else:
            findings = (DatabaseFinding(FindingKind.UNPREPARED),)
            send(AgentAnswer(call.number, self._unprepared, True, findings=findings))

    def _serve(self) -> None:
        """Serve until the supervisor exits, or the host's database changes, which needs a new process."""
        layout = self.layout
        calls = read_calls()
        for first in calls:
            if site := layout.read_site():
                break
            self._refuse(first)
        else:
            return
        try:
            self._lock_service(fcntl.LOCK_SH)
        except OSError as error:
            print(f"cannot lock the database: {explain(error)}", file=sys.stderr, flush=True)

        def has_moved() -> bool:
            try:
                return layout.read_site() != site
            except PermissionError:  # the site has closed /etc/raftctl to the database's user
                return False

        def read_while_current() -> Iterator[AgentCall]:
            yield first
            for call in calls:
                if layout.is_released():
                    self._refuse(call)
                    return
                if call.verb == "position" and has_moved():
                    return
                yield call

        self.start("serve").serve(read_while_current())
