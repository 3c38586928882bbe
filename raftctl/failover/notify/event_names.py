"""The names of the events that can have a hook, and their aliases.

raftctl-hooks(7) describes each event. config/schema.py ignores case, spaces, `_` and `-` when it compares
names.
"""

from __future__ import annotations

LEADER_HOOK = "leader"
FOLLOWER_HOOK = "follower"
START_HOOK = "start"
STOP_HOOK = "stop"
CANDIDATE = "candidate"
STATE = "state"
LEADER_CHANGE = "leader change"
JOIN = "join"
LEAVE = "leave"
QUORUM_LOST = "quorum lost"
QUORUM_REGAINED = "quorum regained"
UNHEALTHY = "unhealthy"
HEALTHY = "healthy"
# Not events, but these scripts receive their names in RAFTCTL_EVENT.
CHECK = "check"
MONITOR = "monitor"
ALERT = "alert"
FENCE = "fence"
FENCE_TEST = "fence-test"
OTHER_SCRIPTS = (CHECK, MONITOR, FENCE, FENCE_TEST, ALERT)

# In display order.
EVENTS = (
    LEADER_HOOK,
    FOLLOWER_HOOK,
    CANDIDATE,
    STATE,
    LEADER_CHANGE,
    JOIN,
    LEAVE,
    QUORUM_LOST,
    QUORUM_REGAINED,
    UNHEALTHY,
    HEALTHY,
    START_HOOK,
    STOP_HOOK,
)

# Names from liferaft, an older tool, that the configuration also accepts.
LEGACY_NAMES = {
    "state change": STATE,
    "heartbeat timeout": CANDIDATE,
    "listen": START_HOOK,
    "initialize": START_HOOK,
    "end": STOP_HOOK,
}
# liferaft also had per-packet events. These names are rejected with an explanation.
PACKET_EVENTS = ("heartbeat", "data", "vote", "rpc", "append", "commit", "threshold")
