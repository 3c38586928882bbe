"""The keeper, which stops the units if raftctl cannot (P6.4), by `failover/units/keeper_terms.py`.

It runs as the transient unit SERVICE-lease.service, so it shares neither raftctl's control group nor its
fate, and needs no installed file that an upgrade or a rollback could leave outdated. It is a shell script
(`keeper.sh`), because Python can take seconds to start, or to be read back from swap, on the host where it is
needed.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shlex
from typing import Callable

from raftctl import ipc
from raftctl.config.schema import NodeConfig
from raftctl.failover.database.rules import Verb
from raftctl.failover.database.scheduler import VerbRun
from raftctl.failover.model import DATABASE, Report, Script
from raftctl.failover.notify.events import Facts
from raftctl.failover.units.stop import KillReason
from raftctl.resources.context import NodeContext
from raftctl.resources.database import builtin
from raftctl.resources.database.driver import prepare_verb
from raftctl.resources.environment import inherited_environment
from raftctl.resources.lease import LEASE_EXPIRED_TEXT
from raftctl.resources.process import HookProcess, Outcome, resolve
from raftctl.resources.settings import kill_after_ns
from raftctl.resources.systemd import guards
from raftctl.resources.systemd.guards import FlagState
from raftctl.resources.systemd.hook_flag import is_root_service
from raftctl.resources.systemd.keeper_file import DEMOTE, PROMISE, LeaseFile
from raftctl.resources.systemd.systemctl import RESPONSE_TIMEOUT_NS
from raftctl.storage.incidents import Incidents
from raftctl.util import codec
from raftctl.util.event_loop import Timer
from raftctl.util.fs import reason, write_atomic
from raftctl.util.installation import read_resource
from raftctl.util.quantities import SECOND

CHECK_NS = 5 * SECOND


def unit_name(service_name: str) -> str:
    return f"{service_name}-lease.service"


def read_script() -> bytes:
    return read_resource("resources/systemd/keeper.sh")


def script_environment(service_name: str, data_dir: str) -> dict[str, str]:
    """Return the variables of `keeper.sh`. A database's agent inherits them, hence the prefix."""
    return {
        "SERVICE": f"{service_name}.service",
        "KILLED": Incidents(data_dir).kills_path,
        "KEEPER_LEASED_SIZE": str(FlagState.LEASED.value),
        "KEEPER_DATABASE": DATABASE,
        "KEEPER_DEMOTE": DEMOTE,
        "KEEPER_KILL_REASON": KillReason.FROZEN_DAEMON.value,
    }


def start_command(service_name: str, directory: str, data_dir: str) -> tuple[str, ...]:
    """Return the command that starts the keeper in `directory`; see systemd-run(1)."""
    return (
        "systemd-run",
        "--no-ask-password",
        "--no-block",
        "--quiet",
        "--collect",
        f"--unit={unit_name(service_name)}",
        f"--description=Stops the units of {service_name}.service if it freezes",
        *(f"--setenv={name}={text}" for name, text in script_environment(service_name, data_dir).items()),
        f"--property=WorkingDirectory={directory}",
        f"--property=SyslogIdentifier={service_name}-lease",
        # It must outlast raftctl in a shutdown, and in a change to another target.
        "--property=DefaultDependencies=no",
        "--property=IgnoreOnIsolate=yes",
        "--property=Restart=on-failure",
        "--property=OOMScoreAdjust=-1000",
        # The command line does not mention raftctl, so a signal to all processes of that name spares it.
        "/bin/sh",
        "keeper.sh",
    )


def demote_script(node: NodeConfig, agent: Script) -> str:
    """Return a shell script that runs `demote` as the supervisor would. May block on the agent's disk."""
    if builtin.is_builtin(node, agent):
        return builtin.render_demotions(os.path.dirname(node.path))[os.path.basename(agent.argv[0])]
    script, environment, document = prepare_verb(
        node, agent, Facts().without_leader(LEASE_EXPIRED_TEXT), VerbRun(Verb.DEMOTE)
    )
    found = resolve(script.argv)
    if not found.argv:
        return f"echo {shlex.quote(found.error)}; exit {found.status}\n"
    exported = [
        f"{name}={text}" for name, text in environment.items() if name.isascii() and name.isidentifier()
    ]
    command = ("timeout", "--kill-after=2", str(script.timeout_ns / SECOND), *found.argv)
    return (
        f"cd /; export {shlex.join(exported)}\n"
        f"printf '%s\\n' {shlex.quote(json.dumps(codec.encode(document)))} | {shlex.join(command)}\n"
    )


