"""How the `follower` hook behaves in a run, and when P6.15 does not cover it.

If the profile has `default_follower`, the hook returns at once when the application is not running, as a real
one does. With `fails_when_idle` it then fails, like `nginx -s stop`.
"""

from __future__ import annotations

import enum
import json
from typing import TYPE_CHECKING

from raftctl.kv.rules import FOLLOWER_KEY
from simulation.applications import HOOKS

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.world import World


class FollowerFault(enum.Enum):
    """How the hook fails."""

    FAILS = "fails"  # and leaves the application running
    HANGS = "hangs"  # likewise
    FAILS_IF_IDLE = "fails if idle"  # unlike at the standbys' start


class Service(enum.Enum):
    """The state of a service that runs on every host, and whose role the hooks switch."""

    UP = "up"
    DEAD = "dead"  # its port has closed, and the check and the hooks fail
    OVERLOADED = "overloaded"  # they fail too, but it keeps its role


class Follower:
    """The hook on one host. `excuse` is why the application that runs there may outlast a takeover."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.stop_ms = host.world.profile.hook_stop_ms or host.world.profile.stop_ms
        self.fault: FollowerFault | None = None
        self.is_optional = False
        self.excuse = ""
        self.service = Service.UP
        self._was_primary = False

    def read_ports(self) -> tuple[int, ...]:
        return (22,) if self.service is Service.DEAD else (22, 6379)

    def set_service(self, service: Service) -> None:
        """A dead service comes back in the role that it had, until `follower` has succeeded."""
        host = self._host
        applications = host.world.applications
        if service is Service.DEAD and self.service is not Service.DEAD:
            self._was_primary = applications.runs_at(host, HOOKS)
            applications.stop(host, HOOKS)
        elif self.service is Service.DEAD and service is not Service.DEAD and self._was_primary:
            applications.revive(host)
        self.service = service

    def repair(self) -> None:
        self.fault = None

    def make_optional(self) -> None:
        self.is_optional = True
        self._host.supervisor.reload()


class Followers:
    """What the hooks of all hosts have in common."""

    def __init__(self, world: World) -> None:
        self._profile = world.profile
        rng = world.rng.child("followers")
        self.fails_when_idle = rng.chance(world.profile.fails_when_idle)
        self.has_unit = rng.child("unit").chance(world.profile.hook_units)
        self.sets_timeout = rng.chance(world.profile.sets_follower_timeout)

    def note_start(self, host: Host) -> None:
        """Decide, as `host` starts the application, whether a successor has to wait for its hook."""
        profile = self._profile
        is_slow = profile.default_follower and profile.stop_ms[0] > min(profile.delays_ms)
        stored = host.process.store.get(FOLLOWER_KEY) if host.process else None
        is_timed = stored is not None and bool(json.loads(stored[0])["stops"])
        is_covered = not is_slow or self.sets_timeout or is_timed or self.has_unit
        host.follower.excuse = "" if is_covered else "the follower hook is slow, and has never been timed"
