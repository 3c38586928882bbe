"""Inspects and terminates process groups through /proc.

A killed process stays in its group as a zombie until it is reaped, which in a container may never happen. So
`killpg(pgid, 0)` alone cannot tell whether a group has exited.

Signals also go to the groups of the leader's descendants, because `su -c` and sudo(8) start new groups.
Descendants are found through their parents, so a program that has daemonized is missed, unless a subreaper
has adopted it (`descendants.py`).

The command of `lock` or `lead` also includes the rest of its session, because timeout(1) starts a new group
that may outlive its parent. A session has the ID of its leader's group.

Nothing here blocks.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Callable, NamedTuple, Protocol

from raftctl.util.process_id import Group

# Zero-based fields of /proc/PID/stat after the command name; see proc(5).
_STATE = 0
_PARENT = 1
_GROUP = 2
_SESSION = 3
_THREADS = 17
_START_TIME = 19
_STATUS = 49
_ZOMBIE_STATES = (b"Z", b"X")
_CHILDREN = "/proc/{pid}/task/{thread}/children"

# `os.killpg` and a group, or `os.kill` and a process.
_Target = tuple[Callable[[int, int], None], int]


def of(pid: int) -> Group:
    """Return the group led by `pid`. Its `start_ticks` is 0 if the process is gone."""
    try:
        return Group(pid, int(_fields(str(pid))[_START_TIME]))
    except OSError:
        return Group(pid, 0)


class Process(NamedTuple):
    """A process's parent pid, group, session, and start time in clock ticks since boot."""

    parent: int
    group: int
    session: int
    start_ticks: int


def describe(pid: int) -> Process:
    """Look up `pid` in /proc. Raises `OSError` if it has exited."""
    fields = _fields(str(pid))
    if _is_zombie(fields):
        raise ProcessLookupError(errno.ESRCH, "the process has exited")
    return Process(*(int(fields[index]) for index in (_PARENT, _GROUP, _SESSION, _START_TIME)))


def parent(pid: int) -> int:
    """Return the parent of `pid`, which may be a zombie, or 0 if the process is gone."""
    try:
        return int(_fields(str(pid))[_PARENT])
    except OSError:
        return 0


def name(pid: int) -> str:
    """Return the name of the process `pid`, or "" if it is gone."""
    try:
        with open(f"/proc/{pid}/comm", "rb") as file:
            return os.fsdecode(file.read().rstrip(b"\n"))
    except OSError:
        return ""


def owner(pid: int) -> int | None:
    """Return the real uid of `pid`, or None if the process is gone."""
    try:
        return _users(pid)[0]
    except OSError:
        return None


def is_stopped(pid: int) -> bool:
    """Return True if a signal has stopped the process `pid`."""
    try:
        return _fields(str(pid))[_STATE] == b"T"
    except OSError:
        return False


def started_at(group: Group) -> float:
    """Return the Unix time at which the group's leader started, by the current wall clock."""
    booted_at = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    return booted_at + group.start_ticks / os.sysconf("SC_CLK_TCK")


def has_leader(group: Group) -> bool:
    """Return True if the group's leader still exists. Otherwise the id may have been reused."""
    return group.start_ticks != 0 and of(group.number) == group


def send_signal(
    group: Group, number: int = signal.SIGTERM, *, user: int = 0, with_session: bool = False
) -> bool:
    """Signal `group` and its descendants' groups. Return False if no process could be signaled.

    Processes that the uid `user` could not signal itself are skipped. `with_session` includes the session
    that `group` leads, and its descendants.
    """
    return signal_groups(_with_descendants(group.number, with_session=with_session), number, user)


def signal_groups(groups: Sequence[int], number: int, user: int = 0) -> bool:
    """Signal `groups`, then send SIGCONT, because a stopped process does not act on SIGTERM.

    Return False if no process could be signaled. For `user`, see `send_signal`.
    """
    delivered = False
    for kill, target in _targets(groups, user):
        # The first signal may already have killed the target.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            kill(target, number)
            delivered = True
            kill(target, signal.SIGCONT)
    return delivered


