"""The rules that find problems in a cluster."""

from __future__ import annotations

import pytest
from support.fakes.peer_sockets import hello
from support.samples.facts import address, cluster_facts, node_status, report, row

from raftctl.cluster.bootstrap_status import Waiting, WaitingFor
from raftctl.cluster.hello import ClusterState
from raftctl.cluster.peers.admission import PeerRefusalCode
from raftctl.cluster.peers.split_brain import OtherCluster
from raftctl.cluster.store.consistency import Drift
from raftctl.failover.causes import Reason
from raftctl.failover.checks.verdict import Verdict
from raftctl.failover.model import Eligibility, State
from raftctl.failover.notify.history_entry import HistoryEntry, HistoryEvent
from raftctl.kv.takeover_record import Pause, Record
from raftctl.net.dialer import ConnectionStatus
from raftctl.net.dialing import DialFailure
from raftctl.observe.diagnosis import STALE_LOCK_NS, connection_code, diagnose
from raftctl.observe.problems import Problem
from raftctl.observe.problems import ProblemCode as Code
from raftctl.observe.report import (
    ConfiguredResources,
    FailureSummary,
    LeadRow,
    MemberRole,
    ResourceSummary,
    StateReply,
    StatusReply,
)
from raftctl.observe.summary import describe_leader
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.raft.messages import Position
from raftctl.storage.datadir_origin import move_aside_command
from raftctl.util.addresses import parse
from raftctl.util.instants import Instant
from raftctl.util.quantities import SECOND

H1, H2, H3 = map(address, ("h1", "h2", "h3"))
LEADERLESS = node_status(leader_address=None)
UNHEALTHY = IneligibleReason.UNHEALTHY
WITNESS = IneligibleReason.WITNESS
REFUSED = ConnectionStatus(None, "connection refused", 0, failure=DialFailure.CONNECTION_REFUSED)


def problems(*members, **fields):
    return diagnose(cluster_facts(*members, **fields))


def codes(*members, **fields):
    return [problem.code for problem in problems(*members, **fields)]


def test_pause_is_critical_if_resources_may_be_down():
    def paused(runs_at, *members):
        return codes(*members, status=node_status(pause=Pause(9, True, 0, "root@h2"), runs_at=runs_at))[0]

    assert paused(H2, row("h1"), row("h2")) is Code.PAUSED
    assert paused(H2, row("h1"), row("h2", Code.PEER_TIMEOUT)) is Code.PAUSED_HOST_DOWN
    assert paused(H2, row("h1"), row("h2", Code.CONNECTING)) is Code.PAUSED
    assert paused("", row("h1", report=report())) is Code.PAUSED_STOPPED
    assert paused("", row("h1", report=report(has_workload=False))) is Code.PAUSED


def test_pause_with_nothing_running_explains_that_units_cannot_be_started():
    status = node_status(pause=Pause(9, True, 0, "root@h2"), runs_at="")
    assert "systemctl start" in problems(row("h1", report=report()), status=status)[0].hint


def test_refused_connection_is_not_taken_as_proof_that_the_node_is_stopped():
    (found,) = problems(row("h1"), row("h2"), row("h3", Code.PEER_DOWN, last_contact_ms=910))
    assert "raftctl help firewall" in found.hint
    assert "start raftctl" not in found.hint


def test_member_without_the_shared_resources_is_reported_before_it_leads():
    others = [row(name, report=report()) for name in ("h1", "h2")]
    bare = report(has_workload=False)
    assert codes(*others, row("h3", report=bare)) == [Code.STANDBY_LACKS_RESOURCES]
    assert codes(*others, row("h3", report=bare._replace(state="LEADER"))) == [Code.LEADER_LACKS_RESOURCES]
    for accepted in (
        row("h3"),
        row("h3", report=bare, ineligible=WITNESS),
        row("h3", report=bare._replace(drained=True)),
        row("h3", report=bare._replace(lead_commands=(LeadRow("x"),))),
    ):
        assert codes(*others, accepted) == []
    assert codes(row("h1", report=bare._replace(state="LEADER"))) == []


