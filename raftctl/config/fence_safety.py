"""Refuses a fence test that would power the host off. A fence script need not look at its arguments."""

from __future__ import annotations

from collections.abc import Sequence

from raftctl.config.interpreter import executed_files, wrapped_files
from raftctl.config.json_file import read_regular
from raftctl.util.errors import UsageError

_SCRIPT_LIMIT = 1 << 20


def require_harmless(run: Sequence[str], test: Sequence[str], search_path: str | None) -> None:
    """Raise `UsageError` if `test` begins with all of `run`, or runs its script or a copy. May block."""
    fencing = _scripts(run, search_path).values()
    shared = [path for path, content in _scripts(test, search_path).items() if content in fencing]
    if shared or tuple(run) == tuple(test[: len(run)]):
        raise UsageError(
            f'"fence": "test" runs {shared[0] if shared else test[0]}, which is the same as in "run", so it '
            "could power a host off; write a separate script that only queries the device"
        )


def _scripts(argv: Sequence[str], search_path: str | None) -> dict[str, bytes]:
    """Return path → content. A compiled program, such as sh or ipmitool, does what its arguments say."""
    paths = executed_files(argv[0], argv[1:], search_path, lambda path: True)
    found = {}
    for path in (*paths, *wrapped_files(argv, search_path, lambda path: True)):
        try:
            content = read_regular(path, _SCRIPT_LIMIT)
        except UsageError:
            continue  # it is too large for a script, or the preflight reports that it cannot run
        if not content.startswith(b"\x7fELF"):
            found[path] = content
    return found
