"""`raftctl lock` against a fake client and a fake clock: lost replies, slow writes and outages."""

from __future__ import annotations

import errno
import math
import os
import types

import pytest
from support.live.cluster import has_exited, wait_for

from raftctl.cli.commands import parse
from raftctl.cli.jobs import common, enforcer, lock
from raftctl.cli.jobs.common import JobError, encode
from raftctl.client import CompareFailed, Item, KeySnapshot, Unavailable
from raftctl.kv.locks import LOCK_PREFIX, LockRecord
from raftctl.net.protocol import CommandError
from raftctl.util import clock
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import OutcomeUnknown, Unreachable
from raftctl.util.exit_status import COMMAND_NOT_FOUND, OWN_FAILURE
from raftctl.util.instants import Instant
from raftctl.util.quantities import SECOND

KEY = LOCK_PREFIX + "job"
OTHER = LockRecord("other", "h2", 1, 0.0, 30_000)
TTL_MS = 10_000


class FakeClient:
    """One key and a clock. Each write first pops a function from `before_put`, and then from `after_put`."""

    def __init__(self):
        self.now_s = self.written_s = 1000.0
        self.item = None
        self.revision = 0
        self.requests = 0
        self.before_put = []
        self.after_put = []
        self.failing = set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def close(self):
        pass

    def sleep(self, seconds):
        self.now_s += seconds

    def store(self, value):
        self.revision += 1
        self.item = Item(KEY, value.encode(), self.revision)
        self.written_s = self.now_s

    def _request(self, name, if_revision=None):
        self.requests += 1
        assert self.requests < 1000, "busy loop"
        if name in self.failing:
            raise Unavailable(Unreachable("no leader"))
        if if_revision not in (None, self.item.revision if self.item else 0):
            raise CompareFailed(CommandError(ErrorCode.COMPARE_FAILED, "another revision"))

    def poll(self, key, since=None, wait_s=0.0):
        self._request("poll")
        self.sleep(math.ceil(wait_s * 1000) / 1000)
        return KeySnapshot(
            "", (self.item,) if self.item else (), {}, int((self.now_s - self.written_s) * 1000)
        )

    def get(self, key):
        self._request("get")
        return self.item

    def put(self, key, value, if_revision=None):
        if self.before_put:
            self.before_put.pop(0)()
        self._request("put", if_revision)
        self.store(value)
        if self.after_put:
            self.after_put.pop(0)()
        return self.revision

    def delete(self, key, if_revision=None):
        self._request("delete", if_revision)
        self.item = None


def lose_reply():
    raise OutcomeUnknown("no reply")


@pytest.fixture
def cluster(monkeypatch):
    fake = FakeClient()
    fake_time = types.SimpleNamespace(monotonic=lambda: fake.now_s, time=lambda: fake.now_s, sleep=fake.sleep)
    monkeypatch.setattr(lock, "time", fake_time)
    monkeypatch.setattr(common, "time", fake_time)
    monkeypatch.setattr(lock.clock, "now", lambda: Instant(*[int(fake.now_s * SECOND)] * 2))
    monkeypatch.setattr(lock.client, "connect", lambda config, node: fake)
    idle = types.SimpleNamespace(wait=lambda timeout_s: False, finish=lambda: (None, ""))
    monkeypatch.setattr(lock, "Enforcer", lambda *_: idle)  # it cannot start CMD
    return fake


@pytest.fixture
def ours(cluster):
    return lock.Lock(cluster, "job", TTL_MS)


def run(*options):
    """Return the exit status of a `lock` that must not start its command."""
    try:
        return lock.run(parse("lock", ["lock", *options, "job", "--", "true"]))
    except JobError as error:
        return error.exit_status


def test_command_is_killed_by_four_fifths_of_the_ttl():
    assert OTHER.renew_ns < OTHER.terminate_ns < OTHER.kill_ns < 0.8 * 30 * SECOND


def test_takeover_waits_until_the_age_exceeds_the_ttl_in_the_record(cluster, ours):
    assert OTHER.remaining_ms(OTHER.ttl_ms)
    cluster.store(encode(OTHER))
    assert ours.acquire(math.inf)
    assert 1030 < cluster.written_s < 1030.1 and cluster.requests < 6


def test_takeover_fails_if_the_holder_renews_first(cluster):
    cluster.store(encode(OTHER))
    cluster.sleep(31)
    cluster.before_put = [lambda: cluster.store(encode(OTHER))]
    assert run("-n") == 1
    assert cluster.item.value == encode(OTHER).encode()


@pytest.mark.parametrize("when", ["before_put", "after_put"])
def test_acquisition_survives_an_unknown_outcome(cluster, ours, when):
    getattr(cluster, when).append(lose_reply)
    assert ours.acquire(0)
    assert ours.revision == cluster.item.revision


def test_deadline_counts_from_when_the_renewal_was_sent(cluster, ours):
    assert ours.acquire(0)
    cluster.sleep(1)
    cluster.after_put = [lambda: cluster.sleep(3)]
    assert ours.renew()
    assert ours.renewed.boot == 1001 * SECOND


