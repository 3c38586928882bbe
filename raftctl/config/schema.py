"""The keys of the configuration file: their types and defaults, their parsers, and the table `KEYS`.

To add a key, add a field with its default to `NodeConfig`, and a row to `KEYS`. Loading, reloading, what a
witness ignores, the checks of scripts, `check-config` and the comparison of members follow from that row.

A parser converts a JSON value, or raises a `UsageError` that says what to fix; its caller adds the file, node
and key. Paths stay as written here; `loader` resolves them.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Callable, NamedTuple

from raftctl.agent.files import AgentLayout
from raftctl.config import builtin_agents
from raftctl.config import vips as virtual_addresses
from raftctl.config.command_line import CommandLine
from raftctl.config.defaults import COMMAND_HOST, SERVICE_NAME
from raftctl.config.formats import DURATION, ENDPOINT, FLAG, LIST, NUMBER, SIZE, TEXT, VIPS, ValueFormat
from raftctl.config.spelling import fold, why_unknown
from raftctl.config.vips import VirtualAddress
from raftctl.failover.database.findings import LOSSES
from raftctl.failover.database.sync_state import DEFAULT_SYNC_LIMIT
from raftctl.failover.model import Script
from raftctl.failover.notify.event_names import EVENTS, FENCE_TEST, FOLLOWER_HOOK, LEGACY_NAMES, PACKET_EVENTS
from raftctl.util import addresses, quantities
from raftctl.util.addresses import Address, canonical, is_wildcard, packed
from raftctl.util.errors import UsageError, excerpt
from raftctl.util.limits import (
    HIGHEST_PRIORITY,
    LARGEST_STORE,
    LONGEST_ELECTION,
    LONGEST_TAKEOVER_DELAY,
    MEMBER_LIMIT,
    NAME_LIMIT,
    SHORTEST_ELECTION,
)
from raftctl.util.secret import Secret

# Defaults for keys that a file omits.
HEARTBEAT_NS = 200 * quantities.MILLISECOND
# The lease of 2.43 s outlasts a network outage of 2 s, plus a heartbeat interval before it and the time to
# reconnect after it. After a power loss, failover takes `election max` plus the takeover delay.
ELECTION_MIN_NS = 2700 * quantities.MILLISECOND
ELECTION_MAX_NS = 2900 * quantities.MILLISECOND
TAKEOVER_DELAY_NS = 3 * quantities.SECOND
LOG_LEVEL = "info"
PRIORITY = 100
PREEMPT_DELAY_NS = 30 * quantities.SECOND
STORE_LIMIT = 64 << 20
WATCHDOG_DEVICE = "/dev/watchdog"
MANUAL_FENCE = "manual"
# Defaults for hooks and for the health check.
HOOK_TIMEOUT_NS = 30 * quantities.SECOND
CHECK_INTERVAL_NS = 2 * quantities.SECOND
CHECK_TIMEOUT_NS = quantities.SECOND
FALL = 3
RISE = 2
MONITOR_INTERVAL_NS = 5 * quantities.SECOND
MONITOR_TIMEOUT_NS = 10 * quantities.SECOND
MAX_LAG_NS = 10 * quantities.SECOND


class Check(NamedTuple):
    """A `check` or `monitor` script, which runs every `interval_ns`.

    It is failing after `fall` consecutive failures, and passing again after `rise` consecutive passes. A
    check that is not `required` only lowers the host's preference. A monitor first runs `start_period_ns`
    after the resources have started.
    """

    argv: tuple[str, ...]
    interval_ns: int
    timeout_ns: int
    fall: int
    rise: int = 1
    required: bool = True
    start_period_ns: int = 0


class Replication(NamedTuple):
    """The agent of a replicated database, and how far behind a replica may be and still be promoted."""

    agent: Script
    max_lag_ns: int = MAX_LAG_NS
    cluster: str = ""
    network: str = ""
    sync_limit: int = DEFAULT_SYNC_LIMIT
    is_builtin: bool = False
    """`agent` only names an agent in this program, so it is not among the scripts."""


class NodeConfig(NamedTuple):
    """The configuration of one node. Paths are absolute. A field's default is the default of its key.

    The loader derives the defaults of `listen_host`, `name`, `data_dir` and `description` from other keys.
    """

    path: str
    address: Address
    listen_host: str = ""
    command_host: str = COMMAND_HOST
    command_port: int | None = None
    name: str = ""
    cluster_nodes: tuple[Address, ...] = ()
    """Sorted and unique, including this node's address; () if the file has no list."""
    heartbeat_ns: int = HEARTBEAT_NS
    election_min_ns: int = ELECTION_MIN_NS
    election_max_ns: int = ELECTION_MAX_NS
    join: Address | None = None
    data_dir: str = ""
    data_dir_is_default: bool = False
    log_file: str | None = None
    log_level: str = LOG_LEVEL
    events: tuple[tuple[str, Script], ...] = ()
    """In the order of `EVENTS`, under their canonical names."""
    secret_file: str | None = None
    secrets: tuple[Secret, ...] = ()
    """A node presents the first and accepts all. Empty for a client that may not read the file."""
    insecure: bool = False
    service_name: str = SERVICE_NAME
    description: str = ""
    user: str | None = None
    priority: int = PRIORITY
    preempt: bool = False
    http: Address | None = None
    """Host and port of the HTTP pages; the host may be a wildcard."""
    http_hosts: tuple[str, ...] = ()
    takeover_delay_ns: int = TAKEOVER_DELAY_NS
    checks: tuple[Check, ...] = ()
    monitors: tuple[Check, ...] = ()
    store_limit: int = STORE_LIMIT
    """In bytes, keys and values together."""
    services: tuple[str, ...] = ()
    """systemd units, in start order; () on a node that never leads."""
    virtual_addresses: tuple[VirtualAddress, ...] = ()
    """The IP addresses that this node holds while it leads."""
    fence: Script | None = None
    fence_is_required: bool = False
    fence_test: Script | None = None
    exclusive_disks: tuple[str, ...] = ()
    """The mount units whose disk cannot be mounted on two hosts, according to the operator."""
    preempt_delay_ns: int = PREEMPT_DELAY_NS
    witness: Address | None = None
    """Also in `cluster_nodes`."""
    alert: Script | None = None
    watchdog: str | None = None
    """The path of the watchdog device; None if it is off, and on a node that never leads."""
    follower_omits_required: bool = False
    """The file has a `follower` hook that does not set "required". Its `Script.required` is then False."""
    follower_sets_timeout: bool = False
    ambiguous_keys: tuple[str, ...] = ()
    """The keys for which `is_ambiguous` holds. `preflight/notation_check.py` judges them."""
    replication: Replication | None = None
    second_network: str | None = None
    """A subnet in canonical form, such as "192.168.9.0/24"."""
    same: tuple[str, ...] = ()
    """The paths that must be equal on all servers, and then the exclusions, which begin with "!". Sorted."""
    accepted_losses: tuple[str, ...] = ()

    @property
    def scripts(self) -> tuple[tuple[str, Script | Check], ...]:
        """All scripts with their names, in the order of `KEYS`. The trust check sees only these."""
        return tuple(pair for key in FIELDS for pair in key.list_scripts(self))

    @property
    def agent_layout(self) -> AgentLayout | None:
        """The layout of the database's agent, if that is built in."""
        found = self.replication
        return builtin_agents.layout_of(found.agent.argv) if found and found.is_builtin else None

    @property
    def listed_peers(self) -> list[Address]:
        """The other nodes in "clusterNodes" and "join"."""
        return [each for each in (*self.cluster_nodes, self.join) if each and each != self.address]

    @property
    def fence_timeout_ns(self) -> int:
        """The timeout of the fence script, or 0 if there is none."""
        return self.fence.timeout_ns if self.fence else 0

    @property
    def has_manual_fence(self) -> bool:
        """Whether this node may lead, and requires a fence for which it has no script."""
        return bool(self.priority) and self.fence_is_required and self.fence is None


