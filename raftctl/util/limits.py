"""Limits shared by the configuration, the wire format and the disk format.

The configuration must reject any value that peers would reject. Durations are in ns, sizes in bytes.
"""

from __future__ import annotations

from raftctl.util.quantities import HOUR, MILLISECOND

# Includes learners.
MEMBER_LIMIT = 7
SHORTEST_ELECTION = 20 * MILLISECOND
LONGEST_ELECTION = HOUR
LONGEST_TAKEOVER_DELAY = HOUR
HIGHEST_PRIORITY = 255
# Maximum length, in characters, of an instance or cluster ID and of a node name.
ID_LIMIT = NAME_LIMIT = 64
# The total size of all keys and values.
LARGEST_STORE = 1 << 30
