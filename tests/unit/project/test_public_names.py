"""The public names in the code are exactly those in tests/compatibility/public-names.txt.

The list covers names, not their meaning or the types of JSON values. For `--json` output that a command
builds from a dict, it has only the keys written as literals, without the command or the nesting.
It also lacks the envelope of requests and replies (such as "id" and "ok"), values that are plain strings in
the code (such as the node states), and the attributes that the client's exceptions set on an instance.
"""

import ast
import enum
import inspect
import re
import typing

import pytest
from support.paths import TOP

import raftctl
from raftctl.actions import ACTIONS, TOO_MANY_WATCHERS
from raftctl.cli.commands import COMMANDS, CONFIG, NODE
from raftctl.cli.install import check_config
from raftctl.cli.jobs import lock, once
from raftctl.client import KeySnapshot
from raftctl.cluster.networks import Network
from raftctl.config import vips
from raftctl.config.loader import default_node
from raftctl.config.schema import KEYS, Scope
from raftctl.failover.causes import Reason
from raftctl.failover.notify import event_names
from raftctl.failover.notify.alerts import AlertSeverity
from raftctl.failover.notify.events import Facts, HookInput
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.kv.jobs import JOB_PREFIX
from raftctl.observe.metrics import METRICS, Counters, MetricSources, Sample
from raftctl.observe.problems import ProblemCode
from raftctl.observe.report import (
    DatabaseRow,
    MemberReport,
    MemberRow,
    NetworkLink,
    ReplicationSummary,
    StateReply,
    StatusReply,
)
from raftctl.resources import environment
from raftctl.server import http_server
from raftctl.util import codec, exit_status
from raftctl.util.error_codes import ERROR_CODES
from raftctl.util.refusals import RefusalReason

LIST = TOP / "tests" / "compatibility" / "public-names.txt"
# These are listed once, not at every field that can hold them.
CODES = {
    AlertSeverity: "alert-severity",
    HistoryEvent: "history-event",
    ProblemCode: "problem-code",
    Reason: "reason-code",
    RefusalReason: "refusal-reason",
}
SHARED_OBJECTS = (StateReply, StatusReply)


def command_line():
    yield from (f"option {flag}" for flags, _ in (CONFIG, NODE) for flag in flags)
    for name, command in COMMANDS.items():
        yield f"command {name}"
        for flags, settings in command.arguments:
            yield from (f"option {name} {flag}" for flag in flags if flag.startswith("-"))
            yield from (f"choice {name} {choice}" for choice in settings.get("choices", ()))
    for name, status in vars(exit_status).items():
        if name.isupper() and status not in (exit_status.AGAIN, exit_status.FULL):  # only between processes
            yield f"exit-status {status} {name}"


def configuration():
    yield from (f"config-key {key.name}" for key in KEYS)
    yield from (f"config-key vip.{key}" for key in vips._KEYS)
    yield from (f"hook-event {name}" for name in (*event_names.EVENTS, *event_names.LEGACY_NAMES))


def json_paths(path, annotation):
    """Yield `path.field` for each field below a type, and `path=value` for each value of an enum."""
    if hasattr(annotation, "_fields"):
        members = codec.encode(annotation._make(None for _ in annotation._fields))
        for member, field_type in zip(members, typing.get_type_hints(annotation).values()):
            yield f"{path}.{member}"
            if field_type not in SHARED_OBJECTS:
                yield from json_paths(f"{path}.{member}", field_type)
    elif isinstance(annotation, enum.EnumMeta) and annotation not in CODES:
        yield from (f"{path}={member.value}" for member in annotation)
    for argument in typing.get_args(annotation):
        if argument not in SHARED_OBJECTS:
            yield from json_paths(path, argument)


def protocol():
    for name, action in ACTIONS.items():
        yield f"action {name}"
        yield from json_paths(f"request {name}", action.request_type)
        yield from json_paths(f"reply {name}", action.reply_type)
    for codes, kind in CODES.items():
        yield from (f"{kind} {code.value}" for code in codes)
    yield f"refusal-reason {TOO_MANY_WATCHERS}"
    yield from (f"error-code {code.value} {row.exit_status}" for code, row in ERROR_CODES.items())
    yield from (f"http {path}" for path in http_server._PAGES)


