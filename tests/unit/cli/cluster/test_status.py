"""`status` as text, JSON and monitoring plugin, and the choice of node when a file has several."""

from __future__ import annotations

import json
import os
import socket
import threading
from types import SimpleNamespace

import pytest
from support.fakes.daemon import FakeDaemon
from support.samples.status_replies import HEALTHY, MEMBERS, STATE, STATUS, member, read_status

from raftctl.cli import output
from raftctl.cli.cluster import status
from raftctl.cli.main import main
from raftctl.client import discovery
from raftctl.version import __version__


@pytest.fixture(autouse=True)
def long_probe_timeout(monkeypatch):
    """On a loaded machine, the fake daemons may be slower than the default probe timeout."""
    monkeypatch.setattr(discovery, "_PROBE_S", 20.0)


NEVER_RAN = "standby: h1 is not known to have run the resources"
TWO_VOTERS = "two voters: neither can lead without the other; add a third host: raftctl help witness"


def describe(reply, **options):
    return status.describe(read_status(reply), **options)


def evaluate(reply):
    return status.evaluate(read_status(reply))


def with_reports(**reports):
    """Return the rows of h1 and h2, with the given fields overridden in their reports."""
    return [dict(row, report={**row["report"], **reports.get(row["name"], {})}) for row in MEMBERS[:2]]


@pytest.mark.slow
@pytest.mark.parametrize("host", [None, "h2"])
@pytest.mark.parametrize(
    "code, version, is_named",
    [
        ("edit_invalid", "2.0.0", True),
        ("edit_invalid", __version__, False),
        ("edit_invalid", "10.0.0", False),  # as text, it sorts first
        ("edit_pending", "2.0.0", False),
    ],
)
def test_svcrestart_is_named_if_an_older_daemon_finds_its_file_invalid(cli, host, code, version, is_named):
    own, other = (__version__, version) if host else (version, __version__)
    reply = dict(
        STATUS,
        state=dict(STATE, version=own),
        members=[member("h1", own, 0), member("h2", other, 0)],
        problems=[{"problem": "invalid", "hint": "fix it", "code": code, "host": host}],
    )
    _, out, _ = cli(FakeDaemon(status=reply), "status")
    assert ("svcrestart" in out, f"is still {version}" in out) == (is_named, is_named)


def test_status_prints_a_headline_and_one_row_per_member(cli):
    status, out, errors = cli(FakeDaemon(status=STATUS), "status")
    assert (status, errors) == (0, "")
    assert out.splitlines() == [
        "h2 leads, 2 of 2 voters, 1 problem",
        "",
        "   NAME  ADDRESS        ROLE     VERSION  BEHIND  CONTACT",
        "   h1    tcp://h1:8089  voter    1.1      1       this node",
        "*  h2    tcp://h2:8089  voter    1.0      0       40 ms ago",
        "   h3    tcp://h3:8089  learner  -        -       unreachable, last heard 2.2 s ago",
        "",
        NEVER_RAN,
        TWO_VOTERS,
        "problem: h3: timed out",
        "    try: check that h3 is up",
    ]
    assert describe(HEALTHY)[0] == "h2 leads, 2 of 2 voters, no problems"
    assert describe(HEALTHY)[5:] == ["", NEVER_RAN, TWO_VOTERS]


def test_headline_reports_a_missing_leader():
    members = [dict(row, isLeader=False, report=None) for row in MEMBERS]
    problems = [{"problem": "no leader: 1 of 2 voters are reachable, 2 are needed", "hint": None}] * 2
    lines = describe(dict(STATUS, members=members, votersReachable=1, problems=problems))
    assert lines[0] == "no leader, 1 of 2 voters, 2 problems"


def test_raft_internals_require_verbose(cli):
    assert "no leader -> candidate" not in "\n".join(describe(HEALTHY))
    out = cli(FakeDaemon(status=HEALTHY), "status", "--verbose")[1].splitlines()
    assert out[2:5] == [
        "   NAME  ADDRESS        ROLE   VERSION  BEHIND  CONTACT    INDEX",
        "   h1    tcp://h1:8089  voter  1.1      1       this node  -",
        "*  h2    tcp://h2:8089  voter  1.0      0       40 ms ago  40",
    ]
    assert out[6:] == [
        NEVER_RAN,
        TWO_VOTERS,
        "this node: FOLLOWER, term 7, since 2026-01-02 03:04:05 UTC",
        "log: committed 40, applied 39",
        "failures tolerated: 1",
        "last decision: no leader -> candidate",
    ]


