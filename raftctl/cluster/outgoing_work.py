"""How a host reports its outgoing work (P6): `HostWork` to its own node, and three messages to the peers.

`wait_for_former_application.py` consumes both. This module is separate so that a guardian and `after-stop`
start without importing the consensus core: the next leader waits for the message of `after-stop`.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from raftctl.base.errors import PeerFault
from raftctl.raft.messages import INDEX

# The state of a host's work, as its guardian reports it. OPEN: a `leader` hook has begun, and its outgoing
# work has not ended; FAILED: that ended, but not with status 0.
NONE = "none"
OPEN = "open"
FAILED = "failed"
WORK = (NONE, OPEN, FAILED)

# The messages (*words*) about outgoing work in an OUTGOING frame. ENDED is sent by the guardian of that host
# (`guardian/application_end.py`), or by its node as a follower.
GOES_ON = 1
ENDED = 2
# Sent once by a node whose guardian is gone: the work of its host continues, and the next message about it
# comes from a process that has yet to start.
LEFT_BEHIND = 3
# GOES_ON is repeated twice a second.
GOES_ON_EVERY_NS = 500_000_000

_WORD = struct.Struct("!BQ")


def encode_word(word: int, index: int) -> bytes:
    """Return the body of an OUTGOING frame: one of the three words, about the work of record `index`."""
    return _WORD.pack(word, index)


def read_word(body: bytes) -> tuple[int, int]:
    """Return (word, index); raise `PeerFault` for anything that `encode_word` does not write."""
    if len(body) != _WORD.size or body[0] not in (GOES_ON, ENDED, LEFT_BEHIND):
        raise PeerFault(f"malformed report on outgoing work, {len(body)} bytes")
    word, index = _WORD.unpack(body)
    if index not in INDEX.values:
        raise PeerFault(f"report on outgoing work with the invalid record index {index}")
    return word, index


class HostWork(NamedTuple):
    """The report of this host's guardian to its node.

    `index`: the record of the work that is not over, 0 if unknown. `ended`: all work of this host under
    records up to this index is over, and no more starts under them. `has_work`: the host has a `leader` hook,
    or a `lead` command waits or runs here. `limit`: how long the outgoing work may take, in ns; 0 if there is
    nothing to end but virtual addresses. `begun`: the record under which a `leader` hook has run to its end;
    `begun_well`: it had status 0. `ends`: a number that changes whenever `begun_well` is a new result: after
    the last try of a `leader` hook, and at a reload after a failed one. `delay`: how long the kernel may take
    to remove the virtual addresses, in ns, 0 for none. `pause`: the log index of the last pause or resume
    that the guardian has carried out.
    """

    state: str
    index: int
    ended: int
    has_work: bool
    limit: int
    begun: int = 0
    begun_well: bool = True
    ends: int = 0
    delay: int = 0
    pause: int = 0