def _targets(groups: Sequence[int], user: int) -> list[_Target]:
    """Return the targets that reach those processes of `groups` which `user` may signal.

    A group is signaled as a whole if possible, because only that includes a child that is being forked.
    """
    members: dict[int, list[int]] = {group: [] for group in groups}
    # The kernel applies the rule itself if this process has no more rights than `user`.
    if user not in (0, os.geteuid()):
        for pid, fields in _processes():
            if int(fields[_GROUP]) in members:
                members[int(fields[_GROUP])].append(pid)
    targets: list[_Target] = []
    for group, pids in members.items():
        allowed = [pid for pid in pids if may_signal(user, pid)]
        targets += [(os.killpg, group)] if allowed == pids else [(os.kill, pid) for pid in allowed]
    return targets


def may_signal(user: int, pid: int) -> bool:
    """Return True if `user` is root or the real or saved uid of `pid` (kill(2)), or the process is gone."""
    try:
        return user == 0 or user in _users(pid)
    except (FileNotFoundError, ProcessLookupError):
        return True
    except OSError:
        return False


def _users(pid: int) -> tuple[int, int]:
    """Return the real and the saved uid of `pid`."""
    with open(f"/proc/{pid}/status", "rb") as file:
        _, real, _, saved, _ = next(line for line in file if line.startswith(b"Uid:")).split()
    return int(real), int(saved)


def descendant_groups(group: Group) -> list[Group]:
    """Return the other groups that descendants of `group` are in, or [] if its leader is gone."""
    return [of(number) for number in _with_descendants(group.number)[1:]] if has_leader(group) else []


def _with_descendants(group: int, *, with_session: bool = False) -> list[int]:
    """Return `group` followed by the groups of its leader's descendants; see `send_signal`."""
    groups = {group: group, **(_session(group) if with_session else {})}  # by pid
    parents = list(groups)
    find_children = child_finder()
    while parents:
        for child in find_children(parents.pop()):
            if child not in groups:
                with contextlib.suppress(OSError):  # the child has exited
                    groups[child] = describe(child).group
                    parents.append(child)
    return list(dict.fromkeys(groups.values()))


def session_groups(session: int) -> list[int]:
    """Return the groups in `session` that have a process that is not a zombie."""
    # For the second scan, see `live_groups`.
    return list(dict.fromkeys((_session(session) or _session(session)).values()))


def _session(session: int) -> dict[int, int]:
    """Return the group of each process in `session` that is not a zombie, by pid."""
    found = {}
    for pid in _pids():
        with contextlib.suppress(OSError):  # it has exited
            if os.getsid(pid) == session:  # much faster than reading /proc
                found[pid] = describe(pid).group
    return found


def child_finder() -> Callable[[int], list[int]]:
    """Return a function from a pid to its children's pids, for one walk of the process tree."""
    if os.path.exists(_CHILDREN.format(pid="self", thread=os.getpid())):
        return _read_children
    # The kernel lacks CONFIG_PROC_CHILDREN. A scan works everywhere, but delays the signal on a large host.
    children: dict[int, list[int]] = {}
    for pid, fields in _processes():
        children.setdefault(int(fields[_PARENT]), []).append(pid)
    # A pid that is reused during the scan could form a cycle, so each entry is returned only once.
    return lambda parent: children.pop(parent, [])


def _read_children(pid: int) -> list[int]:
    found: list[int] = []
    with contextlib.suppress(OSError):  # the process has exited
        for thread in os.listdir(f"/proc/{pid}/task"):
            path = _CHILDREN.format(pid=pid, thread=thread)
            with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:  # the thread may exit
                found += map(int, file.readall().split())
    return found


