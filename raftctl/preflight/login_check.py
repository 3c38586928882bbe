"""The rule about units that start their service as another user, in a way that takes it out of the unit.

pam_systemd(8) moves the caller of su(1), `runuser -l` or `sudo -i` into a login session, which no stop of the
unit reaches. A variable in the drop-in prevents that (see `dropins`). This rule finds what defeats it: a
command that clears the environment first, one that hands the service to the user's own systemd, and cron,
for which the module ignores the variable.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator

from raftctl.preflight.site import Hazard, Site
from raftctl.resources.systemd.dropins import NO_SESSION
from raftctl.resources.systemd.systemctl import find_starts
from raftctl.util import fs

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


def check_escapes(site: Site) -> Iterator[Hazard]:
    services = [unit for unit in site.units.managed if unit.endswith(".service")]
    # Without that module, there are no sessions, and no user has a systemd.
    if not any(map(glob.glob, PAM_MODULES)):
        return
    for unit, shown in find_starts(services).items():
        lines = list(_read_commands(shown))
        if any(map(_HANDED_OVER.search, lines)):
            yield Hazard(
                unit,
                f"{unit} starts a user's own service or container, which survives a stop and can run on two "
                "hosts; run it in a system unit, and Podman as root; see: raftctl help login",
            )
        elif (cron := _CRON.search(shown)) and _opens_sessions(cron[1]):
            yield Hazard(
                unit,
                f"{unit} runs its jobs in login sessions, so they can survive a stop and run on two hosts; "
                f"leave it unlisted and use raftctl once, or keep pam_systemd.so out of {PAM_DIRECTORY}/"
                f"{cron[1]} and the files that it includes; see: raftctl help login",
            )
        elif any(map(_CLEARED.search, lines)):
            yield Hazard(
                unit,
                f'{unit} changes its user after "env -i", so its processes can survive a stop and run on two '
                f'hosts; add {NO_SESSION} after "env -i", or use User= instead; see: raftctl help login',
            )


def _read_commands(shown: str) -> Iterator[str]:
    """Yield the commands of ExecStart=, and the lines of the shell scripts that they name."""
    for program, command in _START.findall(shown):
        yield f"{command} "
        is_shell = os.path.basename(program) in ("sh", "bash", "dash")
        for path in command.split()[1:2] if is_shell else [program]:
            text = _read_text(path)
            if is_shell or re.match(r"#!.*sh\b", text):
                lines = text.replace("\\\n", " ").splitlines()
                yield from (f"{line} " for line in lines if not line.lstrip().startswith("#"))


def _opens_sessions(pam_service: str) -> bool:
    """Return True if the session stack of `pam_service` evidently reaches pam_systemd; see pam.conf(5)."""
    lines = [f"@include {pam_service}"]
    seen = set()
    while lines:
        line = lines.pop(0).partition("#")[0].strip()
        included = re.fullmatch(r"(?:@include|-?session\s+(?:include|substack))\s+(\S+)", line)
        if included and included[1] not in seen:
            seen.add(included[1])
            lines[:0] = _read_text(os.path.join(PAM_DIRECTORY, included[1])).splitlines()
        # A condition that comes first is the usual way to skip the module for cron.
        elif module := re.match(r"-?session\s.*\bpam_(systemd|succeed_if)\.so", line):
            return module[1] == "systemd"
    return False


def _read_text(path: str) -> str:
    if not os.path.isabs(path):
        return ""
    try:
        with open(fs.open_regular(os.path.realpath(path), os.O_RDONLY), "rb") as file:
            return file.read(_SCRIPT_LIMIT).decode(errors="replace")
    except OSError:
        return ""  # no evidence: it may be on a disk that only the leader mounts
