"""The flag file without which systemd does not start a managed unit (P6.7).

Each managed unit has a drop-in that requires the flag; see `raftctl.resources.systemd.dropins`. All units of
a service share one flag, which stays until all of them are to stop, except as in P5.7. The flag is on tmpfs,
so these functions do not block and a reboot removes it. Its directory is a `RuntimeDirectory=` of raftctl's
own unit, which makes it writable in a sandbox and preserves it across restarts. A daemon without that
directory has no drop-ins.
"""

from __future__ import annotations

import enum
import os

from raftctl.config import locate
from raftctl.util.fs import reason


class FlagState(enum.Enum):
    """Whether the units may start, and for how long they may run. The value is the size of the flag.

    The manual procedure creates an empty flag, which is how `is_forced` tells it from these.
    """

    FORBIDDEN = None  # there is no flag
    DETACHED = 1  # they may outlive the lease: in a pause, or after an emergency start
    LEASED = 2  # they must stop when the lease ends


class StartFlag:
    """The owner of a service's flag. `allow` and `forbid` return an error message, or ""."""

    def __init__(self, service_name: str) -> None:
        self.service_name = service_name
        self.is_leased = False  # decides which state `allow` enters

    def allow(self, unit: str) -> str:
        """Let systemd start the managed units, before `unit` is started, adopted or detached."""
        return self._enter(FlagState.LEASED if self.is_leased else FlagState.DETACHED, unit)

    def forbid(self, unit: str) -> str:
        """Keep systemd from starting the managed units, before `unit` stops."""
        return self._enter(FlagState.FORBIDDEN, unit)

    @property
    def is_allowed(self) -> bool:
        """True if the flag exists, whoever has created it."""
        return os.path.exists(flag_path(self.service_name))

    def _enter(self, state: FlagState, unit: str) -> str:
        if not is_in_use(self.service_name):
            return ""
        path = flag_path(self.service_name)
        return _remove(path, unit) if state.value is None else _create(path, state.value, unit)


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


def _create(path: str, size: int, unit: str) -> str:
    try:
        # A hole gives the flag a size without taking space, so this works on a full /run.
        with open(f"{path}.new", "wb") as file:
            file.truncate(size)
        os.rename(f"{path}.new", path)
    except OSError as error:
        return f"cannot create {path}, which {unit} requires: {reason(error)}"
    return ""


def _remove(path: str, unit: str) -> str:
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass  # the stop of a later unit has removed it
    except OSError as error:
        return f"cannot remove {path}, so {unit} can still be started: {reason(error)}"
    return ""


def is_forced(service_name: str) -> bool:
    """Return True if an operator has created the flag by hand."""
    try:
        return os.stat(flag_path(service_name)).st_size == 0
    except (FileNotFoundError, PermissionError):
        return False