def exit_status(group: Group) -> int | None:
    """Return the exit status of the group's leader, or the negated signal that killed it.

    Returns None if the leader is running, was reaped, or its status is hidden from this user. The kernel
    shows a hidden status as 0 (proc(5)); the `exe` link has the same access check and tells the two apart.
    """
    try:
        fields = _fields(str(group.number))
        if int(fields[_START_TIME]) != group.start_ticks or not _is_zombie(fields):
            return None
    except OSError:
        return None
    try:
        os.readlink(f"/proc/{group.number}/exe")
    except FileNotFoundError:
        return os.waitstatus_to_exitcode(int(fields[_STATUS]))  # a zombie has no executable
    except OSError:
        return None
    return None


def is_alive(group: int) -> bool:
    """Return True if a process is left in `group`, or in the session that it leads."""
    return bool(live_groups([group]) or session_groups(group))


def live_groups(groups: Iterable[int]) -> list[int]:
    """Return the `groups` that have a process that is not a zombie, or that cannot be inspected.

    Scans /proc at most twice in total, since there may be many groups: PostgreSQL has one per session.
    """
    existing = list(filter(_exists, groups))
    # A process that forks and exits during the first scan leaves a child that only a second one sees.
    exited = _zombie_groups(_zombie_groups(existing))
    # A zombie that is reaped meanwhile is missing from the scan.
    return [group for group in existing if group not in exited and _exists(group)]


def members(session: int) -> dict[int, str]:
    """Return the name of each process in `session` that is not a zombie, by pid."""
    return {pid: found for pid in _session(session) if (found := name(pid))}


