"""The interface between the resource controller and one type of resource."""

from __future__ import annotations

import abc
from collections.abc import Container, Sequence
from typing import Callable

from raftctl.config.vips import VirtualAddress
from raftctl.failover.causes import Cause, Reason, describe
from raftctl.failover.model import Call, Completed, Emergency, Event, Op, PortsRead
from raftctl.failover.notify.events import Facts
from raftctl.resources.context import NodeContext
from raftctl.resources.lease import LeaseWatch
from raftctl.util import node_states

Post = Callable[[Event], None]


class Driver(abc.ABC):
    """Operates all resources of one `Kind`. Methods run on the event loop and must not block.

    `start`, `stop`, `detach` and `adopt` each end by posting `Completed`, unless a later one for the same
    resource supersedes them. Between a start or adoption and the next stop or detach, the driver posts
    `Fault` if the resource fails. Order, deadlines and retries are the controller's business.
    """

    _post: Post

    @abc.abstractmethod
    def start(self, call: Call) -> None:
        """Start the resource. A new process group (`Spawned`) or a disk (`DisksFound`) awaits `proceed`."""

    def prepare(self) -> None:
        """Find out what a start would need to know, because this node may be about to lead."""

    def proceed(self, call: Call) -> None:
        """Let the start continue. The journal has `call.groups`, and the lease has just been checked."""

    @abc.abstractmethod
    def stop(self, call: Call) -> None:
        """Stop the resource, whatever its state. Complete without an error only if it verifiably stopped."""

    def kill(self, call: Call) -> None:
        """Force the stop that is in progress."""

    def freeze(self, call: Call) -> None:
        """Freeze a unit that is stopping, until `thaw` or `kill`. Post `Completed`, or else `MustKill`."""

    def thaw(self, call: Call) -> None:
        """Let a frozen unit run again. Another `stop` follows when it is its turn."""

    def detach(self, call: Call) -> None:
        """Let the resource outlive the lease and this process. It may come from a previous run."""
        self._post(Completed(call.resource, Op.DETACH))

    def adopt(self, call: Call) -> None:
        """Manage a detached resource again, under the lease of `call.term`."""
        self._post(Completed(call.resource, Op.ADOPT))

    def known_groups(self) -> dict[str, tuple[str, ...]]:
        """Return the name of each resource that has been queried → that name and those of its parts."""
        return {}

    def on_unanswered(self, vips: Sequence[VirtualAddress]) -> None:
        """Note that no host has answered the probes for `vips` before a takeover."""

    def on_handover(self, term: int) -> None:
        """Note that this node leads `term` right after a leader that has verified its own stop."""

    def on_emergency(self, emergency: Emergency) -> None:
        """Note that the emergency start has changed. Its resources may be observed, but not touched."""

    def check(self, names: tuple[str, ...]) -> None:
        """Keep posting `UnitsChecked` for `names`, which need not be configured, until the next call."""

    def watch_hook_units(self, names: tuple[str, ...]) -> None:
        """Keep posting `HookUnitsChecked` for `names`, beginning now, until the next call."""

    def reload(self) -> None:
        """React to a reload. `NodeContext.config` is already the new configuration."""

    def on_presence(self, absent: Container[str]) -> None:
        """Note which of the added VIPs the kernel did not have at its latest check."""

    def reap(self) -> None:
        """Collect child processes after SIGCHLD."""

    def close(self) -> None:
        """Kill the driver's own processes, because this process is exiting."""


def read_ports(context: NodeContext) -> PortsRead | None:
    """Return the listening ports, if they can excuse a failed `follower` hook."""
    ports = context.read_ports() if context.config.follower_omits_required else None
    return None if ports is None else PortsRead(ports)


def stop_facts(lease: LeaseWatch, call: Call) -> Facts:
    """Return the state passed to a script or command when `call` stops it. It is never LEADER."""
    facts = lease.facts
    cause = call.cause or Cause(Reason.DEMOTED)
    if cause.reason is Reason.RECOVERY and call.term:
        return facts._replace(term=call.term, reason=describe(cause))
    if facts.state == node_states.LEADER:
        return facts.without_leader(describe(cause))
    return facts._replace(reason=facts.reason or describe(cause))