@pytest.mark.parametrize(
    "on_leader, on_standby, ineligible, hints",
    [
        ((), ("a",), None, 1),
        (("a",), ("a", "b"), None, 0),  # halfway through a rollout, the leader may still run b by itself
        (("a", "b"), ("a",), None, 0),
        (("a",), ("b",), None, 0),
        ((), ("a",), UNHEALTHY, 0),
    ],
)
def test_transfer_is_suggested_only_if_the_leader_has_no_resources(on_leader, on_standby, ineligible, hints):
    def having(services):
        return report(has_workload=bool(services), configured=ConfiguredResources((), services))

    found = problems(
        row("h1", report=having(on_leader)._replace(state="LEADER")),
        row("h2", report=having(on_standby), ineligible=ineligible),
    )
    assert Code.SERVICES_DIFFER in [problem.code for problem in found]
    assert sum("raftctl transfer h2" in (problem.hint or "") for problem in found) == hints


def test_members_not_dialed_yet_do_not_count_as_lost():
    new = [row(name, Code.CONNECTING) for name in ("h2", "h3")]
    assert codes(row("h1"), *new, status=LEADERLESS) == [Code.CONNECTING]
    dead = [row(name, Code.PEER_TIMEOUT) for name in ("h3", "h4")]
    assert codes(row("h1"), new[0], *dead, status=LEADERLESS)[0] is Code.NO_QUORUM


def test_removal_is_suggested_only_for_a_lost_host_while_there_is_a_leader():
    def suggests(code, **fields):
        return "raftctl remove h3" in problems(row("h1"), row("h2"), row("h3", code), **fields)[-1].hint

    assert suggests(Code.PEER_DOWN)
    assert not suggests(Code.SECRET_MISMATCH) and not suggests(Code.PEER_DOWN, status=LEADERLESS)


@pytest.mark.parametrize(
    "code, contact_ms, reaches, is_up",
    [
        (Code.PEER_TIMEOUT, 1999, (), True),
        (Code.PEER_TIMEOUT, 2000, (), False),
        (Code.PEER_DOWN, 5, (), False),
        (Code.PEER_DOWN, None, (H3,), True),
    ],
)
def test_removal_is_not_suggested_for_a_member_that_others_can_reach(code, contact_ms, reaches, is_up):
    (found,) = problems(
        row("h1"), row("h2", report=report(reaches=reaches)), row("h3", code, last_contact_ms=contact_ms)
    )
    assert (found.code, "raftctl remove" in found.hint) == (Code.PEER_CUT_OFF if is_up else code, not is_up)


def test_holder_of_the_restart_lock_is_restarting_until_the_lock_is_stale():
    members = row("h1"), row("h2", Code.PEER_DOWN), row("h3", Code.PEER_DOWN)
    status = node_status(restart_lock=(H2.encode(), 7))
    restarting, down = problems(*members, status=status)
    assert (restarting.code, down.code) == (Code.PEER_RESTARTING, Code.PEER_DOWN)
    assert "remove" not in restarting.hint
    assert codes(*members, status=status, lock_held_ns=STALE_LOCK_NS)[0] is Code.PEER_DOWN


@pytest.mark.parametrize(
    "lock, third, waits",
    [(None, None, False), (H2, None, False), ("tcp://h3:8089", None, True), (None, Code.PEER_DOWN, True)],
)
def test_advice_to_apply_says_what_a_restart_would_wait_for(lock, third, waits):
    pending = Problem(Code.EDIT_PENDING, command="raftctl apply").render()
    members = row("h1"), row("h2", report=report(problems=(pending,))), row("h3", third)
    *_, found = problems(*members, status=node_status(restart_lock=lock and (lock.encode(), 7)))
    assert (found.code, "wait until" in found.hint) == (Code.EDIT_PENDING, waits)


