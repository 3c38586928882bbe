"""`lock`: a cluster-wide flock(1). The rules are in `kv/locks.py`, and `enforcer.py` enforces the deadline.

Invariant: *the command's session is gone before the lock is released, and all its descendants are gone before
the lock expires.*
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
import time
from typing import Callable, NamedTuple

from raftctl import client
from raftctl.cli import output
from raftctl.cli.jobs.common import JobError, Outage, check_arguments, check_command, decode, encode
from raftctl.cli.jobs.enforcer import Enforcer
from raftctl.client import DEFAULT_TIMEOUT_S, Client, CompareFailed, Unavailable
from raftctl.kv.locks import LOCK_PREFIX, LockRecord
from raftctl.util import clock
from raftctl.util.errors import OutcomeUnknown, RaftctlError, UsageError, full_text
from raftctl.util.exit_status import DONE, INTERRUPTED_BY_CLUSTER
from raftctl.util.fs import reason
from raftctl.util.instants import LONG_AGO

_RETRY_S = 0.1
_MIN_TTL_S = 1.0


def run(options: argparse.Namespace) -> int:
    """Acquire the lock, run CMD and release the lock. Return the exit status of CMD, or that of -E."""
    check_arguments(options)
    if options.cmd:
        check_command(options.cmd)
    if options.ttl < _MIN_TTL_S:
        raise UsageError(f"--ttl must be at least {_MIN_TTL_S:g} s")
    with client.connect(options.config, node=options.node) as cluster:
        if options.list:
            return _list(cluster, as_json=options.json)
        lock = Lock(cluster, options.name, round(options.ttl * 1000))
        unused: list[Enforcer] = []

        def prepare(*, is_held: bool = False) -> None:
            """Have an enforcer ready. Forking it during the wait shortens the handover."""
            if unused and unused[0].wait(0):  # it was killed
                unused.pop().finish()
            if not unused:
                cluster.close()  # otherwise the enforcer would inherit the connection and keep it open
                try:
                    unused.append(Enforcer(options.cmd, lock.name, lock.record))
                except OSError as error:
                    if is_held:  # a waiter tries again, because the holder may be using up a process limit
                        raise JobError(f"cannot fork: {reason(error)}") from None

        try:
            if not lock.acquire(0 if options.nonblock else options.wait, prepare):
                status: int = options.conflict_exit_code
                return status
            prepare(is_held=True)
            cluster.close()  # see `renew`
            return _run_command(lock, unused.pop(), options.cmd[0])
        finally:
            lock.release()
            if unused:
                unused.pop().finish()


class Lock:
    """This process's side of one lock. `renewed` is when the last successful write was sent."""

    def __init__(self, cluster: Client, name: str, ttl_ms: int) -> None:
        self._cluster = cluster
        self.name = name
        self._key = LOCK_PREFIX + name
        self.record = LockRecord(clock.random_id(8), socket.gethostname(), os.getpid(), 0.0, ttl_ms)
        self.revision = 0
        self.renewed = LONG_AGO
        self.may_release = False  # the key may hold our record, and no command of ours is running

    def acquire(self, wait_s: float, before_wait: Callable[[], None] = lambda: None) -> bool:
        """Return False if another process still has the lock after `wait_s`. Raises `JobError`."""
        end_s = time.monotonic() + wait_s
        outage = Outage()
        # Even -n waits out an election.
        give_up_s = max(end_s, time.monotonic() + DEFAULT_TIMEOUT_S)
        while True:
            try:
                state = self._cluster.poll(self._key)
                while True:
                    holder = decode(LockRecord, state.item) if state.item else self.record
                    held_s = holder.remaining_ms(state.age_ms(self._key)) / 1000
                    if holder.id == self.record.id or not held_s:
                        break
                    if time.monotonic() >= end_s:
                        return False
                    before_wait()
                    state = self._cluster.poll(
                        self._key, since=state, wait_s=min(held_s, end_s - time.monotonic())
                    )
                    outage.end()
                self.record = self.record._replace(since=time.time())
                self.may_release = True
                if not self._write(state.revision):
                    continue
                if self.is_valid(self.record.terminate_ns // 2):
                    return True
                raise Unavailable(RaftctlError("the write took more than a third of the TTL; increase --ttl"))
            except (Unavailable, OutcomeUnknown) as error:
                if time.monotonic() >= give_up_s:
                    raise JobError(f"cannot acquire {self.name}: {full_text(error)}") from None
                outage.pause(error)
            except RaftctlError as error:
                raise JobError(f"cannot acquire {self.name}: {full_text(error)}") from None

    def is_valid(self, span_ns: int) -> bool:
        return clock.now().within(self.renewed.plus(span_ns))

    def _write(self, revision: int) -> bool:
        sent = clock.now()
        try:
            self.revision = self._cluster.put(self._key, encode(self.record), if_revision=revision)
        except CompareFailed:
            return False
        self.renewed = sent
        return True

    def _reread(self) -> bool:
        """Return True if the key still holds our record: a write with an unknown outcome took effect."""
        item = self._cluster.get(self._key)
        if item is None or decode(LockRecord, item).id != self.record.id:
            return False
        self.revision = item.revision
        return True

    def renew(self) -> bool:
        """Try to renew the lock. Return False if it is known to be lost."""
        self._cluster.timeout = min(DEFAULT_TIMEOUT_S, 2 * self.record.renew_ns / 1e9)
        # The caller retries after an error, until the deadline passes. An idle connection would only count
        # against the node's limit.
        with contextlib.suppress(RaftctlError), contextlib.closing(self._cluster):
            return self._write(self.revision) or self._reread()
        return True

    def release(self) -> None:
        """Delete our record. If that fails, the lock expires after its TTL."""
        end_s = time.monotonic() + min(DEFAULT_TIMEOUT_S, self.record.ttl_ms / 1000)
        while self.may_release:
            try:
                with contextlib.suppress(CompareFailed):
                    self._cluster.delete(self._key, if_revision=self.revision)
                    self.may_release = False
                # Read after a successful delete too: that makes the leader send its commit index now, so
                # waiters on followers need not wait for the next heartbeat.
                self.may_release = self._reread()
            except RaftctlError as error:
                if self.may_release and time.monotonic() >= end_s:
                    output.report(f"cannot release {self.name}, so it will expire: {full_text(error)}")
                    return
                time.sleep(_RETRY_S)


def _run_command(lock: Lock, enforcer: Enforcer, program: str) -> int:
    """Run the command under the enforcer, renewing the lock until its session is empty."""
    # From here on the enforcer kills the process at the deadline, whether or not it has executed CMD.
    lock.may_release = False
    with enforcer.forwarding_signals():
        _hold(lock, enforcer)
        status, problem = enforcer.finish()
    if problem:
        group = enforcer.group.number
        raise JobError(f"process group {group} {problem}; {lock.name} will expire while it runs")
    lock.may_release = lock.is_valid(lock.record.terminate_ns)
    if status is None:
        output.report(f"lost the lock {lock.name} and terminated {program}; see: raftctl status")
        return INTERRUPTED_BY_CLUSTER
    return status


def _hold(lock: Lock, enforcer: Enforcer) -> None:
    """Renew the lock until the session is empty or the lock is lost."""
    while lock.is_valid(lock.record.terminate_ns):
        enforcer.renew(lock.revision, lock.renewed)
        due_s = clock.now().left_within(lock.renewed.plus(lock.record.renew_ns)) / 1e9
        if enforcer.wait(due_s or _RETRY_S) or not lock.renew():
            return


class _Row(NamedTuple):
    name: str
    host: str
    pid: int
    since: str
    ttl_ms: int
    expired: bool


def _list(cluster: Client, *, as_json: bool) -> int:
    state = cluster.poll(LOCK_PREFIX, prefix=True)
    records = {item.key: decode(LockRecord, item) for item in state.items}
    rows = [
        _Row(
            key.removeprefix(LOCK_PREFIX),
            record.host,
            record.pid,
            clock.wall_text(record.since),
            record.ttl_ms,
            not record.remaining_ms(state.age_ms(key)),
        )
        for key, record in records.items()
    ]
    table = [
        ("NAME", "HOST", "PID", "SINCE", "TTL", "STATUS"),
        *[
            (
                row.name,
                row.host,
                str(row.pid),
                clock.readable(row.since),
                f"{row.ttl_ms / 1000:g} s",
                "expired" if row.expired else "held",
            )
            for row in rows
        ],
    ]
    output.show({"locks": rows}, "\n".join(output.columns(table)), as_json=as_json)
    return DONE
