"""The files by which the drop-ins keep the hook units from starting on a standby (P6.19).

A hook does not notice that systemd has skipped its unit. So the drop-in must have no effect beside a daemon
that does not know it, as after a rollback. It lets the unit start unless there is a *block*, and only if the
daemon's socket or the *flag* exists:

| Situation                    | Flag | Socket | Block | Starts |
|------------------------------|------|--------|-------|--------|
| Boot, before raftctl         | no   | no     | no    | no     |
| Standby                      | no   | yes    | yes   | no     |
| Standby, raftctl stopped     | no   | no     | no    | no     |
| Leader, also in a pause      | yes  | any    | no    | yes    |
| Another release              | any  | yes    | no    | yes    |

The block is a link to the supervisor's directory in /proc, so it cannot outlive that process. A node leaves
its socket behind, so a blocked host removes it at the exit.
"""

from __future__ import annotations

import os
import shlex

from raftctl.config import locate
from raftctl.config.schema import NodeConfig
from raftctl.resources.systemd import guards
from raftctl.resources.systemd.hook_units import has_both_hooks
from raftctl.util import cgroups
from raftctl.util.fs import reason, remove_file

MARK = "# The hooks start and stop this unit. On a standby, systemd skips it.\n"
_BODY = """\
# To start it in an emergency, first make sure that it runs on no other host, then run:
#   rm -f {quoted_block} && install -D /dev/null {quoted_flag} && systemctl start {quoted_unit}
# See: raftctl help hook units
[Unit]
ConditionPathExists={directory}
ConditionPathExists=!{block}
ConditionPathExists=|{flag}
ConditionPathExists=|{socket}
"""


def _paths(service_name: str) -> tuple[str, str]:
    directory = os.path.dirname(guards.flag_path(service_name))
    return os.path.join(directory, "allow-hook-units"), os.path.join(directory, "block-hook-units")


def render(node: NodeConfig, unit: str) -> str:
    """Return the drop-in for `unit`, without its header."""
    flag, block = _paths(node.service_name)
    return MARK + _BODY.format(
        directory=os.path.dirname(flag),  # a socket in the data directory survives a power loss
        flag=flag,
        block=block,
        socket=locate.command_socket(node, as_root=True).replace("%", "%%"),
        quoted_flag=shlex.quote(flag),
        quoted_block=shlex.quote(block),
        quoted_unit=shlex.quote(unit),
    )


def _is_service(node: NodeConfig) -> bool:
    """Return True in the service of `node` if that can have drop-ins, and not in a daemon beside it."""
    try:
        paths = cgroups.read_paths(os.getpid()).values() if guards.is_in_use(node.service_name) else ()
    except OSError:
        return False  # without control groups, there is no systemd
    return any(f"/{node.service_name}.service/" in f"{path}/" for path in paths)


def is_root_service(node: NodeConfig) -> bool:
    return os.geteuid() == 0 and _is_service(node)


def set_emergency(node: NodeConfig, *, is_on: bool) -> None:
    """Let an operator start the hook units, also while the daemon is down, or undo that. Raises `OSError`."""
    flag, block = _paths(node.service_name)
    if is_on and has_both_hooks(node):
        _allow(flag, block)
    elif has_both_hooks(node):
        remove_file(flag)


def _allow(flag: str, block: str) -> None:
    remove_file(block)
    os.close(os.open(flag, os.O_WRONLY | os.O_CREAT, 0o644))


class HookFlag:
    """The owner of these files. Its methods return an error message, or ""."""

    def __init__(self, node: NodeConfig) -> None:
        self._node = node
        self._flag, self._block = _paths(node.service_name)
        # With User= in a drop-in, the daemon owns the directory, but reads no hook units.
        self._is_owner = _is_service(node)

    def prepare(self) -> str:
        """Call before the socket exists. The flag of an earlier run stays, because this host may lead."""
        may_block = os.geteuid() == 0 and has_both_hooks(self._node) and not os.path.exists(self._flag)
        return self.set(is_blocked=may_block)

    def set(self, *, is_blocked: bool) -> str:
        if not self._is_owner:
            return ""
        try:
            if is_blocked:
                remove_file(f"{self._block}.new")
                os.symlink(f"/proc/{os.getpid()}", f"{self._block}.new")
                os.rename(f"{self._block}.new", self._block)
                remove_file(self._flag)
            else:
                _allow(self._flag, self._block)
        except OSError as error:
            return _describe(error)
        return ""

    def close(self) -> str:
        """Call once the node has exited."""
        try:
            if self._is_owner and os.path.islink(self._block):
                remove_file(locate.command_socket(self._node))
        except OSError as error:
            return _describe(error)
        return ""


def _describe(error: OSError) -> str:
    return f"cannot guard the units of the hooks: {error.filename}: {reason(error)}"
