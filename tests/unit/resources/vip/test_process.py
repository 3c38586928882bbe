"""The VIP process on a fake kernel. tests/system/vip/test_vip_process.py uses the real one."""

import socket
from unittest import mock

from raftctl import ipc
from raftctl.config.vips import VirtualAddress
from raftctl.failover.vip_timing import VipGoal
from raftctl.resources.vip import process
from raftctl.util.quantities import HOUR


def test_vips_are_removed_only_after_a_delay_when_the_supervisor_dies(monkeypatch):
    system = mock.MagicMock()  # serves as both the kernel and the clock, to record the order of their calls
    monkeypatch.setattr(process, "RouteSocket", lambda: system)
    monkeypatch.setattr(process, "time", system)
    for name in ("Neighbors", "RouteEvents"):
        monkeypatch.setattr(process, name, mock.Mock)
    monkeypatch.setattr(process._Renewal, "_step", lambda renewal: 0)
    supervisor, sock = socket.socketpair()
    with supervisor:
        job = ipc.VipJob(1, VirtualAddress("10.0.0.50", 32), VipGoal.HOLD)
        assert ipc.send_message(supervisor, ipc.VipJobs((job,)))
    with sock:
        assert process._Renewal(sock, lambda: HOUR).run() == 0
    calls = [call for call in system.method_calls if call != mock.call.addresses()]
    assert calls == [mock.call.sleep(process.KILLED_WITHIN_S), mock.call.remove(mock.ANY)]
