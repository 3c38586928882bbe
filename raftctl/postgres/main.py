"""`raftctl postgres-agent VERB`, which the daemon and the install commands run as root.

Besides the five verbs, `serve` answers `position`, `promote` and `demote` for as long as the supervisor
runs, and `examine`, `prepare`, `release` and `password` are the steps of `setup.py`. `undo [primary]` is for
an operator whose raftctl is gone.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
import threading
from collections.abc import Iterable, Iterator

from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall, AgentSite, Farewell
from raftctl.failover.database.findings import DatabaseFinding, FindingKind
from raftctl.postgres import layout, libpq, primary, programs, setup
from raftctl.postgres.inspection import Inspector
from raftctl.postgres.programs import UnitControl
from raftctl.postgres.server import EMPTY, LimitTooLow, PgServer
from raftctl.postgres.standby import PgStandby
from raftctl.util import codec
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.exit_status import DONE, NO
from raftctl.util.fs import reason

_VERBS = ("position", "promote", "demote", "save", "follow")
_SETUP_STEPS = ("examine", "prepare", "release", "password")
_UNPREPARED = "PostgreSQL is not prepared for replication; run: raftctl apply"
# A replica replays this much in about a tenth of a second.
_BACKLOG_BYTES = 8 << 20
# `promote` itself moves the WAL on only if promotions follow each other too quickly for the inspection.
_SEGMENT_COPIES = 3


def _explain(error: RaftctlError | OSError) -> str:
    if isinstance(error, RaftctlError):
        return str(error)
    return f"{error.filename}: {reason(error)}" if error.filename else str(error)


class PostgresAgent:
    """Runs the verbs, as postgres. Raises `RaftctlError` or `OSError`."""

    def __init__(self, server: PgServer, unit: UnitControl) -> None:
        self._server = server
        self._unit = unit
        self._inspector: Inspector | None = None
        self._poll = 0
        self._output = threading.Lock()

    def run(self, verb: str, host: str = "") -> str:
        """Run one verb with the variables of any agent, and return its last line."""
        standby = PgStandby(self._server, self._unit, host or os.environ.get("RAFTCTL_SOURCE", ""))
        if verb == "save":
            return standby.save()
        if verb == "follow":
            standby.follow(may_discard=bool(os.environ.get("RAFTCTL_DISCARD")))
            return ""
        promotion = os.environ.get("RAFTCTL_PROMOTION", "")
        return self._answer(AgentCall(0, verb, promotion, bool(os.environ.get("RAFTCTL_PLANNED")))).line

    def serve(self, calls: Iterable[AgentCall]) -> None:
        """Answer each call in a thread of its own, so that `demote` never waits for a poll."""
        self._inspector = Inspector(self._server)
        for call in calls:
            threading.Thread(target=self._reply, args=(call,), daemon=True).start()

    def _reply(self, call: AgentCall) -> None:
        try:
            answer = self._answer(call)
        except (RaftctlError, OSError) as error:
            answer = AgentAnswer(call.number, _explain(error), has_failed=True)
        with self._output:
            _send(answer)

    def _answer(self, call: AgentCall) -> AgentAnswer:
        server = self._server
        if call.verb == "demote":
            # The successor need not wait for the restart. systemd refuses it during a shutdown.
            line = server.demote(lambda: self._unit.order("restart"), is_planned=call.is_planned)
            return AgentAnswer(call.number, line)
        if call.verb == "promote":
            state = server.promote(call.promotion)
            primary.leave_segment(server, _SEGMENT_COPIES)
            if state.timeline.number == 2 or not self._inspector:
                primary.update_role(server)
        elif server.awaits_copy:
            return AgentAnswer(call.number, EMPTY)
        else:
            try:
                state = server.read_state()
            except LimitTooLow:
                self._unit.order("try-restart")
                raise
        is_asked = call.poll != self._poll
        self._poll = call.poll
        findings = self._inspector.observe(state, call.site, is_asked=is_asked) if self._inspector else ()
        return AgentAnswer(
            call.number, server.describe(state), False, state.backlog > _BACKLOG_BYTES, findings
        )


def _send(record: object) -> None:
    print(json.dumps(codec.encode(record)), flush=True)


def read_calls() -> Iterator[AgentCall]:
    return (codec.decode(AgentCall, json.loads(line)) for line in sys.stdin)


def exit_on_thread_error(arguments: threading.ExceptHookArgs) -> None:
    print(f"internal error, please report it: {arguments.exc_value!r}", file=sys.stderr, flush=True)
    os._exit(70)


def _start_agent(cluster: layout.PgCluster) -> PostgresAgent:
    agent = PostgresAgent(PgServer(cluster), UnitControl(cluster.unit, layout.LOCK))
    libpq.load()
    "".encode("idna")  # a lookup would import this later
    programs.become_postgres()
    return agent


def _is_released() -> bool:
    """Unlike a lost `SITE`, this shows that the database no longer starts read-only."""
    return not os.path.exists(layout.START_SCRIPT)


def _lock_service(mode: int) -> None:
    """Hold the lock that shows a serving agent, until this process exits. Raises `BlockingIOError`."""
    fcntl.flock(os.open(f"{layout.LOCK}.serving", os.O_RDWR | os.O_CREAT, 0o600), mode | fcntl.LOCK_NB)


def _undo(*, is_primary: bool) -> str:
    stale = [
        label for label in layout.find_drop_ins("stale.conf") if os.path.isdir(f"/etc/postgresql/{label}")
    ]
    label = layout.find_prepared() or next(iter(stale), "")
    if not label:
        raise RaftctlError("PostgreSQL is not prepared for replication here")
    try:
        _lock_service(fcntl.LOCK_EX)
    except BlockingIOError:
        raise RaftctlError('raftctl manages the database; remove "replication", and deploy') from None
    return setup.HostSetup(AgentSite(service="raftctl", cluster=label)).undo(is_primary=is_primary)


def _refuse(call: AgentCall) -> None:
    if call.verb == "demote" and _is_released():
        _send(AgentAnswer(call.number))
    else:
        _send(
            AgentAnswer(call.number, _UNPREPARED, True, findings=(DatabaseFinding(FindingKind.UNPREPARED),))
        )


def _serve() -> None:
    """Serve until the supervisor exits, or until the host's cluster changes, which needs a new process."""
    threading.excepthook = exit_on_thread_error
    calls = read_calls()
    for first in calls:
        if cluster := layout.read_site():
            break
        _refuse(first)
    else:
        return
    try:
        _lock_service(fcntl.LOCK_SH)
        setup.update_start_script()
    except OSError as error:
        print(f"cannot update the host: {_explain(error)}", file=sys.stderr, flush=True)

    def read_while_current() -> Iterator[AgentCall]:
        yield first
        for call in calls:
            has_moved = (
                call.verb == "position" and os.access(layout.SITE, os.R_OK) and layout.read_site() != cluster
            )
            if _is_released():
                _refuse(call)
            if _is_released() or has_moved:
                return
            yield call

    _start_agent(cluster).serve(read_while_current())


