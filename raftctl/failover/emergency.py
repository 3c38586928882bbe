"""The states of an emergency start, as the resource controller sees it (P6.14).

The command starts the resources. The controller leaves them alone until it adopts them or has to stop them.
The units that `svcinstall` has found running, a *handover*, go through the same states (P6.16).
"""

from __future__ import annotations

import enum

from raftctl.failover.model import Emergency, Resource


class EmergencyPhase(enum.Enum):
    NONE = "none"
    UNMANAGED = "unmanaged"
    ADOPTING = "adopting"
    STOPPING = "stopping"


class EmergencyTrigger(enum.Enum):
    BEGIN = "begin"  # `emergency start`
    WITHDRAW = "withdraw"  # `emergency stop`
    YIELD = "yield"  # another host takes over
    # The controller has entered the state of this name:
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    STOPPED = "stopped"


# In any other combination, the trigger has no effect.
TRANSITIONS = {
    (EmergencyPhase.NONE, EmergencyTrigger.BEGIN): EmergencyPhase.UNMANAGED,
    (EmergencyPhase.UNMANAGED, EmergencyTrigger.WITHDRAW): EmergencyPhase.NONE,
    (EmergencyPhase.UNMANAGED, EmergencyTrigger.YIELD): EmergencyPhase.STOPPING,
    (EmergencyPhase.UNMANAGED, EmergencyTrigger.STARTING): EmergencyPhase.ADOPTING,
    (EmergencyPhase.UNMANAGED, EmergencyTrigger.RUNNING): EmergencyPhase.NONE,
    (EmergencyPhase.ADOPTING, EmergencyTrigger.RUNNING): EmergencyPhase.NONE,
    (EmergencyPhase.ADOPTING, EmergencyTrigger.STOPPING): EmergencyPhase.STOPPING,
    (EmergencyPhase.STOPPING, EmergencyTrigger.WITHDRAW): EmergencyPhase.NONE,
    (EmergencyPhase.STOPPING, EmergencyTrigger.STOPPED): EmergencyPhase.NONE,
}


class EmergencyTracker:
    """`current` is the emergency start that is in effect, or an empty one."""

    def __init__(self) -> None:
        self.phase = EmergencyPhase.NONE
        self.current = Emergency()

    def observe(self, found: Emergency) -> None:
        """Follow the file that the command writes and deletes."""
        self.fire(EmergencyTrigger.BEGIN if found.resources else EmergencyTrigger.WITHDRAW)
        if self.phase is EmergencyPhase.UNMANAGED:
            self.current = found

    def fire(self, trigger: EmergencyTrigger) -> bool:
        """Apply `trigger`. Return True if that has ended the emergency."""
        phase = TRANSITIONS.get((self.phase, trigger))
        self.phase = phase or self.phase
        if phase is EmergencyPhase.NONE:
            self.current = Emergency()
        return phase is EmergencyPhase.NONE

    def has(self, resource: Resource, phase: EmergencyPhase) -> bool:
        """Return True if the emergency is in `phase` and includes `resource`, with whatever settings."""
        return self.phase is phase and resource.name in self.current.names

    def is_out_of_order(self, configured: tuple[Resource, ...]) -> bool:
        """Return True if a unit of a handover runs without one that must start before it (P6.16).

        Adopting it would mount a disk over the files that it is using, or fail to start its socket.
        """
        if not (self.current.is_handover and self.phase is EmergencyPhase.UNMANAGED):
            return False
        running = [each.name in self.current.names for each in configured if each.traits.is_systemd_unit]
        return running != sorted(running, reverse=True)

    def added_to(self, configured: tuple[Resource, ...]) -> tuple[Resource, ...]:
        """Return `configured`, followed by the resources of the emergency that are no longer in it."""
        names = [each.name for each in configured]
        return (*configured, *(each for each in self.current.resources if each.name not in names))