def link_problems(h2_fails, h3_fails, connected_s=3):
    connection = ConnectionStatus(Instant(0, 0), None, 0)
    return problems(
        row("h1", report=report()),
        row("h2", report=report(cannot_reach=h2_fails)),
        row("h3", report=report(cannot_reach=h3_fails)),
        connections={parse(H2): connection, parse(H3): connection},
        now=Instant(connected_s * SECOND, connected_s * SECOND),
    )


@pytest.mark.parametrize(
    "h2_fails, h3_fails, dialer", [((H3,), (H2,), "h2"), ((H3,), (), "h2"), ((), (H2,), "h3")]
)
def test_broken_link_between_two_other_members_is_reported_once(h2_fails, h3_fails, dialer):
    (found,) = link_problems(h2_fails, h3_fails)
    assert found.code is Code.LINK_BROKEN
    assert "h2 and h3" in found.problem and dialer in found.hint


def test_member_that_has_just_returned_has_time_to_connect_to_the_others():
    assert link_problems((H3,), (), connected_s=1) == ()


def elections(count, event=HistoryEvent.ELECTED, **fields):
    """Return the history of a node that lost `count` leaders, one a minute from 07:50."""

    def entry(minute, event, term, leader=None, **more):
        return HistoryEntry(
            time=f"2027-01-15T07:{minute}:00.000Z", event=event, term=term, leader=leader, cause="", **more
        )

    history = [entry(49, HistoryEvent.ELECTED, 1, H1)]
    for term in range(2, count + 2):
        history += [
            entry(48 + term, HistoryEvent.LEADERLESS, term - 1),
            entry(48 + term, event, term, H1, **fields),
        ]
    return history


def flapping(history, later_s=0):
    return codes(row("h1"), history=history, unix_time=1_800_000_000.0 + later_s)  # 08:00


def test_repeatedly_losing_the_leader_or_the_lease_is_a_problem():
    assert flapping(elections(5)) == [Code.LEADER_FLAPPING]
    assert flapping(elections(4)) == flapping(elections(5), 301) == flapping(elections(5), -3600) == []
    assert flapping(elections(5, HistoryEvent.LEADING)) == []
    lapses = [
        entry._replace(event=HistoryEvent.LOST, code=Reason.LEASE_EXPIRED) for entry in elections(5)[1::2]
    ]
    assert flapping(lapses) == [Code.LEASE_FLAPPING]


def test_a_leadership_transfer_is_not_a_loss():
    assert flapping([entry._replace(released_term=entry.term - 1) for entry in elections(5)]) == []
    assert flapping(elections(5, released_term=1)) == []
    assert flapping(elections(6, released_term=1)) == [Code.LEADER_FLAPPING]


@pytest.mark.parametrize("end, count", [(HistoryEvent.STOPPING, 0), (HistoryEvent.EXITED, 1)])
def test_a_leader_change_during_an_orderly_restart_is_not_a_loss(end, count):
    history = [
        each
        for entry in elections(5)
        for each in (
            [entry]
            if entry.leader
            else [entry._replace(event=end), entry._replace(event=HistoryEvent.STARTED)]
        )
    ]
    assert len(flapping(history)) == count


def switchovers(count, reason):
    """Return the history of a node whose leader handed over `count` times, once a minute from 07:50."""
    return [
        entry._replace(code=reason, released_term=entry.term - 1) if entry.term > 1 else entry
        for entry in elections(count)
    ]


def test_failovers_that_checks_keep_causing_are_a_problem_for_ten_minutes():
    history = switchovers(5, Reason.CHECK_FAILED)
    assert flapping(history) == [Code.CHECK_FLAPPING]
    assert flapping(switchovers(4, Reason.CHECK_FAILED)) == flapping(history, 61) == []


@pytest.mark.parametrize("reason", [reason for reason in Reason if reason is not Reason.CHECK_FAILED])
def test_switchovers_for_other_reasons_are_not_blamed_on_the_check(reason):
    assert flapping(switchovers(9, reason)) == []


