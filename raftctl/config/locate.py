"""Finds a node's configuration file, data directory and sockets.

`locate` reads only the few keys that it needs. Clients call it through `running`, which also finds a daemon
whose file is broken or has been edited since it started. It resolves no names: data directories and sockets
are named after the port. If those keys are not enough, `loader` reads the whole file and reports any errors.
Keep imports light: they account for most of the run time of `raftctl state`.
"""

from __future__ import annotations

import os

from raftctl.config.defaults import COMMAND_HOST, SERVICE_NAME
from raftctl.config.json_file import read_object
from raftctl.config.spelling import fold
from raftctl.util.errors import UsageError

TYPE_CHECKING = False  # avoids importing `typing`; see util/errors.py
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from raftctl.config.schema import NodeConfig

    Written = dict[str, Any]  # the JSON object of a configuration file

DEFAULT_CONFIG = "/etc/raftctl/config.json"
DEPLOY_RECORD = "/etc/raftctl/.deployed"
SYSTEM_DATA = "/var/lib/raftctl"
SYSTEM_RUNTIME = "/run/raftctl"
SYSTEM_UNITS = "/etc/systemd/system"
# A unit in SYSTEM_UNITS hides one of the same name here.
OTHER_UNITS = (
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
)


def config_name(path: str | None, environ: Mapping[str, str]) -> str:
    """Return the configuration file to use: `path` (--config), RAFTCTL_CONFIG, or the default."""
    return path if path is not None else environ.get("RAFTCTL_CONFIG") or DEFAULT_CONFIG


def config_path(path: str | None, environ: Mapping[str, str]) -> str:
    """Like `config_name`, but raises `UsageError` if the file is missing."""
    chosen = config_name(path, environ)
    if not chosen:
        raise UsageError("the configuration file name is empty; use --config FILE")
    if not _is_missing(chosen):
        return chosen
    if path is not None:
        raise UsageError(f"{chosen}: no such file; check the path")
    if environ.get("RAFTCTL_CONFIG"):
        raise UsageError(f"{chosen}: no such file; check RAFTCTL_CONFIG, or use --config FILE")
    raise NoConfiguration(
        f"{chosen}: no such file; create it (see: raftctl help config), or use --config FILE"
    )


class NoConfiguration(UsageError):
    """No configuration file was given, and the default one does not exist."""


def _is_missing(path: str) -> bool:
    """Return whether `path` is certainly missing. A permission error is reported later, when it is read."""
    try:
        os.lstat(path)
    except PermissionError:
        return False
    except (OSError, ValueError):
        return True
    return False


def data_parent(environ: Mapping[str, str], *, as_root: bool) -> str | None:
    """Return the parent of the default data directories (one per port); None without a home."""
    if as_root:
        return SYSTEM_DATA
    state = base_directory(environ, "XDG_STATE_HOME", ".local/state")
    return state and os.path.join(state, "raftctl")


def user_units(environ: Mapping[str, str]) -> str | None:
    """Return the directory of this user's systemd user units (systemd.unit(5)); None without a home."""
    settings = base_directory(environ, "XDG_CONFIG_HOME", ".config")
    return settings and os.path.join(settings, "systemd/user")


def base_directory(environ: Mapping[str, str], variable: str, default: str) -> str | None:
    """Return the XDG base directory in `variable`, or `default` under the home directory, if there is one."""
    named = environ.get(variable, "")
    if os.path.isabs(named):  # The XDG specification says to ignore relative paths.
        return named
    home = environ.get("HOME") or os.path.expanduser("~")
    return os.path.join(home, default) if os.path.isabs(home) else None


