"""The supervisor's report of its health checks."""

from __future__ import annotations

from raftctl.failover.checks.verdict import CheckReport, CheckStatus, Verdict

GOOD = CheckStatus("disk.sh", Verdict.PASSING, since=1.0)
BAD = CheckStatus("web.sh", Verdict.FAILING, since=2.0)


def test_only_a_new_verdict_is_returned_for_the_history():
    first = CheckReport((GOOD, CheckStatus("web.sh")))
    second = CheckReport((GOOD._replace(streak=5), BAD))
    assert first.changes_since(CheckReport((CheckStatus(""),))) == [GOOD]
    assert second.changes_since(first) == [BAD]
    assert CheckReport((BAD._replace(streak=9),)).changes_since(second) == []
    assert CheckReport().changes_since(second) == []


def test_worst_check_is_the_one_that_makes_the_host_ineligible():
    optional = BAD._replace(required=False)
    pending = CheckStatus("new.sh")
    ranked = (GOOD, optional, pending, BAD)
    assert tuple(CheckReport(ranked[:count]).worst for count in (1, 2, 3, 4)) == ranked
