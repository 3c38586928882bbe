"""`check-config`: prints each node's effective settings, and checks its scripts as the daemon would.

Exits with 0 if a daemon would start with the file and find its scripts; otherwise raises `UsageError`. The
output also says who can change a node's data over the network (P8). With a secret, peers must authenticate
and the command port is read-only. Without one, any program that reaches the peer port can act as a member,
and the command port accepts changes from any client, but only on loopback.
"""

from __future__ import annotations

import argparse
import os
import re
from typing import Any

from raftctl.cli import output
from raftctl.cli.install import unit_file
from raftctl.cluster.takeover import SILENT_NS
from raftctl.config import installed_unit, locate, permissions, schema
from raftctl.config.formats import milliseconds
from raftctl.config.loader import load, pick
from raftctl.config.locate import command_socket
from raftctl.config.schema import Config, NodeConfig, Scope
from raftctl.failover.event_names import ALERT, CHECK, FOLLOWER_HOOK, MONITOR
from raftctl.failover.model import Script
from raftctl.net import sockets
from raftctl.observe.host_diagnosis import drop_in_problems
from raftctl.resources.systemd import dropins
from raftctl.storage.datadir import require_private
from raftctl.storage.datadir_origin import read_origin
from raftctl.supervisor import script_check, services_check, vip_check
from raftctl.supervisor.script_check import CheckedScript
from raftctl.util import quantities
from raftctl.util.addresses import is_loopback
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.exit_status import DONE
from raftctl.util.installation import program
from raftctl.util.secret import describe_keys

FENCE = "fence"
# The scripts that have their own key, outside "events".
_SCRIPT_KEYS = (CHECK, MONITOR, FENCE, ALERT)


def run(options: argparse.Namespace) -> int:
    """Check the configuration file, and print its settings as text or JSON."""
    if options.file is not None and options.config is not None:
        raise UsageError("give the file either as an argument or with --config, not both")
    if options.as_path and os.path.isdir(options.as_path):
        raise UsageError(f"--as: {options.as_path} is a directory; give the final path of the file")
    file = options.config if options.file is None else options.file
    loaded = load(file, environ=os.environ, as_path=options.as_path)
    nodes = loaded.nodes if options.node is None else (pick(loaded, options.node),)
    if not options.json:
        output.line("\n".join(_as_text(loaded, nodes)))
    found = as_json(loaded, nodes)  # its warnings may take a while
    if options.json:
        output.show_json(found)
    for warning in (warning for node in found["nodes"] for warning in node["warnings"]):
        output.report(f"{loaded.path}: warning: {warning}")
    as_root = script_check.runs_as_root(installed_unit.service_user(loaded.nodes[0]))
    for problem in permissions.problems(loaded, program()) if as_root else ():
        output.report(f"warning: {problem}")
    check_prerequisites(loaded, nodes)
    check_data_location(loaded)
    if not options.json:
        verdict = "would be valid" if options.as_path else "is valid"
        output.line(f"\n{loaded.path} {verdict}; other keys have their defaults, which --json shows")
    return DONE


def check_data_location(loaded: Config) -> None:
    """Raise `UsageError` if "dataDir" or a port was changed but the data was not moved, or `DiskError`."""
    # The default data directory depends on the user, so only root sees the one that the service uses.
    if os.geteuid() == 0 or not any(node.data_dir_is_default for node in loaded.nodes):
        unit_file.refuse_orphaned_data(loaded)


def check_prerequisites(loaded: Config, nodes: tuple[NodeConfig, ...]) -> None:
    """Raise `UsageError` if a directory, unit or script that a node needs is missing or unusable."""
    check_paths(loaded, nodes)
    for node in nodes:
        why = (
            services_check.why_not_allowed(node, installed_unit.service_user(node))
            or services_check.why_unavailable(node)
            or script_check.why_unusable(node, node.scripts)
        )
        if why:
            raise UsageError(f"{loaded.path}: {why}")


def check_paths(loaded: Config, nodes: tuple[NodeConfig, ...]) -> None:
    """Raise `UsageError` if a log file, a data directory or the service's program is unusable."""
    for file in filter(None, (loaded.log_file, *(node.log_file for node in nodes))):
        if not os.path.isdir(os.path.dirname(file)):
            raise UsageError(f'{loaded.path}: "logFile": {file}: its directory does not exist; create it')
        if os.path.isdir(file):
            raise UsageError(f'{loaded.path}: "logFile": {file} is a directory; use a file path')
    missing = unit_file.missing_program(installed_unit.unit_of(loaded.path, loaded.service_name))
    if missing:
        raise UsageError(
            f"{loaded.service_name}.service runs {missing}, which does not exist; reinstall the "
            "service with its original options: raftctl svcinstall"
        )
    for node in nodes:
        ancestor = nearest(node.data_dir)
        if not os.path.isdir(ancestor):
            raise UsageError(f'{loaded.path}: "dataDir": {node.data_dir}: {ancestor} is not a directory')
        require_private(node.data_dir)


