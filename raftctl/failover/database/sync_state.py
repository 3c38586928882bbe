"""What an agent adds to a position about synchronous replication, and what that means for a site. Pure."""

from __future__ import annotations

import enum
import re
from typing import NamedTuple

# The value of RAFTCTL_PROTOCOL. Without it, an agent must print only a position.
PROTOCOL = "2"
DEFAULT_SYNC_LIMIT = 2
_NAME = "[0-9a-z-]{1,63}"
_WAITS = re.compile(rf" waits=((?:{_NAME}(?:,|(?= )))*) acked=((?:{_NAME}:[0-9]{{1,20}}(?:,|$))*)$")


class SyncMode(enum.Enum):
    """Whether raftctl makes commits wait for replicas, or why not. The values appear in JSON output."""

    UNSUPPORTED = "unsupported"
    SYNCHRONOUS = "synchronous"
    OFF = "off"
    MIXED = "mixed"  # only of a cluster
    OWN = "own"
    OVERRIDDEN = "overridden"
    LOWERED = "lowered"
    BOUNDED = "bounded"  # as in Redis; see `cluster/database/stalls.py`

    @property
    def can_acknowledge(self) -> bool:
        """Whether a replica in this mode connects under its name, and obeys the rules for a failover."""
        return self not in (SyncMode.UNSUPPORTED, SyncMode.BOUNDED)


_REASONS = {
    mode.value: mode for mode in (SyncMode.OWN, SyncMode.OVERRIDDEN, SyncMode.LOWERED, SyncMode.BOUNDED)
}


class ReplicaAck(NamedTuple):
    """The replica `name` has flushed everything up to `offset`."""

    name: str
    offset: int


class SyncState(NamedTuple):
    """Only a primary's lists count. `limit` is the host's value of "synchronous"."""

    mode: SyncMode = SyncMode.UNSUPPORTED
    waits: tuple[str, ...] = ()
    acked: tuple[ReplicaAck, ...] = ()
    limit: int = 0

    def render(self) -> str:
        """Return what follows the position."""
        if self.mode is not SyncMode.SYNCHRONOUS:
            return f" async={self.mode.value}"
        return f" waits={','.join(self.waits)} acked={','.join(f'{name}:{at}' for name, at in self.acked)}"


def parse_sync(line: str, limit: int) -> SyncState:
    """Return what follows the position in an agent's last line.

    >>> parse_sync("primary 7f3a 1200 pid=88 waits=a1 acked=a1:1100,b2:7,b2:9", 2)[1:]
    (('a1',), (ReplicaAck(name='a1', offset=1100),), 2)
    >>> [parse_sync(f"replica empty {rest}", 0).mode.value for rest in ("waits= acked=", "async=own")]
    ['off', 'own']
    """
    found = _WAITS.search(line.strip())
    if not found:
        mode = _REASONS.get(line.strip().partition(" async=")[2], SyncMode.UNSUPPORTED)
        return SyncState(
            SyncMode.OFF if mode.can_acknowledge and mode is not SyncMode.OWN and not limit else mode
        )
    pairs = [each.split(":") for each in found[2].split(",") if each]
    names = [name for name, _ in pairs]
    # A clone of a replica would acknowledge in its name.
    acked = tuple(ReplicaAck(name, int(offset)) for name, offset in pairs if names.count(name) == 1)
    mode = SyncMode.SYNCHRONOUS if limit else SyncMode.OFF
    return SyncState(mode, tuple(filter(None, found[1].split(","))), acked, limit)
