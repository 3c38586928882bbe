"""Parsing of the "vip" key."""

from __future__ import annotations

import json

import pytest

from raftctl.config.schema import LIST_LIMIT, find
from raftctl.config.vips import VirtualAddress
from raftctl.util.errors import UsageError

parse = find("vip").parse
FORMS = 'use "10.0.0.50", "10.0.0.50/24" or {"address": "10.0.0.50", "dev": "eth0"}'


@pytest.mark.parametrize(
    "written, found",
    [
        ("10.0.0.50", [("10.0.0.50", 32, None)]),
        ("10.0.0.50/24", [("10.0.0.50", 24, None)]),
        (["10.0.0.50", "FD00:0::50"], [("10.0.0.50", 32, None), ("fd00::50", 128, None)]),
        ({"address": "10.0.0.50", "prefix": 24, "dev": "bond0.7"}, [("10.0.0.50", 24, "bond0.7")]),
    ],
)
def test_vip_is_a_string_or_object_and_defaults_to_a_host_prefix(written, found):
    assert parse(written) == tuple(VirtualAddress(*each) for each in found)


@pytest.mark.parametrize(
    "written, message",
    [
        *(
            (written, f"{json.dumps(written)} is not an IP address; {FORMS}")
            for written in ("vip.example.com", 167772210, "10.50")
        ),
        ("10.0.0.50/33", '"prefix": 33 is not a prefix length; use 1 to 32'),
        (
            "10.0.0.60/24 dev eth0",
            """"10.0.0.60/24 dev eth0" is keepalived's notation; """
            'use {"address": "10.0.0.60/24", "dev": "eth0"}',
        ),
        ([], "expected 1 to 32 addresses, got 0"),
        ([f"10.0.0.{n}" for n in range(LIST_LIMIT + 1)], "expected 1 to 32 addresses, got 33"),
        (["fd00::50", "fd00:0::50"], "fd00::50 is listed twice; remove one"),
        ("127.0.0.1", "127.0.0.1 cannot be used as a VIP; choose a unicast address on the hosts' network"),
        ("224.0.0.1", "224.0.0.1 cannot be used as a VIP; choose a unicast address on the hosts' network"),
        (
            "fe80::1%eth0",
            "fe80::1%eth0 cannot be used as a VIP; choose a unicast address on the hosts' network",
        ),
        ({"dev": "eth0"}, f"null is not an IP address; {FORMS}"),
        ({"address": "10.0.0.50", "device": "eth0"}, 'unknown key "device"; did you mean "dev"?'),
        ({"address": "10.0.0.50", "prefix": 64}, '"prefix": 64 is not a prefix length; use 1 to 32'),
        ({"address": "10.0.0.50", "prefix": True}, '"prefix": true is not a prefix length; use 1 to 32'),
        (
            {"address": "10.0.0.50", "dev": "much-too-long-a-name"},
            '"dev": "much-too-long-a-name" is not an interface name; see: ip link',
        ),
    ],
)
def test_p9_invalid_vip_is_rejected_with_a_hint(written, message):
    with pytest.raises(UsageError) as refused:
        parse(written)
    assert str(refused.value) == message
