"""`hook test EVENT`: runs a hook or check the way the daemon would, and shows its output.

This process first switches to the user, environment, directory and umask of the systemd service. None of
these come from the running daemon, which may be less privileged than the caller. It then runs the script with
the launcher, timeout and process group handling of resources/process.py.

`hook rerun` runs nothing locally: it asks the daemon to restart its resources.
"""

from __future__ import annotations

import argparse
import enum
import json
import os
import subprocess
import time
from typing import Any, NamedTuple

from raftctl import actions, client
from raftctl.actions import Empty, StatusRequest
from raftctl.cli import output
from raftctl.cli.commands import reject_options
from raftctl.config import installed_unit, interpreter
from raftctl.config.command_line import SERVICE_PATH
from raftctl.config.loader import load_for_running, pick
from raftctl.config.locate import config_path
from raftctl.config.permissions import require_trusted_script, why_untrusted
from raftctl.config.schema import NodeConfig, event_named
from raftctl.failover.model import Script
from raftctl.failover.notify.alerts import AlertMessage, StatusObservation, compose
from raftctl.failover.notify.event_names import (
    ALERT,
    CHECK,
    FENCE,
    FENCE_TEST,
    JOIN,
    LEAVE,
    MONITOR,
    OTHER_SCRIPTS,
)
from raftctl.failover.notify.events import Facts, HookInput
from raftctl.net.permissions import find_user, user_name
from raftctl.observe.alerts import to_observation
from raftctl.observe.report import StatusReply
from raftctl.preflight.site import find_search_path
from raftctl.resources.environment import alert_environment, hook_environment, hook_input, indent_tildes
from raftctl.resources.process import run_to_end
from raftctl.util import clock, codec, node_states, quantities
from raftctl.util.addresses import parse
from raftctl.util.errors import NotAllowed, RaftctlError, UsageError
from raftctl.util.exit_status import DONE, NO
from raftctl.util.fs import reason
from raftctl.util.installation import program

# systemd.exec(5): the defaults of WorkingDirectory= and UMask=.
_SERVICE_DIRECTORY = "/"
_SERVICE_UMASK = 0o022
_STATUS_TIMEOUT_S = 2.0
_RERUN_TIMEOUT_S = 60.0
# What `hook test` may need besides the time for its scripts.
_OVERHEAD_S = 30.0
_RERUN_HINT = "it reruns the leader's own hooks"


class _Leader(enum.Enum):
    """Which node is named as the leader in a hook's input."""

    NONE = enum.auto()
    SELF = enum.auto()
    CURRENT = enum.auto()  # as the daemon reports it; without a daemon, any other member


class _Daemon(enum.Enum):
    """The state of the daemon on this host."""

    DOWN = enum.auto()
    LEADER = enum.auto()
    STANDBY = enum.auto()
    PAUSED = enum.auto()  # the cluster is paused, and the resources are not on this host


# Event → the state, previous state and leader in its input.
_EVENT_FACTS = {
    "leader": (node_states.LEADER, node_states.CANDIDATE, _Leader.SELF),
    "candidate": (node_states.CANDIDATE, node_states.FOLLOWER, _Leader.NONE),
    "quorum lost": (node_states.CANDIDATE, node_states.FOLLOWER, _Leader.NONE),
    "quorum regained": (node_states.CANDIDATE, node_states.FOLLOWER, _Leader.NONE),
    "start": (node_states.FOLLOWER, node_states.UNINITIALIZED, _Leader.NONE),
    "stop": (node_states.FOLLOWER, node_states.CANDIDATE, _Leader.NONE),
    FENCE: (node_states.CANDIDATE, node_states.FOLLOWER, _Leader.SELF),
    MONITOR: (node_states.LEADER, node_states.CANDIDATE, _Leader.SELF),
}
_DEFAULT_FACTS = (node_states.FOLLOWER, node_states.CANDIDATE, _Leader.CURRENT)
# The damage that running an event's script would do in each state of the daemon.
_HARM: dict[tuple[str, _Daemon], str] = {
    ("follower", _Daemon.LEADER): "this node leads, so it would stop the resources, and nothing would "
    "restart them; test it on a standby, or first run: raftctl transfer",
    ("leader", _Daemon.STANDBY): "this node does not lead, so it would start the resources a second time; "
    "test it on the leader",
    ("leader", _Daemon.PAUSED): "the cluster is paused and the resources are not on this host, so they "
    "could run twice; test it where they run",
    **{
        ("stop", state): "the daemon keeps running, and would not restart what the script stops"
        for state in _Daemon
        if state is not _Daemon.DOWN
    },
}


