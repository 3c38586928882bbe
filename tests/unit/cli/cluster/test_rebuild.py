"""The command `rebuild`."""

from __future__ import annotations

import json

import pytest
from support.fakes.daemon import FakeDaemon
from support.samples.facts import row

from raftctl.cli import waiting
from raftctl.cli.cluster import rebuild
from raftctl.failover.database.rules import DatabaseRole, UnfitReason
from raftctl.observe.report import DatabaseRow, StateReply, StatusReply
from raftctl.util import codec
from raftctl.util.errors import TimedOut
from raftctl.util.exit_status import DONE, NO

pytestmark = pytest.mark.slow

OLD = DatabaseRow(DatabaseRole.REPLICA, rebuilt_at=1.0)
COPYING = OLD._replace(is_rebuilding=True, last_line="5/9 kB")
FAILED = OLD._replace(error="follow: status 1: no room")
NEW = OLD._replace(rebuilt_at=2.0)
STARTING = NEW._replace(unfit=UnfitReason.DOWN)


@pytest.fixture
def run(cli, monkeypatch):
    """Return a function that rebuilds h2, whose database goes through the given states."""
    monkeypatch.setattr(waiting, "POLL_INTERVAL_S", 0.001)

    def run(*states, options=(), reply=None):
        replies = [StatusReply(StateReply("LEADER"), (row("h2", database=each),)) for each in states]
        daemon = FakeDaemon(rebuild=reply or {}, status=list(map(codec.encode, replies)))
        return cli(daemon, "rebuild", "h2", *options)

    return run


def test_rebuild_shows_its_progress_and_waits_until_the_copy_is_fit(run):
    saved = NEW._replace(saved=("/copy",))
    status, text, errors = run(OLD, OLD, COPYING, COPYING, None, STARTING, saved, options=["--json"])
    assert (status, json.loads(text)["rebuiltAt"], errors.count("5/9 kB")) == (DONE, 2.0, 1)
    assert "/copy" in errors


def test_rebuild_does_not_warn_that_commits_do_not_wait_for_its_replica(run):
    status, _, errors = run(OLD, COPYING, NEW._replace(unfit=UnfitReason.NOT_SYNCED), NEW)
    assert (status, UnfitReason.NOT_SYNCED.describe() in errors) == (DONE, False)


def test_the_error_of_an_earlier_attempt_does_not_fail_a_rebuild(run):
    assert run(FAILED, FAILED, FAILED, NEW)[0] == DONE


@pytest.mark.parametrize(
    "states, why",
    [
        ((COPYING, FAILED), "no room"),
        ((FAILED,), "no room"),
        ((COPYING, OLD._replace(role=DatabaseRole.PRIMARY)), "promoted"),
        ((COPYING, OLD._replace(rebuilt_at=None)), "restarted"),
    ],
)
def test_rebuild_fails_without_a_fresh_copy(run, states, why):
    status, _, errors = run(OLD, *states)
    assert status == NO and why in errors


def test_rebuild_fails_if_its_request_has_no_effect(run, monkeypatch):
    monkeypatch.setattr(rebuild, "_NEWS_S", 0)
    assert run(OLD)[0] == NO


@pytest.mark.parametrize("state", [COPYING, STARTING])
def test_rebuild_times_out_until_the_copy_is_fit(run, state):
    assert run(OLD, state, options=["--timeout", "0.2"])[0] == TimedOut.exit_status


@pytest.mark.parametrize("code", ["refused", "not_found"])
def test_rebuild_passes_on_a_refusal(run, code):
    status, _, errors = run(None, reply={"code": code})
    assert status != DONE and code in errors
