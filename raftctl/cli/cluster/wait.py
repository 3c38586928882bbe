"""`wait CONDITION`: block until the condition is true.

The daemon does the waiting. The request is repeated during very long waits and while the daemon is down.
"""

from __future__ import annotations

import argparse
import time

from raftctl import actions, client
from raftctl.actions import WaitCondition, WaitRequest
from raftctl.cli import output
from raftctl.cli.commands import states
from raftctl.net.protocol import CommandError
from raftctl.util import codec
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import RaftctlError, Unreachable, UsageError
from raftctl.util.exit_status import DONE

_MAX_REQUEST_S = 300.0
# The delay between attempts to reach a daemon that is down.
_RETRY_S = 0.1


def run(options: argparse.Namespace) -> int:
    """Wait up to --timeout for the condition to become true.

    Raises `CommandError` (exit status 4) on timeout, or `Unreachable` if no daemon responds.
    """
    request = parse_condition(options.condition)
    daemon = client.find(options) if request.for_ is WaitCondition.STATE else client.find_any(options)
    end_s = time.monotonic() + options.timeout
    while True:
        left_s = max(end_s - time.monotonic(), 0.001)
        try:
            reply = daemon.call(actions.WAIT, request, min(left_s, _MAX_REQUEST_S))
        except RaftctlError as error:
            timed_out = isinstance(error, CommandError) and error.code is ErrorCode.TIMEOUT
            if timed_out and left_s <= _MAX_REQUEST_S:
                raise CommandError(
                    ErrorCode.TIMEOUT, f"timed out after {options.timeout:g} s: {error}"
                ) from None
            if not (timed_out or _is_down(error)) or time.monotonic() >= end_s:
                raise
            time.sleep(_RETRY_S)
            continue
        if options.json:
            output.show_json(codec.encode(reply))
        return DONE


def _is_down(error: RaftctlError) -> bool:
    """Return True if the daemon is down or stopping, and so may respond after a restart."""
    return isinstance(error, Unreachable) or (
        isinstance(error, CommandError) and error.code is ErrorCode.STOPPING
    )


def parse_condition(text: str) -> WaitRequest:
    """Return the request for `leader`, `quorum`, `member=NAME` or `state=S[,S]`."""
    name, equals, value = text.partition("=")
    if name in ("leader", "quorum") and not equals:
        return WaitRequest(WaitCondition(name))
    if name == "member" and value:
        return WaitRequest(WaitCondition.MEMBER, member=value)
    if name == "state" and value:
        return WaitRequest(WaitCondition.STATE, states=tuple(states(value, name)))
    raise UsageError(f'unknown condition "{text}"; wait for leader, quorum, member=NAME or state=S[,S]')