def test_unpromoted_leader_is_explained_on_every_host():
    reason = "waiting up to 1.2 s for h3 to stop its resources"
    lines = describe(dict(HEALTHY, members=with_reports(h2={"state": "CANDIDATE", "reason": reason})))
    assert lines[0] == "h2 is elected but not promoted, 2 of 2 voters"
    assert f"not promoted: {reason}" in lines


def test_member_reports_identify_the_leader_with_the_highest_term():
    members = with_reports(h1={"state": "LEADER", "term": 6}, h2={"term": 7})
    members[1]["isLeader"] = False
    assert describe(dict(HEALTHY, members=members))[0].startswith("h2 leads")


def test_flags_show_why_a_member_cannot_lead_or_store():
    members = with_reports(h1={"drained": True, "failedHooks": ["leader"]}, h2={"diskHung": True})
    members[0]["ineligible"] = "unhealthy"
    members[1]["ineligible"] = "witness"
    members[1]["diskFull"] = True
    lines = describe(dict(HEALTHY, members=members))
    assert [line.split("  ")[-1] for line in lines[2:5]] == [
        "FLAGS",
        "drained, leader hook failed",
        "disk full, disk hung",
    ]
    assert "drained: h1; to let one lead again, run: raftctl undrain NAME" in lines


def test_verbose_shows_dropped_messages():
    members = [dict(member, framesDropped=2) for member in MEMBERS]
    assert describe(dict(STATUS, framesDropped=5, members=members), verbose=True)[-1] == (
        "dropped: 5 messages from peers, 6 to peers, since the node started"
    )


def test_member_without_contact_since_startup():
    member = dict(MEMBERS[2], lastContactMs=None)
    assert "not since start" in "\n".join(describe(dict(STATUS, members=[member])))


def test_lead_commands_are_listed_with_control_characters_escaped():
    runs = {
        "command": "/opt/app, 2 arguments",
        "state": "running",
        "since": "2026-01-02T03:04:05.000Z",
        "pid": 41,
        "term": 7,
        "waiterPid": 40,
    }
    waits = dict(runs, command="a\x1b[2J", state="waiting", pid=None, term=None)
    lines = describe(dict(STATUS, leadCommands=[runs, waits]))
    assert [line for line in lines if line.startswith("lead command")] == [
        "lead command: /opt/app, 2 arguments: running since 2026-01-02 03:04:05 UTC, process 41, term 7",
        "lead command: a\\x1b[2J: waiting since 2026-01-02 03:04:05 UTC, process 40",
    ]


@pytest.mark.parametrize(
    "stop_ms, why",
    [
        (None, ", the timeout of the follower hook, until a switchover has timed that hook"),
        (19_000, " for the follower hook, which has recently taken 19.0 s"),
    ],
)
def test_the_wait_for_a_slow_follower_hook_is_shown(stop_ms, why):
    resources = {"state": "running", "followerWaitMs": 28_500, "followerStopMs": stop_ms}
    lines = describe(dict(STATUS, members=with_reports(h2={"resources": resources})))
    assert f"resources: if h2 becomes unreachable, its successor waits 28.5 s{why}" in lines


def test_running_resources_are_listed_with_host_and_start_time():
    since = "2026-01-02T03:04:05.000Z"
    command = {"command": "/opt/app", "state": "running", "since": since}
    hook = {"hook": "leader", "time": since, "status": "status 0"}
    members = with_reports(
        h1={"leadCommands": [dict(command, state="waiting")], "lastHook": hook},
        h2={"leadCommands": [command], "lastHook": hook},
    )
    lines = describe(dict(STATUS, members=members, lastHook=dict(hook, lastLine="serving")), verbose=True)
    assert [line for line in lines if line.startswith(("resources", "last hook"))] == [
        "resources: /opt/app running on h2 since 2026-01-02 03:04:05 UTC",
        "resources: leader hook ran on h2 at 2026-01-02 03:04:05 UTC, status 0",
        "last hook: leader at 2026-01-02 03:04:05 UTC, status 0: serving",
    ]


