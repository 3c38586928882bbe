"""The key of the replicated database, and the frames about it (P10)."""

from __future__ import annotations

import pytest
from support.in_memory.database_servers import TAKEOVER_MS, running, stale_site

from raftctl.cluster.database.position_exchange import PositionFrame
from raftctl.cluster.hello import POSITION
from raftctl.cluster.records import encode_record
from raftctl.cluster.store.requests import RequestKind
from raftctl.failover.database.rules import DatabaseReport, UnfitReason
from raftctl.kv.command_format import encode_put
from raftctl.kv.rules import REPLICATION_KEY
from raftctl.util.errors import ProtocolError
from raftctl.util.refusals import RefusalReason


def remove_key(server):
    server.site.world.max_lag_ns.pop(server.node.address)
    server.power_off()
    server.boot()


@pytest.mark.slow
def test_a_server_without_the_key_does_not_lead_until_it_has_left_all_servers():
    site = running()
    h1, h2 = site.servers
    remove_key(h2)
    site.run(2000)
    assert site.transfer(h2).refusal.reason is RefusalReason.SUCCESSOR_INELIGIBLE
    remove_key(h1)
    site.until(lambda: site.world.leaders() and not site.leader.store.get(REPLICATION_KEY))
    site.run(3000)
    assert [node.published.replication for node in site.nodes] == [None] * 3


def test_a_witness_does_not_miss_the_key():
    assert not [line for line in running().nodes[2].decisions if "replication" in line]


def test_p10_the_record_is_void_once_a_host_has_taken_over_without_a_nomination():
    site = running()
    h1, h2 = site.servers
    h1.power_off()
    remove_key(h2)
    site.until(lambda: h2.node.published.record)
    h2.power_off()
    h1.boot()
    site.run(TAKEOVER_MS)
    assert (site.primaries, h1.unfit) == ([], UnfitReason.NO_PRIMARY)


@pytest.mark.parametrize("value", [b"", b"[]", b'{"isFinal":true}', b'{"promotion":"$(x)"}'])
def test_p10_an_unreadable_record_promotes_nobody_but_the_operators_choice(value):
    site, h1, _ = stale_site()
    site.call(RequestKind.PROPOSE, encode_put(REPLICATION_KEY, value))
    h1.boot()
    site.run(TAKEOVER_MS)
    assert site.primaries == []
    site.promote(h1)
    site.until(lambda: site.primaries == [h1])


@pytest.mark.slow
def test_a_frame_is_made_safe_to_display_or_rejected():
    site = running()
    h1, h2, _ = site.nodes
    report = DatabaseReport(progress="\x1b[2J" + "x" * 5000, since=1e300, saved=("a\nb",) * 100)
    h1.replica.receive(site.world.instant, h2.hello(), POSITION, encode_record(PositionFrame(report)))
    h1.tick()
    shown = h1.published.replication.servers[1].report
    assert (shown.progress, shown.since, shown.saved) == ("?[2J" + "x" * 196, 2**40, ("a?b",) * 16)
    with pytest.raises(ProtocolError):
        h1.replica.receive(site.world.instant, h2.hello(), POSITION, b"[")
