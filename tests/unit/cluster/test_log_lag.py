"""Replication lag is measured in time, not in entries."""

from raftctl.cluster.log_lag import ReplicationLag
from raftctl.util.instants import Instant
from raftctl.util.quantities import SECOND


def seconds_lagging(commit_index, position):
    """Return the seconds of one minute in which the member lags; the arguments map a second to an index."""
    lag = ReplicationLag()
    seconds = []
    for second in range(60):
        lag.update(Instant(second * SECOND, second * SECOND), commit_index(second), {"a": position(second)})
        seconds += [second] if lag.lagging else []
    return seconds


def test_a_member_that_keeps_pace_with_many_writes_is_not_lagging():
    assert seconds_lagging(lambda second: (second + 2) * 10_000, lambda second: second * 10_000) == []


def test_a_member_lags_from_the_time_limit_until_it_has_caught_up():
    assert seconds_lagging(lambda second: 400, lambda second: second * 10) == list(range(6, 40))


def test_member_at_a_constant_large_distance_keeps_lagging():
    assert seconds_lagging(lambda second: second + 10, lambda second: second) == list(range(6, 60))