class Config(NamedTuple):
    """A whole configuration file. `log_file` and `log_level` are those of the supervisor."""

    path: str
    is_cluster: bool
    nodes: tuple[NodeConfig, ...]
    log_file: str | None
    log_level: str
    service_name: str
    description: str
    user: str | None
    hardened: bool = False

    def find(self, running: Sequence[NodeConfig]) -> tuple[NodeConfig, ...]:
        """Return this file's node for each of the `running` nodes; raise `UsageError` if one is missing.

        A single node matches even if its address has changed; that change takes effect at its next start.
        """
        if len(self.nodes) == len(running) == 1:
            return self.nodes
        by_address = {node.address: node for node in self.nodes}
        for node in running:
            if node.address not in by_address:
                raise UsageError(f"{self.path}: the running node {node.address} is no longer in this file")
        return tuple(by_address[node.address] for node in running)


LOG_LEVELS = ("debug", "info", "warning", "error")
_SERVICE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@:-]{0,199}(?<!@)(?<!\.service)\Z")
_UNIT = re.compile(r"[A-Za-z0-9:_.@\\][A-Za-z0-9:_.@\\-]{0,199}\Z")
# The unit types that systemctl(1) starts and stops.
_UNIT_TYPES = ("service", "socket", "target", "mount", "automount", "swap", "timer", "path")
# The maximum number of services, and of VIPs, per node.
LIST_LIMIT = 32
# The maximum number of scripts in `check` or `monitor`.
CHECK_LIMIT = 8
# The entries of "same" must fit into a member's report, and pass its filter for a shell's expansions.
_COMPARED_PATH_LIMIT = 200
_DEVICE = re.compile(r"/dev/[A-Za-z0-9_.:/-]{1,59}\Z")
_USER = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,30}\$?\Z")


@contextlib.contextmanager
def error_prefix(where: str) -> Iterator[None]:
    """Prefix `where` to any `UsageError` raised in the block, as a parser knows neither file nor key."""
    try:
        yield
    except UsageError as error:
        raise type(error)(f"{where}{error}") from None


# --- parsers of single values


def _expected(what: str, value: object) -> UsageError:
    return UsageError(f"expected {what}, got {excerpt(value)}")