@pytest.mark.parametrize("count, expected", [(4, []), (5, [Code.CHECK_FLAPPING])])
def test_failover_through_an_interim_leader_counts_once(count, expected):
    history = [
        entry._replace(time=entry.time.replace(".000", fraction), cause_time=entry.time)
        for entry in switchovers(count, Reason.CHECK_FAILED)
        for fraction in (".100", ".200")
    ]
    assert flapping(history) == expected


def test_learner_that_stayed_in_its_own_cluster_is_an_abandoned_join():
    learner = row("h2", Code.CLUSTER_MISMATCH, role=MemberRole.LEARNER)
    assert codes(row("h1"), learner) == [Code.JOIN_ABANDONED]
    assert codes(row("h1"), row("h2", Code.CLUSTER_MISMATCH)) == [Code.CLUSTER_MISMATCH]


def test_learners_and_hung_disks_do_not_count_toward_the_quorum():
    facts = cluster_facts(
        row("h1", Code.DISK_HUNG),
        row("h2", Code.PEER_TIMEOUT),
        row("h3"),
        row("h4", role=MemberRole.LEARNER),
        status=LEADERLESS,
    )
    assert (facts.voters_reachable, facts.voters_needed) == (1, 2)
    assert [found.code for found in diagnose(facts)] == [Code.NO_QUORUM, Code.DISK_HUNG, Code.PEER_TIMEOUT]


def test_long_election_despite_a_quorum_gets_a_specific_problem():
    members = row("h1"), row("h2"), row("h3")
    assert codes(*members, status=LEADERLESS) == [Code.ELECTING]
    assert codes(*members, status=LEADERLESS, leaderless_ms=2001) == [Code.NO_VOTES]
    assert codes(
        *members[:2], row("h3", report=report(leader=H2)), status=LEADERLESS, leaderless_ms=2001
    ) == [Code.LEADER_UNREACHABLE]


def test_a_connection_error_is_classified_by_its_codes():
    assert connection_code(REFUSED) is Code.PEER_DOWN
    assert connection_code(REFUSED._replace(failure=DialFailure.CLOSED)) is Code.PEER_FAILED
    rejected = REFUSED._replace(failure=DialFailure.REJECTED, refusal_code=PeerRefusalCode.SECRET)
    assert connection_code(rejected) is Code.SECRET_MISMATCH


def test_member_on_another_port_is_not_mistaken_for_a_host_that_never_joined():
    assert codes(row("h1"), row("h2"), listed=(H1, "tcp://h2:8090")) == [Code.PORT_DIFFERS]
    assert codes(row("h1"), row("h2"), listed=(H1, H2, "tcp://h2:8090")) == [Code.NOT_JOINED]


def test_listed_host_that_cannot_join_because_of_its_key_is_a_secret_mismatch():
    rejected = REFUSED._replace(failure=DialFailure.REJECTED, refusal_code=PeerRefusalCode.SECRET)
    found = problems(row("h1"), listed=(H1, H2, H3), connections={parse(H2): rejected, parse(H3): REFUSED})
    assert [problem.code for problem in found] == [Code.SECRET_MISMATCH, Code.NOT_JOINED]
    assert "h2" in found[0].problem and "h3" in found[1].problem


def test_host_that_dials_with_a_wrong_key_is_reported_once():
    wrong_keys = [("10.0.0.2", "wrong key")]
    (found,) = problems(row("h1"), wrong_keys=wrong_keys)
    assert found.code is Code.SECRET_MISMATCH and "10.0.0.2" in found.problem
    rejected = REFUSED._replace(failure=DialFailure.REJECTED, refusal_code=PeerRefusalCode.SECRET)
    (found,) = problems(row("h1"), listed=(H1, H2), connections={parse(H2): rejected}, wrong_keys=wrong_keys)
    assert "h2" in found.problem