def run(options: argparse.Namespace) -> int:
    """Run each script of options.event once; return 0 if all succeeded, else 1. Main thread only."""
    if options.action == "rerun":
        return _rerun(options)
    if options.event is None:
        raise UsageError("hook test needs an EVENT, such as leader")
    reject_options(options, ["timeout"], "hook test", 'the script uses its "timeout" from the configuration')
    status = _query_status(options)
    # The daemon's address selects this host's entry in `clusterNodes`, as the name service may be down.
    hosts = [parse(status.state.address).host] if status else []
    search_path = find_search_path(config_path(options.config, os.environ))
    loaded = load_for_running(
        hosts, options.config, environ=os.environ, for_client=True, search_path=search_path
    )
    node = pick(loaded, options.node)
    event, hooks = _choose(node, options.event)
    if event == FENCE and not options.member:
        raise UsageError("hook test fence needs --member NAME, the host to power off")
    if event == FENCE_TEST and not options.member:
        raise UsageError("hook test fence-test needs --member NAME, the host whose device to query")
    account = service_account(node)
    members, state = _daemon_state(status, node)
    facts = _facts(event, str(node.address), members, options.term or 0, status)
    if options.member:
        facts = facts._replace(member=_find_member(options.member, members))
    harm = "" if options.force else _describe_risk(event, state, node.data_dir, facts.member)
    if harm:
        if not output.can_prompt():
            raise NotAllowed(f"refusing to run the {event} script: {harm}; use --force to run it anyway")
        output.confirm(harm, event, is_given=False)
    document: HookInput | str
    if event == ALERT:
        message = _test_message(status, node)
        document = indent_tildes(message.text)
        environment = alert_environment(account.environ, str(node.address), node.path, message)
    else:
        document = hook_input(event, str(node.address), node.path, facts)
        environment = hook_environment(account.environ, document)
    adopt(account)
    statuses = [_test(event, hook, account, environment, document, as_json=options.json) for hook in hooks]
    return NO if NO in statuses else DONE


def find_failing_check(node: NodeConfig) -> str:
    """Run the checks of `node` once, as its service would; describe the first required one that fails.

    Returns "" if none does or, after a warning, if they cannot be run. They run in a `hook test` process,
    because that gives up its privileges.
    """
    if not any(check.required for check in node.checks):
        return ""
    argv = [*program(), "-c", node.path, "--node", str(node.address), "hook", "test", CHECK, "--json"]
    limit_s = _OVERHEAD_S + sum(check.timeout_ns for check in node.checks) / quantities.SECOND
    try:
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, timeout=limit_s, check=False
        )
        results = [json.loads(line) for line in done.stdout.splitlines()]
    except (OSError, ValueError, subprocess.TimeoutExpired):
        results = []
    for check, result in zip(node.checks, results):
        if check.required and not result["succeeded"]:
            detail = ": ".join([result["outcome"], *result["output"][-1:]])
            return f"the check `{' '.join(check.argv)}` fails ({detail})"
    if len(results) != len(node.checks):
        command = installed_unit.raftctl_command(node.path)
        output.report(f"warning: cannot run the checks; see: {command} hook test check")
    return ""


def _test_message(status: StatusReply | None, node: NodeConfig) -> AlertMessage:
    now = clock.readable_time(time.time())
    is_down = StatusObservation(node.name, now, overview=("raftctl is not running on this host",))
    seen = to_observation(status, now) if status else is_down
    return compose(seen, [f"test alert from {seen.name}"])


