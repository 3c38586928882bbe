"""The probe before a takeover, on a fake interface. tests/system/vip/test_arp.py uses real ones."""

from __future__ import annotations

import errno
import os
import socket
from unittest import mock

import pytest

from raftctl.config.vips import VirtualAddress
from raftctl.failover.model import Report
from raftctl.failover.vip_timing import TAKEOVER_PROBES
from raftctl.resources.vip import arp
from raftctl.resources.vip import probe as vip_probe
from raftctl.util.event_loop import Timer

VIPS = [VirtualAddress("10.99.0.50", 32, "lo")]


@pytest.fixture
def link(monkeypatch):
    """The packet socket of an Ethernet interface on which nobody answers."""
    fake = mock.MagicMock(own=bytes(6))
    monkeypatch.setattr(arp, "_PacketSocket", lambda interface: fake)
    monkeypatch.setattr(arp.Neighbors, "_listeners", lambda _: [])
    monkeypatch.setattr(vip_probe, "RouteSocket", mock.Mock)
    monkeypatch.setattr(vip_probe, "find_interface", lambda *_: socket.if_nametoindex("lo"))
    monkeypatch.setattr(vip_probe, "is_running", lambda interface: True)
    monkeypatch.setattr(vip_probe, "uses_arp", lambda interface: True)
    return fake


def test_p6_vip_counts_as_unanswered_only_after_several_probes(link):
    assert vip_probe.why_maybe_in_use(VIPS) == ""
    assert link.send_arp.call_count == TAKEOVER_PROBES > 1


@pytest.mark.parametrize("sent", [0, TAKEOVER_PROBES - 1])
def test_p6_system_error_while_probing_does_not_count_as_unanswered(link, sent):
    link.send_arp.side_effect = [*[None] * sent, OSError(errno.ENOBUFS, os.strerror(errno.ENOBUFS))]
    assert vip_probe.why_maybe_in_use(VIPS)


def test_a_host_without_carrier_does_not_take_that_for_a_successor(link, monkeypatch):
    monkeypatch.setattr(vip_probe, "is_running", lambda interface: False)
    results = ["", vip_probe.why_maybe_in_use(VIPS), "02:00:00:00:00:01 answers for 10.99.0.50"]
    context, on_answer = mock.Mock(), mock.Mock()
    context.loop.after.return_value = Timer()
    probe = vip_probe.SuccessorProbe(context, lambda loop, vips, done: done(results.pop(0)), on_answer)
    probe.follow(Report(frozen=("db.service",)))
    while results:
        on_answer.assert_not_called()
        context.loop.after.call_args.args[1]()
    on_answer.assert_called_once()
