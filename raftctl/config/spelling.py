"""Normalizes key names, and suggests the closest known name for a misspelled one (P9).

`raftctl state` imports this module, so keep its imports light.
"""

from __future__ import annotations

TYPE_CHECKING = False  # avoids importing `typing`; see util/errors.py
if TYPE_CHECKING:
    from collections.abc import Iterable

_IGNORED = str.maketrans("", "", " _-")
# The minimum similarity, from 0 to 1, at which a known name is suggested for an unknown one.
_MIN_SIMILARITY = 0.65


def fold(name: str) -> str:
    """Normalize `name` for comparison, so that `election min` and `electionMin` are the same key."""
    return name.lower().translate(_IGNORED)


def nearest(name: str, known: Iterable[str]) -> str | None:
    """Return the known name closest to `name`, or None if none is similar enough."""
    import difflib

    names = {fold(candidate): candidate for candidate in known}
    found = difflib.get_close_matches(fold(name), names, n=1, cutoff=_MIN_SIMILARITY)
    return names[found[0]] if found else None


def why_unknown(name: str, what: str, known: Iterable[str]) -> str:
    """Return the error message for an unknown `name`. `what` is a noun such as "key"."""
    if fold(name).strip("$") in ("comment", "comments") or name.startswith(("#", "//")):
        return f'unknown {what} "{name}"; write a comment after //, outside any string'
    suggestion = nearest(name, known)
    hint = f'did you mean "{suggestion}"?' if suggestion else f"expected one of: {', '.join(known)}"
    return f'unknown {what} "{name}"; {hint}'
