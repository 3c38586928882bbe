"""The driver that terminates the process groups of a supervisor that died."""

import contextlib
import logging
import subprocess

from support.live.cluster import has_exited, wait_for

from raftctl.failover.model import Call, Kind, Op, Resource
from raftctl.resources.context import NodeContext
from raftctl.resources.orphans import OrphanDriver
from raftctl.util import process_groups
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import HOUR


def test_p6_an_interrupted_cleanup_kills_the_whole_session():
    # The first sleep has a process group of its own, and has lost its parent.
    script = "trap '' TERM; set -m; pid=$(set -m; sleep 600 >&- & echo $!); echo $pid; exec sleep 600"
    with subprocess.Popen(["bash", "-c", script], stdout=subprocess.PIPE, start_new_session=True) as leader:
        pid = int(leader.stdout.readline())
        with contextlib.closing(Loop()) as loop:
            driver = OrphanDriver(
                NodeContext(loop, logging.getLogger("test"), config=None), lambda event: None
            )
            resource = Resource(Kind.ORPHANS, "orphans", HOUR)
            driver.stop(Call(Op.STOP, resource, groups=(process_groups.of(leader.pid),)))
            driver.close()
    wait_for(lambda: has_exited(pid), "the other group is killed")
