"""Client histories stay linearizable when all nodes are killed at once (P1, P3; pitfall 8.2)."""

from __future__ import annotations

import os
import sys
import time

from support.live.cluster import TOP, Cluster, wait_for

sys.path.insert(0, os.path.join(TOP, "tests", "lab"))

from harness import clients
from support.live.cluster import SHORT_ELECTIONS

ROUNDS = 3
CLIENTS = 2  # per host
MIN_REPLIES = 400  # replies per round


def final_reads(hosts, keys):
    """Read every key on every host after the cluster has recovered."""
    found = []
    for host in hosts:
        for key in keys:
            request = {"kind": "get", "key": key, "at": time.time_ns()}
            found.append(clients.operation(request, host.request("get", key=key), time.time_ns()))
    return found


def test_p1_p3_history_is_linearizable_across_kills_of_all_nodes(tmp_path):
    with Cluster(tmp_path, 3, **SHORT_ELECTIONS) as cluster:
        cluster.start().leader()
        for number in range(ROUNDS):
            keys = [f"{number}-{key}" for key in "abc"]
            active = [
                clients.Client(
                    (),
                    os.path.join(host.directory, "data", "command.sock"),
                    f"{number}-{host.port}-{client}",
                    keys,
                )
                for host in cluster.hosts
                for client in range(CLIENTS)
            ]
            wait_for(
                lambda active=active: (
                    all(one.has_replies for one in active)
                    and sum(one.count_replies() for one in active) > MIN_REPLIES
                ),
                "all clients have replies",
            )
            for host in cluster.hosts:
                host.kill()
            history = [one for client in active for one in client.stop()]
            for host in cluster.hosts:
                host.start()
            cluster.leader()
            history += final_reads(cluster.hosts, keys)
            done = [one for one in history if one.outcome == clients.DONE]
            assert len(done) > MIN_REPLIES / 2
            assert {one.kind for one in done} == {"get", "put", "cas", "delete"}
            assert clients.find_violation(history) is None
            # Verify that the checker would detect a read of a value that was never written.
            last = done[-1]
            invented = last._replace(value=b"never written", code=None, revision=1)
            assert clients.find_violation(history + [invented])