def test_renewal_with_an_unknown_outcome_neither_extends_nor_loses_the_lock(cluster, ours):
    assert ours.acquire(0)
    cluster.sleep(1)
    cluster.after_put = [lose_reply]
    assert ours.renew() and ours.renew()
    assert ours.renewed.boot == 1000 * SECOND
    assert ours.renew()
    assert ours.renewed.boot == 1001 * SECOND


@pytest.mark.parametrize("failure", ["before_put", "after_put"])
def test_only_a_successful_renewal_moves_the_deadline_of_the_enforcer(cluster, ours, failure):
    """Otherwise CMD would outlive the lock if the `lock` process were stopped during an outage."""
    assert ours.acquire(0)
    getattr(cluster, failure).extend([lambda: None, *[lose_reply] * 1000])
    sent = []
    lock._hold(ours, types.SimpleNamespace(renew=lambda _, instant: sent.append(instant), wait=cluster.sleep))
    assert cluster.now_s > 1007
    assert {instant.boot for instant in sent} == {1000 * SECOND, 1001 * SECOND}


def test_enforcer_counts_from_when_a_renewal_was_sent_and_not_from_when_it_hears_of_it(tmp_path):
    record = OTHER._replace(ttl_ms=3_600_000)
    guard = enforcer.Enforcer(["touch", str(tmp_path / "ran")], "job", record)
    try:
        guard.renew(1, clock.now().plus(-record.terminate_ns))
        wait_for(lambda: has_exited(guard.group.number), "the enforcer terminates the command")
    finally:
        result = guard.finish()
    assert result == (None, "") and not (tmp_path / "ran").exists()


def test_former_holder_neither_renews_nor_releases_the_lock_of_another(cluster, ours):
    assert ours.acquire(0)
    cluster.store(encode(OTHER))
    assert not ours.renew()
    ours.release()
    assert cluster.item.value == encode(OTHER).encode()


@pytest.mark.parametrize("failing", [set(), {"get"}, {"delete"}])
def test_release_after_an_unknown_outcome_succeeds_or_gives_up(cluster, ours, failing):
    assert ours.acquire(0)
    cluster.after_put = [lose_reply]
    assert ours.renew()
    cluster.failing = failing
    ours.release()
    assert bool(cluster.item) == bool(failing)


def test_waiter_gives_up_on_time(cluster):
    cluster.store(encode(OTHER))
    assert run("-w", "7", "-E", "9") == 9
    assert cluster.now_s == pytest.approx(1007, abs=0.01)


@pytest.mark.parametrize("options", [["-n"], ["-w", "8"]])
def test_outage_is_not_reported_as_a_conflict(cluster, options):
    cluster.failing = {"poll"}
    assert run(*options) == OWN_FAILURE


def test_waiter_that_the_node_has_no_room_for_retries_once_a_second(cluster, monkeypatch):
    def refuse(*_, **__):
        cluster.requests += 1
        raise Unavailable(CommandError(ErrorCode.BUSY, "too many connections"))

    monkeypatch.setattr(cluster, "poll", refuse)
    assert run("-w", "8") == OWN_FAILURE
    assert cluster.requests == 9


def test_waiter_that_gave_up_removes_a_record_whose_reply_was_lost(cluster):
    def lose_quorum():
        cluster.failing = {"poll"}
        lose_reply()

    cluster.after_put = [lose_quorum]
    assert run("-n") == OWN_FAILURE
    assert cluster.item is None


def test_writes_that_are_too_slow_for_the_ttl_never_start_the_command(cluster):
    cluster.after_put = [lambda: cluster.sleep(1)] * 1000
    assert run("-n", "--ttl", "2") == OWN_FAILURE
    assert cluster.item is None


@pytest.mark.parametrize("where", [(os, "fork"), (enforcer, "Prefork")], ids=["enforcer", "command"])
def test_failed_fork_releases_the_lock(cluster, monkeypatch, where):
    def fail(*_):
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr(lock, "Enforcer", enforcer.Enforcer)
    monkeypatch.setattr(*where, fail)
    assert run() == OWN_FAILURE
    assert cluster.revision and cluster.item is None


def test_waiter_that_cannot_fork_in_advance_goes_on_waiting_and_forks_under_the_lock(cluster, monkeypatch):
    def fork_unless_held(*_):
        if common.decode(LockRecord, cluster.item).id == OTHER.id:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))  # the holder uses up a process limit
        return types.SimpleNamespace()

    cluster.store(common.encode(OTHER))
    monkeypatch.setattr(lock, "Enforcer", fork_unless_held)
    monkeypatch.setattr(lock, "_run_command", lambda *_: 42)
    assert run("-w", "1", "-E", "7") == 7
    assert run() == 42


def test_a_mistyped_command_takes_no_lock(cluster):
    with pytest.raises(JobError) as raised:
        lock.run(parse("lock", ["lock", "job", "--", "no-such-command"]))
    assert raised.value.exit_status == COMMAND_NOT_FOUND and not cluster.revision
