"""Shares what the hosts have seen of the `follower` hook (`failover/follower_hook.py`) through one key. Pure.

Any privileged client can overwrite that key. A value that is not valid counts as none, and the configuration
bounds what a valid one can do: see `wait_ns` and `FollowerHook.blocks`.
"""

from __future__ import annotations

import json

from raftctl.cluster.store.applier import Applier
from raftctl.cluster.store.requests import FIRST_OWN_TOKEN, ClientRequests, NodeRequest, RequestKind
from raftctl.failover.follower_hook import merge
from raftctl.failover.model import FollowerRuns
from raftctl.kv.command_format import encode_put
from raftctl.kv.records import parse_record
from raftctl.kv.rules import FOLLOWER_KEY
from raftctl.raft.core import Core
from raftctl.raft.inputs import Proposed
from raftctl.raft.messages import COMMAND
from raftctl.util import codec
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import SECOND

_RETRY_NS = 2 * SECOND
# Twice the size of the longest value that a node writes.
_VALUE_LIMIT = 4096


def _parse(value: bytes) -> FollowerRuns:
    try:
        runs = parse_record(FollowerRuns, value) if 0 < len(value) <= _VALUE_LIMIT else FollowerRuns()
    except ValueError:
        return FollowerRuns()  # the next run of the hook replaces the value
    return merge(FollowerRuns(), runs)


class SharedFollowerRuns:
    """Reads the key, and adds this host's runs to it. Call only within a tick."""

    def __init__(self, core: Core, applier: Applier, requests: ClientRequests) -> None:
        self._core = core
        self._applier = applier
        self._requests = requests
        self._stored = FollowerRuns()
        self._revision = 0
        self._saved = FollowerRuns()  # this host's runs that were last found in the store
        self._command = b""
        self._retry_at = LONG_AGO
        self._token = FIRST_OWN_TOKEN

    @property
    def current(self) -> FollowerRuns:
        """The runs in this node's store, except those at the start of a former member."""
        value, revision = self._applier.store.get(FOLLOWER_KEY) or (b"", 0)
        if revision != self._revision:
            self._stored = _parse(value)
            self._revision = revision
        find = self._core.configuration.find
        return self._stored._replace(idle=tuple(each for each in self._stored.idle if find(each.instance)))

    def publish(self, now: Instant, own: FollowerRuns) -> None:
        """Write `own` to the store, unless it is there. Call again until it is; responses are ignored."""
        configuration = self._core.configuration
        # A single node has no successor, and could no longer join a cluster if it had a key.
        if own == FollowerRuns() or len(configuration.members) < 2:
            return
        current = self.current
        # A stop is written once, so that an operator can make the cluster forget it.
        stops = () if own.stops == self._saved.stops else own.stops
        idle = tuple(each for each in own.idle if configuration.find(each.instance))
        wanted = merge(current, FollowerRuns(stops, idle))
        if wanted == current:
            self._saved = own
            return
        command = encode_put(FOLLOWER_KEY, json.dumps(codec.encode(wanted)).encode(), self._revision)
        if command == self._command and not now.reached(self._retry_at):
            return
        self._command = command
        self._retry_at = now.plus(_RETRY_NS)
        self._requests.expire(self._token)
        if self._requests.leads:
            # A batch could fall behind the entry that closes the record, and miss the successor's record.
            self._core.step(now, Proposed(0, COMMAND, command))
        else:
            self._token += 1
            self._requests.submit(now, NodeRequest(self._token, RequestKind.PROPOSE, command))
