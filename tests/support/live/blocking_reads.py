"""Lets a test confirm that its write is what ends a blocking read on a real node.

A watcher also sees a write that precedes its request, or once its long poll expires. So the patched node
shows which reads are blocked, and a long poll that nothing wakes fails instead of expiring.
"""

from __future__ import annotations

from pathlib import Path

from raftctl.client import MAX_WAIT_S
from support.live.cluster import TOP, WAIT_TIMEOUT_S, WITH_SITE, Cluster, Host, wait_for

_SITECUSTOMIZE = f"""
import sys
if "--supervisor-fd" in sys.argv:
    import pathlib, threading, time
    sys.path.insert(0, {TOP!r})
    from raftctl.server.watches import CommandError, ErrorCode, Watches

    real_wait, real_sleep = Watches.wait, Watches._sleep
    current = threading.local()

    def wait(self, keys, request, *args):
        current.key = keys.key
        current.is_long = request.wait_ms >= {MAX_WAIT_S} * 1000
        if current.is_long:
            request = request._replace(wait_ms={WAIT_TIMEOUT_S} * 1000)
        return real_wait(self, keys, request, *args)

    def sleep(self, wakeup, end_s, caller):
        marker = pathlib.Path(__file__).with_name("blocked.%s.%d" % (current.key.hex(), id(wakeup)))
        marker.touch()
        try:
            real_sleep(self, wakeup, end_s, caller)
        finally:
            marker.unlink()
        if current.is_long and time.monotonic() >= end_s:
            raise CommandError(ErrorCode.REFUSED, "nothing woke the blocking read")

    Watches.wait, Watches._sleep = wait, sleep
"""


def instrument(cluster: Cluster) -> Cluster:
    """Patch the nodes before they start. Clients need a timeout of WAIT_TIMEOUT_S, or they would retry."""
    for host in cluster.hosts:
        Path(host.directory, "sitecustomize.py").write_text(_SITECUSTOMIZE, encoding="utf-8")
        host.program = ["env", f"PYTHONPATH={host.directory}", *WITH_SITE]
    return cluster


def wait_until_blocked(host: Host, key: str, count: int = 1) -> None:
    """Wait until `count` reads of a key or prefix have found no change, and are waiting for one."""
    wait_for(
        lambda: len(list(Path(host.directory).glob(f"blocked.{key.encode().hex()}.*"))) >= count,
        f"{count} blocked reads of {key!r}",
    )
