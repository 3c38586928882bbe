"""The clusters of one run: the original, and any that `recover` or `restore` created from its data.

A new cluster's indexes and terms exceed all earlier ones (P7.6), so an index identifies its cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftctl.cluster.store.requests import apply_entry
from raftctl.kv.snapshot_format import Contents
from raftctl.kv.state_machine import Store
from raftctl.raft.messages import ORIGIN, Entry, Position
from simulation.clients import DONE, Operation

if TYPE_CHECKING:
    from raftctl.raft.configuration import Configuration
    from raftctl.raft.messages import Instance
    from simulation.world import World


class Cluster:
    """One cluster. Its log starts after position `first`, where its store contained `items`."""

    def __init__(
        self,
        cluster_id: str,
        first: Position = ORIGIN,
        items: dict[bytes, tuple[bytes, int]] | None = None,
        began: int = 0,
    ) -> None:
        self.cluster_id = cluster_id
        self.first = first
        self.items = items or {}
        self.began = began
        self.committed: list[Entry] = []
        self.committed_in: list[int] = []  # term in which each entry was seen committed; nondecreasing

    @property
    def last_index(self) -> int:
        return self.first.index + len(self.committed)

    def upto(self, index: int) -> list[Entry]:
        """Return the committed entries through `index`."""
        return self.committed[: index - self.first.index]

    def find(self, index: int) -> Entry | None:
        return self.committed[index - self.first.index - 1] if index <= self.last_index else None

    def items_after(self, entries: Sequence[Entry]) -> dict[bytes, tuple[bytes, int]]:
        """Return the contents of the store after applying `entries`."""
        size = sum(len(key) + len(value) for key, (value, _) in self.items.items())
        store = Store(Contents(dict(self.items), self.first.index, size))
        for entry in entries:
            apply_entry(store, entry)
        return store.items()

    @property
    def inherited(self) -> list[Operation]:
        """The initial contents of the store, expressed as completed writes."""
        return [
            Operation("put", key, self.began, self.began, DONE, revision, value, None, None, None)
            for key, (value, revision) in self.items.items()
        ]


class Clusters:
    """All clusters, oldest first."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._all = [Cluster("")]
        self._homes: dict[Instance, Cluster] = {}
        self.is_leftover = False  # hosts were restarted with old data, against the manual's advice

    @property
    def newest(self) -> Cluster:
        return self._all[-1]

    @property
    def committed(self) -> int:
        """The total number of committed entries in all clusters."""
        return sum(len(cluster.committed) for cluster in self._all)

    def at(self, index: int) -> Cluster:
        """Return the cluster whose log contains `index` or starts right after it."""
        return next(cluster for cluster in reversed(self._all) if cluster.first.index <= index)

    def is_former(self, cluster_id: str) -> bool:
        """Return True if a newer cluster has superseded this one."""
        return len(self._all) > 1 and cluster_id not in ("", self.newest.cluster_id)

    def are_distinct(self, one: str, other: str) -> bool:
        return len(self._all) > 1 and one != other and bool(one and other)

    def begin(self, new: Cluster, highest: Position) -> None:
        """Add a cluster. `highest` holds the highest term of any leader and the highest index on any disk."""
        if new.first.term <= highest.term or new.first.index <= highest.index:
            self._world.fail(
                "P7: new cluster reuses terms or revisions",
                f"{new.cluster_id} starts at {new.first}, not above {highest}",
            )
        self._all.append(new)
        self.is_leftover = False

    def check_members(self, cluster: Cluster, configuration: Configuration) -> None:
        """Check that each instance votes in only one cluster. Being admitted to another one is harmless."""
        for voter in configuration.voters:
            if self._homes.setdefault(voter, cluster) is not cluster:
                self._world.fail("P7: voter of an old cluster in the new one", voter)

    def histories(self, operations: list[Operation]) -> list[list[Operation]]:
        """Return one client history per cluster, each starting with the data that the cluster inherited."""
        later = {cluster.cluster_id for cluster in self._all[1:]}
        first = [one for one in operations if one.cluster_id not in later]
        return [first] + [
            cluster.inherited + [one for one in operations if one.cluster_id == cluster.cluster_id]
            for cluster in self._all[1:]
        ]
