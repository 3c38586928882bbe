"""The keeper, which stops the units if raftctl cannot (P6.4), by `failover/units/keeper_terms.py`.

It runs as the transient unit SERVICE-lease.service, so it shares neither raftctl's control group nor its
fate, and needs no installed file that an upgrade or a rollback could leave outdated. It is a shell script,
because Python can take seconds to start, or to be read back from swap, on the host where it is needed.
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
from raftctl.failover.database.scheduler import Verb, VerbRun
from raftctl.failover.model import DATABASE, Report, Script
from raftctl.failover.notify.events import Facts
from raftctl.failover.units.stop import KillReason
from raftctl.resources.context import NodeContext
from raftctl.resources.database.driver import prepare_verb
from raftctl.resources.environment import inherited_environment
from raftctl.resources.lease import LEASE_EXPIRED_TEXT
from raftctl.resources.process import HookProcess, Outcome, resolve
from raftctl.resources.settings import kill_after_ns
from raftctl.resources.systemd import guards
from raftctl.resources.systemd.guards import FlagState
from raftctl.resources.systemd.keeper_file import LeaseFile
from raftctl.resources.systemd.systemctl import RESPONSE_TIMEOUT_NS
from raftctl.storage.incidents import Incidents
from raftctl.util import codec
from raftctl.util.event_loop import Timer
from raftctl.util.fs import reason, write_atomic
from raftctl.util.quantities import SECOND

CHECK_NS = 5 * SECOND
_DEMOTE = "demote.sh"

# It runs in the directory of the terms. `stop_at` and `kill_at` are those of `Terms`.
SCRIPT = rf"""# Written by raftctl. Stops the managed units if raftctl is frozen; see: raftctl help frozen
set -fu
exec 3<> alive
BUSY=activating,active,reloading,deactivating

seconds() {{ seconds=$(($1 / 100)).$(($1 / 10 % 10))$(($1 % 10)); }}
nap() {{ seconds "$1"; sleep "$seconds" || exit; }}

load() {{
    # A container may fake /proc/uptime, but not the start time of a new process. The clock is read first, so
    # that a stall of this script cannot make the terms look old.
    now=$(read -r stat < /proc/self/stat && set -- $stat && echo "${{22}}") || exit
    line= again=-
    until [ "$line" = "$again" ]; do  # a write may tear what is read
        again=$line
        [ -s terms ] || exit 0
        {{ read -r line; read -r first; }} < terms
    done
    set -- $line
    times="$2 $3"
    poll=$(($4 < 40 ? 10 : $4 > 240 ? 60 : $4 / 4))
    stop_at=$(($2 + $5 > $3 ? $2 + $5 : $3))
    kill_at=$(($2 + $4 > $3 ? $2 + $4 : $3))
}}

is_due() {{ [ -n "$first" ] && [ "$now" -ge "$stop_at" ]; }}

# Any other flag belongs to a pause, an emergency start, or a release that does not renew the terms.
is_leased() {{ [ ! -e ../allow-start ] || [ "$(stat -c %s ../allow-start)" = {FlagState.LEASED.value} ]; }}

groups() {{ sed -e 1d -e '/^$/,$d' -e '/^{DATABASE}$/d' terms; }}

# This does not wait for the units, as no later moment is sure to be in time. Its output goes through a pipe,
# so that a stuck journal cannot block it.
demote() {{
    while sed '/^$/,$d' terms | grep -qx {DATABASE} && load && is_due; do
        said=$(sh {_DEMOTE} 2>&1) && return
        echo "<3>demote has failed: $said" &
        nap 100
    done
}}

stop_in_order() {{
    # While raftctl or the host is stopping, an ordered job would wait for raftctl.
    case $(systemctl show --property=Job --value -- "$SERVICE") in
        "" | 0) mode=replace ;;
        *) mode=ignore-dependencies ;;
    esac
    groups | while read -r group && load && is_due && is_leased && [ "$now" -lt "$kill_at" ]; do
        seconds $((kill_at - now))
        timeout "$seconds" systemctl stop --job-mode=$mode -- $group < /dev/null
    done
}}

