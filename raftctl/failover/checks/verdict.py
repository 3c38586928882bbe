"""Turns the results of a `check` or `monitor` script into a verdict, like keepalived's `track_script`.

The first run of a check decides alone. After that it takes `fall` consecutive failures or `rise` consecutive
passes to change the verdict. A monitor, and a check that a reload adds, start out as passing.
"""

from __future__ import annotations

import enum
from typing import NamedTuple, Optional

from raftctl.failover.causes import Cause, Reason, describe


class Verdict(enum.Enum):
    """The values appear in JSON output."""

    UNKNOWN = "unknown"  # no run has finished yet
    PASSING = "passing"
    FAILING = "failing"


class Result(NamedTuple):
    """One run. `output` is its last line, which may contain secrets.

    `status` is its exit status if it `has_exited`, and otherwise says what happened instead.
    """

    passed: bool
    status: str = ""
    output: str = ""
    has_exited: bool = True


class CheckStatus(NamedTuple):
    """The verdict on the script `name`, which has held since the Unix time `since`.

    `streak` counts the consecutive runs that passed or failed like the `last` one. `failure` is the latest
    failed run while the verdict is FAILING.
    """

    name: str
    verdict: Verdict = Verdict.UNKNOWN
    since: float = 0.0
    required: bool = True
    last: Optional[Result] = None
    streak: int = 0
    failure: Optional[Result] = None

    def after(self, result: Result, *, fall: int, rise: int, unix_time: float) -> CheckStatus:
        """Return the status after one more run."""
        streak = self.streak + 1 if self.last and self.last.passed == result.passed else 1
        status = self._replace(last=result, streak=streak)
        verdict, needed = (Verdict.PASSING, rise) if result.passed else (Verdict.FAILING, fall)
        if verdict is not self.verdict and (streak >= needed or self.verdict is Verdict.UNKNOWN):
            status = status._replace(verdict=verdict, since=unix_time)
        if status.verdict is verdict:
            status = status._replace(failure=None if result.passed else result)
        return status

    @property
    def is_changing(self) -> bool:
        """True if the last run contradicts the verdict."""
        return self.last is not None and self.last.passed != (self.verdict is Verdict.PASSING)

    def problem(self, reason: Reason = Reason.CHECK_FAILED) -> Cause | None:
        """Return what counts against the host, or None if the script is passing. A failure gets `reason`."""
        if self.failure:
            ending = f"exited with {self.failure.status}" if self.failure.has_exited else self.failure.status
            return Cause(reason, self.name, f"{self.name} {ending}", self.failure.output)
        return Cause(Reason.CHECK_PENDING, self.name) if self.verdict is Verdict.UNKNOWN else None

    def last_problem(self) -> Cause | None:
        """Return what would count against the host if the last run were the verdict."""
        return self._replace(failure=self.last).problem() if self.last and not self.last.passed else None

    def explain(self, *, with_output: bool) -> str:
        """Return the verdict of a check as a phrase."""
        problem = self.problem()
        return describe(problem, with_output=with_output) if problem else f"check passed: {self.name}"


class CheckReport(NamedTuple):
    """The status of each configured check, as the supervisor reports it to its node."""

    checks: tuple[CheckStatus, ...] = ()

    @property
    def worst(self) -> CheckStatus | None:
        """The check that matters most to the host's eligibility; None if there is no check."""
        return max(
            self.checks,
            default=None,
            key=lambda check: (
                check.verdict is Verdict.FAILING and check.required,
                check.verdict is Verdict.UNKNOWN,
                check.verdict is Verdict.FAILING,
            ),
        )

    def changes_since(self, before: CheckReport) -> list[CheckStatus]:
        """Return the checks that have reached a new verdict."""
        known = {(check.verdict, check.since) for check in before.checks}
        return [
            check
            for check in self.checks
            if check.verdict is not Verdict.UNKNOWN and (check.verdict, check.since) not in known
        ]
