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
        ({"address": "10.0.0.50", "label": "bond0.7:web-vip"}, [("10.0.0.50", 32, None, "bond0.7:web-vip")]),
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
        (
            "10.0.0.60 label eth0:1 dev eth0",
            """"10.0.0.60 label eth0:1 dev eth0" is keepalived's notation; """
            'use {"address": "10.0.0.60", "label": "eth0:1", "dev": "eth0"}',
        ),
        ({"address": "10.0.0.50", "lable": "eth0:1"}, 'unknown key "lable"; did you mean "label"?'),
        (
            {"address": "fd00::50", "label": "eth0:1"},
            '"label": Linux supports labels only on IPv4 addresses; remove it',
        ),
        (
            {"address": "10.0.0.50", "label": "bond0.7:web-vip1"},
            '"label": "bond0.7:web-vip1" is too long; use at most 15 characters',
        ),
        *(
            (
                {"address": "10.0.0.50", "label": label},
                f'"label": {json.dumps(label)} is not an address label; use the interface name, a colon and '
                'a suffix, such as "eth0:1"',
            )
            for label in ("", 1, "eth0.1", "eth0:", "eth0: 1")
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
