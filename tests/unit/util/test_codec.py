"""util/codec.py: typed records to and from JSON."""

from __future__ import annotations

import json
from typing import NamedTuple, Optional, Union

import pytest

from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import Failure, Report, State
from raftctl.util import codec


def test_nested_records_survive_json():
    cause = Cause(Reason.SCRIPT_FAILED, "leader", "status 1")
    report = Report(State.RUNNING, idle=False, cause=cause, failures=(Failure(cause, 1.5),), units=("a", "b"))
    assert codec.decode(Report, json.loads(json.dumps(codec.encode(report)))) == report


def test_unknown_fields_are_ignored_and_missing_ones_take_their_defaults():
    assert codec.decode(Report, {"record": 7, "weather": "fine"}) == Report(record=7)


def test_a_renamed_field_keeps_its_stored_name():
    members = codec.encode(Report(blocking_duplicate=("app.service", "h2")))
    assert members["blockingCopy"] == ["app.service", "h2"] and "blockingDuplicate" not in members
    assert codec.decode(Report, members).blocking_duplicate == ("app.service", "h2")


def test_an_integer_is_accepted_as_a_float():
    assert codec.decode(Failure, {"cause": {"reason": "idle"}, "at": 2}).at == 2


@pytest.mark.parametrize(
    "value",
    [
        None,
        [],
        {"record": True},
        {"record": "7"},
        {"record": None},
        {"idle": 1},
        {"state": "asleep"},
        {"state": []},
        {"units": "ab"},
        {"units": [1]},
        {"cause": {}},
        {"failures": [None]},
    ],
)
def test_a_value_of_the_wrong_shape_is_a_value_error(value):
    with pytest.raises(ValueError):
        codec.decode(Report, value)


class Ping(NamedTuple):
    sent_at: int = 0


class PutValue(NamedTuple):
    value: bytes
    labels: Optional[dict[str, int]] = None


class Batch(NamedTuple):
    messages: tuple[Union[Ping, PutValue], ...] = ()
    from_: str = ""


def test_members_of_a_union_carry_their_kind():
    batch = Batch((Ping(1), PutValue(b"\xff", {"a_b": 1})), "h1")
    encoded = {
        "messages": [
            {"kind": "ping", "sentAt": 1},
            {"kind": "put_value", "value": "/w==", "labels": {"a_b": 1}},
        ],
        "from": "h1",
    }
    assert codec.encode(batch) == encoded
    assert codec.decode(Batch, encoded) == batch


def test_an_unknown_kind_has_its_own_error():
    messages = codec.Tagged(Union[Ping, PutValue])
    assert type(messages.decode(messages.encode(Ping(3)))) is Ping
    with pytest.raises(codec.UnknownKind):
        messages.decode({"kind": "pong"})


def test_lenient_decoding_drops_only_the_invalid_parts():
    messages = [{"kind": "pong"}, {"kind": "put_value", "value": "?"}, {"kind": "ping"}]
    encoded = {"messages": messages, "from": 7}
    assert codec.decode(Batch, encoded, lenient=True) == Batch((Ping(),))
    with pytest.raises(codec.DecodeError):
        codec.decode(Batch, encoded)
