"""Request routing, store requests, and the errors that clients receive."""

from __future__ import annotations

import json
import threading
from types import SimpleNamespace

import pytest
from support.fakes.rpc_server import serving

from raftctl.actions import ACTIONS, READ, PackedEntry, ReadRequest
from raftctl.client import CommandClient
from raftctl.cluster.store.requests import NodeResponse, RequestKind, refuse
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.kv import rules
from raftctl.kv.snapshot_format import Contents
from raftctl.kv.state_machine import Store
from raftctl.net import protocol
from raftctl.net.permissions import Caller
from raftctl.net.protocol import CommandError, from_error
from raftctl.net.rpc import Pending
from raftctl.observe.report import StateReply
from raftctl.raft.messages import ORIGIN, Position
from raftctl.server import api
from raftctl.server.admin import _parse_target
from raftctl.server.api import CommandHandlers
from raftctl.server.inbox import Inbox, NodeCall, PendingRequests
from raftctl.util.addresses import abbreviate
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import RaftctlError, TimedOut, UsageError
from raftctl.util.refusals import Refusal, RefusalReason

ROOT = Caller(True, "root@h1", "unix")


class Node:
    """A fake inbox, handle and reply builder that give every request the same response."""

    def __init__(self, response=None):
        self.response = response
        self.notes = []
        self.copy = {}
        self.find = self.copy.get
        self.actions = CommandHandlers(self, self, self, None, self, None, None)

    def post(self, item):
        if isinstance(item, NodeCall):
            item.run(self, None)
        elif self.response is not None:
            self.actions.deliver(item, self.response)

    tick_or_post = post

    def call(self, now, function):
        return function(self, now)

    def look_up(self, key):
        return self.response or NodeResponse(ErrorCode.NOT_FOUND)

    def record(self, event, cause, by=None):
        self.notes.append((event, cause, by))

    address = "tcp://h1:8089"
    instance = "i1"
    is_initialized = True
    lease_left_s = None
    latest = SimpleNamespace(
        leader_address=None, view=SimpleNamespace(configuration=SimpleNamespace(members=(), voters=()))
    )

    def name(self, address):
        return abbreviate(address)

    def check_initialized(self, *, allow_removed=False):
        if not self.is_initialized:
            raise CommandError("not_initialized", "this node is not in a cluster yet")

    def bootstrap(self, timeout_s):
        return None

    def wait_for_change(self, timeout_s):
        return self.latest

    def reply(self, request, caller=ROOT):
        """Return the reply, including one that the node thread sends."""
        found = self.actions.handle(request, caller)
        if isinstance(found, Pending):
            made = []
            found.start(lambda make, size: made.append(make()))
            found = made[0] if made else found
        if isinstance(found, CommandError):
            raise found
        return json.loads(f"{{{found}}}") if isinstance(found, str) else found

    def refusal(self, request, caller=ROOT):
        with pytest.raises(CommandError) as caught:
            self.reply(request, caller)
        return caught.value


@pytest.mark.parametrize(
    "code",
    [
        ErrorCode.BUSY,
        ErrorCode.COMPARE_FAILED,
        ErrorCode.NO_LEADER,
        ErrorCode.NOT_FOUND,
        ErrorCode.UNKNOWN_OUTCOME,
    ],
)
def test_error_message_does_not_repeat_itself(code):
    error = Node(NodeResponse(code, 7, None)).refusal({"action": "put", "key": "k", "value": "v"})
    message = f"{error}; {error.hint}"
    assert error.code == code
    for phrase in ("nothing was changed", "may or may not", "raftctl status"):
        assert message.count(phrase) <= 1, message
    clauses = [clause for clause in message.split("; ") if clause]
    assert len(clauses) == len(set(clauses))


def test_remote_error_text_is_passed_through():
    response = refuse(Refusal(RefusalReason.REMOTE_ERROR, detail="no space left on /data/{h1}"))
    error = Node(response).refusal({"action": "transfer"})
    assert "no space left on /data/{h1}" in str(error)


def test_get_and_del_name_the_missing_key():
    for action in ("get", "del"):
        error = Node(NodeResponse(ErrorCode.NOT_FOUND)).refusal({"action": action, "key": "k"})
        assert (str(error), error.exit_status) == ('no such key "k"', 1)


STALE = {"action": "get", "key": "k", "stale": True}


