"""The rules of `doctor` that compare the members' reports."""

from __future__ import annotations

import json

import pytest
from support.fakes.hook_processes import node
from support.samples.facts import address, row

from raftctl.config import reloading
from raftctl.observe.doctor import examine, to_finding
from raftctl.observe.problems import Problem, ProblemCode, Severity
from raftctl.observe.report import StateReply, StatusReply
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.util import codec

NOW_S = 1_800_000_000.0
DIGEST = "d16e57"
NAMES = "h1", "h2", "h3"
MEMBERS = tuple(map(row, NAMES))


def finding(code):
    return codec.encode(to_finding(Problem(code, command="raftctl")))


def report(**fields):
    host = {
        "version": "1.0",
        "findings": [finding(ProblemCode.HOOKS_OK)],
        "settings": {"election min": "500 ms"},
        "contents": {'"leader"': DIGEST},
    }
    return {
        "clockS": NOW_S,
        "version": "1.0",
        "electionMinMs": 500.0,
        "writes": 7,
        "writeMeanMs": 2.0,
        "writeLongestMs": 30.0,
        "peers": {address(name): {"roundTripMs": 0.5} for name in NAMES},
        **fields,
        "host": {**host, **fields.get("host", {})},
    }


def findings(rows=MEMBERS, timeouts=(), **reports):
    """Return the findings on h1. Members are healthy unless they are in `reports`."""
    status = StatusReply(StateReply("FOLLOWER", address=address("h1"), name="h1"), rows)
    names = [member.name for member in rows] or ["h1"]
    reply = examine(status, {address(name): reports.get(name, report()) for name in names}, timeouts)
    assert DIGEST not in json.dumps(codec.encode(reply))
    return reply.findings


def failed(*arguments, **fields):
    return [found for found in findings(*arguments, **fields) if found.result is not Severity.OK]


def codes(*arguments, **fields):
    return [found.code.value for found in failed(*arguments, **fields)]


def test_a_healthy_cluster_has_a_line_for_each_check():
    assert [(found.check.value, found.result) for found in findings()] == [
        (check, Severity.OK)
        for check in ("connections", "election min", "disk", "clocks", "versions", "files", "hooks")
    ]


@pytest.mark.parametrize("source, target", [("h1", "h2"), ("h2", "h1"), ("h2", "h3")])
def test_a_failed_new_connection_is_a_problem_in_any_direction(source, target):
    found = findings(**{source: report(peers={address(target): {"probeProblem": "timed out"}})})
    (finding,) = (each for each in found if each.check.value == "connections")
    assert (finding.code, finding.result) == (ProblemCode.CANNOT_RECONNECT, Severity.PROBLEM)
    assert finding.text.startswith(f"{target}: new connections from {source} ")


def test_a_node_outside_a_cluster_is_checked_alone():
    assert [found.check.value for found in findings((), h1=report(peers={}))] == ["disk", "versions", "hooks"]


@pytest.mark.parametrize("unusable", [None, {}, {"host": {}}, report(peers=[]), report(writes="x")])
def test_a_member_without_a_usable_report_is_unknown(unusable):
    first, *others = findings(h3=unusable)
    assert (first.code, first.result) == (ProblemCode.NO_REPORT, Severity.UNKNOWN)
    assert all("h3" not in found.text for found in others[2:])


def test_malformed_field_does_not_invalidate_the_report():
    other = report(
        clockS="x",
        needsRestart=7,
        needsReload=None,
        fingerprints=[7],
        host={"version": 7, "settings": [], "contents": {'"leader"': 7}},
    )
    assert codes(h3=other) == []
    assert codes(h3={**other, "writeLongestMs": 1200.0}) == ["disk_was_slow"]


@pytest.mark.parametrize("huge", [1e308, -1e308])
def test_a_number_that_would_overflow_is_ignored(huge):
    assert codes(h3=report(clockS=huge, peers={address("h1"): {"roundTripMs": huge}})) == []
    for field in ("electionMinMs", "writeMeanMs", "writeLongestMs"):
        assert codes(h3=report(**{field: huge})) == ["no_report"]


