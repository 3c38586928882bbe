"""How members get their display names."""

import pytest

from raftctl.util.addresses import parse
from raftctl.util.member_names import given_name, member_name, member_names

H1, H2, H3, OTHER = map(parse, ("tcp://h1:8089", "tcp://h2:8089", "tcp://h3:8089", "tcp://h1:8090"))


@pytest.mark.parametrize(
    "members, expected",
    [
        ([(H1, "north"), (H2, ""), (H3, "south")], ["north", "h2", "south"]),
        ([(H1, ""), (OTHER, ""), (H2, "")], ["h1:8089", "h1:8090", "h2"]),
        # The same name on every host, and names that collide with another member's address.
        ([(H1, "db"), (H2, "db"), (H3, "db")], ["h1", "h2", "h3"]),
        ([(H1, "h2"), (H2, ""), (H3, "")], ["h1", "h2", "h3"]),
        ([(H1, "h1:8090"), (OTHER, "")], ["h1:8089", "h1:8090"]),
        ([(H1, "h1"), (OTHER, "h1:8090")], ["h1:8089", "h1:8090"]),
    ],
)
def test_configured_name_is_used_only_if_unambiguous(members, expected):
    assert member_names(members) == expected


@pytest.mark.parametrize(
    "address, expected",
    [
        ("tcp://h1:8089", "north"),
        ("tcp://h2:9000", "h2"),
        # Not members.
        ("tcp://h3:8089", "h3"),
        ("tcp://h3:9000", "h3:9000"),
        ("tcp://h2:8089", "h2:8089"),
        ("tcp://north:8089", "north:8089"),
        ("0123abcd", "0123abcd"),
    ],
)
def test_a_port_is_shown_only_where_it_is_needed(address, expected):
    assert member_name(address, {"tcp://h1:8089": "north", "tcp://h2:9000": ""}) == expected


def test_default_name_does_not_count_as_given():
    assert [given_name(name, H1) for name in ("h1", "h1:8089", "north")] == ["", "", "north"]
