"""Decides which cluster may run the resources when the `clusterNodes` hosts form more than one. Pure.

Running `restore` or `recover` on two hosts creates two clusters, as does `bootstrap` on both sides of a
partition. A lost host may also return with the data of the previous cluster. Each cluster is valid on its
own, elects a leader, and would start the resources. A node therefore dials all listed hosts, whether or not
they are members. Nodes of different clusters refuse each other's connections, and this module evaluates the
hello that comes with the refusal.

Rule (P6.6): *a cluster that leads continues; a cluster that is starting probes the listed hosts first.* A
cluster is starting if its nodes have just started, or have been leaderless for a long time. Its leader dials
each listed host and waits up to `PROBE_NS` for a response. It does not take over until then, or while one of
those hosts belongs to another cluster that leads or would lead. Only an operator can decide which data to
keep. So if two clusters start together, neither leads, and a cluster that leads is never stopped. A blocked
cluster may have outdated data, so it also refuses writes and linearizable reads (`conflict`).

Two single-node clusters on connected hosts cannot miss each other: each reports WOULD_LEAD from startup, and
probes only after that. A host that has stopped responding may just be partitioned, so its last reported state
holds until it reports another or this node restarts.
"""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from raftctl.cluster.hello import ClusterState, Hello
from raftctl.kv.takeover_record import Record
from raftctl.raft.inputs import LEADER, View
from raftctl.raft.messages import Instance
from raftctl.util.addresses import abbreviate
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import SECOND

# Dialing a host that is powered off takes 2 s.
PROBE_NS = 3 * SECOND
# A cluster counts as leaderless after this time, or 10 × election max if that is longer. A working cluster
# elects a leader sooner. `check` is called at least twice in this time.
LEADERLESS_NS = 10 * SECOND
# A host that responds is dialed once a second.
SILENT_NS = 5 * SECOND

_VERBS = {
    ClusterState.NO_LEADER: "has data of",
    ClusterState.WOULD_LEAD: "would lead",
    ClusterState.LEADS: "leads",
}


class OtherCluster(NamedTuple):
    """Another cluster, as the node at the listed `address` last reported it at the instant `seen_at`.

    `state` is `Hello.cluster_state`, except that LEADS is kept for a while after the node stops reporting it,
    because the node may just be restarting. `key_count` is the size of its store.
    """

    address: str
    cluster_id: str
    state: ClusterState
    key_count: int
    seen_at: Instant
    leaderless_since: Instant | None = None

    @property
    def verb(self) -> str:
        return _VERBS[self.state]

    @property
    def summary(self) -> str:
        return f"{abbreviate(self.address)} {self.verb} another cluster, {self.cluster_id}"


class OtherClusters:
    """Tracks the listed hosts' other clusters, and whether this one may lead. Use only in a tick."""

    def __init__(
        self,
        own: Instance,
        own_address: str,
        listed: tuple[str, ...],
        reached: Container[str],
        election_max: int,
    ) -> None:
        """`reached` holds the addresses of the established connections."""
        self._own = own
        self._reached = reached
        self._leaderless = max(10 * election_max, LEADERLESS_NS)
        self._listed = tuple(address for address in listed if address != own_address)
        self._probed: dict[str, None] = {}
        self._leads_reported: Instant | None = None  # when a member last reported LEADS
        self._others: dict[str, OtherCluster] = {}
        self._may_lead = False
        # When this cluster was last starting, when it last had a leader, and when `check` last ran.
        self._started = self._led = self._checked = LONG_AGO
        self.due: Instant | None = None  # when `check` is due, while probes are outstanding
        # The cluster that blocks this one. None while hosts are being probed or no leader is known.
        self.conflict: OtherCluster | None = None

    def connected(self, now: Instant, address: str, state: ClusterState) -> None:
        """Record that a dial reached a node of this cluster, or of none, which reports `state`."""
        self.dial_failed(address)
        self._others.pop(address, None)
        if state == ClusterState.LEADS:
            self._leads_reported = now

    def dial_failed(self, address: str) -> None:
        """Record a failed dial. The host counts as probed."""
        if address in self._listed:
            self._probed[address] = None

    def record(self, now: Instant, address: str, hello: Hello) -> None:
        """Record that the node at `address`, which sent `hello`, belongs to another cluster."""
        if address not in self._listed:
            return
        self._probed[address] = None
        former = self._others.get(address)
        state = hello.cluster_state
        since = None
        if (
            former
            and not self._may_lead
            and (former.cluster_id, former.state) == (hello.cluster_id, ClusterState.LEADS)
        ):
            since = former.leaderless_since or now if state == ClusterState.NO_LEADER else None
            state = ClusterState.LEADS if since is None or now.since(since) < self._leaderless else state
        self._others[address] = OtherCluster(address, hello.cluster_id, state, hello.key_count, now, since)

    def check(self, now: Instant, view: View, record: Record | None) -> str:
        """Return why the leader of `view` must not take over yet, or "".

        `record` is the latest takeover record that this node has applied.
        """
        self._checked = now
        self.due = None
        self.conflict = None
        if self._led == LONG_AGO or now.since(self._led) > self._leaderless:
            self._may_lead = False
            self._probed.clear()
            self._started = now
        if view.leader is None:
            return ""
        self._led = now
        # A restarted node learns that its cluster leads from a member, or from a takeover record of this
        # term.
        already_leads = (self._leads_reported is not None and now.since(self._leads_reported) < PROBE_NS) or (
            view.role != LEADER and record is not None and record.term == view.term
        )
        blocker = "" if self._may_lead or already_leads else self._find_blocker(now)
        self._may_lead = not blocker
        return blocker

    def _find_blocker(self, now: Instant) -> str:
        for other in self._others.values():
            if other.state != ClusterState.NO_LEADER:
                self.conflict = other
                return other.summary
        unprobed = [
            address
            for address in self._listed
            if address not in self._probed and address not in self._reached
        ]
        if not unprobed or now.since(self._started) >= PROBE_NS:
            return ""
        self.due = self._started.plus(PROBE_NS)
        return f"checking {' and '.join(unprobed)} for another cluster"

    def state(self, view: View) -> ClusterState:
        """Return the `Hello.cluster_state` of this node."""
        if self._may_lead:
            return ClusterState.LEADS
        would_lead = view.leader is not None or view.configuration.voters == (self._own,)
        other_leads = any(other.state == ClusterState.LEADS for other in self._others.values())
        return ClusterState.WOULD_LEAD if would_lead and not other_leads else ClusterState.NO_LEADER

    @property
    def visible(self) -> tuple[OtherCluster, ...]:
        """The other clusters that still respond, or whose last reported state blocks this one."""
        return tuple(
            other
            for other in self._others.values()
            if self._checked.since(other.seen_at) < SILENT_NS
            or other.state != ClusterState.NO_LEADER
            and not self._may_lead
        )
