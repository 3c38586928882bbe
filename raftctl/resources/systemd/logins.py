"""Finds the services whose processes leave their unit through a login session (P6.7). May block.

pam_systemd(8) moves the caller of su(1), `runuser -l` or `sudo -i` into a login session, which no stop of the
unit reaches. `NO_SESSION` in the drop-in prevents that, except in the cases of `Escape`.
"""

from __future__ import annotations

import enum
import glob
import os
import re

from raftctl.failover.units.status import Statuses
from raftctl.resources.systemd.systemctl import find_starts
from raftctl.util import fs

# From systemd 258 on, this class means that there is no session. Earlier versions of logind reject it, which
# has the same effect, because pam_systemd is an optional module.
NO_SESSION = "XDG_SESSION_CLASS=none"
PAM_MODULES = ("/usr/lib*/security/pam_systemd.so", "/lib/*/security/pam_systemd.so")
PAM_DIRECTORY = "/etc/pam.d"
_SCRIPT_LIMIT = 256 * 1024
# A program's name, with or without its directory, where a shell would take it for a command.
_COMMAND = r"""(?:^|[;&|(){]|\b(?:exec|then|do|else)\s|sh\s+-c\s)\s*["']?(?:[\w./-]*/)?"""
_LOGIN = r"(?:su|runuser\s+(?:-|-l|--login)|sudo\s+(?:-u\s+\S+\s+)?(?:-iu?|--login))\s"
_CLEARED = re.compile(
    rf"{_COMMAND}env\s+(?:-|-i|--ignore-environment)\s+(?:(?!{NO_SESSION})\w+=\S*\s+)*(?:[\w./-]*/)?{_LOGIN}"
)
_HANDED_OVER = re.compile(
    rf"{_COMMAND}{_LOGIN}.*\b(?:systemctl\s+--user\s+(?:re)?start|systemd-run\s+--user"
    r"|podman\s+(?:(?:container|pod)\s+)?(?:run|start)|podman[ -]compose\s.*up)\s"
)
_CRON = re.compile(r"path=/\S*/(crond?) ;")
_START = re.compile(r"path=(\S+) ; argv\[]=(.*?) ; ignore_errors=", re.DOTALL)


class Escape(enum.Enum):
    USER_MANAGER = enum.auto()  # it hands the service to a user's own systemd, as rootless Podman does
    PAM_NAME = enum.auto()  # it asks systemd for a session
    CRON = enum.auto()  # the module ignores the variable for cron
    CLEARED = enum.auto()  # it clears the environment before it changes the user
    UNKNOWN = enum.auto()  # its command cannot be read, as on a disk that only the leader mounts


def find_escapes(managed: Statuses) -> dict[str, Escape]:
    """Return those of the `managed` units that the variable does not contain, or may not."""
    # Without that module, there are no sessions, and no user has a systemd.
    if not any(map(glob.glob, PAM_MODULES)):
        return {}
    services = [unit for unit in managed if unit.endswith(".service")]
    starts = find_starts(services)
    found = {unit: _find_escape(managed[unit].pam_name, starts.get(unit)) for unit in services}
    return {unit: escape for unit, escape in found.items() if escape}


def _find_escape(pam_name: str, shown: str | None) -> Escape | None:
    if pam_name and _opens_sessions(pam_name):
        return Escape.PAM_NAME
    if shown is None:
        return Escape.UNKNOWN
    if (cron := _CRON.search(shown)) and _opens_sessions(cron[1]):
        return Escape.CRON
    lines, is_complete = _read_commands(shown)
    if any(map(_HANDED_OVER.search, lines)):
        return Escape.USER_MANAGER
    if any(map(_CLEARED.search, lines)):
        return Escape.CLEARED
    return None if is_complete else Escape.UNKNOWN


def _read_commands(shown: str) -> tuple[list[str], bool]:
    """Return the commands of ExecStart= with the lines of their shell scripts, and whether all were read."""
    lines = []
    is_complete = True
    for program, command in _START.findall(shown):
        lines.append(command)
        is_shell = os.path.basename(program) in ("sh", "bash", "dash")
        for path in filter(os.path.isabs, command.split()[1:2] if is_shell else [program]):
            text = _read_text(path)
            if text is None:
                is_complete = False
            elif is_shell or re.match(r"#!.*sh\b", text):
                lines += text.replace("\\\n", " ").splitlines()
    return [f"{line} " for line in lines if not line.lstrip().startswith("#")], is_complete


def _opens_sessions(pam_service: str) -> bool:
    """Return True if the session stack of `pam_service` evidently reaches pam_systemd; see pam.conf(5)."""
    lines = [f"@include {pam_service}"]
    seen = set()
    while lines:
        line = lines.pop(0).partition("#")[0].strip()
        included = re.fullmatch(r"(?:@include|-?session\s+(?:include|substack))\s+(\S+)", line)
        if included and included[1] not in seen:
            seen.add(included[1])
            lines[:0] = (_read_text(os.path.join(PAM_DIRECTORY, included[1])) or "").splitlines()
        # A condition that comes first is the usual way to skip the module for cron.
        elif module := re.match(r"-?session\s.*\bpam_(systemd|succeed_if)\.so", line):
            return module[1] == "systemd"
    return False


def _read_text(path: str) -> str | None:
    try:
        with open(fs.open_regular(os.path.realpath(path), os.O_RDONLY), "rb") as file:
            return file.read(_SCRIPT_LIMIT).decode(errors="replace")
    except OSError:
        return None
