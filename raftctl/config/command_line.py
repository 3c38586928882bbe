"""Turns a configured command into an argv that starts with an absolute path. No shell is involved."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping

from raftctl.util.errors import UsageError, excerpt

# The PATH of a systemd service (systemd.exec(5)); used if PATH is not set.
SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_QUOTED = r"""(?s)\\.|'[^']*'|"(?:\\.|[^"\\])*\""""
_SHELL_SYNTAX = r"[|&;<>`$\n]"


class CommandLine(tuple[str, ...]):
    """A command written as a single string: a one-item argv that has not been split yet."""


class OutsideServicePath(tuple[str, ...]):
    """An argv whose program was found through a directory of PATH that is not in `SERVICE_PATH`."""


def resolve(argv: tuple[str, ...], directory: str, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Split `argv` if it is a `CommandLine`, and make its program's path absolute.

    The program is looked up in `directory` (the configuration file's), then in PATH. If it is in neither, it
    is assumed to be in `directory`. Raises `UsageError` for unbalanced quotes or shell syntax.
    """
    program, *arguments = _split(argv[0], directory) if isinstance(argv, CommandLine) else argv
    local = os.path.normpath(os.path.join(directory, program))
    if "/" in program or os.path.isfile(local):
        return (local, *arguments)
    import shutil  # slow to import, and most clients do not get here

    # Relative entries are skipped: they would depend on the working directory.
    entries = filter(os.path.isabs, environ.get("PATH", SERVICE_PATH).split(":"))
    path = shutil.which(program, path=":".join(entries)) or local
    if path == local or os.path.dirname(path) in SERVICE_PATH.split(":"):
        return (path, *arguments)
    return OutsideServicePath((path, *arguments))


def _split(text: str, directory: str) -> list[str]:
    if not re.search(r"""[\s'"]""", text) or os.path.isfile(os.path.join(directory, text)):
        return [text]
    try:
        words = shlex.split(text)
    except ValueError:
        raise UsageError(f"{excerpt(text)} has an unclosed quote or ends with a backslash") from None
    # Passed on as an argument, "|| exit 1" would silently change what a check tests.
    syntax = re.search(_SHELL_SYNTAX, re.sub(_QUOTED, "", text.strip()))
    if syntax:
        raise UsageError(
            f"{excerpt(text)}: {excerpt(syntax.group())} needs a shell; quote it, or use \"sh -c 'COMMAND'\""
        )
    if not words[0]:
        raise UsageError(f"{excerpt(text)} does not name a program")
    return words
