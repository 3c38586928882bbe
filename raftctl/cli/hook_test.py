"""`hook test EVENT`: runs the script of a hook, or the check, as the daemon does, and shows its output.

This process first adopts what a hook of the daemon would inherit: user, groups, environment, folder, umask
and limits, as the running daemon has them, or as its service would. Then it runs the script in an event loop,
with the launcher, time limit and process group termination of guardian/hook_process.py. For `hook rerun` this
process runs nothing: the daemon stops the application and starts it again.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import resource
import signal
import time
from typing import Any, Callable, NamedTuple

from raftctl.base import process_groups, quantities
from raftctl.base.addresses import parse
from raftctl.base.errors import NotAllowed, RaftctlError, UsageError
from raftctl.base.exit_status import DONE, NO
from raftctl.base.files import reason
from raftctl.base.own_program import require_linux_calls
from raftctl.cli import client, installed_unit, output
from raftctl.cli.commands import refuse_options
from raftctl.config.keys import Hook, NodeConfig, event_named
from raftctl.config.validate import load_for_running, pick
from raftctl.guardian import script_interpreter
from raftctl.guardian.event_loop import Loop
from raftctl.guardian.fence import EVENT as FENCE
from raftctl.guardian.health_check import EVENT as CHECK
from raftctl.guardian.hook_environment import document, variables
from raftctl.guardian.hook_process import HookProcess, Outcome
from raftctl.hook_rules.event_names import JOIN, LEAVE
from raftctl.hook_rules.hook_order_and_retries import Facts
from raftctl.net.permissions import find_user, user_name

# systemd.exec(5): the PATH of a system service that sets none with Environment=.
SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_LIMITS = {getattr(resource, name): name for name in dir(resource)
           if name.startswith("RLIMIT_") and name != "RLIMIT_OFILE"}        # BSD's name for RLIMIT_NOFILE
_ASK_S = 2.0
_RERUN_S, _RERUNS = 60.0, "it runs follower on the leader, then leader"

# Which node is named as the leader in the facts that are passed to a hook.
_NOBODY, _SELF, _ANOTHER = "nobody", "this node", "another"
# Event → state, previous state and leader in its facts; `_FOLLOWS` for all other events.
_EVENT_FACTS = {
    "leader": ("LEADER", "CANDIDATE", _SELF), "candidate": ("CANDIDATE", "FOLLOWER", _NOBODY),
    "quorum lost": ("CANDIDATE", "FOLLOWER", _NOBODY), "quorum regained": ("CANDIDATE", "FOLLOWER", _NOBODY),
    "start": ("FOLLOWER", "UNINITIALIZED", _NOBODY), "stop": ("FOLLOWER", "CANDIDATE", _NOBODY),
    FENCE: ("CANDIDATE", "FOLLOWER", _SELF),
}
_FOLLOWS = ("FOLLOWER", "CANDIDATE", _ANOTHER)
# The state of the daemon on this host. `_PAUSED`: the cluster is paused, and its application is not here.
_LEADS, _RUNS, _PAUSED = "leads", "runs", "paused"
# (event, state of the daemon) → the lasting harm that the script would do.
_HARM = {
    ("follower", _LEADS): "this node leads, so it would end the application, and nothing would restart it; "
                          "test it on a host that does not lead, or hand over: raftctl transfer",
    ("leader", _RUNS): "this node does not lead, so it would begin the application beside that of the "
                       "leader; test it there, or hand over to this node: raftctl transfer",
    ("leader", _PAUSED): "the cluster is paused, and the application is not on this host, so it may soon run "
                         "twice; raftctl resume ends the pause",
    **{("stop", state): "the daemon goes on, and would not restart what the script stops"
       for state in (_LEADS, _RUNS, _PAUSED)},
}


def run(options: argparse.Namespace) -> int:
    """Run the hook of options.event once; return 0 if it succeeded, else 1. Main thread only."""
    if options.action == "rerun":
        return _rerun(options)
    if options.event is None:
        raise UsageError("hook test needs an EVENT, such as leader")
    require_linux_calls()
    refuse_options(options, ["timeout"], "hook test",
                   'the script has its own time limit, "timeout" in the configuration')
    answer = _ask_daemon(options)
    # The daemon's address selects this host's entry in `clusterNodes`, as the name service may be down.
    hosts = [parse(answer["state"]["address"]).host] if answer else []
    node = pick(load_for_running(hosts, options.config, environ=os.environ, for_client=True), options.node)
    event, hook = _choose(node, options.event)
    if event == FENCE and not options.member:
        raise UsageError("hook test fence needs --member NAME, the host that it is to switch off")
    members, inherited, state = _look_at_daemon(answer, node)
    facts = _facts(event, str(node.address), members, options.term or 0)
    if options.member:
        facts = facts._replace(member=_find(options.member, members))
    harm = "" if options.force else _harm(event, state, node.data_dir, facts.member)
    if harm:
        if not output.can_ask():
            raise NotAllowed(f"the {event} script is not run: {harm}; --force runs it all the same")
        output.confirm(harm, event, is_given=False)
    return _test(event, hook, inherited, document(event, str(node.address), node.path, facts),
                 as_json=options.json)


def _test(event: str, hook: Hook, inherited: Inherited, told: dict[str, Any], *, as_json: bool) -> int:
    """Run the script and print its environment, output and outcome; return the exit status."""
    lines: list[str] = []

    def say(line: str) -> None:
        lines.append(line)
        if not as_json:
            output.line(f"  {line}")

    environment = variables(inherited.environ, told)
    lacking = adopt(inherited)
    described = _describe(event, hook, inherited, environment, told)
    if not as_json:
        _show(described, lacking)
    began_s = time.monotonic()
    outcome = _run_script(event, hook, environment, told, say)
    took_ms = round((time.monotonic() - began_s) * 1000)
    if as_json:
        output.show_json({**described, "lacking": lacking, "output": lines, "succeeded": outcome.succeeded,
                          "outcome": outcome.text, "tookMs": took_ms})
    else:
        output.line(f"{'succeeded' if outcome.succeeded else 'failed'}        {outcome.text}, after "
                    f"{took_ms} ms")
    return DONE if outcome.succeeded else NO


def _rerun(options: argparse.Namespace) -> int:
    """Ask this leader to stop the application and start it again with the current scripts."""
    if options.event is not None:
        raise UsageError(f"hook rerun takes no EVENT: {_RERUNS}")
    refuse_options(options, ["member", "term", "force"], "hook rerun", _RERUNS)
    options.timeout = options.timeout or _RERUN_S
    answer = client.ask(options, {"action": "rerun"})
    output.show(answer, "the application has ended and begun anew", as_json=options.json)
    return DONE


def _ask_daemon(options: argparse.Namespace) -> dict[str, Any] | None:
    """Return the daemon's reply to `status`; None if it is down or the configuration does not locate it."""
    try:
        return client.find(options).ask({"action": "status"}, _ASK_S)
    except NotAllowed:
        raise
    except RaftctlError:
        return None


