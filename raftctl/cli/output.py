"""Writes data to standard output and messages to standard error, in UTF-8 regardless of the locale.

A closed pipe (`raftctl status | head -1`) is not an error: `main` exits quietly on `BrokenPipeError`.
"""

from __future__ import annotations

import errno
import os
import stat
import sys

from raftctl.util.errors import NoSpace, NotAllowed, OutcomeUnknown, RaftctlError, UsageError

TYPE_CHECKING = False  # avoids importing `typing`; see util/errors.py
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from typing import Any, BinaryIO

# `deploy` sets this private variable for the commands that it runs. Their messages are then lines of JSON.
DEPLOY_VARIABLE = "_RAFTCTL_FOR_DEPLOY"
# The topics of messages that `deploy` may leave out: the details and next steps for an operator who does each
# step by hand, and how to undo a change.
BY_HAND = "by hand"
UNDO = "undo"


def write(data: bytes | bytearray) -> None:
    """Write and flush `data` to standard output. Raises `OutcomeUnknown` if that fails.

    By then the command has taken effect and only its output is lost, so any other exit status could mislead.
    Control characters are escaped on a terminal, because values, names and reasons may come from other users.
    """
    if sys.stdout is None:
        raise OutcomeUnknown("standard output is closed")
    if is_terminal():
        data = escape(data.decode("utf-8", "backslashreplace"), "\\\n\t").encode("utf-8")
    try:
        # With PYTHONUNBUFFERED this is a raw file, which may write only a part without raising an error.
        left = memoryview(data)
        while left:
            written = sys.stdout.buffer.write(left)
            if written is None:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            left = left[written:]
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        from raftctl.util.fs import reason

        silence(1)
        raise OutcomeUnknown(f"cannot write to standard output ({reason(error)})") from None


def write_all(parts: Iterable[bytes]) -> None:
    """Like `write` for the concatenation of `parts`, but without holding it all in memory."""
    held = bytearray()
    for part in parts:
        held += part
        if len(held) >= 1 << 16:
            write(held)
            held = bytearray()
    write(held)


def read_up_to(stream: BinaryIO, limit: int) -> bytes:
    """Read `stream` to its end, or up to `limit` bytes, even in non-blocking mode. Raises `OSError`."""
    import select

    found = b""
    while len(found) < limit:
        part = stream.read(limit - len(found))
        if part is None:  # nothing there yet
            select.select([stream], [], [])
        elif part:
            found += part
        else:
            break
    return found


def require_file(path: str) -> None:
    """Raise `UsageError` if `path` exists and is not a regular file: root could replace /dev/null.

    "-" is refused too: it means standard output, not a file. So is a path inside a data directory: a node
    does not start if it finds an unknown file among its snapshots or log segments.
    """
    from raftctl.storage.datadir_origin import find_enclosing

    if path == "-" or (os.path.lexists(path) and not stat.S_ISREG(os.lstat(path).st_mode)):
        raise UsageError(f"{path}: not a regular file")
    data_dir = find_enclosing(path)
    if data_dir:
        raise UsageError(f"{path} is inside the data directory {data_dir}; choose a path outside it")


def write_file(path: str, data: bytes, mode: int = 0o600) -> None:
    """Atomically replace the user-specified file `path`. Raises the error from `not_written`."""
    import signal

    from raftctl.util.fs import unique_suffix, write_atomic

    require_file(path)
    # Defer these signals, or they would leave the temporary file behind.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGHUP, signal.SIGINT, signal.SIGTERM))
    try:
        write_atomic(path, data, mode, suffix=unique_suffix(), needs_directory_sync=False)
    except OSError as error:
        raise not_written(path, error, "choose another path") from error
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def not_written(path: str, error: OSError, hint: str = "") -> RaftctlError:
    """Return the error to raise when a file or directory cannot be written.

    `hint` is appended if the cause is neither a full disk nor a missing permission.
    """
    from raftctl.util.fs import NO_SPACE, reason

    message = f"{path}: not written ({reason(error)})"
    if error.errno in NO_SPACE:
        return NoSpace(f"{message}; free up disk space")
    if isinstance(error, PermissionError):
        return NotAllowed(f"{message}; use sudo" if os.geteuid() else message)
    return UsageError(f"{message}; {hint}" if hint else message)


def is_for_deploy() -> bool:
    return DEPLOY_VARIABLE in os.environ


