"""A host is unhealthy while it needs a watchdog device that it could not arm."""

import contextlib

import pytest
from support.fake_hooks import LOG, FakeLoop, node

from raftctl import ipc
from raftctl.failover.journal import encode_journal
from raftctl.failover.model import Eligibility, Journal
from raftctl.resources.context import NodeContext
from raftctl.resources.manager import Platform
from raftctl.supervisor.host import Host
from raftctl.util.quantities import SECOND

DEVICE = "/dev/watchdog"


@pytest.mark.parametrize(
    "hooks, journal, expected",
    [
        (["leader"], None, Eligibility.UNHEALTHY),
        ([], None, Eligibility.ELIGIBLE),
        (["leader"], encode_journal(Journal(watchdog=DEVICE)).decode(), Eligibility.ELIGIBLE),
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
    host = Host(NodeContext(loop, LOG), config, lambda notice: None, lambda: None, platform=platform)
    with contextlib.closing(host):
        host.recover(ipc.DirectoryOpened("n1", journal, same_lock=True, same_boot=True))
        assert host.resources.report.eligibility is expected
        problems.clear()
        loop.run(1000)
        assert host.resources.report.eligibility is Eligibility.ELIGIBLE