def test_stale_read_of_an_existing_key_bypasses_the_node_thread():
    node = Node()
    node.post = None
    node.copy[b"k"] = b"v", 7
    assert node.reply(STALE) == {"key": "k", "value": "v", "revision": 7}
    node.copy[b"k"] = b"\xff", 8
    assert node.reply(STALE) == {"key": "k", "value": "/w==", "encoding": "base64", "revision": 8}


def test_stale_read_of_a_missing_key_is_rechecked_by_the_node_thread():
    """The key may have an undecided write, or be in the middle of being replaced."""
    node = Node()
    assert node.refusal(STALE).code == "not_found"
    node.response = refuse(Refusal(RefusalReason.WRITE_UNDECIDED))
    assert node.refusal(STALE).reason == "write_undecided"
    node.response = NodeResponse(None, 9, b"w")
    assert node.reply(STALE)["revision"] == 9


def test_nonblocking_call_declines_requests_that_would_block():
    node = Leader([5.0], NodeResponse(None, 0, None))
    for request_object in ({"action": "state"}, {"action": "status"}, {"action": "transfer"}):
        assert node.actions.handle(request_object, ROOT, False) is None
    assert node.posted == node.notes == []
    node.state = lambda with_output: StateReply("FOLLOWER")
    assert node.actions.handle({"action": "state"}, ROOT, False)["state"] == "FOLLOWER"


def test_failed_comparison_reports_an_absent_key():
    error = Node(NodeResponse(ErrorCode.COMPARE_FAILED)).refusal({"action": "del", "key": "k", "ifRev": 3})
    assert "revision 0 (it is absent), not the expected one" in str(error)
    assert error.revision == 0


@pytest.mark.parametrize(
    "request_object",
    [
        {"action": "get", "key": "k"},
        {"action": "get", "key": "k", "stale": True},
        {"action": "put", "key": "k", "value": "v"},
        {"action": "del", "key": "k"},
    ],
)
def test_uninitialized_node_rejects_store_requests(request_object):
    node = Node()
    node.is_initialized = False
    assert node.refusal(request_object).code == "not_initialized"


def test_bootstrap_that_times_out_after_starting_is_an_unknown_outcome():
    error = Node().refusal({"action": "bootstrap", "timeoutMs": 1})
    assert (error.code, error.exit_status) == ("unknown_outcome", 5)
    assert "nothing was changed" not in f"{error}; {error.hint}"


def test_bootstrap_on_a_busy_node_is_an_unknown_outcome():
    class Busy(Node):
        def bootstrap(self, timeout_s):
            raise TimedOut("too busy")

    error = Busy().refusal({"action": "bootstrap"})
    assert (error.code, error.exit_status) == ("unknown_outcome", 5)


@pytest.mark.parametrize("address", ["tcp://h\u00f6:8089", "tcp://h\0:8089", "tcp://h\u0661:8089"])
def test_p9_non_ascii_address_is_a_bad_request(address):
    with pytest.raises(UsageError, match="written in ASCII") as caught:
        Node().reply({"action": "remove", "address": address})
    assert from_error(caught.value).code == "bad_request"


def test_p9_overlong_address_is_a_bad_request():
    """The node could not decode such a request, and would exit."""
    node = Node(NodeResponse(None, 7, b"tcp://h1:8089"))
    with pytest.raises(UsageError):
        node.reply({"action": "remove", "address": f"tcp://[::{'a' * 70_000}]:8089"})


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("tcp://h\u00f6:8089", "written in ASCII"),
        ("h9", "is not a valid address"),
        ("tcp://127.0.0.1:8089", "own address"),
        ("tcp://h9:8089", "loopback"),
    ],
)
def test_p9_join_target_is_validated_like_the_configuration(target, message):
    with pytest.raises(CommandError, match=message) as refused:
        _parse_target(target, "tcp://127.0.0.1:8089")
    assert refused.value.exit_status == 2
    assert str(_parse_target("tcp://LOCALHOST:8090", "tcp://127.0.0.1:8089")) == "tcp://localhost:8090"


class Leader(Node):
    """A leader whose lease has the time in `leases` left at each successive check, in seconds."""

    def __init__(self, leases, response=None):
        super().__init__(response)
        self.leases = list(leases)
        self.posted = []

    def post(self, item):
        self.posted.append(type(item).__name__)
        super().post(item)

    def lease_left_s(self):
        return self.leases.pop(0)

    def state(self, *, unconfirmed=False, with_output=False):
        return StateReply("CANDIDATE" if unconfirmed else "LEADER", term=3)


