"""sd_notify over path and abstract sockets, its failure modes, and the watchdog."""

import errno
import os
import socket
from types import SimpleNamespace

import pytest

from raftctl.supervisor import systemd_notify
from raftctl.supervisor.systemd_notify import ServiceStatus, feed_watchdog, notify
from raftctl.util.event_loop import Loop


@pytest.fixture(params=["path", "abstract"])
def manager(request, tmp_path, monkeypatch):
    """A datagram socket at NOTIFY_SOCKET, in place of systemd."""
    path = str(tmp_path / "notify")
    abstract = f"@raftctl-test-{os.getpid()}-{tmp_path.name}"
    name = path if request.param == "path" else abstract
    monkeypatch.setenv("NOTIFY_SOCKET", name)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind("\0" + name[1:] if name[0] == "@" else name)
        listening.setblocking(False)
        yield listening


def test_message_arrives_as_one_datagram(manager):
    assert notify("READY=1\nSTATUS=waiting for tcp://h3:8089, 2 of 3") is True
    assert manager.recv(4096) == b"READY=1\nSTATUS=waiting for tcp://h3:8089, 2 of 3"


def test_notify_fails_without_notify_socket(monkeypatch):
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    assert notify("READY=1") is False


def test_notify_does_not_block_on_a_full_queue(manager):
    count = 0
    while notify("STATUS=again"):
        count += 1
    assert count > 0
    manager.recv(4096)
    assert notify("READY=1") is True


def test_notify_tolerates_a_closed_socket(manager):
    manager.close()
    assert notify("READY=1") is False


def test_notify_tolerates_descriptor_exhaustion(manager, monkeypatch):
    def fail(*_arguments):
        raise OSError(errno.ENFILE, os.strerror(errno.ENFILE))

    monkeypatch.setattr(socket, "socket", fail)
    assert notify("WATCHDOG=1") is False


@pytest.mark.parametrize("name", ["vsock:2:1234", "/" + 200 * "x", "relative"])
def test_notify_tolerates_an_unreachable_socket(name, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", name)
    assert notify("READY=1") is False


def test_ready_is_not_retried_after_stopping(manager):
    retries = []
    node = SimpleNamespace(
        config=SimpleNamespace(name="n1"),
        status_text="follows",
        fatal_status=None,
        phase="",
        has_started=True,
        shutdown_limit_ns=900 * 10**9,
    )
    status = ServiceStatus(SimpleNamespace(now=lambda: 0, after=lambda _, call: retries.append(call)), [node])
    queued = sum(1 for _ in iter(lambda: notify("STATUS=again"), False))
    status.notify_changes()
    for _ in range(queued):
        manager.recv(4096)
    status.notify_stopping()
    retries.pop(0)()
    assert manager.recv(4096) == b"STOPPING=1"
    assert manager.recv(4096) == b"EXTEND_TIMEOUT_USEC=90000000"
    with pytest.raises(BlockingIOError):
        manager.recv(4096)


class SteppedLoop:
    """Runs timers in virtual time, and threads at once."""

    def __init__(self):
        self._now = 0
        self._timers = []

    def now(self):
        return self._now

    def after(self, delay_ns, call):
        self._timers.append((self._now + delay_ns, call))

    def in_thread(self, name, call, on_done):
        on_done(call())

    def run_until(self, end_s):
        while (timer := min(self._timers, key=lambda each: each[0]))[0] <= end_s * 10**9:
            self._timers.remove(timer)
            self._now, call = timer
            call()


def begin_stop(monkeypatch, services):
    """Return the loop of a service that is stopping, and the timeouts that it has put into a drop-in."""
    monkeypatch.setenv("NOTIFY_SOCKET", "unused")
    kept = []
    monkeypatch.setattr(systemd_notify, "keep_stop_timeout", lambda *arguments: kept.append(arguments))
    monkeypatch.setattr(systemd_notify.guards, "is_in_use", lambda service: True)
    config = SimpleNamespace(service_name="web-ha", services=services)
    loop = SteppedLoop()
    ServiceStatus(loop, [SimpleNamespace(config=config, shutdown_limit_ns=900 * 10**9)]).notify_stopping()
    return loop, kept


def test_the_stop_timeout_is_extended_again_and_again_up_to_the_limit(monkeypatch, sent):
    loop, _ = begin_stop(monkeypatch, ())
    for end_s, last_s in (500, 90), (920, 10), (2000, 1):
        sent.clear()
        loop.run_until(end_s)
        assert sent[-1] == f"EXTEND_TIMEOUT_USEC={last_s}000000"


@pytest.mark.parametrize(("services", "expected"), [(("db.service",), [("web-ha", 930)]), ((), [])])
def test_only_a_slow_stop_with_units_gets_a_drop_in_for_reloads(monkeypatch, sent, services, expected):
    loop, kept = begin_stop(monkeypatch, services)
    loop.run_until(19)
    assert not kept
    loop.run_until(90)
    assert kept == expected


# --- the watchdog


@pytest.fixture
def loop():
    made = Loop()
    yield made
    made.close()


@pytest.fixture
def sent(monkeypatch):
    sent = []
    monkeypatch.setattr(systemd_notify, "notify", sent.append)
    return sent


def run_for(loop, duration_ms):
    elapsed = []
    loop.after(duration_ms * 1_000_000, lambda: elapsed.append(1))
    loop.run(lambda: bool(elapsed))


def test_watchdog_is_fed_only_while_all_nodes_respond(loop, sent):
    """Pitfall 9.4."""
    nodes = [SimpleNamespace(missed_pings=0), SimpleNamespace(missed_pings=2)]
    feed_watchdog(loop, {"WATCHDOG_USEC": "20000"}, nodes)
    loop.run(lambda: len(sent) >= 3)
    assert set(sent) == {"WATCHDOG=1"}
    nodes[1].missed_pings = 3
    count = len(sent)
    run_for(loop, 30)
    assert len(sent) == count


@pytest.mark.parametrize(
    "environ",
    [{}, {"WATCHDOG_USEC": "0"}, {"WATCHDOG_USEC": "x"}, {"WATCHDOG_USEC": "20000", "WATCHDOG_PID": "1"}],
)
def test_watchdog_is_not_fed_unless_enabled_for_this_process(loop, sent, environ):
    feed_watchdog(loop, environ, ())
    run_for(loop, 20)
    assert sent == []