def nearest(path: str) -> str:
    """Return `path`, or the nearest directory above it that exists."""
    while not os.path.lexists(path):
        path = os.path.dirname(path)
    return path


def examine_scripts(node: NodeConfig) -> list[CheckedScript]:
    """Check each script of `node` as the daemon would, in the order of `node.scripts`."""
    as_root = script_check.runs_as_root(installed_unit.service_user(node))
    return [
        script_check.examine(
            name, Script(script.argv, script.timeout_ns, getattr(script, "retry", 0)), as_root=as_root
        )
        for name, script in node.scripts
    ]


def _with_settings(node: NodeConfig) -> list[tuple[CheckedScript, Script | schema.Check]]:
    return [(found, settings) for found, (_, settings) in zip(examine_scripts(node), node.scripts)]


# --- warnings


def all_warnings(node: NodeConfig) -> list[str]:
    """Return `config_warnings`, and those about the installed drop-ins."""
    return [*config_warnings(node), *dropin_warnings(node)]


def dropin_warnings(node: NodeConfig) -> list[str]:
    """Return warnings about the drop-ins of an installed service, and about an emergency start."""
    name = node.service_name
    if not unit_file.supports_dropins(installed_unit.unit_of(node.path, name), name):
        return []
    installed = dropins.read_installed(locate.SYSTEM_UNITS, name)
    try:
        wanted = dropins.find_wanted(name, node.services, tuple(installed))
    except RaftctlError:
        return []  # `why_unavailable` reports the error
    status = dropins.compare(name, wanted, installed)
    problems = [problem.render() for problem in drop_in_problems(name, status)]
    return [f"{each.problem}; to fix it: {each.hint}" for each in problems]


def config_warnings(node: NodeConfig) -> list[str]:
    """Return warnings about the settings, scripts, listeners, services and VIPs of `node`."""
    as_root = script_check.runs_as_root(installed_unit.service_user(node))
    return [
        *_value_warnings(node),
        *(permissions.untrusted_arguments(node) if as_root else ()),
        *_listener_warnings(node),
        *services_check.warnings(node),
        *vip_check.warnings(node),
    ]


def _value_warnings(node: NodeConfig) -> list[str]:
    """Return warnings about values that are allowed, but look like a mistake."""
    paths = {"dataDir": node.data_dir, "logFile": node.log_file, "secretFile": node.secret_file}
    found = [
        f'"{key}": {path} contains "$", but variables are not expanded'
        for key, path in paths.items()
        if path and "$" in path
    ]
    found += _exposure_warnings(node)
    if len(node.cluster_nodes) == 2:
        found.append(
            "a two-node cluster has no leader while either node is down; add a third machine as "
            '"witness": "HOST"'
        )
    delay = quantities.render_duration(node.takeover_delay_ns)
    if 0 < node.takeover_delay_ns < quantities.SECOND // 2:
        found.append(f'"takeover delay" is {delay}, too short for resources to stop; raise it')
    if node.watchdog and node.follower_omits_required:
        found.append(
            '"follower" counts as stopped even if it fails or times out, which disarms the watchdog; set its '
            '"required" to true if it stops a service, or to false if it only notifies'
        )
    follower_ns = _excess_follower_timeout_ns(node)
    if follower_ns and node.watchdog:
        found.append(
            f'"follower" may take {quantities.render_duration(follower_ns)}, but without a quorum the '
            f'watchdog may reset this host if a stop takes over {delay}; raise "takeover delay", or lower '
            'the "timeout" if the hook never needs that long; see: raftctl help watchdog'
        )
    # The default timeout gets no warning, because the user did not choose it. `_remarks` mentions it.
    elif follower_ns not in (0, schema.HOOK_TIMEOUT_NS):
        found.append(
            f'"follower" may take {quantities.render_duration(follower_ns)}, but a new leader waits '
            f'only {delay} for an unreachable host; raise "takeover delay", or lower the "timeout"'
        )
    fence_budget_ns = max(node.takeover_delay_ns - SILENT_NS, 0)
    if node.fence and not node.fence_is_required and fence_budget_ns < node.fence.timeout_ns:
        found.append(
            f'"fence" has only {quantities.render_duration(fence_budget_ns)} to power off a host '
            f'before resources start anyway; raise "takeover delay" ({delay}), or set '
            '"required": true'
        )
    return found


