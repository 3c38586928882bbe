"""Lets the hosts start their commands as forks, except in the tests marked `smoke` or `unforked`."""

import contextlib

import pytest
from support.live.cluster import PROGRAM, Host
from support.live.fork_server import ForkServer


@pytest.fixture(autouse=True, scope="session")
def fork_server():
    with contextlib.closing(ForkServer(PROGRAM[-1])) as server, pytest.MonkeyPatch.context() as patch:
        patch.setattr(Host, "forks", server)
        yield


@pytest.fixture(autouse=True)
def plain_processes(request, monkeypatch):
    if any(map(request.node.get_closest_marker, ("smoke", "unforked"))):
        monkeypatch.setattr(Host, "forks", None)
