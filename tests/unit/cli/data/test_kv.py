"""`get`, `put`, `del` and `keys` pass arbitrary bytes through unchanged."""

from __future__ import annotations

import base64
import functools
import io
import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.fakes.daemon import FakeDaemon, run_with_daemon

from raftctl.cli import output
from raftctl.kv.rules import VALUE_LIMIT
from raftctl.net.protocol import LINE_LIMIT

BINARY = b"\x00\xff\n"


@pytest.fixture
def cli(tmp_path, capfdbinary):
    return functools.partial(run_with_daemon, tmp_path, capfdbinary)


def value_of(raw):
    try:
        return {"key": "k", "value": raw.decode(), "revision": 7}
    except UnicodeDecodeError:
        return {"key": "k", "value": base64.b64encode(raw).decode(), "encoding": "base64", "revision": 7}


@pytest.mark.slow
@pytest.mark.parametrize("raw", (b"hello", b"", "größe".encode(), BINARY))
def test_get_prints_only_the_value(cli, raw):
    assert cli(FakeDaemon(get=value_of(raw)), "get", "k") == (0, raw, b"")


def test_largest_value_fits_in_a_request(cli, monkeypatch):
    """JSON encodes a control character in six bytes."""
    raw = b"\0" * VALUE_LIMIT
    daemon = FakeDaemon(put={"revision": 8})
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(raw)))
    assert cli(daemon, "put", "k", "-")[0] == 0
    (sent,) = daemon.requests
    assert base64.b64decode(sent["value"]) == raw and len(json.dumps(sent)) < LINE_LIMIT


def test_get_does_not_import_the_status_records():
    program = "import sys, raftctl.cli.data.kv; sys.exit('raftctl.observe.report' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], cwd=Path(output.__file__).parents[2], check=True)


def test_get_adds_a_newline_on_a_terminal_only(cli, monkeypatch):
    monkeypatch.setattr(output, "is_terminal", lambda: True)
    assert cli(FakeDaemon(get=value_of(b"hello")), "get", "k") == (0, b"hello\n", b"")


CONTROL_SEQUENCES = b"\x1b]0;title\x07\xc2\x9b2J\xff\r\n\tfine \\ gr\xc3\xb6\xc3\x9fer"
ESCAPED = rb"\x1b]0;title\x07\x9b2J\xff\r" + b"\n\tfine \\ gr\xc3\xb6\xc3\x9fer\n"


def test_control_characters_in_a_value_are_escaped_on_a_terminal(cli, monkeypatch):
    assert cli(FakeDaemon(get=value_of(CONTROL_SEQUENCES)), "get", "k") == (0, CONTROL_SEQUENCES, b"")
    monkeypatch.setattr(output, "is_terminal", lambda: True)
    assert cli(FakeDaemon(get=value_of(CONTROL_SEQUENCES)), "get", "k") == (0, ESCAPED, b"")


def test_control_characters_in_an_error_are_escaped(cli):
    refused = {"code": "refused", "message": "by \x1b[2Jh2\nraftctl: fine"}
    expected = b"raftctl: by \\x1b[2Jh2 raftctl: fine\n"
    assert cli(FakeDaemon(put=refused), "put", "k", "v") == (1, b"", expected)


@pytest.mark.slow
@pytest.mark.parametrize("raw", (b"hello", BINARY))
def test_get_json_is_key_value_and_revision(cli, raw):
    status, out, _ = cli(FakeDaemon(get=value_of(raw)), "get", "k", "--json")
    assert (status, json.loads(out)) == (0, value_of(raw))


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "stale"), (((), False), (("--stale",), True)))
def test_get_is_stale_only_on_request(cli, flags, stale):
    daemon = FakeDaemon(get=value_of(b""))
    cli(daemon, "get", "k", *flags)
    assert daemon.requests[0]["stale"] is stale


@pytest.mark.slow
def test_keys_joins_the_pages_of_a_stream(cli):
    pages = [{"keys": ["a", "a\n"], "more": True}, {"keys": ["ä"], "more": False}]
    daemon = FakeDaemon(keys={"stream": "keys", "pages": pages})
    assert cli(daemon, "keys", "a") == (0, "a\na\\n\nä\n".encode(), b"")
    assert [request["prefix"] for request in daemon.requests] == ["a"]
    out = cli(FakeDaemon(keys={"stream": "keys", "pages": pages}), "keys", "--json")[1]
    assert json.loads(out) == {"keys": ["a", "a\n", "ä"]}