def _excess_follower_timeout_ns(node: NodeConfig) -> int:
    """Return the `follower` hook's timeout if it exceeds the takeover delay, otherwise 0.

    A new leader that cannot reach this host waits only for the takeover delay, so the hook could still be
    running when resources start there.
    """
    follower = dict(node.events).get("follower")
    matters = node.has_workload or node.watchdog  # a `lead` command arms the watchdog too
    is_longer = matters and follower and follower.timeout_ns > node.takeover_delay_ns
    return follower.timeout_ns if follower and is_longer else 0


def _exposure_warnings(node: NodeConfig) -> list[str]:
    """Return warnings if "insecure" opens the node to others, or has no effect."""
    if node.secrets:
        return ['"insecure" has no effect when there is a secret; remove it'] if node.insecure else []
    found = []
    is_command_port_open = node.command_port is not None and not is_loopback(node.command_host)
    if not is_loopback(node.listen_host):
        found.append(f'"insecure" without a secret: {_secrets(node)}')
    elif node.insecure and not is_command_port_open:
        found.append('"insecure" has no effect, because this node listens only on loopback; remove it')
    if is_command_port_open:
        found.append(
            f"without a secret, the command port on {node.command_host} serves only state, status and wait"
        )
    return found


def _move_warnings(node: NodeConfig) -> list[str]:
    """Return a warning if the node's address has changed since its last start."""
    try:
        origin = read_origin(node.data_dir)
    except (OSError, RaftctlError):
        return []  # the directory belongs to another user
    if origin is None or origin.config != node.path or origin.address == str(node.address):
        return []
    return [
        f"its address was {origin.address} at the last start, and it will keep its data; if other addresses "
        'change too, first list all new ones in "clusterNodes" on every host'
    ]


def _listener_warnings(node: NodeConfig) -> list[str]:
    """Return warnings about listeners that cannot be bound now, or would bind a different address."""
    hosts = {
        "address": node.listen_host,
        "command_port": node.command_port and node.command_host,
        "http": node.http and node.http.host,
    }
    problems = {key: sockets.listen_problem(host, key) for key, host in hosts.items() if host}
    elsewhere = "" if problems["address"] else sockets.peer_listen_host(node.listen_host)[1]
    return [
        *filter(None, [elsewhere]),
        *(f"{problem}; the daemon will keep retrying" for problem in problems.values() if problem),
    ]


# --- text output


def _as_text(loaded: Config, nodes: tuple[NodeConfig, ...]) -> list[str]:
    count = len(loaded.nodes)
    kind = f"a cluster file with {count} node{'s' if count > 1 else ''}, " if loaded.is_cluster else ""
    lines = [f"{loaded.path}: {kind}service {loaded.service_name} ({loaded.description})"]
    if loaded.is_cluster:
        lines.append(f"  supervisor log  {_log(loaded.log_file, loaded.log_level)}")
    for node in nodes:
        rows = [*_rows(node), *(_script_row(node, *pair) for pair in _with_settings(node))]
        lines += ["", f"node {node.name}", *(f"  {line}" for line in output.columns(rows))]
    return lines


def _rows(node: NodeConfig) -> list[tuple[str, str]]:
    """Return the keys that differ from their defaults or have a remark, as the file would list them."""
    remarks = _remarks(node)
    defaults = NodeConfig(node.path, node.address, listen_host=node.address.host, name=node.name)
    listed = node._replace(cluster_nodes=tuple(one for one in node.cluster_nodes if one != node.witness))
    rows = []
    for key in schema.KEYS:
        remark = remarks.get(key.name)
        if key.name == "witness" and node.witness:
            rows.append((key.name, str(node.witness)))
        elif key.format and key.scope is not Scope.FILE:
            is_default = getattr(node, key.field) == getattr(defaults, key.field)
            if remark or not is_default or key.name == "address":
                rows.append((key.name, key.as_text(listed) + (f" ({remark})" if remark else "")))
    return rows


def _remarks(node: NodeConfig) -> dict[str, str]:
    """Return key → a consequence of its value that is easy to miss."""
    follower_ns = _excess_follower_timeout_ns(node)
    follower = f"shorter than the follower hook's timeout of {quantities.render_duration(follower_ns)}"
    return {
        "http": f"readable by {_who_can_reach(*node.http)}" if node.http else "",
        "clusterNodes": "" if node.cluster_nodes or node.join else "a single-node cluster until it joins one",
        "takeover delay": follower if follower_ns else "",
        "priority": "" if node.priority else "votes and stores data, but never leads",
        "secretFile": _secrets(node),
    }