def _test(
    event: str,
    hook: Script,
    account: ServiceAccount,
    environment: dict[str, str],
    document: HookInput | str,
    *,
    as_json: bool,
) -> int:
    """Run the script and print its environment, output and outcome; return the exit status."""
    lines: list[str] = []

    def on_output(line: str) -> None:
        lines.append(line)
        if not as_json:
            output.line(f"  {line}")

    described = _describe(event, hook, account, environment, document)
    if not as_json:
        _show(described)
    started_s = time.monotonic()
    outcome = run_to_end(hook, environment, document, on_output, is_check=event in (CHECK, MONITOR))
    took_ms = round((time.monotonic() - started_s) * 1000)
    if as_json:
        output.show_json(
            {
                **described,
                "output": lines,
                "succeeded": outcome.succeeded,
                "outcome": outcome.text,
                "tookMs": took_ms,
            }
        )
    else:
        output.line(f"{'succeeded' if outcome.succeeded else 'failed':14}{outcome.text}, after {took_ms} ms")
    return DONE if outcome.succeeded else NO


def _rerun(options: argparse.Namespace) -> int:
    """Ask this leader to restart its resources with the current scripts."""
    if options.event is not None:
        raise UsageError(f"hook rerun takes no EVENT: {_RERUN_HINT}")
    reject_options(options, ["member", "term", "force"], "hook rerun", _RERUN_HINT)
    options.timeout = options.timeout or _RERUN_TIMEOUT_S
    reply = client.find(options).call(actions.RERUN, Empty(), options.timeout)
    output.show(reply, "resources restarted", as_json=options.json)
    return DONE


def _query_status(options: argparse.Namespace) -> StatusReply | None:
    """Return the daemon's reply to `status`; None if it is down or the configuration does not locate it."""
    try:
        return client.find(options).call(actions.STATUS, StatusRequest(no_output=True), _STATUS_TIMEOUT_S)
    except client.DaemonUnreachable as error:
        # A daemon whose reply is unreadable may well be running the resources.
        if error.failure is client.ConnectFailure.BAD_REPLY and not options.force:
            raise NotAllowed(
                f"cannot check that the test is safe: {error}; use --force to run it anyway"
            ) from error
        return None
    except RaftctlError:
        return None


def _choose(node: NodeConfig, name: str) -> tuple[str, list[Script]]:
    """Return the canonical name and scripts of an event. Any other key with a script counts as one."""
    event = event_named(name, OTHER_SCRIPTS)
    scripts = [Script(script.argv, script.timeout_ns) for key, script in node.scripts if key == event]
    if not scripts:
        known = f"; scripts exist for: {', '.join(dict(node.scripts))}" if node.scripts else ""
        raise UsageError(f"{node.path}: there is no script for {event}{known}")
    return event, scripts


def _facts(event: str, own: str, members: tuple[str, ...], term: int, status: StatusReply | None) -> Facts:
    """Return plausible facts for a hook of `event`, such as a daemon would pass to it."""
    state, previous, leads = _EVENT_FACTS.get(event, _DEFAULT_FACTS)
    another = next((member for member in members if member != own), None)
    # The script really runs, and may point a replica at this address.
    current = _find_active_host(status) if status else another
    leader = {_Leader.NONE: None, _Leader.SELF: own, _Leader.CURRENT: current}[leads]
    member = (another or own) if event in (JOIN, LEAVE) else None
    return Facts(state, previous, term, leader, "raftctl hook test", members, member)


def _find_active_host(status: StatusReply) -> str | None:
    """Return the address of the leader or, during a pause, of the host with the resources, if any."""
    return status.pause.runs_at if status.pause else status.state.leader


def _find_member(name: str, members: tuple[str, ...]) -> str:
    """Return the address in `members` that `name` matches: in full, without tcp://, or by host."""
    for member in map(parse, members):
        if member.has_name(name):
            return str(member)
    raise UsageError(f"--member: {name} is not one of {', '.join(members)}")


def _daemon_state(status: StatusReply | None, node: NodeConfig) -> tuple[tuple[str, ...], _Daemon]:
    """Return the members that the daemon knows, and its state."""
    listed = tuple(map(str, node.cluster_nodes)) or (str(node.address),)
    if not status:
        return listed, _Daemon.DOWN
    is_leader = _find_active_host(status) == str(node.address)
    members = tuple(row.address for row in status.members) or listed
    return members, _Daemon.LEADER if is_leader else _Daemon.PAUSED if status.pause else _Daemon.STANDBY


