"""What `deploy` and `apply` decide about a server, without systemd."""

import contextlib

import pytest
from support.live.redis import PASSWORD

from raftctl.failover.database.agent_protocol import AgentSite
from raftctl.redis import checks, layout, setup
from raftctl.util.errors import UsageError


@pytest.fixture
def open_setup(tmp_path, monkeypatch):
    """Returns a function from a prepared host and the content of its password file to its setup."""
    monkeypatch.setattr(layout, "UNITS", str(tmp_path))
    monkeypatch.setattr(setup, "acting_as", lambda name: contextlib.nullcontext())
    monkeypatch.setattr(checks, "is_running", lambda site: True)

    def open_for(host, password):
        monkeypatch.setattr(checks, "find_site", lambda: host.site)
        (tmp_path / "redis.password").write_text(f"{password}\n")
        return setup.RedisSetup(AgentSite(password_file=str(tmp_path / "redis.password")))

    return open_for


def test_an_unedited_file_does_not_undo_a_password_that_was_changed_by_hand(a, open_setup):
    open_setup(a, "second").prepare()
    assert a.setting("requirepass") == "second"
    with contextlib.closing(a.connect()) as connection:
        connection.ask_all(("CONFIG", "SET", "requirepass", "third"), ("CONFIG", "REWRITE"))
    with pytest.raises(UsageError, match="has been changed"):
        open_setup(a, "second").examine()
    assert not open_setup(a, "third").examine().writes
    open_setup(a, "fourth").prepare()
    assert a.setting("requirepass") == "fourth"


def test_a_rewrite_that_would_keep_the_server_from_starting_is_refused(add_host, open_setup, tmp_path):
    (tmp_path / "more.conf").write_text("user app on >secret +get\n")
    host = add_host(f"include {tmp_path}/more.conf")
    assert not open_setup(host, PASSWORD).examine().writes
    with pytest.raises(UsageError, match=r"more\.conf has a user line"):
        open_setup(host, "second").examine()


def test_the_address_is_found_in_an_included_file(add_host, tmp_path):
    host = add_host()
    (tmp_path / "more.conf").write_text("port 6390\nbind -127.0.0.9 ::1\nunixsocket /nonexistent\n")
    with open(host.site.conf, "a") as file:
        file.write(f"include {tmp_path}/more.conf\n")
    assert checks.find_address(host.site, default_socket="") == ("127.0.0.9", 6390)


def test_another_server_on_the_port_is_left_alone(a, b):
    a.server.site = b.site
    with pytest.raises(UsageError, match="another server"):
        checks.check_server(a.server)
