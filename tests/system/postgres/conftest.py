"""Gives each test a primary `a` and its replica `b`, which have the row "first" in the table `rows`."""

import pytest
from support.live.postgres import open_site


@pytest.fixture(autouse=True, scope="session")
def fork_server():
    """These tests start no daemon."""


@pytest.fixture(scope="session")
def prepared_site():
    with open_site() as site:
        yield site


@pytest.fixture
def site(prepared_site):
    yield prepared_site
    prepared_site.destroy_hosts()


@pytest.fixture
def with_fsync(site, monkeypatch):
    """Without it, the agent makes no commit wait."""
    monkeypatch.setattr(site, "fsync", "on")


@pytest.fixture
def a(site):
    host = site.hosts[0]
    host.create(site.images[0], keeps_role=True)
    return host


@pytest.fixture
def b(site, a):
    host = site.hosts[1]
    host.create(site.images[1], keeps_role=True)
    host.catch_up(a)
    return host