def state_of(node):
    return node.actions.handle({"action": "state"}, ROOT)["state"]


def test_script_output_requires_write_permission():
    calls = []

    class Replies:
        def state(self, *, with_output, unconfirmed=False):
            calls.append(with_output)
            return StateReply("FOLLOWER")

        def cluster(self, state, timeout_s, *, with_output, fetch):
            calls.append(with_output)
            return {}

    handle = CommandHandlers(None, Node(), Replies(), None, None, None, None).handle
    for caller in (ROOT, Caller(False, "nobody@h1", "unix")):
        for action in ("state", "status"):
            handle({"action": action}, caller)
    assert calls == [True] * 3 + [False] * 3


def test_p2_leader_is_reported_only_if_a_quorum_confirms_it():
    assert state_of(Leader([5.0], NodeResponse(None, 0, None))) == "LEADER"
    assert state_of(Leader([5.0], NodeResponse(ErrorCode.NO_LEADER))) == "CANDIDATE"


def test_p2_unconfirmed_leader_reports_candidate_when_its_lease_expires():
    node = Leader([0.01, 0.01, 0.0])
    assert state_of(node) == "CANDIDATE"
    assert node.leases == [] and node.posted == ["NodeRequest", "Expiry"]
    assert node.actions._pending._waiters == {}


def test_every_action_has_a_handler():
    assert Node().actions._routes.keys() == ACTIONS.keys()


@pytest.mark.parametrize("name", [*sorted(ACTIONS.keys() - {"state", "status", "wait"}), "invented"])
def test_only_public_actions_are_served_without_permission(name):
    assert Node().refusal({"action": name}, Caller(False, "nobody@h1", "unix")).code == "not_allowed"


def test_operator_requests_are_audited_and_store_requests_are_not():
    node = Node(NodeResponse(None, 7, b"tcp://h1:8089"))
    node.actions.handle({"action": "remove", "address": "tcp://h3:8089"}, ROOT)
    node.reply({"action": "put", "key": "k", "value": "v"})
    assert node.notes == [(HistoryEvent.REQUESTED, "remove h3", "root@h1")]


def test_leave_replies_only_after_the_node_learns_of_its_removal():
    """Otherwise an immediate `join` would be refused, because the node still considers itself a member."""
    polls = [ORIGIN, ORIGIN, Position(2, 7)]

    class Leaving(Node):
        @property
        def latest(self):
            return SimpleNamespace(view=SimpleNamespace(removed=polls.pop(0)))

    node = Leaving(NodeResponse(None, 7, b"tcp://h2:8089"))
    node.actions.handle({"action": "remove", "address": Node.address}, ROOT)
    assert polls == []


@pytest.mark.parametrize("limit", [0, -1, "5", True, 1.5])
def test_invalid_history_limit_is_rejected(limit):
    assert Node().refusal({"action": "history", "limit": limit}).code == "bad_request"


@pytest.mark.parametrize(
    ("request_object", "is_served"),
    [
        ({"action": "put", "key": "k", "value": "v"}, True),
        ({"action": "get", "key": "k"}, True),
        ({"action": "del", "key": "k"}, True),
        ({"action": "transfer"}, False),
        ({"action": "drain"}, False),
    ],
)
def test_p6_stopping_node_serves_only_local_store_requests(request_object, is_served):
    """Its `follower` hook and `lead` commands may need the store to shut down."""
    node = Node(NodeResponse(None, 7, b"v"))
    node.actions.stopping = True
    if is_served:
        assert node.reply(request_object, ROOT._replace(is_local=True))["revision"] == 7
    else:
        assert node.refusal(request_object, ROOT._replace(is_local=True)).code == "stopping"
    assert node.refusal(request_object, ROOT).code == "stopping"


def test_p3_request_tokens_differ_after_a_restart():
    """A late response to the previous process must not acknowledge a write of the new one."""

    def tokens_after_start():
        inbox = Inbox()
        pending = PendingRequests(inbox, lambda: 0.0)
        for _ in range(1000):
            pending.key_request(RequestKind.PROPOSE, b"", "k", str, 1.0).start(lambda *_: None)
        return {request.token for request in inbox.take(0.0)}

    first = tokens_after_start()
    second = tokens_after_start()
    assert len(first) == len(second) == 1000 and min(first) > 0
    assert not first & second


