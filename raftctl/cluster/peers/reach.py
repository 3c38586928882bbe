"""Decides whether this server has lost a VIP's network that another server still has (P5.8). Pure.

With one network, such a leader loses its quorum. With two it keeps the quorum, and clients get nothing.

Silence on a link does not say which end has failed, so the evidence is a third member. A server that hears no
majority on a VIP's network asks the servers that it hears only on the other network how many members they
hear there. One that hears more is a *rival*. If a switch has died, or the third member has, there is none.
Nor is a server a rival while it hears the asker there: that takes packets in both directions, so the network
works, and only a firewall keeps the others from dialing the asker.

Hosts do not notice a change at the same moment, so a rival must last. After a loss they differ by one ping.
After a recovery or a start they can differ by seconds, because each has its own timers for ARP and dialing.

A rival that restarts or dies takes the evidence with it, just before an election. So a standby *holds* its
verdict while a member is away, and until that member has had time to become a rival again.
"""

from __future__ import annotations

from typing import Callable, NamedTuple, Optional

from raftctl.cluster.hello import REACH
from raftctl.cluster.networks import Network
from raftctl.cluster.peers.transport import Transport
from raftctl.cluster.records import decode_record, encode_record
from raftctl.failover.carrier import STABLE_NS
from raftctl.failover.causes import Cause, Reason
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Decision
from raftctl.raft.messages import Instance
from raftctl.util.instants import LONG_AGO, Instant
from raftctl.util.quantities import SECOND

# How long other hosts are preferred to one that was cut off, so that a flapping link causes one move.
DISTRUST_NS = 60 * SECOND


class ReachFrame(NamedTuple):
    """The body of a REACH frame: a question about `network` or, with `heard`, its answer.

    `asked_ns` is the asker's clock, which the answer repeats. `heard` counts the sender too, and is 0 if the
    sender hears the asker.
    """

    network: Network
    asked_ns: int
    heard: Optional[int] = None


