"""Reads a configuration file and parses its JSON (P9).

The file may have `//` comments. On top of the rules in `util/strict_json.py`, `read_object` rejects two
spellings of one key, and control characters in strings. Syntax errors get our own messages, because those of
`json` vary between Python versions.
"""

from __future__ import annotations

import io
import json
import os
import re
import stat

from raftctl.config.spelling import fold
from raftctl.util.errors import UsageError, excerpt
from raftctl.util.strict_json import parse_object

TYPE_CHECKING = False  # avoids importing `typing`; see util/errors.py
if TYPE_CHECKING:
    from typing import Any

SIZE_LIMIT = 1 << 20
_MINIMAL_CONFIG = '{"address": "tcp://localhost:8089"}'


def read_regular(path: str, limit: int) -> bytes:
    """Return the contents of a regular file of at most `limit` bytes. Raises `UsageError`."""
    try:
        with open(path, "rb", opener=_open) as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise UsageError(f"{path}: not a regular file")
            data = file.read(limit + 1)
    except ValueError:
        raise UsageError(f"{path!r}: invalid file name") from None
    except OSError as error:
        from raftctl.util.fs import reason

        if isinstance(error, PermissionError):
            raise Unreadable(f"{path}: {reason(error)}; use sudo, or give this user read access") from None
        raise UsageError(f"{path}: {reason(error)}") from None
    if len(data) > limit:
        raise UsageError(f"{path}: file is too large; the limit is {limit} bytes")
    return data


def _open(path: str, flags: int) -> int:
    # O_NONBLOCK: opening a FIFO without a writer must not hang. `read_regular` then refuses the FIFO.
    return os.open(path, flags | os.O_NONBLOCK)


class Unreadable(UsageError):
    """The current user cannot read a file. A client then continues without the secret."""


def read_object(path: str) -> dict[str, Any]:
    """Return the JSON object in the file `path`, with its keys as written. Raises `UsageError`."""
    data = read_regular(path, SIZE_LIMIT)
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        where = f"line {line} (byte {error.start})"
        raise UsageError(f"{path}: {where} is not valid {error.encoding.upper()}") from None
    text = _blank_comments(io.StringIO(text, newline=None).read())
    if not text.strip():
        raise UsageError(f"{path}: file is empty; a minimal configuration is {_MINIMAL_CONFIG}")
    try:
        value = parse_object(text.encode("utf-8"))
    except ValueError as error:
        position = getattr(error, "pos", None)  # set for a syntax error
        why = str(error) if position is None else _describe_syntax_error(text, str(error), position)
        raise UsageError(f"{path}: {why}") from None
    _check_strings(path, value)
    return value


def _blank_comments(text: str) -> str:
    """Replace each `//` comment with spaces, so that errors keep their positions. Strings are skipped."""
    return re.sub(r'("(?:[^"\\\n]|\\.)*"?)|//.*', lambda found: found[1] or " " * len(found[0]), text)


def _check_strings(path: str, value: Any) -> None:
    """Raise `UsageError` for a control character in a string, and for two spellings of a key in an object."""
    pending = [("", value)]
    for key, item in pending:  # breadth first: the list grows as we go
        if isinstance(item, dict):
            names: dict[str, str] = {}
            for name in item if fold(key) != "priorities" else ():  # in a host's name, a hyphen counts
                earlier = names.setdefault(fold(name), name)
                if earlier != name:
                    raise UsageError(f'{path}: "{earlier}" and "{name}" are the same key; remove one')
            pending += [*(("", name) for name in item), *item.items()]
        elif isinstance(item, list):
            pending += [("", each) for each in item]
        elif isinstance(item, str):
            found = next(filter(_is_control, item), None)
            if found:
                raise UsageError(
                    f"{path}: the string {excerpt(item)} contains the control character "
                    f"U+{ord(found):04X}; remove it"
                )


def _is_control(character: str) -> bool:
    """Return True for a control character or a line separator."""
    return character < " " or "\x7f" <= character < "\xa0" or character in "\u2028\u2029"


# The prefix of a `json` message (the same in all Python versions) → our message. `json` offers no error
# codes. {c} is the offending character.
_SYNTAX = (
    ("Expecting property name", "expected a key in double quotes, found {c}"),
    ("Expecting ':' delimiter", 'expected ":" after the key, found {c}'),
    ("Expecting ',' delimiter", 'expected "," or a closing bracket, found {c}'),
    ("Expecting value", "expected a value, found {c}"),
    ("Unterminated string", "unterminated string; add the closing double quote"),
    ("Invalid control character", "line break or tab in a string; is a closing double quote missing?"),
    ("Invalid \\", 'invalid escape sequence; use "\\\\" for a backslash'),
    ("Extra data", "expected the end of the file, found {c}"),
)


def _describe_syntax_error(text: str, message: str, position: int) -> str:
    """Describe a syntax error at offset `position`, with its 1-based line and column."""
    problem = next((ours for theirs, ours in _SYNTAX if message.startswith(theirs)), "invalid JSON at {c}")
    # Python 3.13 points at a trailing comma; older versions point past it.
    before = text[: position + text.startswith(",", position)].rstrip()
    rest = text[len(before) :].lstrip()
    if before.endswith(",") and rest[:1] in ("}", "]"):
        position = len(before) - 1
        problem = f'trailing comma before "{rest[0]}"; remove it'
    elif text.startswith(("/*", "#"), position):
        problem = 'only "//" starts a comment, which ends with the line'
    elif text.startswith("'", position):
        problem = "JSON requires double quotes, not single quotes"
    here = text[position : position + 1]
    line = text.count("\n", 0, position) + 1
    column = position - (text.rfind("\n", 0, position) + 1) + 1
    found = excerpt(here) if here else "the end of the file"
    return f"line {line}, column {column}: " + problem.replace("{c}", found)