@pytest.mark.parametrize(
    "waiting, connections, expected",
    [
        (WaitingFor.ADMISSION, {}, [Code.JOINING]),
        (WaitingFor.TWO_CLUSTERS, {}, [Code.TWO_CLUSTERS_LISTED]),
        (WaitingFor.ADMISSION, {parse(H2): REFUSED}, [Code.JOINING, Code.PEER_DOWN]),
        (WaitingFor.PEERS, {parse(H2): REFUSED}, [Code.BOOTSTRAP_BLOCKED, Code.PEER_DOWN]),
        (WaitingFor.GRACE_PERIOD, {parse(H2): ConnectionStatus(None, None, 0)}, [Code.BOOTSTRAPPING]),
        (WaitingFor.LOG, {}, [Code.AWAITING_LOG]),
    ],
)
def test_a_node_outside_a_cluster_reports_what_it_waits_for(waiting, connections, expected):
    assert codes(status=node_status(waiting=Waiting(waiting)), connections=connections) == expected


def test_p7_replaced_or_outdated_node_reports_it():
    assert codes(row("h2")) == [Code.NOT_A_MEMBER]
    assert codes(row("h1"), row("h2", Code.DATA_OUTDATED), status=node_status(refused_by=(H2,))) == [
        Code.REFUSED_AS_OUTDATED
    ]


def restored(h2_last, h3_last, *, h2_state=ClusterState.NO_LEADER, h3_leader=None):
    """Return the first problem on h1, whose log ends at 2:7. h2 is refused, and h3 is connected."""
    refused = h2_last and hello()._replace(instance="h2", last=Position(*h2_last), cluster_state=h2_state)
    return problems(
        row("h1", report=report(last_entry=Position(2, 7))),
        row("h2", Code.DATA_OUTDATED),
        row("h3", report=h3_last and report(last_entry=Position(*h3_last), leader=h3_leader)),
        status=LEADERLESS,
        leaderless_ms=9000,
        connections={parse(H2): ConnectionStatus(None, "refused", 0, refused)},
    )[0]


@pytest.mark.parametrize(
    "h2_last, h3_last, lost",
    [
        ((2, 9), (2, 5), "h1,h3"),
        ((2, 9), (3, 8), "h1,h2"),
        ((2, 7), (2, 7), "h2,h3"),
    ],
)
def test_restore_from_images_suggests_recovering_the_newest_host(h2_last, h3_last, lost):
    problem = restored(h2_last, h3_last)
    assert f"raftctl recover --lost {lost} " in problem.hint and problem.critical


def test_recover_is_suggested_only_if_all_voters_are_known_and_leaderless():
    last = 2, 9
    for problem in (
        restored(None, last),
        restored(last, last, h2_state=ClusterState.LEADS),
        restored(last, last, h3_leader=H2),
        restored(last, None),
    ):
        assert problem.code is not Code.RESTORED_FROM_IMAGES


def test_it_is_critical_if_no_host_is_eligible():
    leader = row("h1", ineligible=UNHEALTHY, is_leader=True)
    unhealthy = row("h2", ineligible=UNHEALTHY)
    found = problems(leader, unhealthy, row("h3", Code.PEER_TIMEOUT))[0]
    assert found.code is Code.NO_ELIGIBLE_HOST and found.critical and "raftctl undrain h1" in found.hint
    assert codes(leader, unhealthy, row("h3")) == []
    (found,) = problems(leader._replace(ineligible=WITNESS), row("h2", ineligible=WITNESS))
    assert '"priority"' in found.hint


