"""Which losses of carrier make a host unhealthy."""

from __future__ import annotations

import pytest

from raftctl.failover.carrier import FlapDetector, debounce_ns
from raftctl.util.quantities import MILLISECOND, SECOND


@pytest.mark.parametrize("election_ms, debounce_ms", [(300, 1000), (1800, 1800), (2600, 2500), (9000, 2500)])
def test_the_debounce_follows_election_min_within_limits(election_ms, debounce_ms):
    assert debounce_ns(election_ms * MILLISECOND) == debounce_ms * MILLISECOND


@pytest.mark.parametrize(
    "losses_s, now_s, expected",
    [
        ((0, 1), 1, False),
        ((0, 5, 10), 12, True),
        ((0, 5, 10), 13, False),
        ((0, 5, 11), 11, False),
        ((0, 5, 11, 14), 14, True),
    ],
)
def test_a_link_is_flapping_after_three_losses_within_ten_seconds(losses_s, now_s, expected):
    detector = FlapDetector()
    for at_s in losses_s:
        for has_carrier in (False, False, True):  # the kernel may report one loss several times
            detector.observe(at_s * SECOND, has_carrier=has_carrier)
    assert detector.is_flapping(now_s * SECOND) is expected
