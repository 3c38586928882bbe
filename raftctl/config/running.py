"""Finds the nodes that were started from a configuration file, even if the file has changed or is gone.

Each node keeps a record next to its command socket (`server/node_record.py`): its own keys as it is running
them, under their folded names, and "config", the path of its file. A record counts only while the node holds
a write lock on it, so one that a crash leaves behind is ignored. `raftctl state` imports this module.
"""

from __future__ import annotations

import os

from raftctl.config import locate
from raftctl.config.locate import Location
from raftctl.util.errors import UsageError
from raftctl.util.strict_json import parse_object

TYPE_CHECKING = False  # avoids importing `typing`; see util/errors.py
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

_RECORD_LIMIT = 1 << 16


def record_path(command_socket: str) -> str:
    """Return the path of the record of the node that listens on `command_socket`."""
    return os.path.splitext(command_socket)[0] + ".json"


def index_directory(environ: Mapping[str, str]) -> str | None:
    """Return the directory that holds this user's data directories or links to them; None without a home."""
    return locate.SYSTEM_RUNTIME if os.geteuid() == 0 else locate.data_parent(environ, as_root=False)


def find(path: str | None, environ: Mapping[str, str], choice: str | None = None) -> Location | None:
    """Like `locate.locate`, but a node that was started from the file takes precedence over its contents."""
    config = os.path.abspath(locate.config_name(path, environ))
    try:
        written = locate.locate(path, environ, choice)
    except UsageError:
        written = None  # unless a node is running, `loader` reports it
    for data_dir in written.data_dirs if written else ():
        node = _read_node(config, data_dir)
        if node and node.matches(choice):
            return node
    if choice is None and len(locate.choices(path, environ)) > 1:
        return None
    nodes = [node for node in _search(config, environ) if node.matches(choice)]
    return nodes[0] if len(nodes) == 1 else written


def choices(path: str | None, environ: Mapping[str, str]) -> list[str | None]:
    """Like `locate.choices`, but lists the running nodes if the file no longer does."""
    listed = locate.choices(path, environ)
    if len(listed) > 1 or find(path, environ):
        return listed
    config = os.path.abspath(locate.config_name(path, environ))
    return [node.address for node in _search(config, environ)] or listed


def require_same_file(config: str, data_dirs: Sequence[str]) -> None:
    """Raise `UsageError` if the node in one of `data_dirs` uses another file than `config`.

    A copy of a file leads to the same node, which would ignore it. A stopped node uses its service's file.
    """
    from raftctl.config import installed_unit  # slow to import

    used = _recorded_files(data_dirs) or installed_unit.configs_using(data_dirs)
    if used and os.path.realpath(config) not in map(os.path.realpath, used):
        raise installed_unit.other_file_error(config, used[0])


def _recorded_files(data_dirs: Sequence[str]) -> list[str]:
    """Return the file of the first node that runs in `data_dirs`, which is the one that clients reach."""
    for socket in (socket for data_dir in data_dirs for socket in locate.sockets_of(data_dir)):
        try:
            return [str(parse_object(_read_locked(record_path(socket), None))["config"])]
        except (OSError, KeyError, ValueError):
            continue  # no node that this user could reach
    return []


def _search(config: str, environ: Mapping[str, str]) -> list[Location]:
    indexed = (_read_node(config, data_dir, owner) for data_dir, owner in _indexed(config, environ))
    nodes = list(filter(None, indexed))
    if not nodes:
        # The user of a service may have no directory in which others would look.
        from raftctl.config import installed_unit  # slow to import

        _, unit = installed_unit.find_unit(config)
        nodes = list(filter(None, (_read_node(config, one) for one in installed_unit.data_dirs_of(unit))))
    return list({node.address: node for node in nodes}.values())


def _indexed(config: str, environ: Mapping[str, str]) -> Iterator[tuple[str, int]]:
    """Yield (data directory, uid that listed it) for the nodes of root, this user and the file's owner."""
    parents = (locate.SYSTEM_RUNTIME, index_directory(environ), locate.data_of_owner(config))
    for parent in filter(None, dict.fromkeys(parents)):
        try:
            names = sorted(os.listdir(parent))
        except OSError:
            continue  # that user runs no node, or hides it from this one
        for path in (os.path.join(parent, name) for name in names):
            try:
                yield os.readlink(path) if os.path.islink(path) else path, os.lstat(path).st_uid
            except OSError:
                continue  # the node has just stopped


def _read_node(config: str, data_dir: str, owner: int | None = None) -> Location | None:
    """Return the node in `data_dir`, if it is running from `config`, and as the uid `owner` if given."""
    for socket in locate.sockets_of(data_dir):
        try:
            keys = parse_object(_read_locked(record_path(socket), owner))
            if os.path.realpath(keys["config"]) == os.path.realpath(config):
                return Location(config, keys, (data_dir,))
        except (OSError, AttributeError, KeyError, TypeError, ValueError):
            continue  # no node that this user could reach
    return None


def _read_locked(path: str, owner: int | None) -> bytes:
    """Return the record at `path`. Raises `OSError`, or `ValueError` if it does not count."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    try:
        # Anyone could create the target of a stale link into /tmp.
        if owner not in (None, os.fstat(descriptor).st_uid):
            raise ValueError("another user wrote the record")
        try:
            os.lockf(descriptor, os.F_TEST, 0)
        except (BlockingIOError, PermissionError):
            return os.read(descriptor, _RECORD_LIMIT)
        raise ValueError("the node has exited")
    finally:
        os.close(descriptor)
