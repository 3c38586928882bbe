"""The flag file without which systemd does not start a managed unit (P6.7).

Each managed unit has a drop-in that requires the flag; see `raftctl.resources.systemd.dropins`. All units of
a service share one flag, which stays until all of them are to stop. The flag is on tmpfs, so these functions
do not block and a reboot removes it. Its directory is a `RuntimeDirectory=` of raftctl's own unit, which
makes it writable in a sandbox and preserves it across restarts. A daemon without that directory has no
drop-ins.
"""

from __future__ import annotations

import os

from raftctl.config import locate
from raftctl.util.fs import reason


def runtime_directory(service_name: str) -> str:
    """Return the directory of the flag as a value of `RuntimeDirectory=`."""
    # In that setting, a colon would introduce a symbolic link.
    return f"raftctl/{service_name.replace(':', '+')}.d"


def flag_path(service_name: str) -> str:
    return os.path.join(
        locate.SYSTEM_RUNTIME, os.path.basename(runtime_directory(service_name)), "allow-start"
    )


def is_in_use(service_name: str) -> bool:
    """Return True if this process runs as a service whose units can have drop-ins."""
    return os.access(os.path.dirname(flag_path(service_name)), os.W_OK)


def allow(service_name: str, unit: str) -> str:
    """Let systemd start the managed units, before `unit` is started. Return an error message, or ""."""
    if not is_in_use(service_name):
        return ""
    path = flag_path(service_name)
    try:
        # The manual procedure creates an empty flag, which is how `is_forced` tells the two apart. A hole
        # gives this one a size without taking space, so it works on a full /run.
        with open(f"{path}.new", "wb") as file:
            file.truncate(1)
        os.rename(f"{path}.new", path)
    except OSError as error:
        return f"cannot create {path}, which {unit} requires: {reason(error)}"
    return ""


def forbid(service_name: str, unit: str) -> str:
    """Keep systemd from starting the managed units, before `unit` stops. Return an error message, or ""."""
    if not is_in_use(service_name):
        return ""
    path = flag_path(service_name)
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass  # the stop of a later unit has removed it
    except OSError as error:
        return f"cannot remove {path}, so {unit} can still be started: {reason(error)}"
    return ""


def is_allowed(service_name: str) -> bool:
    """Return True if the flag exists, whoever has created it."""
    return os.path.exists(flag_path(service_name))


def is_forced(service_name: str) -> bool:
    """Return True if an operator has created the flag by hand."""
    try:
        return os.stat(flag_path(service_name)).st_size == 0
    except (FileNotFoundError, PermissionError):
        return False
