"""A host is unhealthy while it needs a watchdog device that it could not arm. A reset is explained."""

import contextlib

import pytest
from support.fakes.hook_processes import LOG, FakeLoop, node

from raftctl import ipc
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.journal import encode_journal
from raftctl.failover.model import ArmedReboot, Journal
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.resources.context import NodeContext
from raftctl.resources.manager import Platform
from raftctl.supervisor.host import Host
from raftctl.util.quantities import SECOND

DEVICE = "/dev/watchdog"
ARMED = encode_journal(Journal(stop_error=Cause(Reason.STOP_UNVERIFIABLE), watchdog=DEVICE)).decode()


@pytest.mark.parametrize(
    "hooks, journal, expected",
    [
        (["leader"], None, True),
        ([], None, False),
        (["leader"], ARMED, False),
    ],
    ids=["needed", "not needed", "armed by this node"],
)
def test_a_busy_device_counts_only_until_it_is_free(tmp_path, hooks, journal, expected):
    problems = {(DEVICE, 17): "in use"}
    loop = FakeLoop()
    platform = Platform(
        save_journal=lambda *arguments: None,
        disarm_watchdog=lambda path: None,
        inspect_watchdog=lambda path, timeout_s: problems.get((path, timeout_s)),
    )
    config = node(hooks, 0, str(tmp_path))._replace(watchdog=DEVICE, takeover_delay_ns=12 * SECOND)
    host = Host(NodeContext(loop, LOG, config), lambda notice: None, lambda: None, platform=platform)
    with contextlib.closing(host):
        host.recover(ipc.DirectoryOpened("n1", journal, same_lock=True, same_boot=True))
        assert bool(host.resources.report.problems) == expected
        problems.clear()
        loop.run(1000)
        assert not host.resources.report.problems


@pytest.mark.parametrize("has_fired", [True, False])
def test_a_boot_that_ended_armed_is_logged_and_added_to_the_history(tmp_path, caplog, has_fired):
    context = NodeContext(FakeLoop(), LOG, node([], 0, str(tmp_path)))
    platform = Platform(save_journal=lambda *arguments: None, has_watchdog_fired=lambda path: has_fired)
    host = Host(context, lambda notice: None, lambda: None, platform=platform)
    sent = []
    with contextlib.closing(host):
        host.recover(ipc.DirectoryOpened("n1", ARMED, same_lock=True, same_boot=False))
        context.reports.attach(lambda message: sent.append(message) is None)
        assert host.resources.report.armed_reboot == ArmedReboot(DEVICE, has_fired, had_failed_stop=False)
    (entry,) = (message for message in sent if isinstance(message, ipc.SupervisorEvent))
    assert entry.event is HistoryEvent.WATCHDOG and entry.text in caplog.text
    assert ("lost power" in entry.text) != has_fired