def _choose(node: NodeConfig, name: str) -> tuple[str, Hook]:
    """Return the event that `name` means and its script; check and fence count as events here."""
    scripts = dict(node.scripts)
    event = event_named(name, (CHECK, FENCE))
    if event not in scripts:
        known = f", only for {', '.join(scripts)}" if scripts else ""
        raise UsageError(f"{node.path}: there is no script for {event}{known}")
    return event, Hook(scripts[event].argv, scripts[event].timeout_ns, 0)


def _facts(event: str, own: str, members: tuple[str, ...], term: int) -> Facts:
    """Return plausible facts for a hook of `event`, such as a daemon would pass to it."""
    state, previous, leads = _EVENT_FACTS.get(event, _FOLLOWS)
    another = next((member for member in members if member != own), None)
    leader = {_NOBODY: None, _SELF: own, _ANOTHER: another}[leads]
    member = (another or own) if event in (JOIN, LEAVE) else None
    return Facts(state, previous, term, leader, "raftctl hook test", members, member)


def _find(name: str, members: tuple[str, ...]) -> str:
    """Return the address in `members` that `name` matches: in full, without tcp://, or by host."""
    for member in map(parse, members):
        if member.is_called(name):
            return str(member)
    raise UsageError(f"--member: {name} is none of {', '.join(members)}")