def text(value: Any, example: str) -> str:
    """Parse a non-blank string. `example` is a valid value, for error messages."""
    if not isinstance(value, str):
        raise _expected(f"a string such as {example}", value)
    if not value.strip():
        raise UsageError(f"must not be empty; use a value such as {example}, or omit the key")
    return value


def host(value: Any) -> str:
    """Parse a host to listen on: a name or an IP address, which may be bracketed or a wildcard."""
    written = text(value, '"0.0.0.0"')
    bare = written[1:-1] if written.startswith("[") and written.endswith("]") else written
    if bare.startswith("tcp://") or (bare.count(":") == 1 and packed(bare) is None):
        raise _expected("a host without a scheme or port", value)
    _check_host(bare, written)
    return bare.lower()


def _check_host(bare: str, written: str) -> None:
    if not (packed(bare) if ":" in bare else addresses.is_host(bare)):
        raise UsageError(f'{excerpt(written)}: "{bare}" is not a valid host name or IP address')


def address(value: Any, *, own: bool = False) -> Address:
    """Parse `[tcp://]host[:port]`, which peers must be able to dial. `own`: it is this node's address."""
    written = text(value, '"tcp://HOST:8089"')
    parsed = canonical(addresses.complete(written))
    if is_wildcard(parsed.host):
        hint = (
            f'use this host\'s name or IP address, and set "listen": "{parsed.host}"'
            if own
            else "use the host's name or IP address"
        )
        raise UsageError(f"peers cannot connect to the wildcard address {written}; {hint}")
    _check_host(parsed.host, written)
    return parsed


def subnet(value: Any) -> str:
    """Parse a subnet in CIDR notation. An address in it may stand for it, as `ip address` prints one."""
    import ipaddress  # slow to import, and few files need it

    example = '"192.168.9.0/24"'
    written = text(value, example)
    try:
        network = ipaddress.ip_network(written if "/" in written and "%" not in written else "", strict=False)
    except ValueError:
        raise _expected(f"a subnet such as {example}", value) from None
    if network.version == 6 and network.is_link_local:
        raise UsageError(f"{network} is link-local, which needs an interface; use a subnet such as fd09::/64")
    if network.is_multicast or network.network_address.is_unspecified or network.num_addresses < 2:
        raise _expected(f"the subnet of the members' other interfaces, such as {example}", value)
    return str(network)


def list_of(value: Any, example: str) -> list[Any]:
    """Return `value` if it is a list. `example` is a valid value, for error messages."""
    if not isinstance(value, list):
        raise _expected(f"a list such as {example}", value)
    return value


def watchdog(value: Any) -> str | None:
    """Parse true, false or the path of a device. Return the path, or None for false."""
    if isinstance(value, bool):
        return WATCHDOG_DEVICE if value else None
    if not isinstance(value, str) or not _DEVICE.match(value):
        raise _expected('true, false or a device such as "/dev/watchdog1"', value)
    return value


def host_list(value: Any) -> tuple[str, ...]:
    return tuple(map(host, list_of(value, '["raft.example.com"]')))


def address_list(value: Any) -> tuple[Address, ...]:
    """Return distinct addresses, sorted: at least one, and no more than a cluster may have."""
    example = '["h1", "h2", "h3"]'
    listed = [address(item) for item in list_of(value, example)]
    if not listed:
        raise UsageError(f"must not be empty; use a list such as {example}, or omit the key")
    reject_too_many(len(listed))
    _reject_duplicates(listed)
    return tuple(sorted(listed))


def _reject_duplicates(values: Sequence[Any]) -> None:
    names = list(map(str, values))
    for name in names:
        if names.count(name) > 1:
            raise UsageError(f"{name} is listed twice; remove one")


def one_or_more(parse: Callable[[Any], Any], what: str) -> Callable[[Any], tuple[Any, ...]]:
    """Return a parser that accepts one value or a list of distinct values. `what` is their plural noun."""

    def parse_all(value: Any) -> tuple[Any, ...]:
        written = value if isinstance(value, list) else [value]
        if not 1 <= len(written) <= LIST_LIMIT:
            raise UsageError(f"expected 1 to {LIST_LIMIT} {what}, got {len(written)}")
        found = tuple(map(parse, written))
        _reject_duplicates(found)
        return found

    return parse_all


def reject_too_many(count: int, where: str = "") -> None:
    """Raise `UsageError`, prefixed with `where`, if `count` nodes are too many for a cluster."""
    if count > MEMBER_LIMIT:
        raise UsageError(f"{where}a cluster can have at most {MEMBER_LIMIT} nodes, got {count}")


def endpoint(value: Any) -> Address:
    """Parse a `host:port` to listen on. An IPv6 address must be in brackets."""
    example = '"127.0.0.1:9080"'
    found = re.fullmatch(r"(\[.*\]|[^:]+):([0-9]{1,9})", text(value, example))
    if not found:
        raise _expected(f'HOST:PORT such as {example} or "[::1]:9080"', value)
    return Address(host(found.group(1)), port(int(found.group(2))))


def in_range(
    parse: Callable[[Any], int], show: Callable[[int], str], least: int, most: int
) -> Callable[[Any], int]:
    """Return `parse` restricted to the range `least` to `most`; `show` formats the limits for messages."""

    def parse_in_range(value: Any) -> int:
        parsed = parse(value)
        if not least <= parsed <= most:
            raise UsageError(f"{excerpt(value)} is out of range; use {show(least)} to {show(most)}")
        return parsed

    return parse_in_range


