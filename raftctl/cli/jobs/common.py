"""What `once`, `lock` and `watch` share: argument checks, records, and waiting out an outage."""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import time
from collections.abc import Sequence
from typing import TypeVar

from raftctl.cli import output
from raftctl.client import Item
from raftctl.config.interpreter import read_interpreter
from raftctl.kv.records import parse_record
from raftctl.util import codec
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import RaftctlError, UsageError, full_text
from raftctl.util.exit_status import CANNOT_EXECUTE, COMMAND_NOT_FOUND, OWN_FAILURE

T = TypeVar("T")

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@:-]{0,127}")
_RETRY_S = 0.1
# The waiters that a node has no room for must not crowd out the holder of a lock.
_BUSY_RETRY_S = 1.0
# Shorter outages, such as an election, are not reported: cron would mail the message.
_REPORT_AFTER_S = 10.0


class JobError(RaftctlError):
    """A failure of `once` or `lock` itself. Its exit status is one that CMD is unlikely to use."""

    def __init__(self, message: str, exit_status: int = OWN_FAILURE) -> None:
        super().__init__(message)
        self.exit_status = exit_status


def check_arguments(options: argparse.Namespace) -> None:
    """Raise `RaftctlError` unless there is a valid NAME and a CMD, or --list without them."""
    if options.list:
        if options.name is not None or options.cmd:
            raise UsageError("--list takes no NAME or CMD")
    elif options.json:
        raise UsageError("--json requires --list")
    elif options.name is None or not options.cmd:
        raise UsageError(f"NAME and -- CMD are required; see: raftctl help {options.command}")
    elif not _NAME.fullmatch(options.name):
        raise UsageError(
            f'invalid name "{options.name:.40}"; use up to 128 letters, digits and _ . @ : -, '
            "starting with a letter or digit"
        )


def check_command(argv: Sequence[str]) -> None:
    """Raise `JobError` if `argv` cannot be executed, so that a typo consumes no slot or lock."""
    path = shutil.which(argv[0]) if argv[0] else None
    if path is None and "/" in argv[0] and os.path.exists(argv[0]):
        raise JobError(f"{argv[0]}: not an executable file", CANNOT_EXECUTE)
    if path is None:
        raise JobError(f'"{argv[0]}": command not found', COMMAND_NOT_FOUND)
    try:
        if os.access(path, os.R_OK):  # a binary may be executable without being readable
            read_interpreter(path)
    except (OSError, ValueError) as error:
        raise JobError(f"{argv[0]}: {error}", CANNOT_EXECUTE) from None


def encode(record: object) -> str:
    return json.dumps(codec.encode(record), separators=(",", ":"))


def decode(record_type: type[T], item: Item) -> T:
    """Return the record in `item`; raise `JobError` if something else was stored under that key."""
    try:
        return parse_record(record_type, item.value)
    except ValueError:
        reset = f"raftctl del {shlex.quote(item.key)}"
        raise JobError(f"{item.key} has an invalid value; to reset it, run: {reset}") from None


def shell_status(returncode: int) -> int:
    return 128 - returncode if returncode < 0 else returncode


class Outage:
    """Paces retries while the cluster is unavailable, and reports a long outage once."""

    def __init__(self) -> None:
        self._report_at_s: float | None = None

    def pause(self, error: RaftctlError) -> None:
        if self._report_at_s is None:
            self._report_at_s = time.monotonic() + _REPORT_AFTER_S
        elif time.monotonic() >= self._report_at_s:
            self._report_at_s = float("inf")
            output.report(f"still trying: {full_text(error)}")
        time.sleep(_BUSY_RETRY_S if getattr(error, "code", None) == ErrorCode.BUSY.value else _RETRY_S)

    def end(self) -> None:
        self._report_at_s = None
