"""The node's drain marker and health check state."""

from __future__ import annotations

from raftctl.failover.checks import CheckReport, CheckStatus, Verdict
from raftctl.server.eligibility import Drain, EligibilityState

GOOD = CheckStatus("disk.sh", Verdict.PASSING, since=1.0)
BAD = CheckStatus("web.sh", Verdict.FAILING, since=2.0)


def eligibility(tmp_path, has_check=True):
    return EligibilityState(Drain(str(tmp_path)), None, has_check=has_check)


def test_a_check_is_unknown_until_the_supervisor_reports(tmp_path):
    assert eligibility(tmp_path, has_check=False).checks.worst is None
    node = eligibility(tmp_path)
    assert node.checks.worst.verdict is Verdict.UNKNOWN
    assert node.take(CheckReport()) == [] and node.checks.worst is None


def test_only_a_new_verdict_is_returned_for_the_history(tmp_path):
    node = eligibility(tmp_path)
    assert node.take(CheckReport((GOOD, CheckStatus("web.sh")))) == [GOOD]
    assert node.take(CheckReport((GOOD._replace(streak=5), BAD))) == [BAD]
    assert node.take(CheckReport((BAD._replace(streak=9),))) == [] and node.checks.worst.streak == 9


def test_worst_check_is_the_one_that_makes_the_host_ineligible():
    optional = BAD._replace(required=False)
    pending = CheckStatus("new.sh")
    ranked = (GOOD, optional, pending, BAD)
    assert tuple(CheckReport(ranked[:count]).worst for count in (1, 2, 3, 4)) == ranked


def test_unreadable_marker_keeps_the_node_drained(tmp_path):
    assert not Drain(str(tmp_path)).is_on
    (tmp_path / "drained").symlink_to("drained")  # ELOOP, also for root
    drain = Drain(str(tmp_path))
    assert drain.is_on
    drain.set(False)
    assert not drain.is_on and not Drain(str(tmp_path)).is_on