@pytest.mark.parametrize("is_alike", [False, True])
def test_a_host_is_to_be_undrained_only_once_the_servers_have_the_same_resources(is_alike):
    full, empty = ConfiguredResources(("10.0.0.50/32",), ()), ConfiguredResources((), ())
    found = problems(
        row("h1", ineligible=UNHEALTHY, report=report(drained=True, configured=full if is_alike else empty)),
        row("h2", is_leader=True, report=report(configured=full)),
        row("h3", ineligible=WITNESS, report=report(configured=empty)),
    )
    (hint,) = (problem.hint for problem in found if problem.code is Code.NO_STANDBY)
    assert hint.endswith("raftctl undrain h1")
    assert hint.startswith("raftctl undrain") == is_alike


def test_missing_standby_is_reported_unless_the_others_are_witnesses():
    leader = row("h1", is_leader=True)
    unhealthy = row("h2", ineligible=UNHEALTHY)
    witness = row("h3", ineligible=WITNESS)
    (found,) = problems(leader, unhealthy, row("h3", ineligible=UNHEALTHY, report=report(drained=True)))
    assert (found.code, found.hint) == (Code.NO_STANDBY, "raftctl undrain h3")
    assert codes(leader, unhealthy, witness) == [Code.NO_STANDBY]
    assert codes(leader, unhealthy, row("h3", Code.PEER_TIMEOUT)) == [Code.NO_STANDBY, Code.PEER_TIMEOUT]
    for others in ([], [unhealthy, row("h3")], [witness], [row("h2"), witness]):
        assert codes(leader, *others) == []


@pytest.mark.parametrize(
    "own, leader, other, silent_s, code",
    [
        (ClusterState.LEADS, H1, ClusterState.LEADS, 0, Code.SPLIT_BRAIN),
        (ClusterState.LEADS, H1, ClusterState.NO_LEADER, 0, Code.OTHER_CLUSTER),
        (ClusterState.NO_LEADER, H1, ClusterState.LEADS, 0, Code.YIELDED_TO_CLUSTER),
        (ClusterState.WOULD_LEAD, H1, ClusterState.WOULD_LEAD, 60, Code.YIELDED_TO_CLUSTER),
        (ClusterState.NO_LEADER, None, ClusterState.LEADS, 0, Code.OTHER_CLUSTER),
    ],
)
def test_other_cluster_is_reported_with_the_command_to_reset_this_one(own, leader, other, silent_s, code):
    status = node_status(
        cluster_state=own,
        leader_address=leader,
        other_clusters=(OtherCluster(H2, "d", other, 7, Instant(0, 0)),),
    )
    found = problems(row("h1"), status=status, now=Instant(0, 0).plus(silent_s * 10**9))[0]
    assert found.code is code and move_aside_command("/data") in found.hint
    assert ("systemctl restart" in found.hint) == (silent_s > 0)


@pytest.mark.parametrize("second, expected", [(1 << 20, []), (2 << 20, [Code.STORE_LIMITS_DIFFER])])
def test_store_limits_must_agree(second, expected):
    assert (
        codes(
            row("h1", report=report(store_limit=1 << 20)),
            row("h2", report=report(store_limit=second)),
            row("h3"),
        )
        == expected
    )


def test_diverged_stores_are_critical_without_a_majority():
    def diverged(drift):
        return problems(row("h1"), row("h2"), row("h3"), status=node_status(drift=drift))[0]

    assert diverged(Drift(7, ("h3",), ("h1", "h2"))).code is Code.STORE_OUTVOTED
    found = diverged(Drift(7, ("h2",), ()))
    assert found.critical
    assert "raftctl remove h2, then on h2: raftctl join h1 --discard-data" in found.hint


@pytest.mark.parametrize(
    "leader, standbys, is_suggested",
    [
        ("passing", ["failing", ""], True),
        ("failing", ["failing", "failing"], True),
        (None, ["failing", "failing", ""], True),
        ("passing", ["failing", "passing"], False),
        ("failing", ["unknown", "failing"], False),
        ("", ["failing", ""], False),
        ("", ["", ""], False),
    ],
)
def test_a_monitor_is_suggested_if_the_check_passes_on_no_standby(leader, standbys, is_suggested):
    states = [("FOLLOWER", check) for check in standbys] + ([] if leader is None else [("LEADER", leader)])
    members = [
        row(f"h{number}", report=report(state, check_state=Verdict(check) if check else None))
        for number, (state, check) in enumerate(states, 1)
    ]
    assert (Code.CHECK_NEEDS_LEADER in codes(*members)) == is_suggested
    assert codes(*members, row("h9")) == []


