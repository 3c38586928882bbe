"""System calls and constants that Python may lack."""

import ctypes
import errno
import fcntl
import os
import signal
import socket
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from raftctl.util import linux


def remove_wrappers(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


def use_old_libc(monkeypatch):
    libc = SimpleNamespace(syscall=ctypes.CDLL(None, use_errno=True).syscall)
    monkeypatch.setattr(ctypes, "CDLL", lambda name, use_errno: libc)


@pytest.fixture(params=["this Python", "no wrappers", "old libc"])
def any_python(request, monkeypatch):
    if request.param != "this Python":
        remove_wrappers(monkeypatch)
    if request.param == "old libc":
        use_old_libc(monkeypatch)


def test_a_memfd_is_close_on_exec_and_can_be_sealed(any_python):
    with open(linux.memfd_create("name", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING), "wb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:name")
        assert not os.get_inheritable(file.fileno())
        file.truncate(2)
        fcntl.fcntl(file, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL)
        for size in (1, 3):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_a_pidfd_signals_its_process_until_that_is_reaped(any_python):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = linux.pidfd_open(process.pid)
        assert not os.get_inheritable(pidfd)
        linux.pidfd_send_signal(pidfd, signal.SIGKILL)
    assert process.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        linux.pidfd_send_signal(pidfd, 0)
    os.close(pidfd)


def test_a_signal_reaches_only_threads_of_this_process(any_python):
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGURG])
    try:
        linux.signal_thread(threading.get_native_id(), signal.SIGURG)
        assert signal.sigtimedwait([signal.SIGURG], 0).si_pid == os.getpid()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    with pytest.raises(ProcessLookupError):
        linux.signal_thread(os.getppid(), 0)


def test_no_number_is_guessed_on_an_unknown_architecture(monkeypatch):
    remove_wrappers(monkeypatch)
    use_old_libc(monkeypatch)
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(machine="mips64"))
    with pytest.raises(OSError) as caught:
        linux.pidfd_open(os.getpid())
    assert caught.value.errno == errno.ENOSYS


def test_a_python_without_wrappers_and_ctypes_lacks_the_call(monkeypatch):
    remove_wrappers(monkeypatch)
    monkeypatch.setitem(sys.modules, "ctypes", None)
    with pytest.raises(OSError) as caught:
        linux.memfd_create("name")
    assert caught.value.errno == errno.ENOSYS


def test_ctypes_is_not_needed_if_python_has_the_wrappers(monkeypatch):
    monkeypatch.setitem(sys.modules, "ctypes", None)
    monkeypatch.setattr(os, "memfd_create", lambda name, flags: 7, raising=False)
    monkeypatch.setattr(os, "pidfd_open", lambda pid: 8, raising=False)
    assert (linux.memfd_create("name"), linux.pidfd_open(1)) == (7, 8)


def test_constants_agree_with_those_that_python_has():
    ours = {name: value for name, value in vars(linux).items() if name.isupper() and name[0] != "_"}
    theirs = {**vars(os), **vars(fcntl), **vars(socket)}
    assert {name: theirs.get(name, value) for name, value in ours.items()} == ours
