"""`save` and `follow` for `raftctl rebuild` (P10)."""

import pathlib

import pytest

from raftctl.failover.database.agent_protocol import AgentCall
from raftctl.redis import layout, server, setup
from raftctl.util.errors import RaftctlError


@pytest.fixture
def log(b, monkeypatch):
    """Return the log's directory on `b`, which the agent finds in the drop-in."""
    path = b.root / "appendonlydir"
    monkeypatch.setattr(layout, "UNITS", str(b.root))
    drop_in = pathlib.Path(b.site.drop_in)
    drop_in.parent.mkdir()
    drop_in.write_text(setup._DROP_IN.safe_substitute(trim=layout.TRIM_SCRIPT, log=path))
    monkeypatch.setattr(server, "START_S", 0.05)
    return path


@pytest.fixture
def damaged(b, log, monkeypatch):
    """Damage the log of `b`, and start its server before each wait for it, as systemd would."""
    b.crash()
    next(log.glob("*.incr.aof")).write_text("damage\n")
    await_start = b.server._await_start

    def restart():
        if not b.is_running and log.exists():
            with pytest.raises(AssertionError, match="Bad file format"):
                b.start()
        elif not b.is_running:
            b.start()
        return await_start()

    monkeypatch.setattr(b.server, "_await_start", restart)


def rebuild(replica, primary):
    call = AgentCall(1, "follow", "p1", is_rebuild=True)
    replica.agent.follow(primary.address, call, may_discard=True)
    replica.catch_up(primary)
    assert replica.keys() == {"first"} and replica.position().startswith("replica")


def test_a_rebuild_copies_everything_to_a_replica_that_streams(a, b, log):
    b.set("replica-read-only", "no")
    b.ask("RENAME", "first", "damaged")
    rebuild(b, a)
    assert not list(b.root.glob("*.saved-*"))


def test_a_replica_that_does_not_start_is_rebuilt(a, b, damaged):
    rebuild(b, a)
    assert not list(b.root.glob("*.saved-*"))


def test_p10_the_log_of_a_server_that_does_not_start_is_its_saved_copy(a, b, damaged):
    copy = pathlib.Path(b.agent.save(a.address, is_kept=False, is_rebuild=True))
    rebuild(b, a)
    assert next(copy.glob("*.incr.aof")).read_text() == "damage\n"


def test_p10_a_server_that_stays_stopped_keeps_its_log(a, b, log):
    b.crash()
    with pytest.raises(RaftctlError, match="systemctl start"):
        rebuild(b, a)
    assert b.start().keys() == {"first"}