def default_data_dirs(config: str, port: int, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the directories where a client looks for a node without "dataDir", most likely first.

    The directory depends on the daemon's user, which a client does not know. The candidates are: this user;
    root or the user of `svcinstall --run-as`; and, if this user is root, the owner of the file `config`.
    """
    as_root = os.geteuid() == 0
    parents = [data_parent(environ, as_root=as_root), SYSTEM_DATA]
    if as_root:
        parents.append(data_of_owner(config))
    return tuple(os.path.join(parent, str(port)) for parent in dict.fromkeys(parents) if parent)


def data_of_owner(config: str) -> str | None:
    """Return the `data_parent` of the owner of the file `config`; None if that is root or unknown."""
    try:
        owner = os.stat(config).st_uid
    except (OSError, ValueError):
        return None
    if owner == 0:
        return None
    import pwd

    try:
        return data_parent({"HOME": pwd.getpwuid(owner).pw_dir}, as_root=False)
    except KeyError:
        return None


def command_socket(node: NodeConfig, *, as_root: bool | None = None) -> str:
    """Return the unix socket that the daemon of `node`, running as this user, binds."""
    as_root = os.geteuid() == 0 if as_root is None else as_root
    if as_root and node.data_dir_is_default:
        return _runtime_socket(node.address.port)
    return _data_socket(node.data_dir)


def sockets_of(data_dir: str) -> tuple[str, ...]:
    """Return the unix sockets at which a client looks for the daemon with this data directory."""
    parent, port = os.path.split(data_dir)
    own = _data_socket(data_dir)
    return (_runtime_socket(port), own) if parent == SYSTEM_DATA else (own,)


def lead_socket(command: str) -> str:
    """Return the socket for `lead` commands of the daemon whose command socket is `command`."""
    return os.path.splitext(command)[0] + ".lead.sock"


def _runtime_socket(port: int | str) -> str:
    return os.path.join(SYSTEM_RUNTIME, f"{port}.sock")


def _data_socket(data_dir: str) -> str:
    return os.path.join(data_dir, "command.sock")


_SCHEME = "tcp://"
_DEFAULT_PORT = 8089


class Location:
    """The paths and ports of one node. `data_dirs` and `sockets` are candidates, most likely first."""

    def __init__(self, path: str, keys: dict[str, Any], data_dirs: tuple[str, ...]) -> None:
        """`path`: the configuration file, absolute. `keys`: the node's keys, folded name → value."""
        self.path = path
        self.data_dirs = data_dirs
        self._keys = keys
        self.sockets = tuple(socket for directory in data_dirs for socket in sockets_of(directory))
        self.address: str | None = keys.get("address")
        self.command_port: int | None = keys.get("commandport")
        self.command_host: str = keys.get("commandhost", COMMAND_HOST).strip("[]")
        self.user: str | None = keys.get("user")
        self.service_name: str = keys.get("servicename", SERVICE_NAME)
        self.takeover_delay: Any = keys.get("takeoverdelay")  # as written

    @property
    def data_dir(self) -> str:
        """The first data directory that exists, or else the most likely one."""
        return next(filter(os.path.isdir, self.data_dirs), self.data_dirs[0])

    def matches(self, choice: str | None) -> bool:
        """Return True if `choice`, the value of --node, is None or selects this node."""
        return choice is None or _matches(self._keys, choice)

    def moved_to(self, data_dir: str) -> Location:
        """Return the `Location` of the same node with its data in `data_dir`."""
        return Location(self.path, self._keys, (data_dir,))


def keys_of(node: NodeConfig) -> dict[str, Any]:
    """Return the `keys` of the `Location` of `node`. Every local user may see them."""
    return {
        "address": str(node.address),
        "name": node.name,
        "commandport": node.command_port,
        "commandhost": node.command_host,
        "user": node.user,
        "servicename": node.service_name,
        "takeoverdelay": node.takeover_delay_ns / 1e6,
    }


def locate(path: str | None, environ: Mapping[str, str], choice: str | None = None) -> Location | None:
    """Return the `Location` of the node `choice` (as given to --node); None selects the file's only node.

    Returns None if the keys that are read here are invalid or do not suffice; use `loader.locate_node` then.
    Raises `UsageError` if the file cannot be read.
    """
    chosen = config_path(path, environ)
    written = read_object(chosen)
    try:
        nodes = [keys for keys in _nodes(written) if choice is None or _matches(keys, choice)]
        if len(nodes) == 1:
            return _find_one(os.path.abspath(chosen), nodes[0], environ)
    except (AttributeError, LookupError, TypeError, ValueError):
        pass  # an invalid value, which `loader` reports
    return None


def choices(path: str | None, environ: Mapping[str, str]) -> list[str | None]:
    """Return the `choice` argument of `locate` for each node of the file; [None] if it has only one."""
    try:
        nodes = _nodes(read_object(config_path(path, environ)))
        addresses = [_complete_address(keys["address"]) for keys in nodes]
        return [*addresses] if len(nodes) > 1 and all(map(_port_of, addresses)) else [None]
    except (UsageError, AttributeError, KeyError, TypeError, ValueError):
        return [None]  # an invalid file, which `locate` reports


def secret_file(path: str) -> str | None:
    """Return the "secretFile" of the first node in the configuration `path`, or None if it is not set."""
    try:
        named = _nodes(read_object(path))[0].get("secretfile")
        return os.path.join(os.path.dirname(os.path.abspath(path)), named) if named else None
    except (UsageError, AttributeError, IndexError, TypeError, ValueError):
        return None  # the file may not have been written yet


def default_secret_file(directory: str) -> str | None:
    """Return the path of the `secret` file in the configuration's `directory`, None if it is missing."""
    path = os.path.join(directory, "secret")
    return path if os.path.lexists(path) else None


def _nodes(written: Written) -> list[dict[str, Any]]:
    """Return the keys of each node, by their folded names, with those that it inherits."""
    top = {fold(name): value for name, value in written.items()}
    if "nodes" not in top:
        return [top]
    # At the top of a cluster file "dataDir" is the parent of one directory for each port.
    top["dataparent"] = top.pop("datadir", None)
    return [{**top, **{fold(name): value for name, value in one.items()}} for one in top.pop("nodes")]


def _matches(keys: dict[str, Any], choice: str) -> bool:
    """Return True if `choice` selects this node. A simplified `loader.pick`."""
    address = _complete_address(keys["address"]).lower()
    host_port = address[len(_SCHEME) :]
    host, _, port = host_port.rpartition(":")
    return choice in (keys.get("name", host), port) or choice.lower() in (address, host_port)


def _find_one(path: str, keys: dict[str, Any], environ: Mapping[str, str]) -> Location:
    directory = os.path.dirname(path)
    if "commandport" in keys:
        _check_port(keys["commandport"])
        if not isinstance(keys.get("commandhost", COMMAND_HOST), str):
            raise TypeError(keys["commandhost"])
    if "datadir" in keys:
        return Location(path, keys, (os.path.normpath(os.path.join(directory, keys["datadir"])),))
    if "address" in keys:
        addresses = [keys["address"]]
    else:
        addresses = [*keys["clusternodes"], *([keys["witness"]] if "witness" in keys else [])]
    found = [
        Location(path, keys, _data_dirs(path, keys, port, environ))
        for port in dict.fromkeys(map(_port_of, addresses))
    ]
    # If the list has several ports, this host's port is the one whose socket exists.
    live = [location for location in found if any(map(os.path.lexists, location.sockets))]
    if len(found) > 1 and len(live) != 1:
        raise ValueError("name resolution is required")
    return (live or found)[0]


def _data_dirs(path: str, keys: dict[str, Any], port: int, environ: Mapping[str, str]) -> tuple[str, ...]:
    parent = keys.get("dataparent")
    if parent is not None:
        return (os.path.normpath(os.path.join(os.path.dirname(path), parent, str(port))),)
    return default_data_dirs(path, port, environ)


def _complete_address(address: str) -> str:
    """Add the scheme and port if they were left out, like `addresses.complete`, which is slow to import."""
    if address.startswith(_SCHEME):
        return address.rstrip("/")
    if "/" in address:
        raise ValueError(address)
    host = f"[{address}]" if address.count(":") > 1 and "[" not in address else address
    return _SCHEME + host + ("" if ":" in host.rpartition("]")[2] else f":{_DEFAULT_PORT}")


def _port_of(address: str) -> int:
    return _check_port(int(_complete_address(address).rpartition(":")[2]))


def _check_port(port: Any) -> int:
    if type(port) is not int or not 1 <= port <= 65535:
        raise ValueError(port)
    return port


def new_demo_config(parent: str) -> str:
    """Return a path for the file of `start --local`, in a directory under `parent` with a random name."""
    return os.path.join(parent, f"raftctl-{os.urandom(6).hex()}", "cluster.json")


def is_demo_config(path: str) -> bool:
    """Return whether the absolute `path` has the form that `new_demo_config` returns."""
    import re

    return re.search(r"/raftctl-[0-9a-f]{12}/cluster\.json\Z", path) is not None
