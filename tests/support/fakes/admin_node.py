"""A fake node for testing the handlers of operator requests."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftctl.cluster.store.requests import NodeResponse, RequestKind
from raftctl.failover.model import Report
from raftctl.kv.takeover_record import Pause
from raftctl.net.permissions import Caller
from raftctl.net.protocol import CommandError
from raftctl.observe.report import MemberRow
from raftctl.raft.configuration import Member, configuration
from raftctl.raft.inputs import LEADER
from raftctl.raft.messages import ORIGIN
from raftctl.server.api import CommandHandlers
from raftctl.storage.side_files import DrainMarker
from raftctl.util.addresses import abbreviate
from raftctl.util.error_codes import ErrorCode

ROOT = Caller(True, "root@h1", "unix")
MEMBERS = configuration("c", [Member(f"i{number}", f"tcp://h{number}:1", True) for number in (1, 2, 3)])


class Node:
    """Acts as inbox, handle, builder and history. `replies` has the response to each kind of request."""

    def __init__(self, directory, role=LEADER, **replies):
        self.replies = dict.fromkeys(
            (RequestKind.TRANSFER, RequestKind.TAKEN_OVER), NodeResponse(None, 0, b"i2")
        )
        kinds = {kind.name.lower(): kind for kind in RequestKind} | {"remote": RequestKind.REMOTE_ACTION}
        self.replies.update({kinds[kind]: answer for kind, answer in replies.items()})
        self.submitted = []
        self.calls = []
        self.notes = []
        self.notified = []
        self.resources = Report()
        self.config = SimpleNamespace(replication=None, service_name="raftctl")
        self.latest = SimpleNamespace(
            view=SimpleNamespace(role=role, configuration=MEMBERS, removed=ORIGIN),
            leader_address="tcp://h1:1",
            pause=Pause(),
            wait=None,
            last_record=None,
            replication=None,
            runs_at="tcp://h1:1",
        )
        self.drain = DrainMarker(str(directory))
        self.actions = CommandHandlers(self, self, self, None, self, None, self.notified.append)

    def post(self, item):
        if not hasattr(item, "kind"):
            self.calls.append(item)
        elif item.kind in self.replies:
            self.submitted.append((item.kind, item.body))
            self.actions.deliver(item, self.replies[item.kind])

    address = "tcp://h1:1"
    instance = "i1"

    lease_left_s = None
    successor = True

    def has_successor(self, timeout_s):
        return self.successor if self.latest.view.role == LEADER else None

    def record(self, event, cause, by=None):
        self.notes.append(cause)

    def name(self, address):
        return abbreviate(address)

    def check_initialized(self, *, allow_removed=False):
        pass

    def member(self, name, timeout_s, is_ready=None):
        if name not in ("h1", "h2"):
            raise CommandError(ErrorCode.NOT_FOUND, f"no member is called {name}")
        return MemberRow(f"tcp://{name}:1", name, f"i{name[1]}")

    def request(self, action, **fields):
        return self.actions.handle({"action": action, "timeoutMs": 200, **fields}, ROOT)

    def refusal(self, action, **fields):
        with pytest.raises(CommandError) as caught:
            self.request(action, **fields)
        return caught.value.code, str(caught.value)

    def reason(self, action, **fields):
        """Return the error code and the reason code with which `action` fails."""
        with pytest.raises(CommandError) as caught:
            self.request(action, **fields)
        return caught.value.code, caught.value.reason
