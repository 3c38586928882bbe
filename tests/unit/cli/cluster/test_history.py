"""`history`: the table, and the fallback to the history file."""

from __future__ import annotations

import json

import pytest
from support.fakes.daemon import FakeDaemon

from raftctl.cli.cluster.history import parse_since
from raftctl.cli.main import main
from raftctl.failover.notify.history_entry import HistoryEntry
from raftctl.net.protocol import DEFAULT_ENTRIES, MAX_HISTORY_ENTRIES
from raftctl.storage.history_file import append_entries
from raftctl.util.clock import wall_text
from raftctl.util.codec import decode

FIRST = {
    "time": "2026-12-01T09:00:00.000Z",
    "term": 4,
    "event": "requested",
    "leader": None,
    "cause": "remove tcp://h3:8089",
    "by": "root@h2",
}
SECOND = {
    "time": "2026-12-01T09:00:01.000Z",
    "term": 5,
    "event": "elected",
    "leader": "tcp://h1:8089",
    "cause": "votes 2/3",
    "by": None,
    "dropped": 2,
}
TABLE = """\
TIME                     TERM  LEADER  EVENT      CAUSE
2026-12-01 09:00:00 UTC  4     -       requested  remove tcp://h3:8089, by root@h2
2026-12-01 09:00:01 UTC  5     h1      elected    votes 2/3 (2 earlier entries were dropped)
"""


@pytest.mark.slow
def test_entries_are_printed_as_a_table(cli):
    daemon = FakeDaemon(history={"entries": [FIRST, SECOND]})
    assert cli(daemon, "history", "--limit", "7") == (0, TABLE, "")


def test_only_an_operator_is_named(cli):
    daemon = FakeDaemon(history={"entries": [dict(FIRST, by="supervisor")]})
    assert "supervisor" not in cli(daemon, "history")[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "count, arguments, shown, note",
    [
        (DEFAULT_ENTRIES, (), DEFAULT_ENTRIES, ""),
        (DEFAULT_ENTRIES + 1, (), DEFAULT_ENTRIES, "left out"),
        (90, ("--since", "1970-01-02 00:01"), 30, ""),
        (90, ("--since", "1970-01-02 00:01", "--limit", "7"), 7, "left out"),
        (90, ("--since", "1970-01-01"), 90, "begins at 1970-01-02"),
        (90, ("--since", "1h"), 0, "no entries since"),
        (MAX_HISTORY_ENTRIES, ("--since", "1970-01-01"), MAX_HISTORY_ENTRIES, "only the newest"),
    ],
)
def test_the_newest_entries_are_selected_and_omissions_are_noted(cli, count, arguments, shown, note):
    entries = [dict(FIRST, time=wall_text(86400 + term), term=term) for term in range(count)]
    status, out, errors = cli(FakeDaemon(history={"entries": entries}), "history", "--json", *arguments)
    assert status == 0
    assert [entry["term"] for entry in json.loads(out)["entries"]] == list(range(count - shown, count))
    assert note in errors if note else not errors


@pytest.mark.parametrize(
    "text, hour",
    [
        ("12h", 48),
        ("2 days ago", 12),
        ("yesterday", 24),
        ("03:00", 51),
        ("1970-01-02 01:00:00 UTC", 25),
        ("1970-01-02T01:00:00.000Z", 25),
        ("1970-01-02 01:00+02:00", 23),
    ],
)
def test_since_takes_an_age_or_a_time(text, hour):
    assert parse_since(text, 60 * 3600) == hour * 3600


@pytest.mark.parametrize("text", ["", " ", "12", "last night", "2026-13-01", "9999-01-01", "0001-01-01"])
def test_since_rejects_anything_else(cli, text):
    assert cli(FakeDaemon(), "history", "--since", text)[0] == 2


@pytest.mark.slow
def test_an_election_shows_the_time_of_its_cause(cli):
    daemon = FakeDaemon(history={"entries": [dict(SECOND, causeTime="2026-12-01T08:00:00.000Z")]})
    assert "votes 2/3, at 2026-12-01 08:00:00 UTC" in cli(daemon, "history")[1]


def test_json_lists_the_entries(cli):
    out = cli(FakeDaemon(history={"entries": [FIRST]}), "history", "--json")[1]
    unset = dict.fromkeys(("code", "causeTime", "outageMs"))
    assert json.loads(out) == {
        "entries": [{**FIRST, **unset, "releasedTerm": 0, "dropped": 0, "timeUnknown": False}]
    }


def test_an_empty_history_prints_nothing(cli):
    assert cli(FakeDaemon(history={"entries": []}), "history") == (0, "", "")


@pytest.mark.slow
def test_file_is_read_if_the_daemon_is_down(tmp_path, capfd):
    config = tmp_path / "n.json"
    config.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": str(tmp_path)}))
    assert main(["-c", str(config), "history"]) == 3
    assert "no daemon at" in capfd.readouterr().err
    append_entries(str(tmp_path / "history"), [decode(HistoryEntry, entry) for entry in (FIRST, SECOND)])
    assert main(["-c", str(config), "history"]) == 0
    assert capfd.readouterr().out == TABLE


def test_p9_unreadable_file_is_reported(tmp_path, capfd):
    config = tmp_path / "n.json"
    config.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": str(tmp_path)}))
    (tmp_path / "history").mkdir()
    assert main(["-c", str(config), "history"]) == 3
    errors = capfd.readouterr().err
    assert f"raftctl: {tmp_path}/history: not a regular file\n" in errors and "no daemon at" in errors


def test_control_characters_in_entries_are_escaped(cli):
    entry = dict(FIRST, cause="remove \x1b[2J\n2026-12-01T09:00:02.000Z  6", by="tcp \x9b1m\u202eh2")
    status, out, _ = cli(FakeDaemon(history={"entries": [entry]}), "history")
    assert status == 0 and out.count("\n") == 2
    assert r"remove \x1b[2J\n2026-12-01T09:00:02.000Z  6, by tcp \x9b1m\u202eh2" in out