# --- `keys` and `read`

KEYS = [b"b", "ä".encode(), b"a", b"ab", b"a1", b"a1b"]


class Lagging(Node):
    """A follower that applies one more entry per poll. The leader has applied entry 7."""

    def __init__(self, applied=7, keys=KEYS):
        super().__init__(NodeResponse(None, 7, None))
        self.applied = applied
        self.store = Store(Contents({key: (key.upper(), place) for place, key in enumerate(keys, 1)}, 6, 0))

    def post(self, item):
        assert (item.kind, item.body) == (RequestKind.READ, b"")
        super().post(item)

    def read(self, least, pick):
        self.applied += 1
        return pick(self.store) if self.applied > least else None

    def undecided_keys(self):
        return (b"x1", b"a0")

    def page(self, **request):
        return self.reply({"action": "keys", **request})

    def entries(self, **request):
        """Send `read`; return the entries as (key, value, revision), and the rest of the reply."""
        reply = self.reply({"action": "read", **request})
        return [tuple(entry.values()) for entry in reply.pop("entries")], reply


@pytest.mark.parametrize(
    "request_object, keys",
    [
        ({}, ["a", "a1", "a1b", "ab", "b", "ä"]),
        ({"prefix": "a"}, ["a", "a1", "a1b", "ab"]),
        ({"prefix": "a", "after": "a1"}, ["a1b", "ab"]),
        ({"prefix": "x"}, []),
    ],
)
def test_keys_are_sorted_bytewise(request_object, keys):
    assert Lagging().page(**request_object) == {"keys": keys, "more": False}


def test_keys_are_paginated(monkeypatch):
    monkeypatch.setattr(api, "MAX_PAGE_KEYS", 4)
    assert Lagging().page() == {"keys": ["a", "a1", "a1b", "ab"], "more": True}
    assert Lagging().page(after="ab") == {"keys": ["b", "ä"], "more": False}


def test_lagging_node_waits_for_the_read_index(monkeypatch):
    monkeypatch.setattr(api, "_CATCH_UP_POLL_S", 0)
    behind = Lagging(applied=4)
    assert behind.page()["keys"] and behind.applied == 8
    assert Lagging(applied=4).page(stale=True)["keys"]
    assert Lagging(applied=4).page(stale=True, prefix="x") == {"keys": [], "more": False, "undecided": ["x1"]}
    with pytest.raises(CommandError) as found:
        Lagging(applied=-(10**9)).page(timeoutMs=10)
    assert found.value.code == "timeout"


@pytest.mark.parametrize("request_object", [{"prefix": 1}, {"after": None}, {"prefix": "\ud800"}])
def test_p9_invalid_prefix_or_cursor_is_rejected(request_object):
    assert Lagging().refusal({"action": "keys", **request_object}).code == "bad_request"


def test_read_returns_entries_in_key_order():
    a1 = ("a1", "A1", 5)
    a1b = ("a1b", "A1B", 6)
    assert Lagging().entries(prefix="a1") == ([a1, a1b], {"more": False})
    assert Lagging().entries(keys=["a1b", "none", "a1", "a1"]) == ([a1, a1b], {"more": False})
    assert Lagging().entries(keys=["a1b", "a1"], after="a1") == ([a1b], {"more": False})
    assert Lagging().entries(keys=[]) == ([], {"more": False})
    binary = Lagging()
    binary.store._items[b"a"] = b"\xff", 9
    assert binary.entries(keys=["a"])[0] == [("a", "/w==", "base64", 9)]


def test_read_is_paginated_by_size(monkeypatch):
    monkeypatch.setattr(api, "_PAGE_BYTES", 4)
    assert Lagging().entries(prefix="a") == ([("a", "A", 3), ("a1", "A1", 5)], {"more": True})
    assert Lagging().entries(prefix="a", after="a1")[1] == {"more": True}
    assert Lagging().entries(prefix="a", after="a1b") == ([("ab", "AB", 4)], {"more": False})


def test_largest_read_page_is_within_the_reply_limit():
    """Control characters take six bytes each."""
    store = Lagging()
    value = b"\x01" * rules.VALUE_LIMIT
    store.store = Store(Contents({b"%d" % number: (value, 1) for number in range(9)}, 7, 0))
    reply = json.dumps(store.reply({"action": "read"}))
    assert api._PAGE_BYTES * 6 < len(reply) < protocol.REPLY_LIMIT