@pytest.mark.parametrize(
    "trip, write, advised", [(20.0, 30.0, []), (20.0, 31.0, [600]), (100.0, 20.0, [1200])]
)
def test_election_min_must_be_ten_times_the_slowest_round_trip_and_write(trip, write, advised):
    found = failed(h2=report(peers={address("h1"): {"roundTripMs": trip}}), h3=report(writeMeanMs=write))
    assert len(found) == len(advised) and all(f'"{ms} ms"' in item.hint for item, ms in zip(found, advised))


@pytest.mark.parametrize(
    "fields, expected",
    [
        ({"peers": {address("h3"): {"problem": "timed out"}}}, ["peers_disconnected"]),
        ({"writeLongestMs": 999.0}, []),
        ({"clockS": NOW_S + 9}, []),
        ({"clockS": NOW_S - 7200}, ["clock_skew"]),
        ({"clockS": NOW_S + 90}, ["clock_skew"]),
        ({"host": {"settings": {"election min": "1 s"}}}, ["setting_differs"]),
        ({"host": {"contents": {'"leader"': "other"}}}, ["script_differs"]),
        ({"host": {"contents": {'"leader"': DIGEST, '"start"': DIGEST}}}, ["script_differs"]),
        ({"host": {"findings": [finding(ProblemCode.CONFIG_INVALID)]}}, ["config_invalid"]),
        ({"host": {"version": "1.1"}}, ["upgrade_pending"]),
        ({"version": "1.1", "host": {"version": "1.1"}}, ["versions_differ"]),
    ],
)
def test_differences_on_one_host_are_found(fields, expected):
    assert codes(h2=report(**fields)) == expected


@pytest.mark.parametrize(
    "on_h1, on_others, code",
    [
        (["AA"], ["AA"], ProblemCode.KEYS_OK),
        (["AA", "BB"], ["AA", "BB"], ProblemCode.KEYS_OK),
        (["AA", "BB"], ["AA"], ProblemCode.KEYS_DIFFER),
        (["BB", "AA"], ["AA", "BB"], ProblemCode.KEYS_DIFFER),
    ],
)
def test_fingerprints_of_all_hosts_are_shown_and_compared(on_h1, on_others, code):
    expected = {"h1": on_h1, "h2": on_others, "h3": on_others}
    status = StatusReply(StateReply("FOLLOWER", address=address("h1"), name="h1"), MEMBERS)
    reply = examine(status, {address(name): report(fingerprints=keys) for name, keys in expected.items()}, ())
    (found,) = (found for found in reply.findings if found.check.value == "secret")
    assert found.code is code and all(word in found.text for word in (*NAMES, *on_h1))
    # A warning would leave the exit status 0, and a rotation script would go on to cut a host off.
    assert found.result.value == ("ok" if code is ProblemCode.KEYS_OK else "problem")
    assert {name: host["fingerprints"] for name, host in codec.encode(reply)["measured"].items()} == expected


def test_a_witness_may_have_other_scripts():
    rows = row("h1"), row("h2"), row("h3", ineligible=IneligibleReason.WITNESS)
    assert codes(rows, h3=report(host={"contents": {'"leader"': "other"}})) == []


def test_a_host_problem_is_shown_for_each_host_that_has_it():
    broken = report(host={"findings": [finding(ProblemCode.SCRIPT_UNUSABLE)]})
    assert [(found.text[:3], found.hint[:6]) for found in failed(h2=broken, h3=broken)] == [
        ("h2:", "on h2:"),
        ("h3:", "on h3:"),
    ]


def test_frequent_leader_timeouts_suggest_a_longer_election_min():
    assert codes(timeouts=["t"] * 2) == []
    assert '"1000 ms"' in failed(timeouts=["t"] * 3)[0].hint
    too_short, timed_out = failed(timeouts=["t"] * 3, h2=report(writeMeanMs=120.0))
    assert '"1300 ms"' in too_short.hint and '"1300 ms"' in timed_out.hint


def test_the_default_timeouts_of_the_previous_release_are_no_difference():
    previous = {"heartbeat": "100 ms", "election min": "2.6 s", "election max": "2.8 s"}
    config = node([], 0, "/data")
    old, new, tuned = (
        report(host={"settings": settings})
        for settings in (
            previous,
            *map(reloading.shared_settings, (config, config._replace(heartbeat_ns=10**8))),
        )
    )
    assert codes(h1=old, h2=new, h3=new) == []
    (found,) = failed(h1=old, h2=new, h3=tuned)
    assert found.code is ProblemCode.SETTING_DIFFERS and '"heartbeat"' in found.text
