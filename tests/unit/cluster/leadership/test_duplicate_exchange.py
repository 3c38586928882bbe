"""What a node passes on to its controller about the other servers' copies of a unit (P6.16)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftctl.cluster.leadership.duplicate_exchange import DuplicateExchange
from raftctl.cluster.records import encode_record
from raftctl.failover.model import Duplicates
from raftctl.util.errors import ProtocolError
from raftctl.util.instants import Instant

NOW = Instant(1, 1)
DB = ("db.service",)
ASKING = Duplicates(wanted=DB)
RUNNING = Duplicates(checked=DB, running=DB)


def make_exchange(own):
    core = SimpleNamespace(
        configuration=SimpleNamespace(find=lambda each: None if each == "stranger" else each),
        is_witness=lambda each: each == "witness",
        name=str,
    )
    peers = SimpleNamespace(reached={}, transport=SimpleNamespace(announce=lambda kind, body: None))
    return DuplicateExchange(own, core, peers)


def find_running(sender, *answers):
    """Return the units that a leader takes to be running elsewhere after these `answers`."""
    exchange = make_exchange("h1")
    exchange.advance(NOW, ASKING)
    for answer in answers:
        exchange.receive(NOW, sender, encode_record(answer))
    exchange.advance(NOW, ASKING)
    return tuple(unit for server in exchange.servers for unit in server.duplicates.running)


def test_only_a_check_that_finds_nothing_ends_a_copy():
    restarted = Duplicates(stopping=DB)  # it has not been asked again yet
    assert find_running("h2", RUNNING, restarted) == DB
    assert find_running("h2", RUNNING, restarted, Duplicates(checked=DB)) == ()


@pytest.mark.parametrize("sender", ["witness", "stranger"])
def test_only_the_copy_of_a_server_counts(sender):
    assert find_running(sender, RUNNING) == ()


@pytest.mark.parametrize(("own", "asked"), [("h2", DB), ("witness", ())])
def test_only_a_server_queries_its_units(own, asked):
    exchange = make_exchange(own)
    exchange.receive(NOW, "h1", encode_record(ASKING))
    assert exchange.asked == asked


def test_a_name_that_cannot_be_an_argument_is_rejected():
    with pytest.raises(ProtocolError):
        make_exchange("h2").receive(NOW, "h1", encode_record(Duplicates(wanted=("a\0.service",))))
