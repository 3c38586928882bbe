"""Sample replies to `status`, as JSON objects."""

from __future__ import annotations

from raftctl.observe.report import StatusReply
from raftctl.util import codec

STATE = {
    "state": "FOLLOWER",
    "reason": "hears tcp://h2:8089",
    "address": "tcp://h1:8089",
    "name": "h1",
    "leader": "tcp://h2:8089",
    "term": 7,
    "role": "voter",
    "commitIndex": 40,
    "lastApplied": 39,
    "since": "2026-01-02T03:04:05.000Z",
    "clusterId": "c1",
    "check": None,
}
REPORT = {
    "state": "FOLLOWER",
    "reason": "",
    "term": 7,
    "commitIndex": 40,
    "lastApplied": 40,
    "drained": False,
    "diskHung": False,
    "failedHooks": [],
}


def member(name, version, behind, **fields):
    return {
        "address": f"tcp://{name}:8089",
        "name": name,
        "role": "voter",
        "isLeader": False,
        "connected": True,
        "lastContactMs": None,
        "matchIndex": None,
        "framesDropped": 0,
        "ineligible": None,
        "problem": None,
        "diskFull": False,
        "version": version,
        "behind": behind,
        "report": REPORT,
        **fields,
    }


MEMBERS = [
    member("h1", "1.1", 1),
    member(
        "h2", "1.0", 0, isLeader=True, lastContactMs=40, matchIndex=40, report={**REPORT, "state": "LEADER"}
    ),
    member(
        "h3",
        None,
        None,
        role="learner",
        connected=False,
        lastContactMs=2210,
        problem="timed out",
        report=None,
    ),
]
STATUS = {
    "state": STATE,
    "members": MEMBERS,
    "tolerates": 1,
    "votersReachable": 2,
    "votersNeeded": 2,
    "problems": [{"problem": "h3: timed out", "hint": "check that h3 is up", "critical": False}],
    "lastDecision": "no leader -> candidate",
    "framesDropped": 0,
    "leadCommands": [],
}
HEALTHY = dict(STATUS, problems=[], members=MEMBERS[:2])


def read_status(reply):
    """Decode the JSON object `reply` as the client does."""
    return codec.decode(StatusReply, reply, lenient=True)
