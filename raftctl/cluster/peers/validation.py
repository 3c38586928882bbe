"""Rejects Raft messages that no honest peer could send, before they reach the core (P8). Pure.

`raft/wire_format.py` range-checks numbers and IDs, and `admission.py` checks the sender's cluster. The rules
here depend on the sender and on this node's state.
"""

from __future__ import annotations

from typing import Callable

from raftctl.cluster.hello import SUPERVISOR, Hello
from raftctl.cluster.peers.admission import TERM_GAP_TEXT
from raftctl.kv import command_format, takeover_record
from raftctl.kv.format_level import decode_level
from raftctl.kv.snapshot_format import Loader
from raftctl.kv.takeover_record import Record
from raftctl.raft import messages
from raftctl.raft.core import Core
from raftctl.raft.messages import (
    COMMAND,
    LEVEL,
    TAKEOVER,
    Append,
    AppendReply,
    EligibilityReport,
    Entry,
    Install,
    InstallReply,
    Instance,
    Message,
    PreVoteReply,
    Release,
    Removed,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftctl.raft.wire_format import decode_message
from raftctl.util.errors import Malformed, ProtocolError

# Requests are only sent to members, so these replies are ignored from any other node.
REPLIES = (PreVoteReply, VoteReply, AppendReply, InstallReply, Removed)

# Messages that name their sender. A leader may only release itself, and only the successor may use a token.
_CLAIMED_SENDER: dict[type, Callable[..., str]] = {
    Release: lambda message: message.instance,
    TimeoutNow: lambda message: message.token.instance,
    Vote: lambda message: message.token.successor if message.token else "",
}


def read_raft_message(hello: Hello, body: bytes) -> Message:
    """Return the message in `body`; raise `ProtocolError` for a malformed one, or for the wrong sender."""
    try:
        message = decode_message(body)
        if isinstance(message, Append):
            _check_entries(message.entries)
        elif isinstance(message, Install) and not message.offset:
            _check_first_chunk(message)
    except Malformed as error:
        raise ProtocolError(str(error)) from error
    get_sender = _CLAIMED_SENDER.get(type(message))
    claimed = get_sender(message) if get_sender else ""
    if claimed not in ("", hello.instance):
        raise ProtocolError(f"{type(message).__name__} on behalf of another node")
    if hello.role == SUPERVISOR and not isinstance(message, Release):
        raise ProtocolError("a supervisor may only release its own node")
    return message


def _check_entries(entries: tuple[Entry, ...]) -> None:
    """Reject malformed bodies. Once committed, they would crash every node at every start."""
    for entry in entries:
        if entry.kind == COMMAND:
            command_format.decode(entry.body)
        elif entry.kind == TAKEOVER:
            _check_takeover(entry)
        elif entry.kind == LEVEL:
            decode_level(entry.body)


def _check_takeover(entry: Entry) -> None:
    record = takeover_record.decode(entry.index, entry.term, entry.body)
    if isinstance(record, Record) and not (
        messages.is_id(record.instance)
        and record.delay_ns in messages.TAKEOVER_DELAY.values
        and record.stop_limit_ns in messages.WORK_LIMIT.values
    ):
        raise Malformed(f"invalid takeover entry: instance {record.instance}, delay {record.delay_ns} ns")


def _check_first_chunk(message: Install) -> None:
    """Reject a snapshot whose first chunk is malformed. Loading it would crash the node."""
    loader = Loader()
    loader.feed(message.data)
    if len(message.data) == message.mark.size:
        loader.finish()


def check_against(core: Core, own: Instance, message: Message) -> None:
    """Raise `ProtocolError` if no honest peer could send `message` to `own`, given the state of `core`."""
    term = _term_of(message)
    own_term = core.term
    if term > own_term and messages.is_term_jump(term, own_term):
        raise ProtocolError(
            f"{type(message).__name__} in term {term}, but this node is in {own_term}: {TERM_GAP_TEXT}"
        )
    if isinstance(message, TimeoutNow) and message.token.successor != own:
        raise ProtocolError("TimeoutNow has a token for another node")
    if isinstance(message, Append) and core.contradicts(message):
        raise ProtocolError(f"Append in term {term} conflicts with committed entries")


def _term_of(message: Message) -> int:
    if isinstance(message, TimeoutNow):
        return message.token.term
    if isinstance(message, Removed):
        return message.position.term
    return 0 if isinstance(message, EligibilityReport) else message.term