class Reach:
    """Call only within a tick.

    `cut_off` is the verdict for the resource controller, and `rivals` are the servers that prove it. `due` is
    when to call `advance` again.
    """

    def __init__(
        self,
        own: Instance,
        core: Core,
        transport: Transport,
        last_heard: Callable[[Instance, Network], Instant | None],
        election_min_ns: int,
    ) -> None:
        self._own = own
        self._core = core
        self._transport = transport
        self._last_heard = last_heard
        # The silence and the confirmation together are just short of the election that they replace.
        span_ns = max(election_min_ns, SECOND)
        self._ask_ns = span_ns // 10
        self._silence_ns = span_ns * 40 // 100
        self._confirm_ns = span_ns * 55 // 100
        self._hold_ns = 2 * span_ns
        self._vips: dict[Network, str] = {}
        self._answers: dict[tuple[Instance, Network], ReachFrame] = {}
        self._ask_at = LONG_AGO
        self._confirm_at: Instant | None = None  # set exactly while there is a rival
        self._lost: Network | None = None  # this host was cut off from it, and has not regained it since
        self._still_heard = 0  # how many others it heard there at the last verdict
        self._held_until = self._distrusted_until = LONG_AGO
        self.cut_off: Cause | None = None
        self.rivals: tuple[Instance, ...] = ()
        self.due: Instant | None = None

    def set_vips(self, first: str, second: str) -> None:
        """Name a VIP on each network, or "". Without any, this host only answers the others' questions."""
        self._vips = {network: vip for network, vip in zip(Network, (first, second)) if vip}

    @property
    def is_suspected(self) -> bool:
        """Whether the latest evidence says that this host is cut off, even if it is brief or old."""
        return bool(self._confirm_at or self._lost)

    def is_distrusted(self, now: Instant) -> bool:
        """Return True if this host is suspected, or was until `DISTRUST_NS` ago."""
        return self.is_suspected or not now.reached(self._distrusted_until)

    def has_only_second_network(self, now: Instant) -> bool:
        """Return True if this host hears other servers, but none on the first network."""
        first, second = (any(map(self._is_server, self._find_heard(now, each))) for each in Network)
        return second and not first

    def choose_address(self, instance: Instance, address: str) -> str:
        """Return the `address` of that member or, while only the second network reaches it, the one there."""
        first, second = (self._last_heard(instance, each) for each in Network)
        # Comparing either with the present would change the answer twice when the member dies.
        is_lost = second and (not first or second.since(first) > self._silence_ns)
        return (self._transport.second_address(address) if is_lost else "") or address

    def receive(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle a REACH frame; raise `ProtocolError` if it is malformed."""
        frame = decode_record(ReachFrame, body)
        if not self._core.configuration.find(instance):
            return
        if frame.heard is None:
            # Only the last two pings count, so that this does not delay the verdict after a real loss.
            hears_asker = instance in self._find_heard(now.plus(self._silence_ns // 2), frame.network)
            count = 0 if hears_asker else 1 + len(self._find_heard(now, frame.network))
            self._send(instance, frame._replace(heard=count))
        else:
            self._answers[instance, frame.network] = frame

    def advance(self, now: Instant) -> tuple[Decision, ...]:
        """Ask the other servers if necessary, and update the verdict. Return the decisions to log."""
        before = self.cut_off
        self._answers = {
            key: frame
            for key, frame in self._answers.items()
            if 0 <= now.boot - frame.asked_ns < self._silence_ns
        }
        self.due = None
        may_ask = now.reached(self._ask_at)
        found = {network: self._find_rivals(now, network, may_ask=may_ask) for network in self._vips}
        network = next((each for each in found if found[each]), None)
        if self._lost and (self._lost not in self._vips or self._has_regained(now, self._lost)):
            self._lost = None
            self._held_until = LONG_AGO
        is_held = not now.reached(self._held_until)
        if is_held and (network or self._misses_member(now)):
            self._held_until = now.plus(self._hold_ns)
        self.cut_off = before if is_held else None
        self.rivals = ()
        if network is None:
            self._confirm_at = None
        elif self._confirm_at and now.reached(self._confirm_at):
            self._lost = network
            self._still_heard = len(self._find_heard(now, network))
            if self._core.role != LEADER:
                self._held_until = now.plus(self._hold_ns)
            self.rivals = found[network]
            vip = self._vips[network]
            name = self._core.name
            detail = f"{vip}: {name(self._own)} has lost the {network.value} network"
            self.cut_off = Cause(Reason.INTERFACE_DOWN, vip, f"{detail}, which {name(self.rivals[0])} has")
        else:
            lately = self._find_heard(now.plus(-self._silence_ns), network)
            is_loss = len(lately) > len(self._find_heard(now, network))
            wait_ns = self._confirm_ns + (0 if is_loss else STABLE_NS)
            self._confirm_at = self._confirm_at or now.plus(wait_ns)
            self._wake_at(self._confirm_at)
        if self._lost:
            self._distrusted_until = now.plus(DISTRUST_NS)
        return (Decision(self.cut_off.detail, "is unhealthy"),) if self.cut_off and not before else ()

    def _has_regained(self, now: Instant, network: Network) -> bool:
        count = len(self._find_heard(now, network))
        return count > self._still_heard or 2 * (1 + count) > len(self._core.configuration.members)

    def _misses_member(self, now: Instant) -> bool:
        """Return True if some of the other members, but not all, are silent on both networks."""
        heard = {member for network in Network for member in self._find_heard(now, network)}
        return 0 < len(heard) < len(self._core.configuration.members) - 1

    def _find_rivals(self, now: Instant, network: Network, *, may_ask: bool) -> tuple[Instance, ...]:
        heard = self._find_heard(now, network)
        for until in heard.values():
            self._wake_at(until)
        count = 1 + len(heard)
        if 2 * count > len(self._core.configuration.members):
            return ()
        other = Network.SECOND if network is Network.FIRST else Network.FIRST
        asked = [each for each in self._find_heard(now, other) if each not in heard and self._is_server(each)]
        for instance in asked if may_ask else ():
            self._send(instance, ReachFrame(network, now.boot))
            self._ask_at = now.plus(self._ask_ns)
        self._wake_at(self._ask_at if asked else now.plus(self._ask_ns))
        answers = {each: self._answers.get((each, network)) for each in asked}
        return tuple(each for each, answer in answers.items() if answer and (answer.heard or 0) > count)

    def _find_heard(self, now: Instant, network: Network) -> dict[Instance, Instant]:
        """Return the other members that this host hears on `network`, and when each would count as silent."""
        found = {}
        for member in self._core.configuration.members:
            heard_at = None if member.instance == self._own else self._last_heard(member.instance, network)
            if heard_at and not now.reached(heard_at.plus(self._silence_ns)):
                found[member.instance] = heard_at.plus(self._silence_ns)
        return found

    def _is_server(self, instance: Instance) -> bool:
        return not self._core.is_witness(instance)

    def _send(self, instance: Instance, frame: ReachFrame) -> None:
        if address := self._transport.address_of(instance):
            self._transport.to(address, REACH, encode_record(frame))

    def _wake_at(self, when: Instant) -> None:
        self.due = min(self.due or when, when)