@pytest.mark.parametrize(
    "resources, expected",
    [
        ({"state": "running", "waitingFor": ["a.service"]}, "b.service running on h2"),
        ({"state": "unmanaged"}, "a.service, b.service unmanaged on h2"),
    ],
)
def test_inactive_or_unmanaged_unit_is_not_listed_as_running(resources, expected):
    units = {"services": ["a.service", "b.service"]}
    members = with_reports(
        h1={**units, "resources": {"state": "unmanaged"}}, h2={**units, "resources": resources}
    )
    pause = {"since": "2026-01-02T03:04:05.000Z", "by": None, "runsAt": members[1]["address"]}
    lines = describe(dict(STATUS, members=members, pause=pause))
    assert [line for line in lines if line.startswith("resources")] == [f"resources: {expected}"]


def test_unit_names_keep_their_backslashes():
    lines = describe(
        dict(
            STATUS,
            members=with_reports(
                h2={"resources": {"state": "running"}, "services": [r"srv-a\x2db.mount", "haproxy.service"]}
            ),
        )
    )
    assert r"resources: srv-a\x2db.mount, haproxy.service running on h2" in lines


def test_witness_is_labeled():
    witness = member("h3", "1.1", 0, ineligible="witness")
    learner = member("h4", "1.1", 0, ineligible="witness", role="learner")
    rows = describe(dict(HEALTHY, members=[*MEMBERS[:2], witness, learner]))[2:7]
    assert rows[3].split()[2:] == ["witness", "1.1", "0", "connected"]
    assert (rows[4].split()[2], rows[4].split()[-1]) == ("learner", "witness")


def test_two_voters_get_a_hint_about_witnesses():
    def note(members):
        return [line for line in describe(dict(STATUS, members=members)) if line.startswith("two voters")]

    (line,) = note(MEMBERS)
    assert "raftctl help witness" in line
    assert note([*MEMBERS[:2], dict(MEMBERS[2], role="voter")]) == []


def test_json_is_the_full_reply(cli):
    status, out, _ = cli(FakeDaemon(status=STATUS), "status", "--json")
    assert (status, read_status(json.loads(out))) == (0, read_status(STATUS))


@pytest.mark.parametrize(
    "cluster, applied, outside",
    [
        ("", 0, "is not in a cluster yet"),
        ("c1", 0, "was admitted to cluster c1 and is waiting for its log"),
        ("c1", 17, "is no longer in cluster c1"),
    ],
)
def test_node_outside_a_cluster_shows_its_state_and_a_hint(cluster, applied, outside):
    state = dict(STATE, state="UNINITIALIZED", clusterId=cluster, lastApplied=applied)
    problems = [{"problem": "waiting for tcp://h3:8089, 2 of 3", "hint": "raftctl bootstrap"}]
    assert describe(dict(STATUS, state=state, members=[], problems=problems)) == [
        f"h1 {outside}",
        "problem: waiting for tcp://h3:8089, 2 of 3",
        "    try: raftctl bootstrap",
    ]


def test_reply_from_an_older_release_is_shown():
    """An upgrade replaces the program before the daemon restarts."""
    old = [
        {name: value for name, value in row.items() if name not in ("version", "behind", "report")}
        for row in MEMBERS
    ]
    lines = describe(dict(STATUS, members=old, problems=[{"problem": "h3: timed out", "hint": None}]))
    assert lines[0] == "h2 leads, 2 of 2 voters, 1 problem"
    assert lines[4] == "*  h2    tcp://h2:8089  voter    -        -       40 ms ago"


def test_pause_is_shown_first():
    pause = {"since": "2026-01-02T03:04:05.000Z", "by": "root@h1", "runsAt": "tcp://h2:8089"}
    lines = describe(dict(STATUS, pause=pause))
    assert lines[:2] == [
        "paused since 2026-01-02 03:04:05 UTC, resources stay on h2",
        "h2 leads, 2 of 2 voters, 1 problem",
    ]
    assert evaluate(dict(STATUS, pause=pause))[1].startswith(f"{lines[0]}; {lines[1]}")
    assert describe(dict(STATUS, pause=dict(pause, runsAt=None)))[0].endswith(", no host is active")


@pytest.mark.parametrize("pause", [None, {"since": "2026-01-02T03:04:05.000Z", "by": "root@h1"}])
@pytest.mark.parametrize(
    ("codes", "down", "outage"),
    [
        (["resources_down"], ["web"], "web is down"),
        (["resources_down"], ["10.0.0.50", "db", "web"], "10.0.0.50, db and web are down"),
        (["resources_down"], ["10.0.0.50", "10.0.0.51", "db", "web"], "4 resources are down"),
        (["monitor_failing"], [], "the service is down: its monitor keeps failing"),
        (["monitor_failing", "resources_down"], ["web"], "web is down"),
    ],
)
def test_outage_is_shown_before_the_pause_and_the_leader(codes, down, outage, pause):
    problems = [{"problem": "text", "code": code, "critical": True} for code in codes]
    reply = dict(HEALTHY, problems=problems, resourcesDown=down, pause=pause)
    first, second, *_ = describe(reply)
    assert first == outage
    assert second.startswith("paused" if pause else "h2 leads")
    assert evaluate(reply)[1].startswith(f"{first}; {second}; ")


