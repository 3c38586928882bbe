"""Helpers for tests of `raftctl after-stop`."""

from __future__ import annotations

from support.live.cluster import raftctl

# No test waits for this election timeout, so a failover within SOON_S shows that the term was released.
LONG_ELECTIONS = {"election min": "20 seconds", "election max": "25 seconds", "heartbeat": "200 ms"}
SOON_S = 8.0


def after_stop(host):
    """Run `after-stop` on `host`, and return what it logged."""
    before = len(host.log_text())
    result = raftctl("-c", host.config, "after-stop")
    assert result.returncode == 0, result.stderr
    return host.log_text()[before:]
