"""Which of PostgreSQL's settings differ between two servers, and whom a server listens to."""

import pytest

from raftctl.postgres.settings import find_differences, find_unheard

VIP = "10.0.0.5"


@pytest.mark.parametrize(
    ("name", "own", "theirs", "differs"),
    [
        ("synchronous_standby_names", "", "raftctl", True),
        ("synchronous_standby_names", "", f'FIRST 2 ("{"a" * 16}","{"b" * 32}")', False),
        ("synchronous_standby_names", "", 'FIRST 1 ("backup")', True),
        ("primary_conninfo", "host=h2", "", False),
        ("archive_command", "send 10.0.0.1:/h1/", "send 10.0.0.2:/h2/", False),
        ("archive_command", "send 10.0.0.11", "send 10.0.0.21", True),
        ("archive_command", "sh1", "sh2", True),
    ],
)
def test_settings_may_differ_only_by_role_and_host(name, own, theirs, differs):
    hosts = "h1", "h2", "10.0.0.1", "10.0.0.2"
    assert find_differences({name: own}, {name: theirs}, hosts) == [name] * differs


@pytest.mark.parametrize(
    ("listen", "binds_absent", "is_heard"),
    [
        ("*", False, True),
        ("localhost, 0.0.0.0", False, True),
        ("::", False, False),
        ("10.0.0.1", True, False),
        (VIP, False, False),
        (VIP, True, True),
        ("db.example.org", False, False),
        ("db.example.org", True, True),
    ],
)
def test_a_vip_is_heard_only_if_a_standby_can_bind_it(listen, binds_absent, is_heard):
    assert find_unheard(listen, [VIP], binds_absent=binds_absent) == ([] if is_heard else [VIP])


def test_without_a_vip_the_other_servers_must_be_heard():
    assert find_unheard("localhost", [], binds_absent=False)
    assert find_unheard("", [], binds_absent=False)
    assert not find_unheard("10.0.0.1", [], binds_absent=False)
