"""A PySyncObj node with a built-in load generator. Runs in PySyncObj's virtual environment.

Usage: pysyncobj_node.py DIRECTORY OWN_ADDRESS OTHER_ADDRESS...

Reads JSON requests from stdin until EOF and prints one reply for each: {"action": "leader"}, or {"action":
"load", "kind": "write" or "read", "clients": N, "warm_s": S, "seconds": S}.

PySyncObj is a library, so its clients are callback loops on its own thread. They need no socket or parser,
which favors it. Reads are replicated commands, because it has no other linearizable read.
"""

from __future__ import annotations

import json
import os
import sys
import time
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, replicated

VALUE = "v" * 100


class Store(SyncObj):
    def __init__(self, directory, own, others):
        super().__init__(
            own,
            others,
            conf=SyncObjConf(
                journalFile=os.path.join(directory, "journal"),
                fullDumpFile=os.path.join(directory, "dump"),
                # Send immediately rather than every 100 ms. The tick period is the only other tunable.
                appendEntriesUseBatch=False,
                autoTickPeriod=0.01,
            ),
        )
        self._data = {}

    @replicated
    def put(self, key, value):
        self._data[key] = value

    @replicated
    def get(self, key):
        return self._data.get(key)


def load(store: Store, kind: str, clients: int, warm_s: float, seconds: float) -> dict[str, Any]:
    """Run `clients` loops. Return the latencies in ns within the window, and the number of failures."""
    begin = time.monotonic_ns() + int(warm_s * 1e9)
    end = begin + int(seconds * 1e9)
    latencies = []
    failures = []

    def submit(key):
        sent = time.monotonic_ns()

        def on_reply(result, reason):
            now = time.monotonic_ns()
            if reason or (kind == "read" and result != VALUE):
                failures.append(reason)
            elif begin <= now < end:
                latencies.append(now - sent)
            if now < end:
                submit(key)

        if kind == "write":
            store.put(key, VALUE, callback=on_reply)
        else:
            store.get(key, callback=on_reply)

    for client in range(clients):
        submit(f"bench-{client}")
    time.sleep(max(0.0, (end - time.monotonic_ns()) / 1e9))
    return {"latencies": latencies[:], "refused": len(failures)}


def main(directory: str, own: str, *others: str) -> None:
    store = Store(directory, own, list(others))
    for line in sys.stdin:
        request = json.loads(line)
        if request.pop("action") == "load":
            reply: Any = load(store, **request)
        else:
            leader = store._getLeader() if store.isReady() else None
            reply = str(leader) if leader else ""
        print(json.dumps(reply), flush=True)
    # PySyncObj's threads never exit.
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
