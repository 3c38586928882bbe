"""Checks whether a script can be run, for `preflight` and the daemon's log.

resources/process.py applies the same rules when it runs the script. Reading a script blocks on a hung file
system, so the supervisor checks scripts in a thread (`ScriptCheck`).
"""

from __future__ import annotations

import logging
import os
import shutil
import stat
import threading
from collections.abc import Iterable
from typing import NamedTuple

from raftctl.config.interpreter import read_interpreter, script_argv
from raftctl.config.permissions import require_trusted_script
from raftctl.config.schema import NodeConfig
from raftctl.failover.model import Script
from raftctl.net.permissions import user_name
from raftctl.util.fs import reason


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


def examine(event: str, hook: Script, *, as_root: bool, search_path: str | None = None) -> CheckedScript:
    """Determine how the daemon would run `hook`. With `as_root`, the script must be a trusted file."""
    path = hook.argv[0]
    mode = owner = interpreter = problem = None
    try:
        found = os.stat(path)
        mode = f"{stat.S_IMODE(found.st_mode):04o}"
        owner = user_name(found.st_uid)
        if not stat.S_ISREG(found.st_mode):
            raise ValueError("not a regular file")
        first = script_argv(path, [], search_path)[0]
        interpreter = (read_interpreter(path, search_path) or ["itself"])[0] if first == path else first
        if as_root:
            require_trusted_script(path, hook.argv[1:], 0, search_path)
        if first != path and shutil.which(first, path=search_path) is None:
            problem = f"interpreter {first} not found; install it or use another script"
    except FileNotFoundError:
        problem = "no such file" + _suggest(path)
    except OSError as error:
        problem = reason(error)
    except ValueError as error:
        problem = str(error)
    return CheckedScript(
        event,
        hook.argv,
        hook.timeout_ns,
        hook.retry,
        mode,
        owner,
        interpreter,
        problem and f"{path}: {problem}",
    )


def problems(node: NodeConfig, *, as_root: bool) -> list[str]:
    """Return a message for each hook of `node` that cannot run. Broken checks report themselves."""
    hooks = (
        *node.events,
        *(("monitor", Script(each.argv, each.timeout_ns)) for each in node.monitors),
        *([("fence", node.fence)] if node.fence else []),
        *([("alert", node.alert)] if node.alert else []),
    )
    found = [examine(event, hook, as_root=as_root) for event, hook in hooks]
    return [
        f"the {script.event} script cannot run: {script.problem}"
        for script in found
        if script.problem is not None
    ]


class ScriptCheck:
    """Checks hooks in a thread and logs a warning for those that cannot run. Call from the event loop.

    No new thread is started while the previous one is hung.
    """

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None

    def start(self, nodes: Iterable[tuple[NodeConfig, logging.Logger]]) -> None:
        """Start checking the hooks of `nodes`. Each problem goes to that node's log."""
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=_warn, args=(tuple(nodes),), name="scripts", daemon=True)
            self._thread.start()


def _warn(nodes: Iterable[tuple[NodeConfig, logging.Logger]]) -> None:
    for node, log in nodes:
        for problem in problems(node, as_root=os.geteuid() == 0):
            log.warning("%s", problem)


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
