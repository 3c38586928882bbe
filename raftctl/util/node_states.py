"""The node states that users see. `NodeStatus.state` in cluster/visible_state.py decides which one applies.

They are plain strings, because importing `enum` would slow `raftctl state`, and because a newer member may
report a state that is not listed here. Write `node_states.LEADER`: a bare `LEADER` is the Raft role.
"""

from __future__ import annotations

LEADER = "LEADER"
FOLLOWER = "FOLLOWER"
CANDIDATE = "CANDIDATE"
LEARNER = "LEARNER"
UNINITIALIZED = "UNINITIALIZED"

STATES = (LEADER, FOLLOWER, CANDIDATE, LEARNER, UNINITIALIZED)