def sources(directory):
    return [path.read_text(encoding="utf-8") for path in (TOP / "raftctl" / directory).rglob("*.py")]


def json_output():
    yield from json_paths("output lock.locks", lock._Row)
    yield from json_paths("output once.jobs", once._Row)
    # `check-config` derives this key from the schema, so the search below does not see it.
    node = default_node("/absent/config.json", "tcp://localhost:8089", "/absent/data")
    if "dataDir" in check_config._values_as_json(node, Scope.NODE, Scope.ANY):
        yield "json-key dataDir"
    for source in sources("cli"):
        if re.search(r"\boutput\.(show|show_json|json_text)\(", source):
            dicts = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Dict)]
            keys = [str(key.value) for node in dicts for key in node.keys if isinstance(key, ast.Constant)]
            yield from (f"json-key {key}" for key in keys if re.fullmatch("[a-z][A-Za-z0-9]*", key))


def script_input():
    yield from json_paths("stdin hook", HookInput)
    document = environment.hook_input("leader", "tcp://h1:8089", None, Facts())
    yield from (f"hook-variable {name}" for name in environment.hook_environment({}, document))
    for source in sources("."):
        yield from (f"variable {name}" for name in re.findall(r'"(RAFTCTL_[A-Z_]+)"', source))


def metrics():
    peer = MemberRow("tcp://h2:8089", last_contact_ms=0, match_index=0, database=DatabaseRow(lag_ms=0))
    own = MemberRow(
        "", report=MemberReport("LEADER", 1, 1, 1, links=(NetworkLink(peer.address, Network.FIRST),))
    )
    status = StatusReply(StateReply("LEADER"), members=(own, peer), replication=ReplicationSummary())
    jobs = {f"{JOB_PREFIX}job".encode(): (b"{}", 1)}
    measured = MetricSources(status, Counters(), {"leader": 1}, 0, 0, jobs)
    for metric in METRICS:
        value = metric.read(measured)
        assert value != [], f"{metric.name} needs a sample that shows its labels"
        for sample in value if isinstance(value, list) else [Sample(value)]:
            labels = [label for label, _ in sample.labels]
            yield " ".join([f"metric raftctl_{metric.name}{sample.suffix}", metric.kind, *labels])


def parameters(function):
    """Return the names that callers may use, with `*` before those that are keyword-only."""
    found = inspect.signature(function).parameters.values()
    return ["*" * (each.kind is each.KEYWORD_ONLY) + each.name for each in found if each.name != "self"]


def python_client():
    yield " ".join(["python connect", *parameters(raftctl.connect)])
    for public in [*(getattr(raftctl, name) for name in raftctl.__all__), KeySnapshot]:
        if inspect.isclass(public):
            yield f"python {public.__name__}"
            for name, member in vars(public).items():
                if not name.startswith("_"):
                    arguments = parameters(member) if inspect.isfunction(member) else []
                    yield " ".join([f"python {public.__name__}.{name}", *arguments])


@pytest.fixture(scope="module")
def current():
    parts = (command_line, configuration, protocol, json_output, script_input, metrics, python_client)
    return {name for part in parts for name in part()}


@pytest.fixture(scope="module")
def listed():
    return LIST.read_text(encoding="utf-8").splitlines()


def test_no_public_name_is_removed_or_renamed(current, listed):
    gone = sorted(set(listed) - current)
    assert not gone, "\n".join(["these names are stable; see raftctl-stability(7):", *gone])


def test_every_public_name_is_listed(current, listed):
    new = sorted(current - set(listed))
    assert not new, "\n".join([f"review these names, which will be stable, and add them to {LIST}:", *new])


def test_list_is_sorted_and_has_no_duplicates(listed):
    assert listed == sorted(set(listed))
