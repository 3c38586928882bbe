"""What a deployment decides about the databases of a built-in agent."""

import pytest

from raftctl.cli.deploy import databases
from raftctl.cli.deploy.messages import HostChange, HostSurvey
from raftctl.failover.database.agent_protocol import DatabasePlan
from raftctl.util.errors import UsageError

SERVERS = ["h1", "h2"]
FILE = "redis.password"
UNUSED = DatabasePlan("PostgreSQL 15/main", "pg.service", is_writable=True, shared={"port": "5432"})
USED = UNUSED._replace(size=50_000_000)
PREPARED = UNUSED._replace(is_prepared=True)


def changes(*plans):
    return {"w": HostChange(), **{host: HostChange(database=plan) for host, plan in zip(SERVERS, plans)}}


def surveys(*passwords):
    return {host: HostSurvey(password=password) for host, password in zip(SERVERS, passwords)}


@pytest.mark.parametrize(
    ("held", "kept"), [((b"", b""), b""), ((b"", b"a"), b"a"), ((b"a", b"a"), b"a"), ((b"a",), b"a")]
)
def test_the_password_of_any_server_is_kept(held, kept):
    assert databases.find_password({**surveys(*held), "w": HostSurvey(password=b"w")}, SERVERS, FILE) == kept


@pytest.mark.parametrize("held", [(b"one", b"two"), (b"",)], ids=["they differ", "a server is skipped"])
def test_no_password_is_chosen_that_could_lock_out_a_server(held):
    with pytest.raises(UsageError) as caught:
        databases.find_password(surveys(*held), SERVERS, FILE)
    assert "h2" in str(caught.value) and FILE in str(caught.value) and "two" not in str(caught.value)


def test_a_database_is_released_only_with_every_server():
    released = HostChange(releases_database=True)
    databases.check(dict.fromkeys(SERVERS, released), SERVERS)
    databases.check({"h1": HostChange()}, SERVERS)
    with pytest.raises(UsageError, match="h2"):
        databases.check({"h1": released}, SERVERS)


@pytest.mark.parametrize("other", [USED, PREPARED])
def test_a_new_database_must_match_the_others(other):
    databases.check(changes(other, UNUSED), SERVERS)
    with pytest.raises(UsageError, match="5432 on h1, 5433 on h2"):
        databases.check(changes(other, UNUSED._replace(shared={"port": "5433"})), SERVERS)


def test_databases_that_are_all_prepared_block_no_deployment():
    databases.check(changes(PREPARED, PREPARED._replace(shared={"port": "5433"})), SERVERS)


@pytest.mark.parametrize(
    ("plans", "first"),
    [
        ((UNUSED, USED), "h2"),
        ((USED, USED._replace(is_writable=False)), "h1"),
        ((UNUSED, UNUSED), ""),
        ((USED, USED), ""),
        ((PREPARED, USED), ""),
    ],
)
def test_p10_the_first_primary_is_chosen_only_if_no_other_database_could_be_in_use(plans, first):
    assert databases.find_first_primary(changes(*plans)) == first


@pytest.mark.parametrize(
    ("plans", "fate"),
    [
        ((UNUSED, USED), "(50 MB), and becomes the primary"),
        ((USED, USED), "raftctl promote NAME"),
        ((PREPARED, USED), "is saved if the primary lacks it"),
        ((USED, UNUSED), "has no data in use"),
    ],
)
def test_a_deployment_says_what_becomes_of_a_servers_data(plans, fate):
    assert dict(databases.describe(changes(*plans), is_dry_run=False))["h2"].endswith(fate)


def test_a_dry_run_names_only_the_databases_that_would_restart():
    lines = databases.describe(changes(PREPARED, UNUSED), is_dry_run=True)
    assert [host for host, line in lines if "restart" in line] == ["h2"]
