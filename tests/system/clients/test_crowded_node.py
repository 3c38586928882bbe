"""An operator and the holder of a lock reach a real node whose command socket is full."""

from __future__ import annotations

import contextlib
import json
import os
import select

import pytest
from support.fakes.rpc_server import unix
from support.live.cluster import WAIT_TIMEOUT_S, Cluster, wait_for

from raftctl.net.acceptor import CAP, SPARE

LOCK = "raftctl/lock/job"
# The holder gives up after 0.68 of this, which outlasts the wait for a renewal.
TTL_S = 1.5 * WAIT_TIMEOUT_S


@pytest.mark.parametrize("crowd", ["idle", "watch", "wait"])
def test_operator_and_lock_holder_get_through(tmp_path, crowd):
    with Cluster(tmp_path, 2) as cluster, contextlib.ExitStack() as stack:
        host = cluster.start().leader()
        done = tmp_path / "done"
        job = ("sh", "-c", 'until [ -e "$0" ]; do sleep 0.2; done', done)
        holder = host.spawn("lock", "--ttl", f"{TTL_S:g}", "job", "--", *job)
        stack.callback(done.touch)
        wait_for(lambda: host.request("get", key=LOCK).get("ok"), "the lock is held")
        version = host.request("watch", key="k")["version"]
        request = {
            "idle": {"action": "get", "key": "k", "stale": True},
            "watch": {"action": "watch", "key": "k", "version": version, "waitMs": 60_000},
            "wait": {"action": "wait", "for": "state", "states": ["UNINITIALIZED"], "timeoutMs": 600_000},
        }[crowd]
        for _ in range(CAP + 2 * SPARE):
            sock = stack.enter_context(unix(os.path.join(host.directory, "data", "command.sock")))
            sock.sendall(json.dumps(request).encode() + b"\n")
            if crowd == "idle":
                assert select.select([sock], [], [], WAIT_TIMEOUT_S)[0]
        host.wait_for_log(f"process {os.getpid()} ")
        revision = wait_for(lambda: host.request("get", key=LOCK).get("revision"), "the lock is read")
        assert host.read_json("status")["storeKeys"] == 1
        assert host.raftctl("transfer").returncode == 0
        wait_for(lambda: host.request("get", key=LOCK).get("revision", 0) > revision, "the lock is renewed")
        done.touch()
        assert holder.wait(WAIT_TIMEOUT_S) == 0
        assert host.log_text().count("too many command connections") == 1