@pytest.mark.parametrize("action, name", [("keys", "keys"), ("read", "entries")])
def test_all_streamed_pages_come_from_one_copy_of_the_store(action, name):
    keys = [str(number) for number in range(2500)]
    node = Lagging(keys=[key.encode() for key in keys])
    stream = node.reply({"action": action, "stream": True, "stale": True})
    node.store._items.clear()
    pages = [json.loads(line) for line in stream.parts]
    assert stream.head == {"stream": name, "undecided": ["a0", "x1"]}
    assert [page["more"] for page in pages] == [True, True, False]
    assert [one if action == "keys" else one["key"] for page in pages for one in page[name]] == sorted(keys)


@pytest.mark.parametrize("action", ["keys", "read"])
@pytest.mark.parametrize("request_object", [{"prefix": "777", "stream": True}, {"after": "5"}])
def test_a_small_prefix_or_one_page_does_not_copy_the_store(monkeypatch, action, request_object):
    monkeypatch.setattr(api, "MAX_PAGE_KEYS", 4)
    node = Lagging(keys=[b"%d" % number for number in range(1000)])
    taken = []
    read = node.read
    node.read = lambda least, pick: taken.append(read(least, pick)) or taken[-1]
    assert node.reply({"action": action, **request_object})
    assert all(0 < len(copy) <= 5 for copy in (taken if action == "keys" else taken[0]))


@pytest.mark.parametrize("count", [0, 3, 7])
def test_packed_pages_give_the_client_the_same_entries(monkeypatch, count):
    monkeypatch.setattr(api, "MAX_PAGE_KEYS", 3)
    values = [b"", b"\n", b"\xff\0", b'{"more":true}\n', *[b"\x01" * rules.VALUE_LIMIT] * 3][:count]
    items = {f"\u00e4\n{number}".encode(): (value, number + 1) for number, value in enumerate(values)}
    node = Lagging()
    node.store = Store(Contents(items, 7, 0))

    def handle(request, caller, may_wait):
        return node.reply(request) if may_wait else None

    handle.release = threading.Event()
    server = serving(node=handle)
    with server as listener, CommandClient([("tcp", "127.0.0.1", listener.port)]) as client:
        for is_packed in (True, False):
            entries = client.call(READ, ReadRequest(stream=True, packed=is_packed)).entries
            assert [(one.key.encode(), (one.data, one.revision)) for one in entries] == list(items.items())
            assert all(isinstance(one, PackedEntry) == is_packed for one in entries)


@pytest.mark.parametrize(
    "request_object, limit",
    [
        ({"action": "watch", "key": "k", "waitMs": 1}, 16),
        ({"action": "wait", "for": "leader"}, 32),
        ({"action": "keys"}, 48),
    ],
)
def test_long_requests_leave_spare_places_for_an_operator(request_object, limit):
    node = Node()
    node.actions._routes = {
        name: route._replace(run=lambda *_: "served") for name, route in node.actions._routes.items()
    }
    assert node.actions.handle(request_object, ROOT._replace(crowd=lambda: limit)) == "served"
    with pytest.raises(CommandError) as refused:
        node.actions.handle(request_object, ROOT._replace(crowd=lambda: limit + 1))
    assert refused.value.code is ErrorCode.BUSY
    assert node.actions.handle({"action": "transfer"}, ROOT._replace(crowd=lambda: 64)) == "served"


def test_a_read_may_name_more_keys_than_a_page_has():
    absent = [f"k{number}" for number in range(2000)]
    assert Lagging().entries(keys=[*absent, "a1"]) == ([("a1", "A1", 5)], {"more": False})


def test_stale_read_reports_undecided_keys():
    assert Lagging().entries(keys=["x1", "a"], stale=True) == (
        [("a", "A", 3)],
        {"more": False, "undecided": ["x1"]},
    )
    assert Lagging().entries(keys=["a"], stale=True)[1] == {"more": False}


@pytest.mark.parametrize("keys", ["a", [1], [""], ["\ud800"]])
def test_p9_invalid_key_list_is_rejected(keys):
    with pytest.raises(RaftctlError):
        Lagging().entries(keys=keys)