@pytest.mark.slow
def test_printed_keys_are_unambiguous(cli):
    keys = ["a\nb", "a\\nb", "\x1b[2J", "a\\", "a b"]
    daemon = FakeDaemon(keys={"keys": keys, "more": False})
    printed = cli(daemon, "keys")[1]
    assert (
        printed
        == rb"""a\nb
a\\nb
\x1b[2J
a\\
a b
"""
    )
    decoded = subprocess.run(
        ["bash", "-c", 'while IFS= read -r key; do printf "%b\\0" "$key"; done'],
        input=printed,
        capture_output=True,
        timeout=20,
        check=True,
    ).stdout
    assert cli(FakeDaemon(keys={"keys": keys, "more": False}), "keys", "-0")[1] == decoded
    assert decoded.decode().split("\0") == [*keys, ""]


def test_get_rejects_an_unknown_encoding(cli):
    status, out, errors = cli(
        FakeDaemon(get={"key": "k", "value": "x", "encoding": "zip", "revision": 1}), "get", "k"
    )
    assert (status, out) == (3, b"") and b"zip" in errors


@pytest.mark.slow
@pytest.mark.parametrize("raw", (b"hello", b"", "größe".encode(), b"\xff", b"-5"))
def test_put_sends_the_bytes_of_the_argument(cli, raw):
    daemon = FakeDaemon(put={"revision": 12})
    assert cli(daemon, "put", "k", os.fsdecode(raw)) == (0, b"revision 12\n", b"")
    sent = daemon.requests[0]
    assert {name: sent[name] for name in ("value", "encoding") if name in sent} == {
        name: value_of(raw)[name] for name in ("value", "encoding") if name in value_of(raw)
    }
    assert "ifRev" not in sent and not sent["ifAbsent"]


@pytest.mark.slow
@pytest.mark.parametrize("raw", (b"a\nb", BINARY, b"v" * 262144))
def test_put_dash_sends_standard_input(cli, monkeypatch, raw):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(raw)))
    daemon = FakeDaemon(put={"revision": 12})
    assert cli(daemon, "put", "k", "-")[0] == 0
    sent = daemon.requests[0]
    assert (base64.b64decode(sent["value"]) if "encoding" in sent else sent["value"].encode()) == raw


def test_p9_put_rejects_oversized_input_before_sending(cli, monkeypatch):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(b"v" * 300000)))
    daemon = FakeDaemon()
    status, _, errors = cli(daemon, "put", "k", "-")
    assert (status, daemon.requests) == (2, [])
    assert b"262144" in errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "fields"),
    (
        (["--if-rev", "3"], {"ifRev": 3}),
        (["--if-rev", "0"], {"ifRev": 0}),
        (["--if-absent"], {"ifAbsent": True}),
    ),
)
def test_put_sends_its_precondition(cli, flags, fields):
    daemon = FakeDaemon(put={"revision": 12})
    cli(daemon, "put", "k", "v", *flags)
    assert {name: daemon.requests[0].get(name) for name in fields} == fields


def test_put_json_has_the_revision(cli):
    status, out, _ = cli(FakeDaemon(put={"revision": 12}), "put", "k", "v", "--json")
    assert (status, json.loads(out)) == (0, {"revision": 12})


def test_failed_comparison_exits_with_1(cli):
    status, out, errors = cli(
        FakeDaemon(put={"code": "compare_failed", "revision": 9}), "put", "k", "v", "--if-absent"
    )
    assert (status, out) == (1, b"") and b"already exists, with revision 9" in errors


def test_del_prints_the_revision_of_the_change(cli):
    daemon = FakeDaemon(**{"del": {"revision": 13}})
    assert cli(daemon, "del", "k", "--if-rev", "4") == (0, b"revision 13\n", b"")
    assert (daemon.requests[0]["key"], daemon.requests[0]["ifRev"]) == ("k", 4)


def test_put_without_a_reply_is_an_unknown_outcome(cli):
    status, out, errors = cli(FakeDaemon(put=None), "put", "k", "v")
    assert (status, out) == (5, b"") and errors.startswith(b"raftctl: ") and errors.count(b"\n") == 1