def _look_at_daemon(answer: dict[str, Any] | None, node: NodeConfig
                    ) -> tuple[tuple[str, ...], Inherited, str]:
    """Return the members that the daemon knows, what its hooks inherit, and its state, "" if it is down."""
    listed = tuple(map(str, node.cluster_nodes)) or (str(node.address),)
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):        # the daemon has just exited
        if answer:
            state, pause = answer["state"], answer.get("pause")
            # In a pause, the application may run on another host than the leader.
            is_leader = (pause["runsAt"] if pause else state.get("leader")) == str(node.address)
            # Hooks are children of the guardian, which is the parent of the node.
            inherited = of_process(process_groups.describe(state["pid"]).parent)
            members = tuple(row["address"] for row in answer["members"]) or listed
            return members, inherited, _LEADS if is_leader else _PAUSED if pause else _RUNS
    return listed, of_service(installed_unit.service_user(node)), ""


def _harm(event: str, state: str, data_dir: str, member: str | None) -> str:
    """Return the harm that the script of `event` would do to the application; "" if none is known."""
    if event == FENCE:
        return f"it is to switch off {member}"
    if (event, state) == ("leader", "") and _is_used(data_dir):
        return "no daemon answers here, so another host may lead and run the application; start it first"
    return _HARM.get((event, state), "")


def _is_used(folder: str) -> bool:
    """Was a daemon ever started with this data directory?"""
    try:
        return bool(os.listdir(folder))
    except FileNotFoundError:
        return False
    except OSError:
        return True         # it is another user's


def _describe(event: str, hook: Hook, inherited: Inherited, environment: dict[str, str],
              told: dict[str, Any]) -> dict[str, Any]:
    path, *arguments = hook.argv
    problem: str | None = None
    argv = list(hook.argv)
    try:
        argv = script_interpreter.script_argv(path, arguments)
    except (OSError, ValueError) as error:
        problem = reason(error) if isinstance(error, OSError) else str(error)
    return {
        "event": event, "argv": argv, "problem": problem, "timeoutMs": hook.timeout_ns // 1_000_000,
        "user": user_name(inherited.user), "folder": inherited.folder,
        "inherits": inherited.origin,
        "environment": environment, "standardInput": told,
    }  # fmt: skip


def _show(described: dict[str, Any], lacking: list[str]) -> None:
    lines = [
        f"event         {described['event']}",
        f"argv          {' '.join(described['argv'])}",
        f"user          {described['user']}, in {described['folder']}",
        f"surroundings  {described['inherits']}",
        f"time limit    {quantities.render_duration(described['timeoutMs'] * quantities.MILLISECOND)}",
        "environment",
        *(f"  {name}={value}" for name, value in sorted(described["environment"].items())),
        "output",
    ]
    output.write("".join(f"{line}\n" for line in lines).encode("utf-8", "backslashreplace"))
    for text in lacking:
        output.report(f"not as the daemon has it: {text}")