def test_gap_in_a_switchover_is_not_shown_as_an_outage():
    reply = dict(HEALTHY, members=with_reports(h2={"state": "CANDIDATE"}), resourcesDown=["web"])
    assert describe(reply)[0] == evaluate(reply)[1] == "h2 is elected but not promoted, 2 of 2 voters"


DATA = "voters={};2:;2:;0;2 problems={};0;;0 behind=1;;;0 term=7c"


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (HEALTHY, (0, "h2 leads, 2 of 2 voters, no problems", DATA.format(2, 0))),
        (STATUS, (1, "h2 leads, 2 of 2 voters, 1 problem; h3: timed out", DATA.format(2, 1))),
        (
            dict(STATUS, problems=[{"problem": "two", "critical": True}]),
            (2, "h2 leads, 2 of 2 voters, 1 problem; two", DATA.format(2, 1)),
        ),
        (
            dict(HEALTHY, members=with_reports(h2={"state": "CANDIDATE"})),
            (2, "h2 is elected but not promoted, 2 of 2 voters", DATA.format(2, 0)),
        ),
        (
            dict(HEALTHY, votersReachable=1, members=[dict(MEMBERS[0])]),
            (2, "no leader, 1 of 1 voters", "voters=1;1:;2:;0;1 problems=0;0;;0 behind=1;;;0 term=7c"),
        ),
        (dict(HEALTHY, members=[]), (2, "h1 is no longer in cluster c1", "")),
    ],
)
def test_check_reports_ok_warning_or_critical(reply, expected):
    assert evaluate(reply) == expected


@pytest.mark.slow
def test_check_always_prints_one_line_on_standard_output(cli, tmp_path):
    daemon = FakeDaemon(status=HEALTHY)
    assert cli(daemon, "status", "--check") == (
        0,
        f"RAFTCTL OK - h2 leads, 2 of 2 voters, no problems | {DATA.format(2, 0)}\n",
        "",
    )
    assert daemon.requests[-1]["noOutput"], "the line leaves the host"
    noisy = dict(STATUS, problems=[{"problem": "h1: its hook said a|b\n" + "x" * 2000, "hint": None}])
    found, out, _ = cli(FakeDaemon(status=noisy), "status", "--check")
    assert found == 1 and out.count("|") == out.count("\n") == 1 and len(out) < 1000
    assert "said a/b x" in out and out.endswith(f" | {DATA.format(2, 1)}\n")
    found, out, errors = cli(FakeDaemon(status=None), "status", "--check")
    assert (found, out[:19], errors) == (2, "RAFTCTL CRITICAL - ", "")
    found, out, errors = cli(FakeDaemon(), "-c", str(tmp_path / "none"), "status", "--check")
    assert (found, out[:18], errors) == (3, "RAFTCTL UNKNOWN - ", "")


@pytest.mark.slow
def test_check_reports_its_own_setup_errors_as_unknown(cli, tmp_path, monkeypatch):
    broken = tmp_path / "broken.json"
    broken.write_text("{")
    for args in (
        ["status", "--check", "--wrong"],
        ["status", "--check", "--timeout", "-1"],
        ["status", "--check", "--json"],
        ["-c", str(broken), "status", "--check"],
    ):
        found, out, errors = cli(FakeDaemon(status=HEALTHY), *args)
        assert (found, out[:18], errors) == (3, "RAFTCTL UNKNOWN - ", ""), args
    found, out, _ = cli(FakeDaemon(status={"code": "not_allowed"}), "status", "--check")
    assert (found, out[:18]) == (3, "RAFTCTL UNKNOWN - ")
    monkeypatch.setattr(status, "query", lambda *_, **__: 1 / 0)
    assert cli(FakeDaemon(), "status", "--check")[0] == 3
    assert cli(FakeDaemon(), "lead", "--wrong", "status", "--check")[0] == 2


def test_watch_and_json_are_mutually_exclusive(cli):
    assert cli(FakeDaemon(), "status", "--watch", "--json")[0] == 2


