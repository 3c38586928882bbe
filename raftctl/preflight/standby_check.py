"""Finds what would keep a standby from starting its units, as far as that shows without starting anything.

systemd says which programs the units run, and which units they require. A program that is absent counts only
if the takeover would not provide it: by mounting it, or by running a command that may create it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftctl.config.command_line import SERVICE_PATH
from raftctl.config.schema import NodeConfig
from raftctl.failover.units import order
from raftctl.failover.units.status import Statuses
from raftctl.preflight.unit_check import find_unmet
from raftctl.preflight.unit_view import UnitQueryError, UnitView
from raftctl.resources.systemd.systemctl import find_starts
from raftctl.util.fs import is_below, nearest_existing

_COMMANDS = ("ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost")
# With these, a unit finds other programs than raftctl does; see systemd.exec(5).
_OWN_VIEW = (
    *("RootDirectory", "RootImage", "BindPaths", "BindReadOnlyPaths", "MountImages"),
    *("ExtensionImages", "ExtensionDirectories", "ExecSearchPath"),
)
_COMMAND = re.compile(r"(?ms)^Exec\w+=\{ path=(.*?) ; argv\[]=(.*?) ; ignore_errors=(yes|no) ;")
# Debian's postgresql@.service belongs to another package than the server, and ignores this command's failure.
_PG_CLUSTER = re.compile(r"/usr/bin/pg_ctlcluster .*?\b(\d+(?:\.\d)?)-\S+ start")
# No start installs a program here.
_PACKAGED = ("/usr/bin", "/usr/sbin", "/usr/lib", "/usr/libexec", "/bin", "/sbin", "/lib")
# These are filled at run time, and raftctl may have its own.
_VOLATILE = ("/run", "/tmp", "/var/tmp", "/dev")


class Program(NamedTuple):
    """`unit` runs `path`, which may be a bare name. If it `follows_command`, that one may create it."""

    unit: str
    path: str
    follows_command: bool = False


class Needs(NamedTuple):
    """What the units of a node need. `unmet` describes the required units that cannot be loaded."""

    programs: tuple[Program, ...] = ()
    mount_points: tuple[str, ...] = ()
    unmet: tuple[str, ...] = ()


def find_needs(node: NodeConfig) -> Needs:
    """Ask systemd, which takes several processes. Blocks; raises `UnitQueryError`."""
    view = UnitView(node)
    managed = view.managed
    statuses = {**managed, **view.find_pulled_in(managed)}
    names = [unit for unit in statuses if unit.endswith((".service", ".mount", ".automount"))]
    shown = find_starts(names, (*_COMMANDS, *_OWN_VIEW, "Where"))
    if names and not shown:
        raise UnitQueryError("systemd has not shown the commands")
    pairs = order.find(node.services, managed)
    programs: dict[str, list[Program]] = {}
    for index, listed in enumerate(node.services):
        earlier = (*node.services[:index], *(pair.other for pair in pairs if pair.unit == listed))
        oneshots = [
            each for each in _started([*earlier, listed], statuses) if statuses[each].type == "oneshot"
        ]
        for unit in _started([listed], managed):
            follows_command = any(each != unit and unit not in statuses[each].after for each in oneshots)
            programs.setdefault(unit, list(_parse_programs(unit, shown.get(unit, ""), follows_command)))
    unmet = find_unmet(view, {unit: managed[unit] for unit in programs})
    return Needs(
        tuple(program for each in programs.values() for program in each),
        tuple(re.findall(r"(?m)^Where=(/.+)", "\n".join(shown.values()))),
        tuple(f"{unit} requires {needed}" for unit, needed in unmet),
    )


def _started(units: Sequence[str], statuses: Statuses) -> list[str]:
    """Return `units`, and those of `statuses` that they pull in or trigger."""
    names = list(units)
    for name in names:  # grows as units are found
        others = dict.fromkeys((*statuses[name].pulls_in, *statuses[name].triggered))
        names += [each for each in others if each in statuses and each not in names]
    return names


def _parse_programs(unit: str, shown: str, follows_command: bool) -> Iterator[Program]:
    if re.search(f"(?m)^({'|'.join(_OWN_VIEW)})=.", shown):
        return
    for path, argv, ignores_errors in _COMMAND.findall(shown):
        if cluster := _PG_CLUSTER.fullmatch(argv):
            yield Program(unit, f"/usr/lib/postgresql/{cluster[1]}/bin/postgres")
        if ignores_errors == "no":
            yield Program(unit, path, follows_command)
        follows_command = True


def find_gaps(needs: Needs) -> list[str]:
    """Describe what is missing. This only looks at files, but blocks if their file system hangs."""
    gaps = list(needs.unmet)
    for unit, path, follows_command in needs.programs:
        candidates = dict.fromkeys(os.path.join(each, path) for each in SERVICE_PATH.split(":"))
        faults = [_find_fault(each, needs.mount_points, follows_command) for each in candidates]
        if all(faults):
            gaps.append(f"{unit} runs {path}, which {max(faults)}")
    return list(dict.fromkeys(gaps))


def _find_fault(path: str, mount_points: Sequence[str], follows_command: bool) -> str:
    """Return what will be wrong with the file when it is due to run, or "" without evidence of that."""
    provided = (*mount_points, *_VOLATILE)
    # The first test keeps the second from triggering an automount.
    if is_below(path, provided) or is_below(path := os.path.realpath(path), provided):
        return ""
    is_packaged = is_below(path, _PACKAGED)
    if follows_command and not is_packaged:
        return ""
    try:
        return "" if os.stat(path).st_mode & 0o111 else "is not executable"
    except FileNotFoundError:
        return "does not exist" if is_packaged or not _may_be_mount_point(nearest_existing(path)) else ""
    except OSError:
        return ""  # as in a sandbox


def _may_be_mount_point(directory: str) -> bool:
    """A daemon or the boot may yet mount something on an empty directory, or a sandbox may hide its files."""
    try:
        with os.scandir(directory) as entries:
            return os.path.basename(directory) not in ("bin", "sbin", "opt") and not any(entries)
    except OSError:
        return True
