"""Why a member should not lead. A separate module, so that `raftctl status` need not import the core."""

from __future__ import annotations

import enum

from raftctl.util.refusals import RefusalReason


class IneligibleReason(str, enum.Enum):
    """Why a member should not lead. The values appear in the status report."""

    UNHEALTHY = "unhealthy"
    WITNESS = "witness"
    STOPPING = "stopping"

    def __str__(self) -> str:
        return self.value

    def describe(self) -> str:
        """Return a phrase that can follow the name of the member."""
        return "is a witness" if self is IneligibleReason.WITNESS else f"is {self.value}"

    def refusal_reason(self) -> RefusalReason:
        """Return the reason for refusing a leadership transfer to the member."""
        return {
            IneligibleReason.UNHEALTHY: RefusalReason.SUCCESSOR_INELIGIBLE,
            IneligibleReason.WITNESS: RefusalReason.SUCCESSOR_IS_WITNESS,
            IneligibleReason.STOPPING: RefusalReason.SUCCESSOR_STOPPING,
        }[self]
