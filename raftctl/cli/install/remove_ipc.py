"""Takes `RemoveIPC=` out of the hardened unit of an earlier release.

With it, each stop of raftctl deletes the shared memory of its user, such as that of a database. systemd
remembers the request until no unit has that user, so rewriting the file is not enough. A transient unit
without a process therefore keeps the user until the next boot.
"""

from __future__ import annotations

from raftctl.cli.install import systemd_host
from raftctl.config.installed_unit import command_of, read_unit

_SETTING = "RemoveIPC=yes\n"
_HOLD_USER = (
    "systemd-run",
    "--quiet",
    "--description=Keeps raftctl from deleting the shared memory of its user",
    "--service-type=oneshot",
    "--remain-after-exit",
    "--property=DefaultDependencies=no",
    "--property=IgnoreOnIsolate=yes",
)


def withdraw(host: systemd_host.SystemdHost, path: str) -> None:
    """Update the unit at `path` before a restart, if it has the setting. A failure is only a warning."""
    text = read_unit(path)
    if _SETTING not in text:
        return
    with systemd_host.failure_as_warning():
        for user in command_of(text, "User="):
            systemd_host.run_command([*_HOLD_USER, f"--uid={user}", "true"])
        systemd_host.write_file(path, text.replace(_SETTING, "").encode())
        systemd_host.run_systemctl(host, ["daemon-reload"])
