"""The commands of the scenario language."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Callable, NamedTuple

from raftctl.raft import messages
from raftctl.raft.configuration import Configuration, Member, encode
from raftctl.raft.inputs import (
    ChangeRequested,
    EligibilityChanged,
    Proposed,
    ReadRequested,
    Received,
    Resigned,
    Stopping,
    Timing,
    Transfer,
)
from raftctl.raft.messages import COMMAND, HardState, Position, Release
from raftctl.util.errors import require
from scenarios.clock import PPM
from scenarios.invariants import log_of
from scenarios.network import Route, Rule
from scenarios.node import Node, describe
from scenarios.parse import BadScript
from scenarios.trace import MS
from scenarios.world import Setup, World

MESSAGES = {
    name: getattr(messages, name)
    for name in (
        "PreVote",
        "PreVoteReply",
        "Vote",
        "VoteReply",
        "Append",
        "AppendReply",
        "Install",
        "InstallReply",
        "Release",
        "TimeoutNow",
        "EligibilityReport",
        "Removed",
    )
}
# Message fields that are durations. Scripts give them in ms.
DURATIONS = ("sticky_left", "election_min")
Args = Sequence[str]


# --- arguments


def ns(arg: str) -> int:
    """Convert a possibly fractional number of ms to ns."""
    return round(float(arg) * MS)


def pairs(args: Args, keys: Sequence[str]) -> dict[str, list[str]]:
    """Return the arguments that follow each of `keys`, up to the next key."""
    found: dict[str, list[str]] = {}
    values: list[str] = []
    for arg in args:
        if arg in keys:
            values = found.setdefault(arg, [])
        elif not found:
            raise BadScript(f"{arg} is not one of: {' '.join(keys)}")
        else:
            values.append(arg)
    return found


def routes(args: Args) -> list[Route]:
    """Parse `n1 from n2 n3` (both directions) or `n1 to n2 n3` (one direction)."""
    if len(args) < 3 or args[1] not in ("from", "to"):
        raise BadScript("expected NODE from NODE… (both directions) or NODE to NODE… (one direction)")
    one_way = [(args[0], other) for other in args[2:]]
    return one_way if args[1] == "to" else one_way + [(other, args[0]) for other in args[2:]]


def running(world: World, name: str) -> Node:
    node = world.nodes[name]
    if node.core is None:
        raise BadScript(f"{name} is not running")
    return node


def down(world: World, name: str) -> Node:
    node = world.nodes[name]
    if node.core is not None:
        raise BadScript(f"{name} is already running")
    return node


# --- setup


def cluster(args: Args) -> World:
    """Build the world for a `cluster` line. The voters are the arguments before the first option."""
    options = (
        "learners",
        "election",
        "heartbeat",
        "latency",
        "disk",
        "leader",
        "term",
        "log",
        "priority",
        "preempt",
    )
    first = next((place for place, arg in enumerate(args) if arg in options), len(args))
    setup = Setup()
    given = pairs(args[first:], options)
    setup.voters = list(args[:first])
    setup.learners = given.get("learners", [])
    if "election" in given:
        least, most = given["election"][0].split("-")
        setup.timing = Timing(setup.timing.heartbeat, ns(least), ns(most))
    if "heartbeat" in given:
        setup.timing = setup.timing._replace(heartbeat=ns(given["heartbeat"][0]))
    setup.latency_ns = ns(given.get("latency", ["1"])[0])
    setup.disk_ns = ns(given.get("disk", ["0"])[0])
    setup.leader = given.get("leader", [None])[0]
    priority = given.get("priority", [])
    setup.priorities = dict(zip(priority[::2], map(int, priority[1::2])))
    setup.preempting = given.get("preempt", [])
    setup.term = int(given.get("term", ["2"])[0])
    setup.last_index = int(given.get("log", ["2"])[0])
    return World(setup)


def put_on_disk(world: World, args: Args) -> None:
    node = down(world, args[0])
    given = pairs(args[1:], ("term", "vote", "sticky", "log"))
    if "log" in given:
        world.put_log(node, [int(term) for term in given["log"]])
    old = node.disk.hard_state
    node.disk.hard_state = HardState(
        int(given.get("term", [str(old.term)])[0]),
        given["vote"][0] if "vote" in given else old.vote,
        ns(given["sticky"][0]) if "sticky" in given else old.sticky_ns,
    )


def set_timeout(world: World, args: Args) -> None:
    _, least, most = world.nodes[args[0]].timing
    # Add half a nanosecond so that floating-point error cannot round the timeout down.
    world.nodes[args[0]].draw = (ns(args[1]) - least + 0.5) / (most - least)


def set_timing(world: World, args: Args) -> None:
    node = down(world, args[0])
    least, most = args[1].split("-")
    node.timing = node.timing._replace(election_min=ns(least), election_max=ns(most))


def set_clock(world: World, args: Args) -> None:
    node = world.nodes[args[0]]
    given = pairs(args[1:], ("boot", "raw"))
    rates = [round(float(given.get(clock, ["1"])[0]) * PPM) for clock in ("boot", "raw")]
    node.clock.set_rates(world.now_ns, *rates)
    if node.core is not None:
        node.rearm()


def set_disk(world: World, args: Args) -> None:
    disk = world.nodes[args[0]].disk
    disk.delay_ns = None if args[1] == "stuck" else ns(args[1])
    world.nodes[args[0]].sync_later()


def set_latency(world: World, args: Args) -> None:
    for route in routes(args[:-1]):
        world.network.latencies[route] = ns(args[-1])


def set_room(world: World, args: Args) -> None:
    world.nodes[args[0]].disk.has_room = {"yes": True, "no": False}[args[1]]


# --- time


def run(world: World, args: Args) -> int:
    target = {"to": world.trace.origin_ns, "for": world.now_ns}[args[0]] + ns(args[1])
    if target < world.now_ns:
        raise BadScript(f"the time is already {(world.now_ns - world.trace.origin_ns) / MS:g} ms")
    return target


# --- requests


def propose(world: World, args: Args) -> None:
    node = running(world, args[0])
    text = " ".join(args[1:])
    node.deliver(Proposed(world.next_request(node, f"propose {text}"), COMMAND, text.encode()))


def read(world: World, args: Args) -> None:
    node = running(world, args[0])
    request = world.next_request(node, "")
    node.requests[request] = f"read {request}"
    node.deliver(ReadRequested(request))


def transfer(world: World, args: Args) -> None:
    given = pairs(args, ("to", "at"))
    node = running(world, given["at"][0]) if "at" in given else world.leader
    if node is None:
        raise BadScript("there is no leader; add: at NODE")
    to = given.get("to", [None])[0]
    node.deliver(Transfer(world.next_request(node, f"transfer to {to}" if to else "transfer"), to))


def _change(
    world: World, args: Args, what: str, change: Callable[[Configuration, str], Configuration]
) -> None:
    names = list(args)
    node = world.leader
    if "at" in names:
        node = running(world, names.pop())
        names.remove("at")
    if node is None or node.view is None:
        raise BadScript("there is no leader; add: at NODE")
    wanted = node.view.configuration
    for name in names:
        wanted = change(wanted, world.nodes[name].name)
    node.deliver(ChangeRequested(world.next_request(node, f"{what} {' '.join(names)}"), wanted))


def _with(voter: bool) -> Callable[[Configuration, str], Configuration]:
    return lambda value, name: value.replaced(with_member=Member(name, name, voter))


def add(world: World, args: Args) -> None:
    if args[0] not in world.nodes:
        world.add_node(args[0]).start()
        world.network.dial_all(args[0])
        world.run_to(world.now_ns)
    _change(world, args, "add", _with(voter=False))


def promote(world: World, args: Args) -> None:
    _change(world, args, "promote", _with(voter=True))


def remove(world: World, args: Args) -> None:
    _change(world, args, "remove", lambda value, name: value.replaced(without=name))


def snapshot(world: World, args: Args) -> None:
    running(world, args[0]).take_snapshot(int(pairs(args[1:], ("size",)).get("size", ["1"])[0]))


# --- processes


def start(world: World, args: Args) -> None:
    for name in args:
        down(world, name).start()
        world.network.dial_all(name, world.network.latency_ns)


def kill(world: World, args: Args) -> None:
    for name in args:
        running(world, name).crash()


def stop(world: World, args: Args) -> None:
    node = running(world, args[0])
    incarnation = node.incarnation
    node.deliver(Stopping())

    def finish() -> None:
        if node.core is not None and node.incarnation == incarnation:
            node.deliver(Resigned())
            node.crash()

    world.at(world.now_ns + ns(pairs(args[1:], ("after",)).get("after", ["0"])[0]), finish)


def resign(world: World, args: Args) -> None:
    node = running(world, args[0])
    node.deliver(Stopping())
    node.deliver(Resigned())


def health(world: World, args: Args) -> None:
    for name in args[1:]:
        running(world, name).deliver(EligibilityChanged({"ok": True, "bad": False}[args[0]]))


def pause(world: World, args: Args) -> None:
    for name in args:
        running(world, name).paused = True


def resume(world: World, args: Args) -> None:
    for name in args:
        running(world, name).resume()


def release(world: World, args: Args) -> None:
    dead = down(world, args[0])
    given = pairs(args[1:], ("term", "incarnation"))
    message = dead.release_message()
    message = Release(
        dead.name,
        int(given.get("incarnation", [str(message.incarnation)])[0]),
        int(given.get("term", [str(message.term)])[0]),
    )

    def arrive(node: Node) -> None:
        if node.core is not None:
            node.deliver(Received(dead.name, 0, message))

    for node in world.nodes.values():
        route = (dead.name, node.name)
        if node is not dead and route not in world.network.cuts:
            # The supervisor uses its own connection, so it can overtake the dead node's messages.
            world.at(world.now_ns + world.network.latency_ns, lambda node=node: arrive(node))


# --- the network


def cut(world: World, args: Args) -> None:
    for route in routes(args):
        world.network.cut(route)


def heal(world: World, args: Args) -> None:
    for route in routes(args) if args else list(world.network.cuts):
        world.network.heal(route)


def redial(world: World, args: Args) -> None:
    for route in routes(args):
        world.network.redial(route)


def _rule(copies: int) -> Callable[[World, Args], None]:
    def rule(world: World, args: Args) -> None:
        kind: str | None = args[0] if args[0] in MESSAGES else None
        rest = list(args[1:] if kind or args[0] == "any" else args)
        times = 1
        if "times" in rest:
            times = int(rest.pop())
            rest.remove("times")
        for route in routes(rest):
            world.network.rules.append(Rule(route, kind, times, copies))

    return rule


def _field(key: str, arg: str) -> object:
    if arg in ("yes", "no"):
        return arg == "yes"
    if key in ("instance", "successor"):
        return arg
    if key == "token":
        return _token(arg)
    if ":" in arg:
        return Position(*map(int, arg.split(":")))
    return ns(arg) if key in DURATIONS else int(arg)


def _token(arg: str) -> Release:
    """Return the RELEASE in `NODE/INCARNATION/TERM/SUCCESSOR`."""
    instance, incarnation, term, successor = arg.split("/")
    return Release(instance, int(incarnation), int(term), successor)


def inject(world: World, args: Args) -> None:
    """Deliver a forged message immediately: `inject n2 to n1 VoteReply term=5 granted=yes`."""
    ((source, target),) = routes(args[:3])
    fields = dict(arg.split("=", 1) for arg in args[4:])
    generation = int(fields.pop("connection", "1"))
    values = {key: _field(key, arg) for key, arg in fields.items() if key != "without"}
    if "without" in fields:
        view = running(world, target).view
        require(view is not None, "a node without a view", target)
        values["configuration"] = encode(view.configuration.replaced(without=fields["without"]))
    message = MESSAGES[args[3]](**({"entries": ()} if args[3] == "Append" else {}), **values)
    running(world, target).deliver(Received(source, generation, message))


# --- inspection


def show(world: World, args: Args) -> None:
    what = args[0] if args and args[0] in SHOWS else "state"
    names = list(args[1:] if args and args[0] in SHOWS else args) or list(world.nodes)
    for name in names:
        world.trace.add(f"{name} {SHOWS[what](world.nodes[name])}")


def _state(node: Node) -> str:
    if node.core is None or node.view is None:
        return "down"
    view = node.view
    entries = log_of(node)
    last = entries[-1].position if entries else Position(0, 0)
    text = f"{'paused ' if node.paused else ''}{view.role} term {view.term}"
    if view.role != "leader":
        text += f", leader {view.leader or 'none'}"
    text += f", log {last}, committed {view.commit_index}"
    return text + (f", lease {node.now.left_within(view.lease_end) // MS} ms" if node.is_leased else "")


def _log(node: Node) -> str:
    entries = log_of(node) if node.core is not None else node.disk.entries
    return "log " + " ".join(str(entry.term) for entry in entries)


def _disk(node: Node) -> str:
    hard = node.disk.hard_state
    last = node.disk.entries[-1].position if node.disk.entries else Position(0, 0)
    removed = f", removed at {hard.removed}" if hard.removed != Position(0, 0) else ""
    return (
        f"disk term {hard.term}, vote {hard.vote or 'none'}, sticky {hard.sticky_ns // MS} ms, log {last}"
        + removed
    )


def _members(node: Node) -> str:
    return describe(node.view.configuration) if node.view else "down"


def _peers(node: Node) -> str:
    progress = node.core.progress if node.core is not None else {}
    return "match " + (", ".join(f"{peer} {found.match_index}" for peer, found in progress.items()) or "none")


def _snapshots(node: Node) -> str:
    marks = " ".join(str(mark.position) for mark in node.disk.marks)
    text = f"snapshots {marks or 'none'}, log on disk after {node.disk.base}"
    return text + (f", in memory after {node.core._state.log.base}" if node.core is not None else "")


SHOWS = {
    "state": _state,
    "log": _log,
    "disk": _disk,
    "members": _members,
    "peers": _peers,
    "snapshots": _snapshots,
}


class Spec(NamedTuple):
    """A row of the command table. Setup commands do not start the cluster.

    `act` returns the time in ns up to which the world should then run, or None for the current time.
    """

    act: Callable[[World, Args], int | None]
    is_setup: bool
    usage: str
    meaning: str


CLUSTER = """\
  cluster NODE… [learners NODE…] [priority NODE N…] [preempt NODE…] [election MIN-MAX] [heartbeat MS]
          [latency MS] [disk MS] [leader NODE [term T] [log N]]
      must come first; lists the voters and their common settings; with `leader`, that node
      already leads term T and all logs end at index N"""
COMMANDS: dict[str, Spec] = {
    "given": Spec(
        put_on_disk,
        True,
        "given NODE [term T] [vote NODE] [sticky MS] [log TERM…]",
        "set the disk contents of a stopped node; the log is a list of terms from index 1",
    ),
    "timeout": Spec(set_timeout, True, "timeout NODE MS", "fix the node's random election timeout"),
    "timing": Spec(set_timing, True, "timing NODE MIN-MAX", "set election min and max of a stopped node"),
    "clock": Spec(set_clock, True, "clock NODE [boot RATE] [raw RATE]", "set clock rates (1 is accurate)"),
    "disk": Spec(
        set_disk,
        True,
        "disk NODE MS|stuck",
        "set the sync latency; a stuck disk waits for the next disk command",
    ),
    "space": Spec(set_room, True, "space NODE yes|no", "set whether a received snapshot fits on the disk"),
    "latency": Spec(set_latency, True, "latency NODE from|to NODE… MS", "set the network latency"),
    "run": Spec(run, False, "run to MS | run for MS", "advance time, up to and including that moment"),
    "propose": Spec(propose, False, "propose NODE TEXT", "propose a command"),
    "read": Spec(read, False, "read NODE", "request a linearizable read"),
    "transfer": Spec(
        transfer,
        False,
        "transfer [to NODE] [at NODE]",
        "transfer leadership (default: to the best voter, requested at the leader)",
    ),
    "add": Spec(add, False, "add NODE [at NODE]", "add a learner, starting it first if it is new"),
    "promote": Spec(promote, False, "promote NODE… [at NODE]", "promote learners, in a single change"),
    "remove": Spec(remove, False, "remove NODE… [at NODE]", "remove members, in a single change"),
    "snapshot": Spec(snapshot, False, "snapshot NODE [size BYTES]", "snapshot all applied entries"),
    "start": Spec(start, False, "start NODE…", "restart nodes from their disks, as new incarnations"),
    "kill": Spec(kill, False, "kill NODE…", "crash nodes, losing unsynced writes"),
    "stop": Spec(
        stop,
        False,
        "stop NODE [after MS]",
        "shut down gracefully: stop resources for MS, send RELEASE and exit",
    ),
    "resign": Spec(resign, False, "resign NODE", "like stop, but the process keeps running"),
    "health": Spec(health, False, "health ok|bad NODE…", "set the result of the health check"),
    "pause": Spec(pause, False, "pause NODE…", "suspend nodes; their inputs are queued"),
    "resume": Spec(resume, False, "resume NODE…", "resume nodes: an overdue timer first, then queued inputs"),
    "release": Spec(
        release,
        False,
        "release NODE [term T] [incarnation N]",
        "have the supervisor of a dead node send RELEASE to all peers (P4)",
    ),
    "cut": Spec(cut, False, "cut NODE from|to NODE…", "partition nodes, in both directions or one"),
    "heal": Spec(heal, False, "heal [NODE from|to NODE…]", "heal partitions (default: all) and reconnect"),
    "redial": Spec(
        redial,
        False,
        "redial NODE to NODE…",
        "reconnect; messages in flight on the old connection still arrive",
    ),
    "drop": Spec(
        _rule(0), False, "drop KIND|any NODE from|to NODE… [times N]", "drop the next matching messages"
    ),
    "duplicate": Spec(
        _rule(2),
        False,
        "duplicate KIND|any NODE from|to NODE… [times N]",
        "deliver the next matching messages twice",
    ),
    "inject": Spec(
        inject,
        False,
        "inject NODE to NODE KIND FIELD=VALUE…",
        "deliver a forged or delayed message immediately",
    ),
    "show": Spec(
        show,
        False,
        "show [log|disk|members|peers|snapshots] [NODE…]",
        "print the state of nodes (default: all)",
    ),
}


def execute(world: World | None, args: Args) -> tuple[World, list[str]]:
    """Run one command and return the world and the trace. The first command creates the world."""
    if world is None:
        if args[0] != "cluster":
            raise BadScript("the first command must be: cluster NODE…")
        return cluster(args[1:]), []
    command = COMMANDS.get(args[0])
    if command is None:
        raise BadScript(f'"{args[0]}" is not one of: cluster {" ".join(COMMANDS)}')
    if not command.is_setup and not world.has_started:
        world.begin()
    try:
        target = command.act(world, args[1:])
    except (KeyError, IndexError, ValueError, TypeError) as error:
        raise BadScript(f"{type(error).__name__}: {error}; usage: {command.usage}") from error
    world.run_to(world.now_ns if target is None else target)
    return world, world.trace.take()
