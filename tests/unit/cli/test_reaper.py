"""The helper process of `lead` and `lock`, on a host that cannot have subreapers."""

from __future__ import annotations

import errno
import os
import subprocess

from support.live.cluster import has_exited

from raftctl.cli import reaper
from raftctl.util import linux, process_groups


def test_helper_runs_and_the_limit_is_reported(monkeypatch, capfd):
    def fail(*_):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(linux, "_call", fail)
    helper = reaper.Reaper("lock", lambda channel: 7)
    assert helper.wait() == 7
    helper.close()
    assert capfd.readouterr().err.startswith("raftctl: cannot track processes that leave the session")


def test_p6_the_whole_session_is_terminated():
    script = "pid=$(set -m; sleep 600 >&- & echo $!); echo $pid; exec sleep 600"
    with subprocess.Popen(["bash", "-c", script], stdout=subprocess.PIPE, start_new_session=True) as shell:
        orphan = int(shell.stdout.readline())
        assert reaper.terminate(process_groups.of(shell.pid), 0) == ""
        assert has_exited(orphan)