def _exists(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return True


def _zombie_groups(groups: Sequence[int]) -> list[int]:
    """Return the `groups` that contain only zombies."""
    if not groups:
        return []
    wanted = set(groups)
    seen: dict[int, bool] = {}
    for _, fields in _processes(lambda pid: _may_be_in(pid, wanted)):
        group = int(fields[_GROUP])
        seen[group] = seen.get(group, True) and _is_zombie(fields)
    return [group for group in groups if seen.get(group)]


def _may_be_in(pid: int, groups: set[int]) -> bool:
    try:
        return os.getpgid(pid) in groups  # much faster than reading /proc
    except OSError:
        return True  # a security module may deny the call


def _is_zombie(fields: list[bytes]) -> bool:
    # A zombie with several threads is still running: only its main thread has exited.
    return fields[_STATE] in _ZOMBIE_STATES and int(fields[_THREADS]) <= 1


def _pids() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/proc") if name.isdigit()]
    except OSError:
        return []  # out of file descriptors


def _processes(is_wanted: Callable[[int], bool] | None = None) -> Iterator[tuple[int, list[bytes]]]:
    for pid in filter(is_wanted, _pids()):
        try:
            yield pid, _fields(str(pid))
        except OSError:
            continue


def _fields(name: str) -> list[bytes]:
    with open(f"/proc/{name}/stat", "rb", buffering=0) as file:
        return file.read(4096).rpartition(b")")[2].split()


# A process that survives SIGKILL this long is stuck in disk or network file system I/O.
KILL_TIMEOUT_NS = 5_000_000_000
_FIRST_POLL_NS = 5_000_000
_MAX_POLL_NS = 160_000_000


class Scheduler(Protocol):
    """The part of `event_loop.Loop` that `Termination` needs."""

    def now(self) -> int: ...
    def at(self, when_ns: int, callback: Callable[[], None]) -> Any: ...
    def after(self, span_ns: int, callback: Callable[[], None]) -> Any: ...


class Detached(Protocol):
    """The processes that may have left a group's session and tree; see `descendants.Descendants`."""

    def groups(self) -> list[int]: ...
    def have_exited(self) -> bool: ...
    def kill(self, user: int) -> None: ...


class Termination:
    """Stops a group with SIGTERM, then SIGKILL after a grace period. Event loop thread only.

    No event signals an empty group, so /proc is polled with backoff. `on_end()` is called once the group is
    empty. `on_stuck(reason)` is called if a process survives SIGKILL for `KILL_TIMEOUT_NS`; `on_end` may
    still follow. Each is called at most once.
    """

    def __init__(
        self,
        loop: Scheduler,
        group: Group,
        grace_ns: int,
        on_end: Callable[[], None],
        on_stuck: Callable[[str], None],
        *,
        user: int = 0,
        with_session: bool = False,
        detached: Detached | None = None,
        is_signaled: bool = False,
    ) -> None:
        """For `user` and `with_session`, see `send_signal`. The `detached` processes count as the group's.

        SIGTERM is skipped if `grace_ns` is 0, or if `is_signaled` says that another process sends it.
        """
        self._detached = detached
        self._session = group.number if with_session else None
        self._user = user
        self._loop = loop
        self._on_end = on_end
        self._on_stuck = on_stuck
        self._groups = _with_descendants(group.number, with_session=with_session)
        if detached:
            self._groups = list(dict.fromkeys(self._groups + detached.groups()))
        if grace_ns and not is_signaled:
            signal_groups(self._groups, signal.SIGTERM, user)
        self.kill_at = loop.now() + grace_ns
        self._kill_timer = loop.at(self.kill_at, self._kill)
        self._poll_ns = _FIRST_POLL_NS
        self._poll_timer = loop.after(_FIRST_POLL_NS, self._poll)

    def kill_within(self, span_ns: int) -> None:
        """Bring SIGKILL forward to at most `span_ns` from now."""
        kill_at = self._loop.now() + span_ns
        if kill_at < self.kill_at:
            self._kill_timer.cancel()
            self.kill_at = kill_at
            self._kill_timer = self._loop.at(kill_at, self._kill)

    def _new_groups(self) -> list[int]:
        """Return the groups that the session has gained, for example in a handler of SIGTERM."""
        found = session_groups(self._session) if self._session else []
        found += self._detached.groups() if self._detached else []
        known = set(self._groups)
        return [group for group in dict.fromkeys(found) if group not in known]

    def _kill(self) -> None:
        self._groups += self._new_groups()
        delivered = signal_groups(self._groups, signal.SIGKILL, self._user)
        who = f"user {self._user}" if self._user else "the daemon's user"
        why = "survived SIGKILL (stuck in disk or network I/O?)" if delivered else f"can't be killed by {who}"
        self._kill_timer = self._loop.after(KILL_TIMEOUT_NS, lambda: self._on_stuck(why))
        if self._detached:
            # Look soon for what was forked meanwhile, and not only after the backoff.
            self._poll_timer.cancel()
            self._poll_ns = _FIRST_POLL_NS
            self._poll_timer = self._loop.after(_FIRST_POLL_NS, self._poll)

    def poll(self) -> None:
        """Poll now and reset the backoff. Call when the leader exits, as the rest usually follow."""
        self._poll_timer.cancel()
        self._poll_ns = _FIRST_POLL_NS
        self._poll()

    def _poll(self) -> None:
        self._groups = live_groups(self._groups)
        new = self._new_groups()
        is_killing = self._loop.now() >= self.kill_at
        if new and is_killing:
            signal_groups(new, signal.SIGKILL, self._user)
        self._groups += new
        if self._detached and is_killing and (new or not self._groups):
            # What is left forks faster than its groups can be found.
            self._detached.kill(self._user)
            self._poll_ns = _FIRST_POLL_NS
        if not self._groups and (self._detached is None or self._detached.have_exited()):
            self.cancel()
            self._on_end()
            return
        self._poll_timer = self._loop.after(self._poll_ns, self._poll)
        self._poll_ns = min(2 * self._poll_ns, _MAX_POLL_NS)

    def cancel(self) -> None:
        """Stop without further callbacks or signals."""
        self._kill_timer.cancel()
        self._poll_timer.cancel()
