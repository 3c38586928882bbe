"""The JSON records in `records.txt` of tests/compatibility/, and the codes in `codes.json`.

The samples are generated from the records' types, so that no member is left out or at its default. The tests
start from the recorded text, so a new member needs no change here.
"""

from __future__ import annotations

import enum
import itertools
import json
import typing
from typing import Any, Callable, NamedTuple, Union

from raftctl import actions, ipc
from raftctl.cli.deploy.host_state import DeployRecord
from raftctl.cluster import hello, leader_changes
from raftctl.cluster.database import manual_promotion
from raftctl.cluster.database.position_exchange import PositionFrame
from raftctl.cluster.members import membership
from raftctl.cluster.peers.reach import ReachFrame
from raftctl.cluster.records import encode_record
from raftctl.cluster.store import requests
from raftctl.failover.database.following import LocalData
from raftctl.failover.database.rules import PrimaryRecord
from raftctl.failover.model import Duplicates, Emergency, FollowerRuns, Journal
from raftctl.failover.notify.history_entry import HistoryEntry
from raftctl.kv.jobs import JobRecord
from raftctl.kv.locks import LockRecord
from raftctl.observe.differences import FileListing
from raftctl.observe.doctor import DoctorReport
from raftctl.observe.report import MemberReport
from raftctl.util import codec
from support.recorded.messages import CODES


class Form(NamedTuple):
    """A record or a union of records, and its codec.

    `is_strict`: its reader fails on a value that it does not expect, so nulls are recorded too.
    """

    annotation: Any
    decode: Callable[[bytes], Any]
    encode: Callable[[Any], bytes]
    is_strict: bool = True


def _channel(union, tagged):
    def decode(line):
        messages = ipc.MessageReader(tagged).receive(line)
        assert messages, "the message was skipped as unknown"
        return messages[0]

    return Form(union, decode, ipc.encode)


def _record(record_type, *, is_strict=True):
    return Form(
        record_type, lambda line: codec.decode(record_type, json.loads(line)), encode_record, is_strict
    )


FORMS = {
    # The VIP process is a fork of its supervisor, so their messages never pass between releases.
    "from-node": _channel(ipc.FromNode, ipc.FROM_NODE),
    "to-node": _channel(ipc.ToNode, ipc.TO_NODE),
    "from-lead": _channel(ipc.FromLead, ipc.FROM_LEAD),
    "to-lead": _channel(ipc.ToLead, ipc.TO_LEAD),
    "journal": _record(Journal),
    "emergency": _record(Emergency),
    "history": _record(HistoryEntry, is_strict=False),
    "job": _record(JobRecord),
    "lock": _record(LockRecord),
    "hello": _record(hello.Hello),
    "election": _record(leader_changes.Election),
    "join-reply": _record(membership.JoinReply, is_strict=False),
    "remote-action": _record(requests.RemoteAction),
    "member-report": _record(MemberReport, is_strict=False),
    "doctor-report": _record(DoctorReport, is_strict=False),
    "announcement": _record(hello.Announcement),
    "reach": _record(ReachFrame),
    "copies": _record(Duplicates),
    "position": _record(PositionFrame, is_strict=False),
    "choice": _record(manual_promotion._Choice),
    "file-listing": _record(FileListing, is_strict=False),
    "primary": _record(PrimaryRecord),
    "follower-runs": _record(FollowerRuns),
    "local-data": _record(LocalData),
    # Only the record outlasts a deployment. The command and its agents are always the same program.
    "deploy": _record(DeployRecord),
    **{f"request-{name}": _record(action.request_type) for name, action in actions.ACTIONS.items()},
    **{
        f"reply-{name}": _record(action.reply_type, is_strict=actions.Trait.REPORT not in action.traits)
        for name, action in actions.ACTIONS.items()
    },
}


def _fill(annotation, numbers, with_nulls, name="", default=None):
    """Return a value of the type `annotation` other than `default`; `with_nulls`: None where possible."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is Union:
        if with_nulls and type(None) in arguments:
            return None
        return _fill(arguments[0], numbers, with_nulls, name, default)
    if origin is tuple:
        return tuple(_fill(each, numbers, with_nulls, name) for each in arguments if each is not ...)
    if origin is dict:
        return {"key": _fill(arguments[1], numbers, with_nulls, name)}
    if hasattr(annotation, "_fields"):
        return annotation._make(
            _fill(hint, numbers, with_nulls, field, annotation._field_defaults.get(field))
            for field, hint in typing.get_type_hints(annotation).items()
        )
    if issubclass(annotation, enum.Enum):
        return next(member for member in annotation if member is not default)
    number = next(numbers)
    return {bool: not default, int: number, float: number + 0.5, str: name, bytes: name.encode()}[annotation]


def make_lines():
    """Yield the lines of `records.txt`: `FORM/RECORD[/nulls] JSON`."""
    for name, form in FORMS.items():
        for record_type in typing.get_args(form.annotation) or (form.annotation,):
            full, nulls = (
                form.encode(_fill(record_type, itertools.count(101), with_nulls)).rstrip()
                for with_nulls in (False, True)
            )
            label = f"{name}/{codec.kind_of(record_type)}".encode()
            yield b"%s %s\n" % (label, full)
            if form.is_strict and nulls != full:
                yield b"%s/nulls %s\n" % (label, nulls)


def find_codes():
    """Return the name of each enum in a message or a file → its values."""
    types = [*CODES, *(form.annotation for form in FORMS.values())]
    for each in types:  # grows as types are found
        parts = typing.get_type_hints(each).values() if hasattr(each, "_fields") else typing.get_args(each)
        types += [part for part in parts if part not in types]
    return {each.__name__: [code.value for code in each] for each in types if isinstance(each, enum.EnumMeta)}
