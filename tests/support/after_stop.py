"""Helpers for tests of `raftctl after-stop`."""

from __future__ import annotations

from support.live.cluster import NEVER_S, raftctl

# No test waits for this election timeout, so a failover shows that the term was released.
LONG_ELECTIONS = {"election min": f"{NEVER_S // 2} s", "election max": f"{NEVER_S} s"}


def after_stop(host):
    """Run `after-stop` on `host`, and return what it logged."""
    before = len(host.log_text())
    result = raftctl("-c", host.config, "after-stop")
    assert result.returncode == 0, result.stderr
    return host.log_text()[before:]
