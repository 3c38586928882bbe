"""A test application that holds an exclusive lock, and the hooks that start and stop it.

Usage: `COMMAND DIRECTORY HOST SLOW_S [serve]`, where RAFTCTL_EVENT selects the role. It logs "begin" and
"end" with CLOCK_MONOTONIC, which all hosts of a test share, and "clash" if another instance holds the lock. A
test run starts hundreds of these, so keep the imports light.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import time

LOG = "application.log"
RESOURCE = "resource"
# Once this file exists in the test's directory, every instance exits immediately.
OVER = "over"
COMMAND = [sys.executable, "-I", "-S", os.path.abspath(__file__)]


def record(directory: str, host: str, event: str, at_ns: int | None = None) -> None:
    """Atomically append "TIME_NS HOST EVENT TERM" to the log. The time defaults to now."""
    line = (
        f"{time.monotonic_ns() if at_ns is None else at_ns} {host} {event} "
        f"{os.environ.get('RAFTCTL_TERM', '?')}\n"
    )
    descriptor = os.open(os.path.join(directory, LOG), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.write(descriptor, line.encode())
    os.close(descriptor)


def serve(directory: str, host: str, slow_s: float, *, logs_killed: bool = False) -> None:
    """Hold the lock until SIGTERM, then release it after `slow_s`.

    A killed instance cannot log its own end. With `logs_killed`, each instance writes a heartbeat to the lock
    file, and its successor logs "killed" with the time of the last one.
    """

    def beat() -> None:
        if logs_killed:
            os.pwrite(lock, f"{host} {time.monotonic_ns()}".encode("ascii"), 0)

    lock = os.open(os.path.join(directory, RESOURCE), os.O_RDWR | os.O_CREAT, 0o644)
    over = os.path.join(directory, OVER)
    signals = []
    signal.signal(signal.SIGTERM, lambda number, frame: signals.append(number))
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        record(directory, host, "clash")
        return
    if logs_killed:
        former = os.pread(lock, 100, 0).decode("ascii").split()
        os.ftruncate(lock, 0)
        if former:
            record(directory, former[0], "killed", int(former[1]))
    began_ns = time.monotonic_ns()  # before the first heartbeat, which may become the time of the kill
    beat()
    record(directory, host, "begin", began_ns)
    try:
        os.write(1, b"ready\n")
    except BrokenPipeError:  # the hook has been killed
        pass
    until = None
    while (until is None or time.monotonic() < until) and not os.path.exists(over):
        if signals and until is None:
            until = time.monotonic() + slow_s
        beat()
        time.sleep(0.01)
    record(directory, host, "end")
    os.ftruncate(lock, 0)


def start(directory: str, host: str, slow_s: float) -> int:
    """The `leader` hook: start the application in its own session, and wait until it is ready."""
    if os.path.exists(stop_fails_file(directory, host)):
        return 0  # still running; `systemctl start` also succeeds for an active unit
    reading, writing = os.pipe()
    pid = os.fork()
    if not pid:
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(writing, 1)
        os.close(writing)
        os.close(reading)
        serve(directory, host, slow_s)
        return 0
    os.close(writing)
    part = pid_file(directory, host) + ".new"
    with open(part, "w", encoding="ascii") as file:
        file.write(str(pid))
    os.rename(part, pid_file(directory, host))  # readers never see a partial PID
    return 0 if os.read(reading, 100) == b"ready\n" else 1


def pid_file(directory: str, host: str) -> str:
    return os.path.join(directory, f"{host}.pid")


def stop_fails_file(directory: str, host: str) -> str:
    """Return the file whose presence makes the `follower` hook of `host` fail without stopping anything."""
    return os.path.join(directory, f"{host}.refuses")


def stop(directory: str, host: str) -> int:
    """The `follower` hook: stop the application and wait for it to exit."""
    if os.path.exists(stop_fails_file(directory, host)):
        return 1
    try:
        with open(pid_file(directory, host), encoding="ascii") as file:
            pid = int(file.read())
    except FileNotFoundError:
        return 0
    while True:
        try:
            os.kill(pid, signal.SIGTERM)
            with open(f"/proc/{pid}/stat", encoding="ascii", errors="replace") as file:
                if file.read().rpartition(")")[2].split()[0] == "Z":
                    break
        except (ProcessLookupError, FileNotFoundError):
            break
        time.sleep(0.01)
    os.unlink(pid_file(directory, host))
    return 0


if __name__ == "__main__":
    arguments = sys.argv[1], sys.argv[2], float(sys.argv[3])
    if sys.argv[4:] == ["serve"]:
        serve(*arguments)
    elif os.environ["RAFTCTL_EVENT"] == "lead":
        serve(*arguments, logs_killed=True)
    elif os.environ["RAFTCTL_EVENT"] == "leader":
        sys.exit(start(*arguments))
    else:
        sys.exit(stop(*arguments[:2]))