@pytest.mark.parametrize("has_workload", [False, True])
def test_no_monitor_is_suggested_if_the_only_resource_is_a_vip(has_workload):
    fields = {"configured": ConfiguredResources(("10.0.0.50/24",), ()), "has_workload": has_workload}
    standby = row("h1", report=report("FOLLOWER", check_state=Verdict.FAILING, **fields))
    leader = row("h2", report=report("LEADER", check_state=Verdict.PASSING, **fields))
    assert (Code.CHECK_NEEDS_LEADER in codes(standby, leader)) == has_workload


def test_lost_quorum_mentions_the_resources_only_if_they_have_stopped():
    def mentions(own, status=LEADERLESS):
        lost = [row(name, Code.PEER_TIMEOUT) for name in ("h2", "h3")]
        found = problems(row("h1", report=own), *lost, status=status)
        return "runs no resources" in next(each.problem for each in found if each.code is Code.NO_QUORUM)

    assert mentions(report())
    assert not mentions(report(has_workload=False))
    assert not mentions(report(resources=ResourceSummary(State.STOPPING)))
    assert not mentions(report(), LEADERLESS._replace(pause=Pause(9, True, 0, "root@h2")))


def test_a_node_without_a_quorum_does_not_claim_that_there_is_no_leader():
    members = row("h1"), row("h2", Code.PEER_TIMEOUT), row("h3", Code.PEER_TIMEOUT)
    found = problems(*members, status=node_status(leader_address=None))
    status = StatusReply(StateReply("CANDIDATE", address=H1), members, problems=tuple(found))
    assert found[0].code is Code.NO_QUORUM and "no leader" not in found[0].problem
    assert describe_leader(status) == "h1 cannot reach a leader"


def test_a_hung_standby_is_not_called_unreachable():
    found = problems(
        row("h1", is_leader=True),
        row("h2", ineligible=UNHEALTHY),
        row("h3", Code.PEER_SILENT, ineligible=UNHEALTHY),
    )
    assert found[0].code is Code.NO_STANDBY and "h3 is not responding" in found[0].problem


def test_hosts_that_back_off_say_when_they_retry():
    resources = ResourceSummary(eligibility=Eligibility.INELIGIBLE, failures=(FailureSummary(count_=4),))
    leader = row("h1", is_leader=True, ineligible=UNHEALTHY, report=report()._replace(resources=resources))
    found = problems(leader, row("h2", ineligible=WITNESS))[0]
    assert found.code is Code.NO_ELIGIBLE_HOST and "within 8 s" in found.hint and "reload" in found.hint


def test_a_failed_stop_is_not_said_to_be_retried_while_its_host_is_down():
    down = row("h2", Code.PEER_TIMEOUT)
    status = node_status(leader_address=H1, last_record=Record(7, 1, down.instance, 1, 1, stop_failures=1))
    found = codes(row("h1", is_leader=True), down, row("h3"), status=status)
    assert Code.STOP_FAILED_HOST_DOWN in found and Code.STOP_FAILED not in found


def test_suggested_commands_quote_a_members_name():
    leader = row("h1", is_leader=True)
    for member, command in (
        (row("h2", Code.PEER_TIMEOUT), "remove"),
        (row("h2", ineligible=UNHEALTHY), "undrain"),
        (row("h2", ineligible=UNHEALTHY, report=report(drained=True)), "undrain"),
    ):
        found = problems(leader, member._replace(name="x;reboot"), row("h3", ineligible=WITNESS))
        assert any(f"raftctl {command} 'x;reboot'" in problem.hint for problem in found)
