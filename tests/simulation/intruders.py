"""An intruder who forges Raft messages, using only what a cluster without a secret reveals.

No honest node could send these messages. They must not change the receiver's term, vote, stickiness, role or
log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable

from raftctl.cluster.hello import PEER, RAFT, VERSION, Hello
from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.messages import (
    COMMAND,
    ORIGIN,
    Append,
    AppendReply,
    Entry,
    Message,
    Position,
    PreVoteReply,
    Release,
    Removed,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftctl.raft.wire_format import encode_message
from raftctl.util.errors import ProtocolError

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.rng import Rng
    from simulation.world import World

MS = 1_000_000
INTRUDER = "intruder"
ADDRESS = "tcp://intruder:1"
YEARS = 2**62  # 146 years in ns
HIGH = 2**64 - 1
LEAP = 2**33  # fits every field, but is unreachable by real elections


def send_forgery(world: World, rng: Rng, process: Process) -> None:
    """Send a random forged message to `process`."""
    core = process.machine.core
    if not core.commit_index:
        return  # a node that has never seen a leader cannot detect a forgery
    what = rng.choice(list(_FORGERIES))
    world.trace(INTRUDER, f"sends {what} to {process.host.name}")
    hello = Hello(
        VERSION,
        PEER,
        process.machine.cluster_id,
        ADDRESS,
        "",
        INTRUDER,
        1,
        "s1",
        generation=1,
    )
    process.post(("frame", hello, RAFT, encode_message(_FORGERIES[what](process))))


def receive_forgery(process: Process, hello: Hello, kind: int, body: bytes) -> None:
    """Deliver a forged frame as `server/loop.py` would, and check that nothing has changed."""
    before = _raft_state(process)
    try:
        process.machine.receive(process.now, hello, kind, body)
    except ProtocolError as fault:
        process.world.trace(process.host.name, f"closes the connection: {fault}")
    if _raft_state(process) != before:
        process.world.fail(
            "P8: forged message changed a node", f"{process.host.name}: {before}, then {_raft_state(process)}"
        )


def _raft_state(process: Process) -> tuple:
    state = process.machine.core._state
    return state.hard, state.role, state.leader, state.sticky, state.log.last, state.commit_index


def _leader(process: Process) -> tuple[str, int]:
    """Return this node's leader (or the node itself) and a live incarnation of it."""
    state = process.machine.core._state
    return state.sticky.to or process.instance, state.sticky.incarnation or process.incarnation


def _append(process: Process, **changes: object) -> Append:
    """Return an Append that would be valid without `changes`."""
    core = process.machine.core
    made = Append(core.term + 1, 1, process.timing.election_min, 1, core._state.log.last, 0, ())
    return made._replace(**changes)


def _removed(process: Process) -> Removed:
    intruder = Member(INTRUDER, ADDRESS, True)
    return Removed(
        Position(process.machine.core.term, 2**40),
        encode(configuration(process.machine.core.configuration.cluster_id, [intruder])),
    )


def _conflict(process: Process) -> Append:
    """Return an Append that conflicts with a committed entry."""
    core = process.machine.core
    return _append(process, previous=Position(core.term + 1, core.commit_index))


def _invalid_command(process: Process) -> Append:
    term = process.machine.core.term + 1
    last = process.machine.core._state.log.last
    return _append(process, entries=(Entry(term, last.index + 1, COMMAND, b"no command"),), commit=HIGH >> 1)


def _append_reply(process: Process, term: int) -> AppendReply:
    return AppendReply(process.machine.core.term + term, 0, 0, False, 0, ORIGIN)


def _token(process: Process) -> Release:
    """Return the token with which the leader would transfer leadership to `process`."""
    return Release(*_leader(process), process.machine.core.term, process.instance)


def _vote(process: Process, term: int, token: Release | None = None) -> Vote:
    return Vote(process.machine.core.term + term, Position(1, 2**40), token)


_FORGERIES: dict[str, Callable[[Process], Message]] = {
    "AppendReply with the maximum term": lambda process: AppendReply(HIGH, 0, 0, False, 0, ORIGIN),
    "AppendReply with a distant term": lambda process: _append_reply(process, LEAP),
    "AppendReply with the next term": lambda process: _append_reply(process, 1),
    "VoteReply with the next term": lambda process: VoteReply(process.machine.core.term + 1, False),
    "PreVoteReply with the next term": lambda process: PreVoteReply(process.machine.core.term + 1, False, 0),
    "Vote with a distant term": lambda process: _vote(process, LEAP),
    "Vote with another node's token": lambda process: _vote(process, 1, _token(process)),
    "Append with a distant term": lambda process: _append(process, term=process.machine.core.term + LEAP),
    "Append with years of stickiness": lambda process: _append(process, election_min=YEARS),
    "Append that conflicts": _conflict,
    "Append with an invalid command": _invalid_command,
    "Removed": _removed,
    "Release in the leader's name": lambda process: _token(process)._replace(successor=""),
    "TimeoutNow with another node's token": lambda process: TimeoutNow(
        Release(INTRUDER, 1, process.machine.core.term, "another"), ORIGIN
    ),
    "TimeoutNow in the leader's name": lambda process: TimeoutNow(_token(process), ORIGIN),
}
