"""The rule about units whose processes leave through a login session; see `resources.systemd.logins`."""

from __future__ import annotations

from collections.abc import Iterator

from raftctl.preflight.site import Hazard, Site
from raftctl.resources.systemd.logins import NO_SESSION, Escape, find_escapes

# The cause, and the ways out.
_TEXTS = {
    Escape.USER_MANAGER: (
        "starts a user's own service or container",
        "run that in a system unit, and Podman as root",
    ),
    Escape.PAM_NAME: (
        "runs in a login session",
        "remove PAMName=, or name a PAM service without pam_systemd.so",
    ),
    Escape.CRON: (
        "runs its jobs in login sessions",
        "leave it unlisted and use raftctl once, or keep pam_systemd.so out of its PAM configuration",
    ),
    Escape.CLEARED: (
        'changes its user after "env -i"',
        f'add {NO_SESSION} after "env -i", or use User= instead',
    ),
}


def check_escapes(site: Site) -> Iterator[Hazard]:
    for unit, escape in find_escapes(site.units.managed).items():
        if escape is not Escape.UNKNOWN:
            cause, remedy = _TEXTS[escape]
            yield Hazard(
                unit,
                f"{unit} {cause}, so its processes can survive a stop and run on two hosts",
                f"{remedy}; see: raftctl help login",
            )