def line(text: str, topic: str = "") -> None:
    if topic and is_for_deploy():
        text = json_text({"message": text, "topic": topic})
    write(text.encode("utf-8", "surrogateescape") + b"\n")


def json_text(value: Any) -> str:
    """Return `value` as JSON on one line; if it has unprintable characters, all non-ASCII is escaped."""
    import json

    text = json.dumps(value, ensure_ascii=False)
    return text if text.isprintable() else json.dumps(value)


def show_json(value: Any) -> None:
    line(json_text(value))


def show(result: object, text: str, *, as_json: bool) -> None:
    """Print `result`, a record or a JSON value, if `as_json` is set; otherwise print `text`."""
    if as_json:
        from raftctl.util import codec  # too slow for `raftctl state`, which imports this module

        show_json(codec.encode(result))
    else:
        line(text)


def columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return one aligned line for each row. Cells are escaped, because other users may have chosen them."""
    rows = [[escape(cell, keep="\\") for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths)).rstrip() for row in rows]


def escape(text: str, keep: str = "") -> str:
    """Return the untrusted `text` with all unprintable characters escaped, except those in `keep`.

    A line feed becomes `\\n` and a backslash is doubled, so texts stay distinct, and `printf %b` decodes
    them.
    """
    # `repr` escapes the same characters, and also the quote that it puts around them.
    quoted = repr(text)
    escaped = quoted[1:-1].replace("\\'", "'") if quoted[0] == "'" and "'" in text else quoted[1:-1]
    if not keep:
        return escaped
    escaped = escaped.replace("\\\\", "\0")  # now each backslash starts an escape sequence
    for character in keep:
        escaped = escaped.replace(repr(character)[1:-1], character)
    return escaped.replace("\0", "\\" if "\\" in keep else "\\\\")


def is_terminal() -> bool:
    return sys.stdout is not None and sys.stdout.isatty()


def report(text: str, topic: str = "", *, cause: str = "") -> None:
    """Write `raftctl: text` to standard error as a single line. Never raises.

    `topic`, and the `cause` of an error that ends the command, are only for `deploy`.
    """
    if sys.stderr is None:
        return
    escaped = escape(" ".join(text.split("\n")), "\\\t")
    shown = f"raftctl: {escaped}"
    if is_for_deploy():
        shown = json_text({"message": escaped, "topic": topic, "cause": cause})
    try:
        sys.stderr.buffer.write(f"{shown}\n".encode("utf-8", "backslashreplace"))
        sys.stderr.buffer.flush()
    except OSError:
        silence(2)


def open_standard_streams() -> None:
    """Open /dev/null for those of the descriptors 0, 1 and 2 that are closed.

    Otherwise the next socket may get the number 2, and messages for standard error would go there.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)


def redraw(lines: Sequence[str]) -> None:
    """Redraw the terminal with as many of `lines` as fit; without a terminal, append them."""
    if not is_terminal():
        line("\n".join([*lines, ""]))
        return
    size = os.get_terminal_size(1)
    escaped = [escape(text, keep="\\")[: size.columns or 80] for text in lines[: (size.lines or 24) - 1]]
    # ECMA-48: move the cursor home, clear the rest of each line, then clear the rest of the screen.
    sys.stdout.write("\x1b[H" + "".join(f"{text}\x1b[K\n" for text in escaped) + "\x1b[J")
    sys.stdout.flush()


def silence(descriptor: int) -> None:
    """Redirect `descriptor` (1 or 2) to /dev/null, so that the interpreter can flush its stream at exit."""
    null = os.open(os.devnull, os.O_WRONLY)
    if null != descriptor:
        os.dup2(null, descriptor)
        os.close(null)


def can_prompt() -> bool:
    """Return whether standard input is a terminal, so that a user can answer a question."""
    return sys.stdin is not None and sys.stdin.isatty()


def confirm(warning: str, expected: str, *, is_given: bool) -> None:
    """Print `warning` and raise `RaftctlError` unless the user types `expected`. `is_given` is --yes."""
    if is_given:
        return
    if not can_prompt():
        raise UsageError(f"{warning}; nothing was changed; there is no terminal, so confirm with --yes")
    report(f"{warning}; type {expected} to continue:")
    if sys.stdin.readline().strip() != expected:
        raise RaftctlError("not confirmed; nothing was changed")