class KeeperUnit:
    """Keeps the keeper running on a host that runs more than VIPs, and reports if it cannot.

    Units start without it too: it guards against a rare fault, and must not cause an outage itself.
    `on_created` is called when there are new, empty terms. Runs on the event loop.
    """

    def __init__(self, context: NodeContext, on_created: Callable[[], None]) -> None:
        self._context = context
        self._on_created = on_created
        self._service = context.config.service_name
        self._file = LeaseFile(context.config)
        self._pipe = os.path.join(self._file.directory, "alive")
        self._script = read_script()  # now, because an upgrade may replace the program's file
        builtin.render_demotions(os.path.dirname(context.config.path))
        self._is_root_service = is_root_service(context.config)
        self._is_current = False  # whether the running keeper is known to have `_script`
        self._timer = Timer()
        self._process: HookProcess | None = None
        self._failure = ""  # why the keeper is not running, if the next check finds that
        self._status: ipc.KeeperStatus | None = None
        self._is_resolving = False
        self._demote = ""  # the text of that script, once it is written
        self._demote_error = ""
        context.reports.add(ipc.KeeperStatus, lambda: self._status)

    def follow(self, report: Report) -> None:
        """Start the keeper as soon as it may be needed, so that no failover has to."""
        has_processes = self._is_root_service and (report.follower.checksum or report.has_commands)
        is_needed = report.units or self._context.config.replication or has_processes
        if is_needed and not self._timer.is_set and guards.is_in_use(self._service):
            self._timer = self._context.loop.after(0, self._check)

    def reap(self) -> None:
        if self._process:
            self._process.reap()

    def close(self) -> None:
        """Leave the keeper running. It exits by itself once the terms are removed."""
        self._timer.cancel()
        if self._process:
            self._process.abandon()

    def _check(self) -> None:
        self._timer = self._context.loop.after(CHECK_NS, self._check)
        try:
            if self._file.read() is None:
                self._file.create(kill_after_ns(self._context.config.takeover_delay_ns))
                self._demote = ""
                self._on_created()
            self._check_agent()
            if self._is_running():
                self._failure = ""
            self._report(self._failure or self._demote_error)
            if not (self._is_running() or self._process):
                self._start()
            elif not (self._is_current or self._process):
                self._replace_if_outdated()
        except OSError as error:
            self._report(f"cannot write to {self._file.directory}: {reason(error)}")

    def _check_agent(self) -> None:
        """Keep the script for `demote` current, since the agent may cease to be trusted."""

        def write(text: str) -> None:
            self._is_resolving = False
            self._demote_error = ""
            try:
                if text != self._demote:
                    write_atomic(os.path.join(self._file.directory, DEMOTE), os.fsencode(text))
                    self._demote = text
            except OSError as error:
                self._demote_error = f"cannot write to {self._file.directory}: {reason(error)}"

        node = self._context.config
        if node.replication and not self._is_resolving:
            self._is_resolving = True
            agent = node.replication.agent
            self._context.loop.in_thread("keeper", lambda: demote_script(node, agent), write)

    def _is_running(self) -> bool:
        """The keeper holds a named pipe open, which is cheaper to test than its unit; see fifo(7)."""
        try:
            os.close(os.open(self._pipe, os.O_WRONLY | os.O_NONBLOCK))
        except OSError as error:
            if error.errno not in (errno.ENXIO, errno.ENOENT):
                raise
            return False
        return True

    def _replace_if_outdated(self) -> None:
        """Stop a keeper that another release has started, which may not understand the terms."""

        def finished(outcome: Outcome) -> None:
            self._process = None
            self._timer.cancel()
            self._check()

        self._is_current = True
        with open(os.path.join(self._file.directory, "keeper.sh"), "rb") as file:
            if file.read() == self._script:
                return
        self._process = HookProcess(self._context.loop, lambda line: None, finished)
        command = "systemctl", "--no-ask-password", "stop", "--", unit_name(self._service)
        self._process.start_program(command, inherited_environment(os.environ), RESPONSE_TIMEOUT_NS)

    def _start(self) -> None:
        def finished(outcome: Outcome) -> None:
            self._process = None
            if not outcome.succeeded:
                self._failure = f"systemd-run has failed: {outcome.line or outcome.text}"

        self._failure = "it has exited"
        self._is_current = True
        for pipe in self._pipe, os.path.join(self._file.directory, PROMISE):
            with contextlib.suppress(FileExistsError):
                os.mkfifo(pipe, 0o600)
        path = os.path.join(self._file.directory, "keeper.sh")
        with open(f"{path}.new", "wb") as file:
            file.write(self._script)
        os.rename(f"{path}.new", path)
        self._process = HookProcess(self._context.loop, lambda line: None, finished)
        command = start_command(self._service, self._file.directory, self._context.config.data_dir)
        self._process.start_program(command, inherited_environment(os.environ), RESPONSE_TIMEOUT_NS)

    def _report(self, error: str) -> None:
        if error == (self._status.error if self._status else ""):
            return
        if error:
            self._context.log.warning("%s is not running: %s", unit_name(self._service), error)
        self._status = ipc.KeeperStatus(error)
        self._context.reports.send(ipc.KeeperStatus)
