"""Helpers for unit/cluster/members/test_bootstrap.py and related tests."""

from __future__ import annotations

from raftctl.cluster.hello import PEER, VERSION, Hello
from raftctl.cluster.members.bootstrap import Bootstrap

H1, H2, H3 = ADDRESSES = tuple(f"tcp://h{n}:8089" for n in (1, 2, 3))


def node(address=H1, cluster_list=ADDRESSES, join=None):
    return Bootstrap(address, instance_of(address), cluster_list, join, lambda: "c1")


def instance_of(address):
    return "n" + address[7]


def hello_of(is_fresh, bootstrap_list, cluster_id, instance):
    return Hello(
        VERSION, PEER, cluster_id, "", "", instance, 1, "s", fresh=is_fresh, bootstrap_list=bootstrap_list
    )


def fresh(address, bootstrap_list=ADDRESSES, instance=None):
    return hello_of(True, bootstrap_list, "", instance or instance_of(address))