def _run_setup(step: str, site: AgentSite, farewell: str = "") -> object:
    signal.signal(signal.SIGHUP, lambda *_: None)  # the operator's session may run through the VIP
    if step == "password":
        cluster = layout.read_site()
        with programs.as_postgres():
            return {"password": primary.read_password(cluster) if cluster else ""}
    host = setup.HostSetup(site)
    if step == "examine":
        return host.examine()
    if step == "prepare":
        host.prepare()
    else:
        host.release(Farewell(farewell))
    return {}


def main(arguments: list[str]) -> int:
    """Return the exit status, or raise `RaftctlError`."""
    verb, *rest = arguments or [""]
    is_valid = len(rest) == (verb == "follow") if verb in _VERBS else verb in (*_SETUP_STEPS, "serve")
    if not (is_valid or arguments in (["undo"], ["undo", "primary"])):
        raise UsageError(
            f"usage: raftctl {layout.AGENT} position | promote | demote | save | follow HOST | undo [primary]"
        )
    if os.geteuid():
        raise RaftctlError(f"{layout.AGENT} must be started by root")
    os.chdir("/")
    os.umask(0o077)
    for name in [name for name in os.environ if name.startswith("PG") or name == "HOME"]:
        del os.environ[name]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        if verb in _SETUP_STEPS:
            _send(_run_setup(verb, codec.decode(AgentSite, json.loads(rest[0])), *rest[1:]))
        elif verb == "serve":
            _serve()
            os._exit(DONE)  # a verb must not outlive its supervisor
        elif verb == "undo":
            print(_undo(is_primary=bool(rest)))
        elif cluster := layout.read_site():
            line = _start_agent(cluster).run(verb, *rest)
            print(line, end=line and "\n")
        elif verb != "demote" or not _is_released():
            raise RaftctlError(_UNPREPARED)
    except (RaftctlError, OSError) as error:
        if verb not in _SETUP_STEPS:
            print(_explain(error), file=sys.stderr)
            return NO
        cause, hint = (error.cause, error.hint) if isinstance(error, RaftctlError) else (_explain(error), "")
        _send({"cause": cause, "hint": hint})
    return DONE
