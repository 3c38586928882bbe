"""The safety checks of `recover`, and the term and index at which a new cluster starts."""

import pytest

from raftctl.cli.data.recover import (
    ProbeResult,
    check_recovery,
    find_members,
    first_position,
    longest_lease_ns,
)
from raftctl.cluster.hello import PEER, VERSION, Hello
from raftctl.raft.configuration import Member, configuration
from raftctl.raft.messages import Position
from raftctl.util.errors import UsageError

MEMBERS = [Member(f"i{number}", f"tcp://h{number}:8089", True) for number in range(1, 6)]
FIVE = configuration("c1", MEMBERS)
THREE = configuration("c1", MEMBERS[:3])
LAST = Position(4, 100)
SILENT = ProbeResult(None, "timed out")
DAY_S = 86_400
NOW_S = 1_798_000_000


def running(cluster_id="c1", last=LAST, instance="i2"):
    return ProbeResult(
        Hello(VERSION, PEER, cluster_id, "tcp://h2:8089", "", instance, 1, "s", 4, last), is_up=True
    )


def check(members, lost, **found):
    addresses = {f"tcp://{host}:8089": result for host, result in found.items()}
    return check_recovery(members, "i1", LAST, find_members(members, "i1", lost), addresses)


def test_p2_recovery_is_allowed_if_all_others_are_lost_and_unreachable():
    assert check(THREE, ["h2", "tcp://h3:8089"], h2=SILENT, h3=SILENT) == ""


def test_p2_recovery_is_refused_if_a_majority_survives():
    assert "need no recovery" in check(THREE, ["h3"], h2=SILENT, h3=SILENT)


@pytest.mark.parametrize(
    "found, expected",
    [
        (running(), "is not lost: its node is running"),
        (ProbeResult(None, "timed out", is_up=True), "is not lost: its port accepts connections"),
        (running("c2"), "was already recovered"),
        (running(""), ""),  # an empty disk
    ],
)
def test_p2_host_that_responds_is_not_lost(found, expected):
    problem = check(THREE, ["h2", "h3"], h2=found, h3=SILENT)
    assert expected in problem and bool(expected) == bool(problem)


@pytest.mark.parametrize(
    "found, expected",
    [
        (SILENT, "is not listed in --lost and is not responding (timed out)"),
        (running("c2"), "was already recovered"),
        (running(last=Position(4, 101)), "has a newer log (4:101) than this host (4:100)"),
        (running(last=Position(5, 90)), "has a newer log"),
        (running(last=Position(3, 500)), ""),
        (running(), ""),
    ],
)
def test_p3_only_a_survivor_with_the_newest_log_may_recover(found, expected):
    others = dict.fromkeys(("h3", "h4", "h5"), SILENT)
    problem = check(FIVE, ["h3", "h4", "h5"], h2=found, **others)
    assert expected in problem and bool(expected) == bool(problem)


@pytest.mark.parametrize(
    "found, expected",
    [
        (SILENT, ""),
        (running("", instance="i4"), ""),
        (running(instance="i4"), ""),
        (running(last=Position(4, 101), instance="i4"), "h4 has a newer log"),
        (running("c2", instance="i4"), "h4 was already recovered"),
        (
            ProbeResult(None, "the secret differs", is_up=True),
            "h4 is up and may belong to a cluster",
        ),
    ],
)
def test_p3_listed_host_unknown_to_the_local_log_is_checked_too(found, expected):
    problem = check(THREE, ["h2", "h3"], h2=SILENT, h3=SILENT, h4=found)
    assert problem.startswith(expected) and bool(expected) == bool(problem)


def test_moved_survivor_is_found_at_its_new_address():
    moved = running(last=Position(3, 9))
    assert check(FIVE, ["h3", "h4", "h5"], h2=SILENT, h3=moved, h4=SILENT, h5=SILENT) == ""
    assert "h2 is not lost" in check(THREE, ["h2", "h3"], h2=SILENT, h3=moved)
    assert "h2 is not listed" in check(FIVE, ["h3", "h4", "h5"], h2=SILENT, h3=SILENT, h4=SILENT, h5=SILENT)


def test_p2_longest_lease_is_the_largest_election_min_of_any_survivor():
    slow = running()._replace(hello=running().hello._replace(election_min_ns=900))
    assert longest_lease_ns({"h2": running(), "h3": slow, "h4": SILENT}) == 900
    assert longest_lease_ns({"h4": SILENT}) == 0


@pytest.mark.parametrize("name", ["h1", "h9"])
def test_lost_must_name_another_member(name):
    with pytest.raises(UsageError, match="is not another member"):
        find_members(THREE, "i1", [name])


def test_only_member_needs_no_recovery():
    with pytest.raises(UsageError, match="start it"):
        find_members(configuration("c1", MEMBERS[:1]), "i1", ["h2"])


def test_p6_tokens_and_revisions_increase_across_recoveries_and_restores():
    sunday = Position(10, 5_000)
    monday = Position(90, 900_000)
    seen = [first_position(monday, NOW_S)]
    # Restore the wrong backup, then an older one, then recover the result.
    seen.append(first_position(sunday, NOW_S + 60))
    seen.append(first_position(Position(seen[-1].term + 3, seen[-1].index + 500), NOW_S + 120))
    seen.append(first_position(sunday, NOW_S + DAY_S))
    for before, after in zip(seen, seen[1:]):
        assert after.term > before.term + 3 and after.index > before.index + 500


@pytest.mark.parametrize("now_s", [0, NOW_S + (1 << 40)])
def test_p6_tokens_and_revisions_increase_despite_a_wrong_clock(now_s):
    assert first_position(LAST, now_s) == Position(4 + 10**6, 100 + 10**9)