def _socket(node: NodeConfig) -> str:
    return command_socket(node, as_root=os.geteuid() == 0 and node.user in (None, "root"))


def _log(file: str | None, level: str) -> str:
    return f"{file or 'standard error'}, level {level}"


def _secrets(node: NodeConfig) -> str:
    if not node.secrets:
        return f"{_who_can_reach(node.listen_host, node.address.port)} can change its data"
    return f"TLS with {describe_keys([secret.fingerprint for secret in node.secrets])}"


def _who_can_reach(host: str, port: int) -> str:
    return "any user on this host" if is_loopback(host) else f"any host that can reach port {port}"


def _script_row(node: NodeConfig, script: CheckedScript, settings: Script | schema.Check) -> tuple[str, str]:
    label = script.event
    limits = f"timeout {quantities.render_duration(script.timeout_ns)}"
    if script.event == FENCE:
        limits += f", {'' if node.fence_is_required else 'not '}required"
    elif isinstance(settings, schema.Check):
        limits = f"every {quantities.render_duration(settings.interval_ns)}, {limits}, fall {settings.fall}"
        if script.event == MONITOR:
            limits += f", start period {quantities.render_duration(settings.start_period_ns)}"
        else:
            limits += f", rise {settings.rise}{'' if settings.required else ', not required'}"
    elif script.event != ALERT:
        label = f"hook {script.event}"
        limits = f"{limits}, retry {script.retry}"
        limits += ", required" if settings.required else ""
    found = (
        f"mode {script.mode}, owner {script.owner}, run by {script.interpreter}"
        if script.problem is None
        else "WOULD NOT RUN"
    )
    return label, f"{' '.join(script.argv)}: {found}; {limits}"


# --- JSON output


def as_json(loaded: Config, nodes: tuple[NodeConfig, ...]) -> dict[str, Any]:
    """Return the --json output for `nodes`."""
    return {
        "path": loaded.path,
        "isCluster": loaded.is_cluster,
        **_values_as_json(loaded, Scope.FILE),
        "logFile": loaded.log_file,
        "logLevel": loaded.log_level,
        "nodes": [_node_json(node) for node in nodes],
    }


def _values_as_json(config: Config | NodeConfig, *scopes: Scope) -> dict[str, object]:
    """Return the values of the keys in `scopes`, under their names in camelCase followed by the unit."""
    members = {}
    for key in schema.KEYS:
        if key.format and key.scope in scopes:
            name = re.sub("[ _](.)", lambda match: match[1].upper(), key.name) + key.format.unit
            value = getattr(config, key.field)
            members[name] = None if value is None else key.format.json(value)
    return members


def _node_json(node: NodeConfig) -> dict[str, Any]:
    scripts = [
        (script.event, _script_json(node, script, settings)) for script, settings in _with_settings(node)
    ]
    warnings = (*all_warnings(node), *_move_warnings(node), *vip_check.gateway_check_advice(node))
    return {
        **_values_as_json(node, Scope.NODE, Scope.ANY),
        "commandSocket": _socket(node),
        "fingerprints": [secret.fingerprint for secret in node.secrets],
        "events": {event: script for event, script in scripts if event not in _SCRIPT_KEYS},
        **{key: [script for event, script in scripts if event == key] for key in (CHECK, MONITOR)},
        **{key: dict(scripts).get(key) for key in (FENCE, ALERT)},
        "warnings": [f"{node.name}: {one}" for one in warnings],
    }


def _script_json(node: NodeConfig, script: CheckedScript, settings: Script | schema.Check) -> dict[str, Any]:
    limits: dict[str, Any] = {"retry": script.retry}
    if script.event == FENCE:
        limits = {"required": node.fence_is_required}
    elif script.event == ALERT:
        limits = {}
    elif isinstance(settings, schema.Check):
        limits = {"intervalMs": milliseconds(settings.interval_ns), "fall": settings.fall}
        if script.event == MONITOR:
            limits["startPeriodMs"] = milliseconds(settings.start_period_ns)
        else:
            limits.update(rise=settings.rise, required=settings.required)
    elif script.event == FOLLOWER_HOOK:
        limits["required"] = settings.required
    return {
        "run": list(script.argv),
        "timeoutMs": milliseconds(script.timeout_ns),
        "mode": script.mode,
        "owner": script.owner,
        "interpreter": script.interpreter,
        "problem": script.problem,
        **limits,
    }