def _integer(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise _expected("an unquoted integer", value)
    return value


def duration(value: Any) -> int:
    """Return a duration in ns. It needs a unit, unless it is 0: a bare 60 could mean seconds or ms."""
    parsed = quantities.parse_duration(value)
    number = str(value).strip()
    if parsed and number[-1].isdigit():
        raise UsageError(f'{excerpt(value)} has no unit; use "{number} s" or "{number} ms"')
    return parsed


# Factories of range-checked parsers: for integers, durations in ns and sizes in bytes.
integer = functools.partial(in_range, _integer, str)
duration_between = functools.partial(in_range, duration, quantities.render_duration)
# Also accepts a bare number of milliseconds, the customary unit of Raft's timeouts.
_raft_duration_between = functools.partial(in_range, quantities.parse_duration, quantities.render_duration)
size = functools.partial(in_range, quantities.parse_size, quantities.render_size)

port = integer(1, 65535)
priority = integer(0, HIGHEST_PRIORITY)


def object_of(value: Any, example: str) -> dict[str, Any]:
    """Return `value` if it is a JSON object. `example` is a valid value, for error messages."""
    if not isinstance(value, dict):
        raise _expected(f"an object such as {example}", value)
    return value


def priorities(value: Any) -> dict[str, int]:
    """Return host → priority; `loader` finds the hosts in "clusterNodes"."""
    found = {}
    for host, item in object_of(value, '{"h1": 150}').items():
        with error_prefix(f'"{host}": '):
            found[host] = priority(item)
    return found


def flag(value: Any) -> bool:
    if not isinstance(value, bool):
        raise _expected("true or false without quotes", value)
    return value


def path(value: Any) -> str:
    """Return a file name as written; nothing is expanded, and `~` is refused."""
    written = text(value, '"/path/to/file"')
    if written.startswith("~"):
        raise UsageError(f"{excerpt(written)}: ~ is not expanded; use an absolute path")
    return written


def compared_path(value: Any) -> str:
    """Parse an entry of "same": an absolute path, or "!" and a glob pattern for absolute paths.

    >>> compared_path("/etc//nginx/"), compared_path("!*.bak")
    ('/etc/nginx', '!*.bak')
    >>> compared_path("!ssl")
    Traceback (most recent call last):
    raftctl.util.errors.UsageError: "!ssl" must match a whole path; begin it with "!/" or "!*"
    """
    written = text(value, '"/etc/nginx"')
    if not written.isprintable() or len(written.encode()) > _COMPARED_PATH_LIMIT or {*"$`"} & {*written}:
        raise _expected(f"a printable path of at most {_COMPARED_PATH_LIMIT} bytes, without $ or `", value)
    parts = [part for part in written.split("/") if part not in ("", ".")]
    if written.startswith("!"):
        if not written.startswith(("!/", "!*")):
            raise UsageError(f'{excerpt(written)} must match a whole path; begin it with "!/" or "!*"')
        return "/".join(parts)
    if not written.startswith("/") or not parts or ".." in parts:
        raise _expected('the absolute path of a file or directory, such as "/etc/nginx"', value)
    if "*" in written or "?" in written:
        raise UsageError(f"{excerpt(written)}: only an exclusion may have wildcards; list the directory")
    return "/" + "/".join(parts)


def _same(value: Any) -> tuple[str, ...]:
    entries = one_or_more(compared_path, "paths")(value)
    return tuple(sorted(entries, key=lambda entry: (entry.startswith("!"), entry)))


def level(value: Any) -> str:
    written = text(value, '"info"').lower()
    if written not in LOG_LEVELS:
        raise UsageError(why_unknown(written, "log level", LOG_LEVELS))
    return written


def name(value: Any) -> str:
    """Parse a node name. It has no spaces, and `--node` must not mistake it for a port or an address."""
    written = text(value, '"h1"')
    is_word = written.isprintable() and " " not in written
    if len(written) > NAME_LIMIT or not is_word or written.isdigit() or "://" in written:
        raise UsageError(
            f"{excerpt(written)} is not a valid name; use at most {NAME_LIMIT} printable "
            "characters without spaces, and not just a number or an address"
        )
    return written


def service(value: Any) -> str:
    written = text(value, '"raftctl"')
    if not _SERVICE.match(written):
        raise UsageError(
            f"{excerpt(written)} is not a valid service name; use only letters, digits and "
            '. _ - @ :, and do not end it with "@" or ".service"'
        )
    return written


def unit(value: Any) -> str:
    """Return the name of a systemd unit; one without a type is a service, as for systemctl(1)."""
    if not isinstance(value, str) or not _UNIT.match(value):
        raise _expected('a systemd unit name such as "reports.service"', value)
    named = value if value.rpartition(".")[2] in _UNIT_TYPES else f"{value}.service"
    if "@." in named:
        raise UsageError(f"{value} is a template; use an instance such as {named.replace('@.', '@NAME.')}")
    return named


def mount_unit(value: Any) -> str:
    if not isinstance(value, str) or not _UNIT.match(value) or not value.endswith(".mount"):
        raise _expected('the name of a mount unit such as "srv-data.mount"', value)
    return value


def user(value: Any) -> str:
    written = text(value, '"raftctl"')
    if not _USER.match(written):
        raise UsageError(f"{excerpt(written)} is not a valid user name")
    return written


def _matching(pattern: str, example: str) -> Callable[[Any], str]:
    def parse(value: Any) -> str:
        if not re.fullmatch(pattern, text(value, example), re.ASCII):
            raise _expected(f"a value such as {example}", value)
        return str(value)

    return parse


def _loss(value: Any) -> str:
    written = text(value, '"unlogged tables"')
    found = next((name for name in LOSSES if fold(name) == fold(written)), None)
    if found is None:
        raise UsageError(why_unknown(written, "loss", LOSSES))
    return found


# --- parsers of scripts: hooks and health checks

_NAMES = {fold(name): event for name, event in (*zip(EVENTS, EVENTS), *LEGACY_NAMES.items())}

# The keys of a script's object, other than "run": name → (parser, default).
_HOOK_KEYS = {
    "timeout": (duration_between(10 * quantities.MILLISECOND, quantities.DAY), HOOK_TIMEOUT_NS),
    "retry": (integer(0, 100), 0),
}
_CHECK_KEYS = {
    "interval": (duration_between(100 * quantities.MILLISECOND, quantities.DAY), CHECK_INTERVAL_NS),
    "timeout": (duration_between(10 * quantities.MILLISECOND, quantities.HOUR), CHECK_TIMEOUT_NS),
    "fall": (integer(1, 100), FALL),
    "rise": (integer(1, 100), RISE),
    "required": (flag, True),
}
_MONITOR_KEYS = {
    "interval": (_CHECK_KEYS["interval"][0], MONITOR_INTERVAL_NS),
    "timeout": (_CHECK_KEYS["timeout"][0], MONITOR_TIMEOUT_NS),
    "fall": _CHECK_KEYS["fall"],
    "startPeriod": (duration_between(0, quantities.DAY), 0),
}
_FOLLOWER_KEYS = {**_HOOK_KEYS, "timeout": (_HOOK_KEYS["timeout"][0], None), "required": (flag, None)}
_ALERT_KEYS = {"timeout": _HOOK_KEYS["timeout"]}
_REPLICATION_KEYS = {
    "timeout": (duration_between(quantities.SECOND, quantities.HOUR), HOOK_TIMEOUT_NS),
    # The primary's position is sampled once a second.
    "maxLag": (duration_between(3 * quantities.SECOND, quantities.HOUR), MAX_LAG_NS),
    "cluster": (_matching(r"[0-9]+/[\w.-]+", '"15/main"'), ""),
    "network": (_matching(r"[\w.:-]+(/[0-9]+)?", '"10.0.0.0/16"'), ""),
    "synchronous": (integer(0, 6), DEFAULT_SYNC_LIMIT),
}
_FENCE_KEYS = {
    "timeout": _HOOK_KEYS["timeout"],
    "required": (flag, False),
    "test": (lambda value: _argv(value, "/etc/raftctl/power-status.sh"), ()),
}


def parse_events(value: Any) -> tuple[tuple[tuple[str, Script], ...], bool, bool]:
    """Return (event, hook) pairs in the order of `EVENTS`. The paths of the scripts are still as written.

    The other two values say whether `follower` omits "required", and whether it sets "timeout".
    """
    omits_required = sets_timeout = False
    found: dict[str, Script] = {}
    written: dict[str, str] = {}
    for name, spec in object_of(value, '{"leader": "/etc/raftctl/leader.sh"}').items():
        event = event_named(name)
        if event in found:
            raise UsageError(f'"{written[event]}" and "{name}" are the same event; remove one')
        written[event] = name
        with error_prefix(f'"{name}": '):
            allowed = _FOLLOWER_KEYS if event == FOLLOWER_HOOK else _HOOK_KEYS
            hook = Script(*_read_script(spec, "/etc/raftctl/leader.sh", allowed))
        omits_required |= hook.required is None
        sets_timeout |= event == FOLLOWER_HOOK and hook.timeout_ns is not None
        found[event] = hook._replace(
            timeout_ns=hook.timeout_ns or HOOK_TIMEOUT_NS, required=bool(hook.required)
        )
    return tuple((event, found[event]) for event in EVENTS if event in found), omits_required, sets_timeout


def parse_checks(value: Any) -> tuple[Check, ...]:
    """Return the checks; the paths of their scripts are still as written."""
    return tuple(Check(*values) for values in _read_scripts(value, "/etc/raftctl/check.sh", _CHECK_KEYS))


def parse_monitors(value: Any) -> tuple[Check, ...]:
    """Return the monitors; the paths of their scripts are still as written."""
    scripts = _read_scripts(value, "/etc/raftctl/monitor.sh", _MONITOR_KEYS)
    return tuple(
        Check(argv, interval_ns, timeout_ns, fall, start_period_ns=start_period_ns)
        for argv, interval_ns, timeout_ns, fall, start_period_ns in scripts
    )


def _read_scripts(
    value: Any, example: str, keys: Mapping[str, tuple[Callable[[Any], Any], Any]]
) -> list[tuple[Any, ...]]:
    """Apply `_read_script` to each item of a list of objects, or else to `value` itself."""
    if not isinstance(value, list) or not any(isinstance(item, dict) for item in value):
        return [_read_script(value, example, keys)]
    if len(value) > CHECK_LIMIT:
        raise UsageError(f"expected at most {CHECK_LIMIT} scripts, got {len(value)}")
    found = []
    for position, item in enumerate(value, 1):
        with error_prefix(f"script {position}: "):
            found.append(_read_script(object_of(item, f'{{"run": "{example}"}}'), example, keys))
    return found


def parse_fence(value: Any) -> tuple[Script | None, bool, Script | None]:
    """Return the fence hook, whether it is required, and its test. The paths are still as written.

    A manual fence is a required one without a script, so that only `fence confirm` is left.
    """
    if value == MANUAL_FENCE:
        return None, True, None
    argv, timeout_ns, is_required, test = _read_script(value, "/etc/raftctl/off.sh", _FENCE_KEYS)
    return Script(argv, timeout_ns, 0), is_required, Script(test, timeout_ns) if test else None


def parse_alert(value: Any) -> Script:
    """Return the alert command; the path of its program is still as written."""
    return Script(*_read_script(value, "/etc/raftctl/alert.sh", _ALERT_KEYS))


def parse_replication(value: Any) -> Replication:
    """Return the settings; the path of the agent is still as written."""
    argv, timeout_ns, *settings = _read_script(value, "postgres-agent", _REPLICATION_KEYS)
    return Replication(Script(argv, timeout_ns), *settings)


def event_named(name: str, others: Sequence[str] = ()) -> str:
    """Return the event, or the item of `others`, that `name` spells; raise `UsageError` if there is none."""
    for other in others:
        if fold(name) == fold(other):
            return other
    if fold(name) in PACKET_EVENTS:
        raise UsageError(
            f'"{name}" is not supported, because it would run a script for every packet; '
            f"expected one of: {', '.join(EVENTS)}"
        )
    if fold(name) not in _NAMES:
        raise UsageError(why_unknown(name, "event", (*EVENTS, *others)))
    return _NAMES[fold(name)]


def _read_script(
    spec: Any, example: str, keys: Mapping[str, tuple[Callable[[Any], Any], Any]]
) -> tuple[Any, ...]:
    """Parse a script given as a string, list or object. Returns its argv, then the values of `keys`.

    `example` is a typical script path, for error messages.
    """
    parsers = {"run": lambda value: _argv(value, example), **{key: parse for key, (parse, _) in keys.items()}}
    found = {key: default for key, (_, default) in keys.items()}
    if not isinstance(spec, dict):
        found["run"] = _argv(spec, example)
        spec = {}
    for name, value in spec.items():
        key = next((key for key in parsers if fold(key) == fold(name)), None)
        if key is None:
            raise UsageError(why_unknown(name, "key", parsers))
        with error_prefix(f'"{name}": '):
            found[key] = parsers[key](value)
    if "run" not in found:
        raise UsageError(f'"run" is missing; use {{"run": "{example}"}}')
    return tuple(found[key] for key in parsers)


def _argv(value: Any, example_path: str) -> tuple[str, ...]:
    if isinstance(value, str):
        return CommandLine([path(value)])
    if not isinstance(value, list) or not value or not all(isinstance(item, str) for item in value):
        raise _expected(f'a command such as "{example_path} ARG", or a list of strings', value)
    return (path(value[0]), *value[1:])


# --- the table


class Scope(enum.Enum):
    """Where a key may appear in a cluster file. A single-node file has all its keys at the top level."""

    NODE = enum.auto()
    ANY = enum.auto()  # in a node, or at the top level as the default for all nodes
    FILE = enum.auto()  # at the top level


class Applies(enum.Enum):
    """When a changed value takes effect."""

    ON_RELOAD = enum.auto()
    ON_RESTART = enum.auto()
    ON_INSTALL = enum.auto()  # only `svcinstall` uses it


class Sharing(enum.Enum):
    """The members that should have the same value, and the same scripts. `doctor` warns if they do not."""

    LOCAL = enum.auto()  # none
    ALL = enum.auto()
    CANDIDATES = enum.auto()  # those that may lead


class OnWitness(enum.Enum):
    """What becomes of the value on a node with priority 0. Unless it is KEPT, it follows that role."""

    KEPT = enum.auto()
    DROPPED = enum.auto()  # the field has its default
    FILTERED = enum.auto()  # `loader` drops a part of it


# Takes the name of a script and the script, and returns the script to put in its place.
ScriptVisitor = Callable[[str, Any], Any]


class Key(NamedTuple):
    """A row of `KEYS`.

    `field` holds the value, in `NodeConfig` or, for `Scope.FILE`, in `Config`. It is "" for a key that only
    contributes to other fields. Such keys have no `format`; nor do scripts, which are displayed separately.
    """

    name: str
    scope: Scope
    parse: Callable[[Any], object]
    field: str
    format: ValueFormat | None
    applies: Applies
    sharing: Sharing
    on_witness: OnWitness
    map_scripts: Callable[[str, Any, ScriptVisitor], object] | None
    """Given the key's name and value, visits each script and returns the new value. None: it has none."""
    compared_as: Callable[[NodeConfig], str | None] | None = None
    """The text that members compare, if not `as_text`. It leaves this host. None means no comparison."""

    def as_text(self, config: NodeConfig | Config) -> str:
        """Return the key's value in `config` for display."""
        value = getattr(config, self.field)
        return "none" if value in (None, ()) or self.format is None else self.format.text(value)

    def list_scripts(self, node: NodeConfig) -> list[tuple[str, Script | Check]]:
        """Return the key's scripts with their names."""
        found: list[tuple[str, Script | Check]] = []
        if self.map_scripts:
            self.map_scripts(self.name, getattr(node, self.field), lambda *pair: found.append(pair))
        return found


def _one_script(name: str, script: Script | None, visit: ScriptVisitor) -> object:
    return script and visit(name, script)


def _fence_test(_: str, script: Script | None, visit: ScriptVisitor) -> object:
    return _one_script(FENCE_TEST, script, visit)


def _script_list(name: str, scripts: Sequence[Check], visit: ScriptVisitor) -> object:
    return tuple(visit(name, script) for script in scripts)


def _named_scripts(_: str, pairs: Sequence[tuple[str, Script]], visit: ScriptVisitor) -> object:
    return tuple((name, visit(name, script)) for name, script in pairs)


def _agent(name: str, replication: Replication | None, visit: ScriptVisitor) -> object:
    if replication is None or replication.is_builtin:
        return replication
    return replication._replace(agent=visit(name, replication.agent))


def _max_lag(node: NodeConfig) -> str:
    if not node.replication:
        return "none"
    limit = node.replication.sync_limit
    synchronous = "" if limit == DEFAULT_SYNC_LIMIT else f", synchronous {limit}"
    return f"maxLag {DURATION.text(node.replication.max_lag_ns)}{synchronous}"


def _members(node: NodeConfig) -> str | None:
    # A node that has joined need not list the members.
    return LIST.text(node.cluster_nodes) if len(node.cluster_nodes) > 1 else None


def _fence_mode(node: NodeConfig) -> str:
    if node.fence:
        return "required" if node.fence_is_required else "not required"
    return MANUAL_FENCE if node.has_manual_fence else "none"


def _bare_vips(node: NodeConfig) -> str:
    # The interface may differ between hosts.
    return " ".join(sorted(vip.address for vip in node.virtual_addresses)) or "none"


_heartbeat = _raft_duration_between(quantities.MILLISECOND, quantities.HOUR)
_election = _raft_duration_between(SHORTEST_ELECTION, LONGEST_ELECTION)
_takeover_delay = duration_between(0, LONGEST_TAKEOVER_DELAY)
_preempt_delay = duration_between(0, quantities.DAY)
_description = functools.partial(text, example='"My cluster"')
_own_address = functools.partial(address, own=True)
_units = one_or_more(unit, "units")
_mounts = one_or_more(mount_unit, "units")
_losses = one_or_more(_loss, "losses")
_vips = one_or_more(virtual_addresses.parse, "addresses")

_NODE = Scope.NODE
_ANY = Scope.ANY
_FILE = Scope.FILE
_RELOAD = Applies.ON_RELOAD
_RESTART = Applies.ON_RESTART
_INSTALL = Applies.ON_INSTALL
_LOCAL = Sharing.LOCAL
_ALL = Sharing.ALL
_CANDIDATES = Sharing.CANDIDATES
_KEPT = OnWitness.KEPT
_DROPPED = OnWitness.DROPPED
_FILTERED = OnWitness.FILTERED

# A new key with scripts goes after the others that have some: releases exchange `AddedItems.scripts`.
KEYS = (
    Key("address", _NODE, _own_address, "address", TEXT, _RESTART, _LOCAL, _KEPT, None),
    Key("listen", _NODE, host, "listen_host", TEXT, _RESTART, _LOCAL, _KEPT, None),
    Key("secondNetwork", _ANY, subnet, "second_network", TEXT, _RELOAD, _ALL, _KEPT, None),
    Key("command_port", _NODE, port, "command_port", NUMBER, _RESTART, _LOCAL, _KEPT, None),
    Key("command_host", _ANY, host, "command_host", TEXT, _RESTART, _LOCAL, _KEPT, None),
    Key("http", _NODE, endpoint, "http", ENDPOINT, _RESTART, _LOCAL, _KEPT, None),
    Key("httpHosts", _ANY, host_list, "http_hosts", LIST, _RESTART, _LOCAL, _KEPT, None),
    Key("name", _NODE, name, "name", TEXT, _RESTART, _LOCAL, _KEPT, None),
    Key("clusterNodes", _ANY, address_list, "cluster_nodes", LIST, _RESTART, _ALL, _KEPT, None, _members),
    Key("witness", _ANY, address, "", None, _RESTART, _LOCAL, _KEPT, None),
    Key("heartbeat", _ANY, _heartbeat, "heartbeat_ns", DURATION, _RESTART, _ALL, _KEPT, None),
    Key("election min", _ANY, _election, "election_min_ns", DURATION, _RESTART, _ALL, _KEPT, None),
    Key("election max", _ANY, _election, "election_max_ns", DURATION, _RESTART, _ALL, _KEPT, None),
    Key("takeover delay", _ANY, _takeover_delay, "takeover_delay_ns", DURATION, _RESTART, _ALL, _KEPT, None),
    Key("join", _ANY, address, "join", TEXT, _RESTART, _LOCAL, _KEPT, None),
    Key("dataDir", _ANY, path, "data_dir", TEXT, _RESTART, _LOCAL, _KEPT, None),
    Key("logFile", _ANY, path, "log_file", TEXT, _RELOAD, _LOCAL, _KEPT, None),
    Key("logLevel", _ANY, level, "log_level", TEXT, _RELOAD, _LOCAL, _KEPT, None),
    Key("services", _NODE, _units, "services", LIST, _RELOAD, _CANDIDATES, _DROPPED, None),
    Key("exclusiveDisks", _NODE, _mounts, "exclusive_disks", LIST, _RELOAD, _CANDIDATES, _KEPT, None),
    Key("same", _ANY, _same, "same", LIST, _RELOAD, _CANDIDATES, _DROPPED, None),
    Key("events", _ANY, parse_events, "events", None, _RELOAD, _CANDIDATES, _FILTERED, _named_scripts),
    Key("check", _ANY, parse_checks, "checks", None, _RELOAD, _CANDIDATES, _DROPPED, _script_list),
    Key("monitor", _ANY, parse_monitors, "monitors", None, _RELOAD, _CANDIDATES, _DROPPED, _script_list),
    Key("fence", _ANY, parse_fence, "fence", None, _RELOAD, _CANDIDATES, _DROPPED, _one_script, _fence_mode),
    Key("watchdog", _ANY, watchdog, "watchdog", TEXT, _RESTART, _LOCAL, _DROPPED, None),
    # Hosts may alert in different ways, and a digest would let others test guesses of a token.
    Key("alert", _ANY, parse_alert, "alert", None, _RELOAD, _LOCAL, _KEPT, _one_script),
    Key(
        "replication",
        _ANY,
        parse_replication,
        "replication",
        None,
        _RESTART,
        _CANDIDATES,
        _DROPPED,
        _agent,
        _max_lag,
    ),
    Key("acceptLoss", _ANY, _losses, "accepted_losses", LIST, _RELOAD, _CANDIDATES, _DROPPED, None),
    Key("vip", _ANY, _vips, "virtual_addresses", VIPS, _RELOAD, _CANDIDATES, _DROPPED, None, _bare_vips),
    Key("priority", _ANY, priority, "priority", NUMBER, _RESTART, _LOCAL, _KEPT, None),
    Key("priorities", _ANY, priorities, "", None, _RESTART, _LOCAL, _KEPT, None),
    Key("preempt", _ANY, flag, "preempt", FLAG, _RESTART, _LOCAL, _KEPT, None),
    Key("preempt delay", _ANY, _preempt_delay, "preempt_delay_ns", DURATION, _RESTART, _LOCAL, _KEPT, None),
    Key("storeLimit", _ANY, size(1 << 20, LARGEST_STORE), "store_limit", SIZE, _RESTART, _ALL, _KEPT, None),
    Key("secretFile", _ANY, path, "secret_file", TEXT, _RELOAD, _LOCAL, _KEPT, None),
    Key("insecure", _ANY, flag, "insecure", FLAG, _RESTART, _LOCAL, _KEPT, None),
    Key("serviceName", _FILE, service, "service_name", TEXT, _INSTALL, _LOCAL, _KEPT, None),
    Key("description", _FILE, _description, "description", TEXT, _INSTALL, _LOCAL, _KEPT, None),
    Key("user", _FILE, user, "user", TEXT, _RESTART, _LOCAL, _KEPT, None),
    Key("hardened", _FILE, flag, "hardened", FLAG, _INSTALL, _LOCAL, _KEPT, None),
    Key("nodes", _FILE, lambda value: value, "", None, _RESTART, _LOCAL, _KEPT, None),
)

BY_FOLDED_NAME: dict[str, Key] = {fold(key.name): key for key in KEYS}
# A row for each field: "fence" fills a second one.
FIELDS = (*KEYS, BY_FOLDED_NAME["fence"]._replace(field="fence_test", map_scripts=_fence_test))


def is_ambiguous(key: str, written: Any) -> bool:
    """Return True if the valid JSON value of `key` is in a notation that suggests another meaning."""
    if key in ("check", "monitor"):  # one command, or several scripts?
        return isinstance(written, list) and len(written) > 1 and isinstance(written[0], str)
    if key in ("heartbeat", "election min", "election max"):  # milliseconds, or seconds?
        return str(written).strip()[-1].isdigit() and float(written) < (10 if key == "heartbeat" else 100)
    return key in ("dataDir", "logFile") and written != written.strip()


def find(name: str) -> Key | None:
    """Return the key that `name` spells, None for an unknown one."""
    return BY_FOLDED_NAME.get(fold(name))
