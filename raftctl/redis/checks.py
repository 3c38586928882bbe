"""Finds a host's Redis or Valkey, and refuses one that cannot be replicated safely. Changes nothing."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

from raftctl.agent.programs import acting_as, systemctl
from raftctl.failover.database.findings import FindingKind, summarize
from raftctl.redis import layout, rules
from raftctl.redis.layout import RedisSite
from raftctl.redis.server import RedisServer, read_conf, read_conf_password, read_conf_values
from raftctl.util.errors import UsageError

_OLDEST_VERSION = 7
_DEFAULT_PORT = "6379"
# The server chooses its paths, and they go into a unit.
_PLAIN_PATH = re.compile(r"/[\w./-]+", re.ASCII)


def show_unit(site: RedisSite, name: str) -> str:
    return systemctl("show", "--value", f"--property={name}", site.unit)


def is_running(site: RedisSite) -> bool:
    return show_unit(site, "ActiveState") in ("active", "reloading")


def find_site() -> RedisSite:
    """Call as root. The socket is set only if the host is prepared. Raises `RaftctlError`."""
    if product := layout.find_prepared():
        return layout.read_site() or RedisSite(product)
    if not os.path.exists("/etc/debian_version"):
        raise UsageError(
            f"{layout.AGENT} needs the layout of Debian or Ubuntu",
            hint="to write your own agent, see: raftctl help replication",
        )
    sites = [RedisSite(product) for product in layout.PRODUCTS]
    # One product's unit can be an alias of the other's.
    sites = [
        each
        for each in sites
        if (show_unit(each, "LoadState"), show_unit(each, "Id")) == ("loaded", each.unit)
    ]
    used = [each for each in sites if is_running(each) or show_unit(each, "UnitFileState") == "enabled"]
    if not sites:
        raise UsageError(
            "neither Redis nor Valkey is installed", hint="run there: apt-get install redis-server"
        )
    if len(used or sites) > 1:
        raise UsageError(
            "Redis and Valkey are both installed", hint="run one, and stop and disable the other"
        )
    return (used or sites)[0]


def open_server(site: RedisSite, password: str) -> RedisServer:
    """Call as the server's user."""
    return RedisServer(site, site.socket or find_address(site, default_socket(site)), password)


def find_address(site: RedisSite, default_socket: str) -> str | tuple[str, int]:
    """Until the host is prepared, the server may have only its port."""
    values = read_conf_values(site.conf)
    host = values.get("bind", "*").removeprefix("-")
    host = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::*": "::1", "::": "::1"}.get(host, host)
    sockets = values.get("unixsocket", ""), default_socket
    return next(filter(os.path.exists, sockets), (host, int(read_port(site))))


def read_port(site: RedisSite) -> str:
    port = read_conf_values(site.conf).get("port", "")
    return port if port.isdecimal() else _DEFAULT_PORT


def check_rewrite(site: RedisSite) -> None:
    """CONFIG REWRITE repeats these lines in the main file, and the server then refuses to start."""
    for name, _, path in read_conf(site.conf):
        if name in ("user", "loadmodule") and path != site.conf:
            raise UsageError(
                f"{path} has a {name} line, with which {site.title} cannot rewrite its configuration",
                hint=f"move it to {site.conf}",
            )


def default_socket(site: RedisSite) -> str:
    return f"/run/{site.product}/{site.product}-server.sock"


def require_running(site: RedisSite) -> None:
    if not is_running(site):
        raise UsageError(f"{site.title} is not running", hint=f"run there: systemctl start {site.unit}")


def find_password(site: RedisSite) -> str:
    """Return the server's password, or "" if it has neither that nor data. Call as root."""
    with acting_as(site.product):
        password = read_conf_password(site.conf)
    if password and not is_running(site):
        return password
    require_running(site)
    with acting_as(site.product):
        server = open_server(site, password)
        info = server.read_info()
        password = server.read_setting("requirepass")
    if not password and rules.has_keys(info):
        raise UsageError(
            f"{site.title} has data, and a new password would lock its clients out",
            hint=f"choose one, give it to the clients, and put it in {layout.PASSWORD_FILE}",
        )
    return password


def require_plain(*paths: str) -> None:
    if not all(map(_PLAIN_PATH.fullmatch, paths)):
        raise UsageError("the paths of the socket and the data may have only letters, digits and /._-")


def check_unit(site: RedisSite) -> None:
    """Call as root. Raises `UsageError`."""
    if "raftctl" in show_unit(site, "DropInPaths"):
        raise UsageError(f'remove {site.unit} from "services" first', hint="see: raftctl help undo")
    start = show_unit(site, "ExecStart")
    if f"={site.command} ;" not in start and layout.READ_ONLY_OPTION not in start:
        raise UsageError(f"{site.unit} has its own ExecStart=", hint=f"move its options to {site.conf}")


def check_server(server: RedisServer) -> None:
    """Call as the server's user. Raises `RaftctlError`."""
    for cause, hint in _find_refusals(server):
        raise UsageError(cause, hint=hint)


def _find_refusals(server: RedisServer) -> Iterator[tuple[str, str]]:
    site = server.site
    missing = server.find_missing_commands()
    if "INFO" not in missing:
        info = rules.parse_info(server.ask("INFO", "server"))
        version = info["redis_version"]
        if os.path.realpath(info["config_file"]) != os.path.realpath(site.conf):
            yield f"another server than that of {site.conf} has its port", "give each its own"
        if int(version.partition(".")[0]) < _OLDEST_VERSION:
            yield f"{layout.AGENT} needs Redis {_OLDEST_VERSION}.0 or later, not {version}", ""
    if missing:
        finding = summarize(FindingKind.COMMANDS, missing)
        yield finding.describe(), finding.hint
    settings = server.read_settings("*")
    if settings["cluster-enabled"] == "yes":
        yield f"{layout.AGENT} does not work with Redis Cluster", ""
    if settings["port"] == "0" or settings.get("tls-replication") == "yes":
        yield "replication needs a port without TLS", "set port, and turn off tls-replication"
    users = rules.parse_users(server.ask("ACL", "LIST"))
    if names := [name for name, each in users.items() if name != "default" and {"on", "nopass"} <= each]:
        yield (
            f"the users {', '.join(names)} have no password",
            "set one, because the server will listen on the network",
        )
    socket = settings["unixsocket"] or default_socket(site)
    if os.path.dirname(socket.removeprefix("/var")) != f"/run/{site.product}":
        yield (
            f"the socket is not in /run/{site.product}",
            f"set unixsocket to {default_socket(site)}, and restart",
        )
    require_plain(socket, server.find_log())
    if not os.access(os.path.dirname(site.conf), os.W_OK, effective_ids=True):
        yield (
            f"{site.title} cannot rewrite {site.conf}",
            f"let the user {site.product} write to its directory",
        )
