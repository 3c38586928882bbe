"""Finds the units that a node's hooks start and stop (P6.19). May block on the scripts' file systems."""

from __future__ import annotations

import os
import re
import shlex
from typing import Callable

from raftctl.config import permissions
from raftctl.config.interpreter import NODE_SUFFIXES, executed_files
from raftctl.config.schema import NodeConfig
from raftctl.failover.model import Script
from raftctl.failover.notify.event_names import FOLLOWER_HOOK, LEADER_HOOK
from raftctl.failover.units.hook_scripts import HookUnits, find_units, strip_comments
from raftctl.util import fs

_SIZE_LIMIT = 256 * 1024
_FILE_LIMIT = 16
# A distribution's own scripts, such as service(8), say nothing about the operator's intent.
_PACKAGED = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/", "/usr/lib/", "/usr/share/")
_LOCAL = ("/usr/local/bin", "/usr/local/sbin")
# Any other path may be a disk that an access would mount, or that hangs.
_ON_ROOT_DISK = ("/etc/", "/opt/", "/root/", "/usr/local/")
_SUFFIXES = (".sh", ".bash", ".py", *NODE_SUFFIXES)
_HELPER = re.compile(r"(?<![\w./-])([\w.-]*/[\w./-]+)|^[ \t]*(?:import|from) (\w+)", re.MULTILINE)


def has_both_hooks(node: NodeConfig) -> bool:
    return {LEADER_HOOK, FOLLOWER_HOOK} <= dict(node.events).keys()


def read(node: NodeConfig) -> HookUnits | None:
    """Return the hook units of `node`, or None if a hook cannot be read, as on a disk of the leader."""
    if not has_both_hooks(node):
        return HookUnits()
    hooks = dict(node.events)
    # Another user's file must not make root block or kill a unit.
    may_open = permissions.is_trusted if os.geteuid() == 0 else bool
    leader, follower = (_read_hook(hooks[name], node, may_open) for name in (LEADER_HOOK, FOLLOWER_HOOK))
    if leader is None or follower is None:
        return None
    rest = (script for name, script in node.events if name not in (LEADER_HOOK, FOLLOWER_HOOK))
    found = find_units(
        leader, follower, [text for each in rest for text in _read_hook(each, node, may_open) or ()]
    )
    others = (*node.services, f"{node.service_name}.service")
    return HookUnits(
        tuple(unit for unit in found.names if unit not in others),
        tuple(each for each in found.doubts if each[0] not in others),
    )


def _read_hook(hook: Script, node: NodeConfig, may_open: Callable[[str], bool]) -> list[str] | None:
    """Return the command line of `hook`, the scripts that it runs, and the helpers that those name."""
    paths = [
        path
        for path in executed_files(hook.argv[0], hook.argv[1:], None, may_open)
        if not path.startswith(_PACKAGED)
    ]
    if not all(may_open(path) and os.access(path, os.R_OK) for path in paths):
        return None
    places = list(dict.fromkeys((os.path.dirname(node.path), *map(os.path.dirname, paths), *_LOCAL)))
    texts = [" ".join(word if word.split() == [word] else f"\n{word}\n" for word in hook.argv)]
    scripts = len(paths)
    paths += [path for path in _find_helpers(shlex.join(hook.argv[1:]), places) if path not in paths]
    for number, path in enumerate(paths):  # grows as helpers are found
        text = _read_text(path) if number < _FILE_LIMIT and may_open(path) else ""
        if text and (number < scripts or text.startswith("#!") or path.endswith(_SUFFIXES)):
            texts.append(text)
            paths += [each for each in _find_helpers(text, places) if each not in paths]
    return texts


def _find_helpers(text: str, places: list[str]) -> list[str]:
    """Return the files that `text` may name. A path may begin with a variable, so only its end counts."""
    paths: list[str] = []
    for named, module in dict.fromkeys(_HELPER.findall(strip_comments(text))):
        *_, parent, name = f"/{named or module + '.py'}".split("/")
        ends = name, f"{name}.js", os.path.join(parent.strip("."), name)
        paths += [named] if named.startswith(_ON_ROOT_DISK) else []
        paths += [os.path.join(place, end) for place in places for end in ends]
    return list(filter(os.path.isfile, dict.fromkeys(paths)))


def _read_text(path: str) -> str:
    """Return the text of a script, or "" for a binary program and for a file that has just gone."""
    try:
        with open(fs.open_regular(os.path.realpath(path), os.O_RDONLY), "rb") as file:
            head = file.read(_SIZE_LIMIT)
    except OSError:
        return ""
    return "" if b"\0" in head else head.decode("utf-8-sig", "replace")