# systemctl names the units that have no process. The others go to `Incidents`, once for each deadline.
kill_units() {{
    why=$1
    shift
    missed=$(systemctl kill --signal=KILL --fail -- "$@" 2>&1) ||
        case $missed in *"kill unit "*) ;; *) return ;; esac
    [ "$times" != "$recorded" ] || return
    recorded=$times
    # The disk may be what has frozen raftctl.
    for unit; do
        case $unit in *"*"*) continue ;; esac
        case $missed in *" $unit: "*) continue ;; esac
        printf '%s %s %s\n' "$(date +%s)" "$unit" "$why" >> "$KILLED" && sync "$KILLED" "${{KILLED%/*}}"
    done &
}}

# Succeeds once the units are down. Killing umount or ExecStopPost= would leave behind what they remove.
kill_all() {{
    units=$(groups)
    [ -n "$units" ] || return
    busy=$(systemctl list-units --plain --no-legend --full --state=$BUSY -- $units) || return
    cleaning=$(echo "$busy" | while read -r unit _ _ state _; do
        [ "$state" != stop-post ] || printf ' %s ' "$unit"
    done)
    set --
    for unit in $units; do
        case $unit in *.mount) continue ;; esac
        case $cleaning in *" $unit "*) continue ;; esac
        set -- "$@" "$unit"
    done
    [ $# = 0 ] || kill_units "{KillReason.FROZEN_DAEMON.value}" "$@"
    systemctl stop --no-block --job-mode=ignore-dependencies -- $units
    [ -z "$busy" ]
}}

stopped= finished= recorded=
while load; do
    if [ -z "$first" ] || [ "$times" = "$finished" ]; then
        nap $((4 * poll))
    elif ! is_due; then
        # A RELEASE may bring the deadline forward at any time.
        nap $((stop_at - now < poll ? stop_at - now : poll))
    elif ! is_leased; then
        finished=$times
    elif [ "$times" != "$stopped" ]; then
        stopped=$times
        printf 1 1<> terms
        rm -f ../allow-start
        demote &
        # The journal may be as stuck as raftctl is.
        echo "<4>the lease has ended, and $SERVICE has not stopped its units; stopping them" &
        [ "$now" -ge "$kill_at" ] || stop_in_order
    elif [ "$now" -lt "$kill_at" ]; then
        nap $((kill_at - now < poll ? kill_at - now : poll))
    elif kill_all; then
        finished=$times
    else
        nap "$poll"
    fi
done
"""


def unit_name(service_name: str) -> str:
    return f"{service_name}-lease.service"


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
        f"--setenv=SERVICE={service_name}.service",
        f"--setenv=KILLED={Incidents(data_dir).kills_path}",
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
    """Keeps the keeper running on a host with units or a database, and reports if it cannot.

    Units start without it too: it guards against a rare fault, and must not cause an outage itself.
    `on_created` is called when there are new, empty terms. Runs on the event loop.
    """

    def __init__(self, context: NodeContext, on_created: Callable[[], None]) -> None:
        self._context = context
        self._on_created = on_created
        self._service = context.config.service_name
        self._file = LeaseFile(context.config)
        self._pipe = os.path.join(self._file.directory, "alive")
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
        is_needed = report.units or self._context.config.replication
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
        except OSError as error:
            self._report(f"cannot write to {self._file.directory}: {reason(error)}")

    def _check_agent(self) -> None:
        """Keep the script for `demote` current, since the agent may cease to be trusted."""

        def write(text: str) -> None:
            self._is_resolving = False
            self._demote_error = ""
            try:
                if text != self._demote:
                    write_atomic(os.path.join(self._file.directory, _DEMOTE), os.fsencode(text))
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

    def _start(self) -> None:
        def finished(outcome: Outcome) -> None:
            self._process = None
            if not outcome.succeeded:
                self._failure = f"systemd-run has failed: {outcome.line or outcome.text}"

        self._failure = "it has exited"
        with contextlib.suppress(FileExistsError):
            os.mkfifo(self._pipe, 0o600)
        path = os.path.join(self._file.directory, "keeper.sh")
        with open(f"{path}.new", "w", encoding="utf-8") as file:
            file.write(SCRIPT)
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