def test_an_invalid_reply_to_a_put_is_an_unknown_outcome(cli):
    assert cli(FakeDaemon(put={"revision": "soon"}), "put", "k", "v")[:2] == (5, b"")


ENTRIES = [
    {"key": "a/1", "value": "x\ty\\", "revision": 7},
    {"key": "a/\n", "value": "/w==", "encoding": "base64", "revision": 8},
]


@pytest.mark.slow
def test_several_keys_use_one_request_and_print_one_line_each(cli):
    daemon = FakeDaemon(read={"entries": ENTRIES, "more": False})
    assert cli(daemon, "get", "a/\n", "a/1") == (0, b"a/1\tx\\ty\\\\\na/\\n\t\\xff\n", b"")
    assert [(sent["action"], sent["keys"]) for sent in daemon.requests] == [("read", ["a/\n", "a/1"])]
    raw = b"a/1\0x\ty\\\0a/\n\0\xff\0"
    assert cli(FakeDaemon(read={"entries": ENTRIES, "more": False}), "get", "--prefix", "-0", "a/") == (
        0,
        raw,
        b"",
    )


def test_a_stale_read_of_a_prefix_reports_undecided_keys(cli):
    daemon = FakeDaemon(read={"entries": ENTRIES, "more": False, "undecided": ["a/0"]})
    status, out, errors = cli(daemon, "get", "--prefix", "", "--stale", "--json")
    assert (status, json.loads(out)) == (0, {"entries": ENTRIES}) and errors.endswith(b": a/0\n")


def test_missing_key_is_reported_after_the_others_are_printed(cli):
    daemon = FakeDaemon(read={"entries": ENTRIES[:1], "more": False})
    assert cli(daemon, "get", "a/1", "b") == (1, b"a/1\tx\\ty\\\\\n", b'raftctl: no such key "b"\n')
    assert cli(FakeDaemon(), "get", "--prefix", "a", "b")[0] == 2


def test_undecided_key_is_not_reported_as_missing(cli):
    daemon = FakeDaemon(read={"entries": ENTRIES[:1], "more": False, "undecided": ["b"]})
    status, _, errors = cli(daemon, "get", "a/1", "b", "--stale")
    assert status == 4 and b"no such key" not in errors and errors.endswith(b": b\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "key", "value"),
    [
        (["--", "k", "--"], "k", "--"),
        (["k", "--", "--"], "k", "--"),
        (["--", "--", "--"], "--", "--"),
        (["--", "k", "--supervisor-fd"], "k", "--supervisor-fd"),
    ],
)
def test_every_argument_after_a_double_dash_is_data(cli, args, key, value):
    daemon = FakeDaemon(put={"revision": 12})
    assert cli(daemon, "put", *args)[0] == 0
    assert (daemon.requests[0]["key"], daemon.requests[0]["value"]) == (key, value)


def test_a_prefix_of_several_pages_takes_one_request(cli):
    pages = [{"entries": ENTRIES[:1], "more": True}, {"entries": ENTRIES[1:], "more": False}]
    daemon = FakeDaemon(read={"stream": "entries", "pages": pages})
    status, out, _ = cli(daemon, "get", "--prefix", "a/", "--json")
    assert (status, json.loads(out)) == (0, {"entries": ENTRIES})
    assert [request["stream"] for request in daemon.requests] == [True]


@pytest.mark.slow
def test_truncated_stream_prints_nothing(cli):
    daemon = FakeDaemon(keys={"stream": "keys", "pages": [{"keys": ["a"], "more": True}]})
    assert cli(daemon, "keys", "--timeout", "0.1")[:2] == (3, b"")


@pytest.mark.slow
def test_get_takes_more_keys_than_fit_into_a_request(cli):
    named = [{"key": f"a/{number:01000}", "value": "v", "revision": 7} for number in range(1100)]
    daemon = FakeDaemon(read={"entries": [*named, *ENTRIES], "more": False, "undecided": ["a/2"]})
    status, out, errors = cli(daemon, "get", "--json", *(entry["key"] for entry in named))
    assert (status, json.loads(out), errors) == (0, {"entries": named}, b"")
    assert len(daemon.requests) == 1 and len(json.dumps(daemon.requests[0])) < LINE_LIMIT
