"""The interface watch on a fake clock. tests/system/vip/test_interfaces.py uses real interfaces."""

from unittest import mock

import pytest
from support.fakes.hook_processes import LOG, MS, SECOND, FakeLoop

from raftctl.config.vips import VirtualAddress
from raftctl.failover.carrier import STABLE_NS
from raftctl.resources.context import NodeContext
from raftctl.resources.vip import interfaces


@pytest.mark.parametrize("is_leader", [True, False])
def test_only_the_leader_recovers_before_its_interface_is_stable(monkeypatch, is_leader):
    for name in ("RouteSocket", "RouteEvents"):
        monkeypatch.setattr(interfaces, name, mock.Mock)
    monkeypatch.setattr(interfaces, "is_running", lambda name: False)
    loop = FakeLoop()
    loop.watch = mock.Mock()
    context = NodeContext(loop, LOG, config=None)
    vip = VirtualAddress("10.0.0.50", 32, "lo")
    changes = []
    interfaces.InterfaceWatch(context, vip, lambda: is_leader, changes.append, election_min_ns=SECOND)
    assert changes[-1].problem
    monkeypatch.setattr(interfaces, "is_running", lambda name: True)
    loop.run(1000)  # until the next poll
    assert (changes[-1].problem is None) == is_leader
    loop.run(STABLE_NS // MS)
    assert changes[-1].problem is None