@pytest.mark.slow
def test_watch_shows_leader_changes_and_survives_a_daemon_restart(cli, monkeypatch):
    sleeps = []

    def pause(span_s):
        sleeps.append(span_s)
        if len(sleeps) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr(status.time, "sleep", pause)
    monkeypatch.setattr(status.time, "time", lambda: 1796115602.0)
    entry = {"time": "2026-12-01T09:00:01.000Z", "term": 5, "event": "elected", "leader": "tcp://h1:8089"}
    denied = {"code": "not_allowed"}
    daemon = FakeDaemon(status=[HEALTHY, None, HEALTHY], history=[{"entries": [entry]}, denied])
    found, out, errors = cli(daemon, "status", "--watch")
    assert (found, errors) == (130, "")
    assert out.count("h2 leads") == 2 and out.count("elected") == 1 and "no reply from" in out
    # Always in UTC, like the history entries.
    assert out.count("2026-12-01 09:00:02 UTC") == 3


@pytest.mark.slow
def test_watch_omits_the_history_for_a_user_who_may_not_read_it(cli, monkeypatch):
    screens = []

    def redraw(lines):
        screens.append(lines[1:])  # without the time
        raise KeyboardInterrupt

    monkeypatch.setattr(output, "redraw", redraw)
    for code in ("not_allowed", "busy"):
        cli(FakeDaemon(status=HEALTHY, history={"code": code}), "status", "--watch")
    expected = ["", *describe(HEALTHY), ""]
    assert screens == [expected, [*expected, "busy!"]]


def cluster_file(directory, *daemons):
    """Write a configuration whose nodes h1, h2, ... are served by `daemons` (None: down); return its path."""
    nodes = [
        {
            "address": f"tcp://h{number}:8089",
            "dataDir": str(directory / str(number)),
            **({"command_port": daemon.port} if daemon else {}),
        }
        for number, daemon in enumerate(daemons, 1)
    ]
    path = directory / "cluster.json"
    path.write_text(json.dumps({"nodes": nodes}))
    return str(path)


def run(path, *args):
    return main(["-c", path, *args])


@pytest.mark.slow
def test_commands_use_any_node_that_is_in_the_cluster(tmp_path, capfd):
    outside = FakeDaemon(state={"state": "UNINITIALIZED", "clusterId": ""})
    inside = FakeDaemon(
        state=STATE,
        status=HEALTHY,
        put={"revision": 8},
        history={"entries": []},
        keys={"keys": ["k"], "more": False},
        get={"key": "k", "value": "v", "revision": 8},
        transfer={"leader": "h2"},
        drain={"drained": True},
        undrain={"drained": False},
        fenced={"member": "h1"},
        wait={"waitedMs": 0, "leader": "h2", "term": 3},
        upgrade={"formatLevel": 1},
        remove={"address": "h9", "members": []},
    )
    with outside, inside:
        path = cluster_file(tmp_path, None, outside, inside)
        for args in (("put", "k", "v"), ("get", "k"), ("keys",), ("history",)):
            assert run(path, *args) == 0
        assert capfd.readouterr().out == "revision 8\nvk\n"
        for line in (
            "transfer",
            "drain h1",
            "undrain h1",
            "fence confirm h1 --yes",
            "wait leader",
            "upgrade --finish --yes",
            "remove h9",
        ):
            assert run(path, *line.split()) == 0
        capfd.readouterr()
        assert run(path, "get", "k", "--node", "h1") == 3
        assert run(path, "get", "k", "--node", "") == 2
        for line in ("state", "drain", "leave", "wait state=leader"):  # these apply to one specific node
            assert run(path, *line.split()) == 2
    assert capfd.readouterr().out == ""
    assert {request["action"] for request in outside.requests} == {"state"}


@pytest.mark.slow
def test_status_queries_only_enough_nodes_to_cover_the_file(tmp_path, capfd):
    """h1 and h2 form a cluster, h3 is not in one, and h4 is down."""
    state = dict(
        STATE, state="UNINITIALIZED", clusterId="", lastApplied=0, name="h3", address="tcp://h3:8089"
    )
    one = FakeDaemon(state=STATE, status=HEALTHY)
    two = FakeDaemon(state=STATE, status=HEALTHY)
    three = FakeDaemon(state=state, status=dict(STATUS, state=state, members=[], problems=[]))
    with one, two, three:
        assert run(cluster_file(tmp_path, one, two, three, None), "status") == 0
    out = capfd.readouterr().out
    assert out.count("h2 leads") == out.count("h3 is not in a cluster yet") == 1
    assert "problem: h4: no daemon at" in out
    assert [request["action"] for request in two.requests] == ["state"]


