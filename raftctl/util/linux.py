"""Linux system calls and constants that Python may lack.

Portable builds of Python, such as conda's and uv's, omit everything that is newer than the system they were
built for. The functions here use Python's wrapper if there is one, and otherwise `ctypes`, which is slow to
import. All are thread-safe, and raise `OSError`; its errno is ENOSYS if the call is not available.
"""

from __future__ import annotations

import errno
import os
import signal
import sys

# From linux/memfd.h, linux/fcntl.h and linux/tcp.h. They are the same on every architecture.
MFD_CLOEXEC = 1
MFD_ALLOW_SEALING = 2
F_ADD_SEALS = 1033
F_SEAL_SEAL = 1
F_SEAL_SHRINK = 2
F_SEAL_GROW = 4
TCP_NOTSENT_LOWAT = 25
# From linux/prctl.h.
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36

# System call numbers, for a C library without the function: glibc added memfd_create in 2.27, tgkill in 2.30
# and the pidfd calls in 2.36. The key includes the word size, because uname(2) describes only the kernel.
_PIDFD = {"pidfd_send_signal": 424, "pidfd_open": 434}
_GENERIC = {"tgkill": 131, "memfd_create": 279, **_PIDFD}
_I386 = {"tgkill": 270, "memfd_create": 356, **_PIDFD}
_ARM = {"tgkill": 268, "memfd_create": 385, **_PIDFD}
_NUMBERS = {
    ("x86_64", 64): {"tgkill": 234, "memfd_create": 319, **_PIDFD},
    ("aarch64", 64): _GENERIC,
    ("riscv64", 64): _GENERIC,
    ("ppc64le", 64): {"tgkill": 250, "memfd_create": 360, **_PIDFD},
    ("s390x", 64): {"tgkill": 241, "memfd_create": 350, **_PIDFD},
    ("i686", 32): _I386,
    ("armv7l", 32): _ARM,
    ("aarch64", 32): _ARM,
}


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Create an anonymous file in memory, and return its descriptor (memfd_create(2))."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return _call("memfd_create", os.fsencode(name), flags)


def pidfd_open(pid: int) -> int:
    """Return a close-on-exec descriptor that refers to the process `pid` (pidfd_open(2), Linux 5.3)."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call("pidfd_open", pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process that `pidfd` refers to (pidfd_send_signal(2), Linux 5.1)."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _call("pidfd_send_signal", pidfd, number, 0, 0)


def signal_thread(native_id: int, number: int) -> None:
    """Send a signal to a thread of this process (tgkill(2)); raise `ProcessLookupError` if it has exited.

    `signal.pthread_kill` may crash the process in that case.
    """
    _call("tgkill", os.getpid(), native_id, number)


def set_child_subreaper(*, enabled: bool) -> None:
    """Make this process the parent of its orphaned descendants (prctl(2), Linux 3.4). Not inherited."""
    _call("prctl", _PR_SET_CHILD_SUBREAPER, int(enabled), 0, 0, 0)


def set_process_name(name: str) -> None:
    """Set the name that /proc/PID/comm shows, of up to 15 bytes (prctl(2)). Main thread only."""
    _call("prctl", _PR_SET_NAME, os.fsencode(name), 0, 0, 0)


def _call(name: str, *arguments: int | bytes) -> int:
    try:
        import ctypes
    except ImportError:
        raise OSError(errno.ENOSYS, f"{sys.executable} has neither {name} nor ctypes") from None
    libc = ctypes.CDLL(None, use_errno=True)
    # syscall(2) reads whole registers, so a C int would leave half of each one undefined.
    words = [each if isinstance(each, bytes) else ctypes.c_long(each) for each in arguments]
    numbers = _NUMBERS.get((os.uname().machine, 8 * ctypes.sizeof(ctypes.c_void_p)))
    if hasattr(libc, name):
        result = getattr(libc, name)(*words)
    elif numbers is not None:
        result = libc.syscall(ctypes.c_long(numbers[name]), *words)
    else:
        raise OSError(errno.ENOSYS, f"the C library has no {name}")
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return int(result)
