"""A script's input: its environment variables, and for a hook a JSON document on standard input."""

from __future__ import annotations

import os
from collections.abc import Mapping

from raftctl.failover.notify.alerts import AlertMessage
from raftctl.failover.notify.event_names import ALERT
from raftctl.failover.notify.events import Facts, HookInput

# systemd sets these for the supervisor; its children must not notify systemd in its place.
_NOT_INHERITED = (
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "WATCHDOG_PID",
    "LISTEN_FDS",
    "LISTEN_PID",
    "LISTEN_FDNAMES",
)


def inherited_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment that hooks and nodes inherit."""
    return {name: value for name, value in environ.items() if name not in _NOT_INHERITED}


def hook_input(event: str, address: str, config: str | None, facts: Facts) -> HookInput:
    """Return the input of the hook for `event`, on the node with this `address` and `config` file."""
    return HookInput(
        event=event,
        state=facts.state,
        previous_state=facts.previous,
        term=facts.term,
        leader=facts.leader,
        address=address,
        config=config,
        members=facts.members,
        member=facts.member,
        reason=facts.reason,
    )


def hook_environment(environ: Mapping[str, str], document: HookInput) -> dict[str, str]:
    """Return `environ` plus a variable for each field. Members are separated by spaces; None is empty."""
    result = inherited_environment(environ)
    for name, value in zip(document._fields, document):
        text = " ".join(value) if isinstance(value, tuple) else "" if value is None else str(value)
        result[f"RAFTCTL_{name.upper()}"] = _in_locale(text.replace("\0", ""))
    return result


def alert_environment(
    environ: Mapping[str, str], address: str, config: str, message: AlertMessage
) -> dict[str, str]:
    """Return `environ` plus the variables of the `alert` command of the node at `address`."""
    return {
        **inherited_environment(environ),
        "RAFTCTL_EVENT": ALERT,
        "RAFTCTL_ADDRESS": address,
        "RAFTCTL_CONFIG": config,
        "RAFTCTL_SUMMARY": _in_locale(indent_tildes(message.summary)),
        "RAFTCTL_SEVERITY": message.severity.value,
    }


def indent_tildes(report: str) -> str:
    """Return `report` with a space before each line that starts with "~".

    Older versions of mail(1) execute such lines (CVE-2021-32749), and a peer can supply the text.
    """
    return "".join(f" {line}" if line.startswith("~") else line for line in report.splitlines(keepends=True))


def _in_locale(text: str) -> str:
    """Return `text` in a form that the locale can encode. It may contain arbitrary output from a check."""
    try:
        os.fsencode(text)
    except UnicodeEncodeError:  # pass UTF-8 bytes instead
        return os.fsdecode(text.encode("utf-8", "backslashreplace"))
    return text