def test_write_is_refused_if_the_file_spans_two_clusters(tmp_path, capfd):
    one, two = (FakeDaemon(state=dict(STATE, clusterId=name)) for name in "ab")
    with one, two:
        assert run(cluster_file(tmp_path, one, two), "put", "k", "v") == 2
    assert "several clusters; choose one with --node: tcp://h1:8089, tcp://h2" in capfd.readouterr().err


def test_write_is_refused_if_the_file_spans_two_slow_clusters(tmp_path, capfd, monkeypatch):
    retried = threading.Event()
    probe = discovery._probe

    def recording_probe(daemon, limit_s):
        if limit_s != discovery._PROBE_S:
            retried.set()
        return probe(daemon, limit_s)

    class Busy(FakeDaemon):
        """Replies only once the client retries. On a loaded machine, the first request may never be sent."""

        def reply(self, request):
            retried.wait(20)
            return super().reply(request)

    monkeypatch.setattr(discovery, "_PROBE_S", 0.2)
    monkeypatch.setattr(discovery, "_probe", recording_probe)
    one, two = (Busy(state=dict(STATE, clusterId=name), put={"revision": 8}) for name in "ab")
    with one, two:
        assert run(cluster_file(tmp_path, one, two), "put", "k", "v") == 2
    assert "several clusters" in capfd.readouterr().err


def test_hung_node_delays_a_request_only_briefly(tmp_path, monkeypatch):
    probe = discovery._probe
    waits_s = []

    def recording_probe(daemon, limit_s):
        if ("tcp", "127.0.0.1", healthy.port) in daemon.endpoints:
            return probe(daemon, 20.0)  # it must not look hung on a loaded machine
        waits_s.append(limit_s)
        return probe(daemon, limit_s)

    monkeypatch.setattr(discovery, "_PROBE_S", 0.2)
    monkeypatch.setattr(discovery, "_probe", recording_probe)
    healthy = FakeDaemon(state=STATE, put={"revision": 8})
    with socket.create_server(("127.0.0.1", 0)) as listener, healthy:
        hung = SimpleNamespace(port=listener.getsockname()[1])
        assert run(cluster_file(tmp_path, hung, healthy), "put", "k", "v") == 0
    assert waits_s == [0.2]


@pytest.mark.slow
def test_nodes_are_probed_in_parallel(tmp_path):
    barrier = threading.Barrier(3)

    class Together(FakeDaemon):
        def reply(self, request):
            if request["action"] == "state":
                barrier.wait(10)
            return super().reply(request)

    one, two, three = (Together(state=STATE, put={"revision": 8}) for _ in range(3))
    with one, two, three:
        assert run(cluster_file(tmp_path, one, two, three), "put", "k", "v") == 0
    assert not barrier.broken


def test_slow_node_is_used_if_no_other_is_up(tmp_path, monkeypatch):
    monkeypatch.setattr(discovery, "_PROBE_S", 0.2)
    requested = threading.Event()

    class Busy(FakeDaemon):
        def reply(self, request):
            if request["action"] == "state":
                requested.wait(10)
                return None
            requested.set()
            return super().reply(request)

    with Busy(put={"revision": 8}) as busy:
        assert run(cluster_file(tmp_path, None, busy), "put", "k", "v") == 0


def test_redraw_overwrites_the_screen_and_fits_the_terminal(capfd, monkeypatch):
    monkeypatch.setattr(output, "is_terminal", lambda: True)
    monkeypatch.setattr(output.os, "get_terminal_size", lambda descriptor: os.terminal_size((6, 3)))
    output.redraw(["1234567", "a\x1b[2J", "no room"])
    assert capfd.readouterr().out == "\x1b[H123456\x1b[K\na\\x1b[\x1b[K\n\x1b[J"


@pytest.mark.parametrize("command", ["transfer", "drain"])
def test_a_switchover_waits_as_long_as_the_resources_may_take_to_stop(tmp_path, command):
    members = with_reports(h1={"resources": {"state": "running", "stopLimitMs": 3_600_000}})
    with FakeDaemon(
        state=STATE, status=dict(HEALTHY, members=members), transfer={"leader": "h2"}, drain={"drained": True}
    ) as daemon:
        assert run(daemon.config(tmp_path, with_socket=True), command) == 0
    assert daemon.requests[1]["timeoutMs"] > 3_600_000
