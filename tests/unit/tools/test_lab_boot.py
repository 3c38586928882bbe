"""The lab waits for a booting host."""

from __future__ import annotations

import os
import runpy
from types import SimpleNamespace

from support.paths import TOP


def test_a_host_is_not_taken_for_off_while_its_init_changes_cgroups():
    wait_up = runpy.run_path(str(TOP / "tests" / "lab" / "lab"))["wait_up"]
    searches = iter([os.getpid(), None, os.getpid()])
    states = ["starting", "running"]
    wait_up.__globals__.update(
        init_pid=lambda name: next(searches),
        is_on=lambda name: True,
        sh=lambda *argv, check: SimpleNamespace(stdout=states.pop(0)),
    )
    wait_up("h1")
    assert not states
