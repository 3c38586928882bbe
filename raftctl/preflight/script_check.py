"""Checks whether a script can be run, for the preflight, `status` and the daemon's log.

resources/process.py applies the same rules when it runs the script. Reading a script blocks on a hung file
system, so the supervisor checks scripts in a thread (`ScriptCheck`).
"""

from __future__ import annotations

import os
import shutil
import stat
from typing import NamedTuple

from raftctl.config.interpreter import INSTALL_HINT, NoInterpreter, read_interpreter, script_argv
from raftctl.config.permissions import require_trusted_script, trace_path
from raftctl.config.schema import NodeConfig
from raftctl.failover.checks import monitors
from raftctl.failover.model import DATABASE, Report, Script, State
from raftctl.failover.notify.event_names import FENCE_TEST, FOLLOWER_HOOK, LEADER_HOOK, MONITOR
from raftctl.ipc import UnusableScripts
from raftctl.net.permissions import user_name
from raftctl.resources.context import NodeContext
from raftctl.resources.settings import has_workload
from raftctl.util.fs import reason
from raftctl.util.quantities import SECOND

POLL_NS = 5 * SECOND
_NO_AGENT = "; a recipe's setup installs its agent; for a new or replaced host, see: raftctl help replace"


class CheckedScript(NamedTuple):
    """One script as shown by `check-config`. `problem` is the reason that it cannot run, or None."""

    event: str
    argv: tuple[str, ...]
    timeout_ns: int
    retry: int
    mode: str | None
    owner: str | None
    interpreter: str | None
    problem: str | None
    lacks_interpreter: bool = False


def examine(event: str, hook: Script, *, as_root: bool, search_path: str | None = None) -> CheckedScript:
    """Determine how the daemon would run `hook`. With `as_root`, the script must be a trusted file."""
    path = hook.argv[0]
    mode = owner = interpreter = problem = None
    lacks_interpreter = False
    try:
        found = os.stat(path)
        mode = f"{stat.S_IMODE(found.st_mode):04o}"
        owner = user_name(found.st_uid)
        if not stat.S_ISREG(found.st_mode):
            raise ValueError("not a regular file")
        if as_root:
            require_trusted_script(path, hook.argv[1:], 0, search_path)
        first = script_argv(path, [], search_path)[0]
        interpreter = (read_interpreter(path, search_path) or ["itself"])[0] if first == path else first
        if first != path and shutil.which(first, path=search_path) is None:
            raise NoInterpreter(first, f"is not in PATH; {INSTALL_HINT}")
    except FileNotFoundError:
        problem = "no such file" + (_NO_AGENT if event == DATABASE else _suggest(path))
    except OSError as error:
        problem = reason(error)
    except ValueError as error:
        problem = str(error)
        lacks_interpreter = isinstance(error, NoInterpreter)
    return CheckedScript(
        event=event,
        argv=hook.argv,
        timeout_ns=hook.timeout_ns,
        retry=hook.retry,
        mode=mode,
        owner=owner,
        interpreter=interpreter,
        problem=problem and f"{path}: {problem}",
        lacks_interpreter=lacks_interpreter,
    )


def find_unusable(node: NodeConfig) -> dict[CheckedScript, bool]:
    """Return the scripts of `node` that this process could not run, and whether a resource may provide each.

    Broken checks report themselves. May block.
    """
    hooks = (
        *node.events,
        *((MONITOR, Script(each.argv, each.timeout_ns)) for each in node.monitors),
        *([("fence", node.fence)] if node.fence else []),
        *([(FENCE_TEST, node.fence_test)] if node.fence_test else []),
        *([("alert", node.alert)] if node.alert else []),
        *((name, Script(each.argv, each.timeout_ns)) for name, each in node.scripts if name == DATABASE),
    )
    found = [examine(event, hook, as_root=os.geteuid() == 0) for event, hook in hooks]
    return {each: may_be_provided(node, each) for each in found if each.problem}


def may_be_provided(node: NodeConfig, script: CheckedScript) -> bool:
    """Return True if `script` lacks a file that a resource which starts before it may mount."""
    if script.event == MONITOR:
        follows_resource = has_workload(node)
    else:
        follows_resource = script.event in (LEADER_HOOK, FOLLOWER_HOOK) and bool(node.services)
    missing = _missing_file(script.argv[0])
    local = ("/etc/", "/usr/", "/bin/", os.path.join(os.path.realpath(os.path.dirname(node.path)), ""))
    return follows_resource and os.path.isabs(missing) and not trace_path(missing)[-1].startswith(local)


def _missing_file(path: str) -> str:
    """Return `path` or the name of its interpreter if that does not exist, and otherwise ""."""
    try:
        if os.geteuid() == 0:
            require_trusted_script(path, (), 0)
        read_interpreter(path)
    except FileNotFoundError:
        return path
    except NoInterpreter as error:
        return error.name
    except (OSError, ValueError):
        return ""  # `examine` has reported it
    return ""


class ScriptCheck:
    """Logs and reports the scripts of one node that cannot run. Runs on the event loop.

    A script that a resource may provide is reported only while the resources run on this host. Each check has
    a thread of its own, and none starts while the previous one hangs.
    """

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._is_running = False
        self._logged: tuple[CheckedScript, ...] = ()
        self._timer = context.loop.after(0, self._check)
        self._is_closed = False
        context.reports.publish(UnusableScripts())

    def reload(self) -> None:
        if self._timer.is_set:
            self._timer.cancel()
            self._check()

    def follow(self, report: Report) -> None:
        self._is_running = report.state is State.RUNNING and monitors.is_up(report)

    def close(self) -> None:
        self._is_closed = True
        self._timer.cancel()

    def _check(self) -> None:
        snapshot = self._context.config
        was_running = self._is_running

        def finished(unusable: dict[CheckedScript, bool]) -> None:
            if self._is_closed:
                return
            if snapshot == self._context.config:
                self._record(unusable, is_running=was_running and self._is_running)
            self._timer = self._context.loop.after(POLL_NS, self._check)

        self._context.loop.in_thread("scripts", lambda: find_unusable(snapshot), finished)

    def _record(self, unusable: dict[CheckedScript, bool], *, is_running: bool) -> None:
        for script in unusable:
            if script not in self._logged:
                self._context.log.warning("the %s script cannot run: %s", script.event, script.problem)
        self._logged = tuple(unusable)
        events = (script.event for script, is_provided in unusable.items() if is_running or not is_provided)
        self._context.reports.publish(UnusableScripts(tuple(dict.fromkeys(events))))


def _suggest(path: str) -> str:
    """Return a hint for a command line written as one list item, or for a program that is elsewhere."""
    first = path.split(" ")[0]
    argv = os.path.basename(path).split()
    program = first if os.path.isfile(first) else shutil.which(argv[0]) if argv else None
    if program is not None and " " in path:
        return f'; in a list, each argument must be a separate item: ["{program}", "ARGUMENT"]'
    if program is not None:
        return f"; did you mean {program}?"
    return "; a bare name is looked up in the configuration file's directory, then in PATH"
