"""Scenarios for the overview page, from healthy to extreme, for tests and visual checks."""

from __future__ import annotations

from raftctl.observe.leaderships import Tenure
from raftctl.observe.page import Overview
from raftctl.observe.problems import Problem, ProblemCode
from support.samples.status_replies import read_status

NOW_S = 1_782_000_000.0
HOUR_S = 3600.0
_INDEXES = {"term": 9, "commitIndex": 1, "lastApplied": 1}
LONG = "reporting-database-primary-01.eu-central-1.compute.internal"
EVIL = "<script>alert(1)</script>\"'&\x00\u202e"


def row(name, is_leader=False, problem=None, **others):
    return {
        "name": name,
        "address": f"tcp://{name}:8089",
        "role": "voter",
        "ineligible": None,
        "isLeader": is_leader,
        "problem": problem,
        "problemCode": problem and "peer_failed",
        "diskFull": False,
        **others,
    }


def overview(rows, leaders, problems=(), commands=(), pause=None, **state):
    """Return h1's overview. `leaders` holds (host, start, end or None, cause), in hours ago, oldest first."""
    if commands:
        report = {"state": "LEADER" if rows[0]["isLeader"] else "FOLLOWER", **_INDEXES}
        rows = [{**rows[0], "report": {**report, "leadCommands": commands}}, *rows[1:]]
    voters = [member for member in rows if member["role"] == "voter"]
    reached = sum(1 for member in voters if not member["problem"])
    leader = next((member["address"] for member in rows if member["isLeader"]), None)
    status = {
        "state": {
            "name": rows[0]["name"] if rows else "h1",
            "leader": leader,
            "version": "1.0.0",
            "address": rows[0]["address"] if rows else "tcp://h1:8089",
            "state": "FOLLOWER",
            "since": "",
            "clusterId": "",
            "lastApplied": 0,
            **state,
        },
        "members": rows,
        "votersReachable": reached,
        "votersNeeded": len(voters) // 2 + 1,
        "problems": [{"problem": problem, "hint": hint} for problem, hint in problems],
        "pause": pause,
    }
    tenures = []
    for term, (host, started, ended, cause) in enumerate(leaders, 7):
        ended_s = None if ended is None else NOW_S - ended * HOUR_S
        tenures.append(
            Tenure(f"tcp://{host}:8089", term, NOW_S - started * HOUR_S, cause, ended_s or NOW_S, ended_s)
        )
    return Overview(read_status(status), tuple(tenures), NOW_S)


def _with_outage(scene, *names):
    problem = Problem(ProblemCode.RESOURCES_DOWN, names=names, detail="are").render()
    return scene._replace(status=scene.status._replace(problems=(problem,), resources_down=names))


_DAY = [
    ("h1", 60, 17.2, "votes 2/3"),
    ("h3", 17.19, 9.4, "h1 silent for 604 ms"),
    ("h2", 9.39, None, "switchover requested by an operator"),
]
_SERVE = {"command": "/opt/reports/serve", "state": "running", "since": "2026-06-20T22:00:00.000Z"}
_ELECTED = {
    **_INDEXES,
    "state": "CANDIDATE",
    "leadCommands": [],
    "reason": "waiting for h2 to stop its resources (at most 1.8 s left)",
}
_LOST = ("this node cannot reach a leader or a quorum: 1 of 3 voters are reachable, 2 are needed", None)
_REFUSED = (
    "h3: connection refused",
    "check that raftctl is running on h3, and that no firewall rejects or rate-limits port 8089 "
    "(raftctl help firewall); if that host "
    "is permanently lost, reinstall it or run: raftctl remove h3",
)

SCENES = {
    "calm": overview([row("h1"), row("h2", True), row("h3")], _DAY),
    "problem": overview(
        [row("h1"), row("h2", True), row("h3", problem="connection refused")],
        _DAY,
        [_REFUSED],
        [{**_SERVE, "state": "waiting"}],
    ),
    "no-leader": overview(
        [row("h1"), row("h2", problem="timed out"), row("h3", problem="connection refused")],
        [*_DAY[:2], ("h2", 9.39, 0.07, "switchover requested by an operator")],
        [_LOST, ("h2: timed out", "check that h2 is up and that port 8089 is reachable"), _REFUSED],
    ),
    "one-host": overview([row("h1", True)], [("h1", 2, None, "votes 1/1")], [], [_SERVE]),
    "seven-hosts": overview(
        [
            row("h1"),
            row("h2", ineligible="unhealthy"),
            row("h3"),
            row("h4", True),
            row("h5"),
            row("h6", ineligible="witness"),
            row("h7", role="learner"),
        ],
        [
            ("h1", 90, 20, ""),
            ("h5", 20, 19.9, "lease expired: h2 silent for 304 ms"),
            ("h9", 19.8, 11, "h5 silent for 702 ms"),
            ("h4", 10.9, None, "h9:8089 timed out"),
        ],
    ),
    "long-names": overview(
        [row(LONG), row(LONG.replace("01", "02"), True), row(LONG.replace("01", "03"), problem="timed out")],
        [
            (LONG, 40, 6, "votes 2/3"),
            (LONG.replace("01", "02"), 5.9, None, f"{LONG} silent for 9 ms " * 40),
        ],
        [(f"{LONG}: timed out", f"check that {LONG} is up; if it is lost, run: raftctl remove {LONG}")],
    ),
    "unbreakable-text": overview(
        [row("x" * 63, True), row("h2", problem="y" * 200)],
        [("h3", 3, None, "z" * 500)],
        [("p" * 300, "q" * 300)],
        [{**_SERVE, "command": "/" + "c" * 79}],
    ),
    "flapping": overview(
        [row("h1"), row("h2"), row("h3", True)],
        [
            (
                f"h{number % 3 + 1}",
                12 - number / 10,
                None if number == 119 else 11.9 - number / 10,
                "lease expired: h1 silent for 304 ms, h2 silent for 512 ms",
            )
            for number in range(120)
        ],
    ),
    "outside": overview(
        [],
        [],
        [
            (
                "waiting for h2:8089 and h3:8089 to bootstrap the cluster",
                "if a listed host will never start, run on member of the others: raftctl bootstrap",
            )
        ],
    ),
    "takeover": overview(
        [row("h1", True, report=_ELECTED), row("h2", problem="silent for 2.1 s"), row("h3")],
        [("h2", 30, 0.0005, ""), ("h1", 0.0004, None, "h2 silent for 604 ms")],
        [("h2: silent for 2.1 s", "check whether h2 is hung")],
    ),
    "interim": overview(
        [row("h1", True, report={**_ELECTED, "reason": "drained"})], [("h1", 3, None, "votes 1/1")]
    ),
    "paused": overview(
        [row("h1"), row("h2", True), row("h3")],
        _DAY,
        [
            (
                "the cluster is paused by root@h1, so failover is suspended",
                "when maintenance is over, run: raftctl resume",
            )
        ],
        pause={"since": "2026-06-20T23:50:00.000Z", "by": "root@h1", "runsAt": "tcp://h2:8089"},
    ),
    "outage": _with_outage(
        overview([row("h1"), row("h2", True), row("h3")], _DAY), "10.0.0.50", "nginx.service"
    ),
    "evil": overview(
        [row(EVIL, True, address="tcp://h1:8089"), row("h2", problem=EVIL)],
        [("h1", 3, None, EVIL)],
        [(EVIL, EVIL)],
        [{**_SERVE, "command": EVIL}],
    ),
}
