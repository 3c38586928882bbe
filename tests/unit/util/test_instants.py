"""Each comparison of instants uses the clock that makes it safe (P2)."""

from raftctl.util.instants import Instant, later

END = Instant(1000, 500)


def test_p2_lease_ends_on_the_first_clock_and_stickiness_on_the_last():
    for now, is_within, is_reached in (
        (Instant(999, 499), True, False),
        (Instant(1000, 499), False, False),
        (Instant(999, 500), False, False),
        (Instant(1000, 500), False, True),
    ):
        assert (now.within(END), now.reached(END)) == (is_within, is_reached)
        assert (now.left_within(END) > 0, now.until(END) == 0) == (is_within, is_reached)


def test_since_uses_the_faster_clock_and_later_combines_both():
    assert Instant(1030, 520).since(END) == 30 and Instant(1010, 540).since(END) == 40
    assert later(Instant(5, 1), Instant(3, 2)) == (5, 2)