def _run_script(event: str, hook: Hook, environment: dict[str, str], told: dict[str, Any],
                say: Callable[[str], None]) -> Outcome:
    """Run the script to its end. Ctrl-C terminates it as its time limit would; a second one kills it."""
    loop, outcomes, interrupts = Loop(), [], []
    process = HookProcess(loop, say, outcomes.append)

    def receive(number: int) -> None:
        if number == signal.SIGCHLD:
            process.reap()
            return
        interrupts.append(number)
        end = process.end if len(interrupts) == 1 else process.kill
        end(signal.Signals(number).name)

    loop.on_signal = receive
    loop.catch((signal.SIGCHLD, signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    is_check = event == CHECK           # killed at its time limit, no grace period: guardian/health_check.py
    limit = f"time limit of {quantities.render_duration(hook.timeout_ns)}"
    try:
        if is_check:
            loop.after(hook.timeout_ns, lambda: process.kill(limit))
        process.start(hook.argv, environment, told, None if is_check else hook.timeout_ns)
        loop.run(lambda: bool(outcomes))
    finally:
        process.abandon()
        loop.close()
    return outcomes[0]


# --- what a hook inherits

class Inherited(NamedTuple):
    """What a hook inherits; `origin` says from where, for people.

    `limits`: (RLIMIT_ number, soft, hard), None if this process may not see them. `umask` None: unchanged.
    """

    origin: str
    user: int
    group: int
    groups: tuple[int, ...]
    environ: dict[str, str]
    folder: str
    umask: int | None
    limits: tuple[tuple[int, int, int], ...] | None


def of_process(pid: int) -> Inherited:
    """Return what the children of process `pid` inherit.

    Raises `NotAllowed` if this user may not inspect the process, `ProcessLookupError` if it has ended.
    """
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            pairs = [entry.partition(b"=") for entry in file.read().split(b"\0") if b"=" in entry]
        with open(f"/proc/{pid}/status", encoding="ascii", errors="replace") as file:
            status = dict(line.split(":", 1) for line in file)
        folder = os.readlink(f"/proc/{pid}/cwd")
    except PermissionError:
        raise NotAllowed(f"only the user of the daemon (process {pid}) and root may run its scripts; "
                         "use sudo") from None
    except FileNotFoundError:
        raise ProcessLookupError(pid) from None
    try:
        limits = tuple((number, *resource.prlimit(pid, number)) for number in _LIMITS)
    except PermissionError:             # in a container perhaps not even root may see them
        limits = None
    environ = {os.fsdecode(name): os.fsdecode(value) for name, _, value in pairs}
    # Effective ids; the fourth, of the file system, is the same.
    user, group = int(status["Uid"].split()[1]), int(status["Gid"].split()[1])
    groups = tuple(map(int, status["Groups"].split()))
    return Inherited(f"those of the running daemon, process {pid}", user, group, groups, environ, folder,
                     int(status["Umask"], 8), limits)


def of_service(user: str | None) -> Inherited:
    """Return what the hooks of the service inherit if it runs as `user` (None: root).

    Only root can start a daemon as another user; any other caller is assumed to run the daemon itself. Raises
    `UsageError` for an unknown user.
    """
    origin = "those of a systemd service, as no daemon answers"
    environ = {"PATH": SERVICE_PATH}
    if user in (None, "root") or os.geteuid() != 0:
        return Inherited(origin, os.geteuid(), os.getegid(), tuple(os.getgroups()), environ, "/", 0o022, ())
    found = find_user(user)  # type: ignore[arg-type]
    environ.update(HOME=found.pw_dir, LOGNAME=found.pw_name, USER=found.pw_name, SHELL=found.pw_shell)
    groups = tuple(os.getgrouplist(found.pw_name, found.pw_gid))
    return Inherited(origin, found.pw_uid, found.pw_gid, groups, environ, "/", 0o022, ())


def adopt(inherited: Inherited) -> list[str]:
    """Give this process the user, folder, umask and limits of `inherited`; return what failed, for people.

    The environment is passed when the hook starts. Raises `NotAllowed` if only root could become that user.
    """
    lacking = []
    if os.geteuid() not in (0, inherited.user):
        raise NotAllowed(f"the daemon runs as {user_name(inherited.user)}; use sudo")
    if inherited.limits is None:
        lacking.append("its resource limits can't be seen; those of this command hold")
    for number, soft, hard in inherited.limits or ():
        try:
            resource.setrlimit(number, (soft, hard))
        except (ValueError, OSError):
            lacking.append(f"resource limit {_LIMITS[number]} can't be set to the daemon's value")
    if inherited.umask is not None:
        os.umask(inherited.umask)
    if os.geteuid() == 0:
        os.setgroups(inherited.groups)
        os.setgid(inherited.group)
        os.setuid(inherited.user)
    try:
        os.chdir(inherited.folder)
    except OSError as error:
        lacking.append(f"{inherited.folder} can't be entered ({reason(error)})")
    return lacking
