"""The lease state: memory that a node and its supervisor share (P2, P6).

The node publishes its lease there, so that the supervisor sees the lease end without a message, even if the
node hangs or was killed. The supervisor publishes the process groups that it runs, so that they can be
terminated if it dies.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import struct
import zlib
from collections.abc import Sequence
from typing import Any, Callable, NamedTuple

from raftctl.util import linux
from raftctl.util.errors import InvariantError, require
from raftctl.util.instants import Instant
from raftctl.util.process_id import Group


class PublishedLease(NamedTuple):
    """A node's lease. `term` is the last term in which this process was leader, or 0.

    `lease_end` is valid only while `leading`. Its value is `View.holds_until`.
    """

    incarnation: int = 0
    term: int = 0
    leading: bool = False
    lease_end: Instant = Instant(0, 0)


_MAGIC = b"raftctl3"
# Incarnation, term, leading, padding, lease expiry on both clocks.
_STATE = struct.Struct("=QQB7xqq")
GROUPS_LIMIT = 69
_GROUP_SIZE = 16
_NO_GROUP = Group(0, 0)
# Byte offsets of the two values' sequence counters, and of the first slot. Each value has two slots.
_STATE_AT = 8
_GROUPS_AT = 16
_SLOTS_AT = 64
_READ_TRIES = 1000


class _SharedValue:
    """A lock-free value in shared memory, with one writer and any number of readers.

    The writer alternates between two slots, each with a sequence number and a checksum, and then updates a
    counter that points to the newest. A writer that is killed midway therefore leaves the previous value
    intact, and a reader detects a torn value regardless of the order in which the CPU stores the bytes.
    """

    _NUMBER = struct.Struct("=Q")
    _CHECKSUM = struct.Struct("=I")

    def __init__(self, memory: mmap.mmap, at: int, slots: tuple[int, int], layout: struct.Struct) -> None:
        """`at` is the byte offset of the counter, a multiple of 8. `slots` are the offsets of the slots."""
        self._memory = memory
        self._layout = layout
        # The counter is written by one aligned store of 8 bytes, which other processes never see torn.
        # `struct.pack_into` would write zeros first, and the writer may be stopped at that moment.
        self._sequence = memoryview(memory)[at : at + 8].cast("Q")
        self._body = self._NUMBER.size + layout.size
        self._slots = slots

    def write(self, *values: Any) -> None:
        sequence = self._sequence[0] + 1
        body = self._NUMBER.pack(sequence) + self._layout.pack(*values)
        start = self._slots[sequence % 2]
        self._memory[start : start + self._body + self._CHECKSUM.size] = body + self._CHECKSUM.pack(
            zlib.crc32(body)
        )
        self._sequence[0] = sequence

    def read(self) -> tuple[Any, ...]:
        for _ in range(_READ_TRIES):
            sequence = self._sequence[0]
            start = self._slots[sequence % 2]
            slot = bytes(self._memory[start : start + self._body + self._CHECKSUM.size])
            body = slot[: self._body]
            # The number differs if two values were written while this one was read.
            if self._NUMBER.unpack_from(body)[0] == sequence and self._CHECKSUM.unpack_from(slot, self._body)[
                0
            ] == zlib.crc32(body):
                return self._layout.unpack_from(body, self._NUMBER.size)
        raise InvariantError("the lease state is corrupt")

    def close(self) -> None:
        self._sequence.release()


class LeaseState:
    """Shared memory in which the node publishes its lease, and the supervisor its process groups.

    Only the node's event loop calls `publish`. Only the supervisor calls `publish_groups`, or the node once
    the supervisor is dead. The other methods are thread-safe. `limit` is the capacity for groups.
    """

    def __init__(self, fd: int, memory: mmap.mmap) -> None:
        self.fd = fd
        self._memory = memory
        # The layout is derived from the size, because a supervisor from another release (see ipc.py) may have
        # a different `GROUPS_LIMIT`.
        slot_size = (len(memory) - _SLOTS_AT) // 4
        first, second, third, fourth = range(_SLOTS_AT, len(memory), slot_size)
        self._state = _SharedValue(memory, _STATE_AT, (first, second), _STATE)
        self.limit = slot_size // _GROUP_SIZE - 1
        groups = struct.Struct(f"={2 * self.limit}Q")
        self._groups = _SharedValue(memory, _GROUPS_AT, (third, fourth), groups)

    @classmethod
    def create(cls) -> LeaseState:
        """Create an empty lease state. The node inherits its `fd`, which is close-on-exec here."""
        fd = linux.memfd_create("raftctl-lease", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
        # Each slot needs one extra entry for its sequence number and checksum.
        size = _SLOTS_AT + 4 * _GROUP_SIZE * (GROUPS_LIMIT + 1)
        os.ftruncate(fd, size)
        # Truncating the file would kill its readers with SIGBUS.
        fcntl.fcntl(fd, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL)
        lease_state = cls(fd, mmap.mmap(fd, size))
        lease_state._memory[: len(_MAGIC)] = _MAGIC
        lease_state.publish(PublishedLease())
        lease_state.publish_groups(())
        return lease_state

    @classmethod
    def attach(cls, fd: int) -> LeaseState:
        """Map the supervisor's lease state and take ownership of `fd`. Raises `InvariantError`."""
        require(os.fstat(fd).st_size > _SLOTS_AT, "not a lease state", fd)
        memory = mmap.mmap(fd, 0)
        require(memory[: len(_MAGIC)] == _MAGIC, "not a lease state", fd)
        os.set_inheritable(fd, False)
        return cls(fd, memory)

    def publish(self, state: PublishedLease) -> None:
        """Publish `state` to the supervisor, which may rely on its `lease_end` until that time.

        Call this whenever the lease changes, and before sending the first message as a new leader (P4).
        """
        self._state.write(state.incarnation, state.term, state.leading, *state.lease_end)

    def read(self) -> PublishedLease:
        """Return the most recently published lease."""
        incarnation, term, leading, boot, raw = self._state.read()
        return PublishedLease(incarnation, term, bool(leading), Instant(boot, raw))

    def left_ns(self, term: int, now: Callable[[], Instant]) -> int:
        """Return the nanoseconds remaining on the lease for `term`, or 0 if there is no such lease."""
        published = self.read()
        if not published.leading or published.term != term:
            return 0
        # The clock is read last, as this process may be stopped (SIGSTOP) between the two reads.
        return now().left_within(published.lease_end)

    def publish_groups(self, resources: Sequence[Group], others: Sequence[Group] = ()) -> None:
        """Publish the running process groups, so that they can be terminated if the supervisor dies (P6).

        `resources` are the groups that the next leader waits for. An empty entry separates them from
        `others`, and there is room for `limit` entries in total.
        """
        entries = [*resources, _NO_GROUP, *others] if others else list(resources)
        require(len(entries) <= self.limit, "too many process groups", len(entries))
        flat = [number for group in entries for number in group]
        self._groups.write(*flat, *[0] * (2 * self.limit - len(flat)))

    def groups(self) -> tuple[tuple[Group, ...], tuple[Group, ...]]:
        """Return the `resources` and `others` from the latest `publish_groups`."""
        flat = self._groups.read()
        entries = [*(Group(*pair) for pair in zip(flat[::2], flat[1::2])), _NO_GROUP]
        end = entries.index(_NO_GROUP)
        return tuple(entries[:end]), tuple(group for group in entries[end:] if group != _NO_GROUP)

    def close(self) -> None:
        self._state.close()
        self._groups.close()
        self._memory.close()
        os.close(self.fd)
