"""What `status` says about a network that is lost while the other one works."""

from __future__ import annotations

import itertools

from support.samples.facts import address, cluster_facts, report, row

from raftctl.cluster.networks import Network
from raftctl.observe.diagnosis import diagnose
from raftctl.observe.networks import find_lost_networks
from raftctl.observe.problems import ProblemCode
from raftctl.observe.report import NetworkLink

FIRST, SECOND = Network
NAMES = ("h1", "h2", "h3")


def members(*lost):
    """`lost` holds (dialer, peer, network)."""

    def links(name):
        return tuple(
            NetworkLink(address(peer), network, "timed out" if (name, peer, network) in lost else None)
            for peer, network in itertools.product(NAMES, Network)
            if peer != name
        )

    return tuple(row(name, report=report(links=links(name))) for name in NAMES)


def cut(name, network):
    return [(*pair, network) for pair in itertools.permutations(NAMES, 2) if name in pair]


def found(rows):
    return [(each.host, each.names, each.subject) for each in find_lost_networks(rows, "10.9.0.0/24")]


def test_a_member_that_has_lost_a_network_is_named_once():
    assert found(members(*cut("h3", SECOND))) == [("h3", ("h1", "h2"), "second network 10.9.0.0/24")]


def test_a_one_way_loss_is_reported_with_the_member_that_sees_it():
    (problem,) = diagnose(cluster_facts(members=members(("h3", "h2", FIRST))))
    assert (problem.code, problem.critical) == (ProblemCode.NETWORK_LOST, False)
    assert problem.problem.startswith("h2: no connection to h3 on the first network (h3 reports: timed out)")


def test_a_dead_switch_is_reported_once_for_each_link():
    assert found(members(*cut("h1", FIRST), *cut("h2", FIRST))) == [
        ("h1", ("h2", "h3"), "first network"),
        ("h2", ("h3",), "first network"),
    ]


def test_a_pair_without_any_link_is_left_to_other_rules():
    assert found(members(*cut("h3", FIRST), *cut("h3", SECOND))) == []


def test_a_member_that_is_down_is_not_reported_twice():
    h1, h2, h3 = members(*cut("h3", SECOND))
    assert found((h1, h2, h3._replace(problem_code=ProblemCode.PEER_SILENT, report=None))) == []