def _describe_risk(event: str, state: _Daemon, data_dir: str, member: str | None) -> str:
    """Describe the damage that the script of `event` would do, or return "" if none is known."""
    if event == FENCE:
        return f"it would power off {member}"
    if (event, state) == ("leader", _Daemon.DOWN) and _is_used(data_dir):
        return "the daemon is down, so the resources may be running on another host; start it first"
    return _HARM.get((event, state), "")


def _is_used(directory: str) -> bool:
    """Return True if a daemon has ever used this data directory."""
    try:
        return bool(os.listdir(directory))
    except FileNotFoundError:
        return False
    except OSError:
        return True  # it belongs to another user


def _describe(
    event: str, hook: Script, account: ServiceAccount, environment: dict[str, str], document: HookInput | str
) -> dict[str, Any]:
    path, *arguments = hook.argv
    problem: str | None = None
    argv = list(hook.argv)
    try:
        if os.geteuid() == 0:
            require_trusted_script(path, arguments, 0)
        argv = interpreter.script_argv(path, arguments)
    except (OSError, ValueError) as error:
        problem = reason(error) if isinstance(error, OSError) else str(error)
    return {
        "event": event,
        "argv": argv,
        "problem": problem,
        "timeoutMs": hook.timeout_ns // 1_000_000,
        "user": user_name(account.user),
        "directory": _SERVICE_DIRECTORY,
        "environment": environment,
        "standardInput": codec.encode(document),
    }


def _show(described: dict[str, Any]) -> None:
    lines = [
        f"event         {described['event']}",
        f"argv          {' '.join(described['argv'])}",
        f"user          {described['user']}, in {described['directory']}",
        f"timeout       {quantities.render_duration(described['timeoutMs'] * quantities.MILLISECOND)}",
        "environment",
        *(f"  {name}={value}" for name, value in sorted(described["environment"].items())),
        "output",
    ]
    output.write("".join(f"{line}\n" for line in lines).encode("utf-8", "backslashreplace"))


# --- the service environment


class ServiceAccount(NamedTuple):
    """The numeric user and group IDs that a tested script runs with, and its base environment."""

    user: int
    group: int
    groups: tuple[int, ...]
    environ: dict[str, str]


def service_account(node: NodeConfig) -> ServiceAccount:
    """Return the account of the service of `node`, from its installed unit or else its configuration.

    Without a unit, a caller other than root is assumed to run the daemon itself. Raises `NotAllowed` if the
    caller can't switch to the account, or if a third user could choose what it runs by editing the
    configuration; `UsageError` for an unknown user.
    """
    name = installed_unit.service_user(node)
    caller = os.geteuid()
    account = ServiceAccount(caller, os.getegid(), tuple(os.getgroups()), {"PATH": SERVICE_PATH})
    if caller != 0:
        is_installed = installed_unit.unit_of(node.path, node.service_name)
        if is_installed and find_user(name or "root").pw_uid != caller:
            raise NotAllowed(f"the service runs as {name or 'root'}; use sudo")
        login = {key: os.environ[key] for key in ("HOME", "LOGNAME", "USER", "SHELL") if key in os.environ}
        return account._replace(environ={**account.environ, **login})
    if name is not None and name != "root":
        found = find_user(name)
        login = {"HOME": found.pw_dir, "LOGNAME": name, "USER": name, "SHELL": found.pw_shell}
        account = ServiceAccount(
            found.pw_uid,
            found.pw_gid,
            tuple(os.getgrouplist(name, found.pw_gid)),
            {**account.environ, **login},
        )
    why = why_untrusted(node.path, account.user)
    if why:
        raise NotAllowed(
            f"{node.path}: refusing to run its scripts as {name or 'root'}: {why}; run this "
            "command as the daemon's user, or fix it with chown root and chmod go-w"
        )
    return account


def adopt(account: ServiceAccount) -> None:
    """Switch this process to `account`, and to the working directory, umask and PATH of a service."""
    # The interpreter that is checked must be the one that the script will find.
    os.environ["PATH"] = account.environ["PATH"]
    os.umask(_SERVICE_UMASK)
    os.chdir(_SERVICE_DIRECTORY)
    if os.geteuid() == 0:
        os.setgroups(account.groups)
        os.setgid(account.group)
        os.setuid(account.user)
