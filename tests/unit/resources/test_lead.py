"""The `lead` command driver under the real controller, with real sockets and processes."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from unittest import mock

import pytest
from support.fakes.lead_client import world  # noqa: F401 (fixtures)
from support.live.cluster import NEVER_S, has_exited
from support.live.resource_manager import TIMEOUT_S

from raftctl import ipc
from raftctl.failover import controller
from raftctl.failover.causes import Reason
from raftctl.failover.model import Eligibility, Kind, NodeReady, Notice, Signal, State
from raftctl.lease_state import GROUPS_LIMIT
from raftctl.net import permissions
from raftctl.resources import lead_process, manager
from raftctl.storage.datadir import JOURNAL_FILE
from raftctl.util import descendants, linux, process_groups
from raftctl.util.quantities import SECOND


def test_p6_no_process_is_requested_without_an_open_record_that_covers_processes(world):
    client = world.client()
    assert world.report.idle and client.receives_nothing()
    world.lead(record=0)
    assert client.receives_nothing()
    world.lead(allows_processes=False)
    assert client.receives_nothing()
    world.lead()
    assert client.receive_kind() == "lead_prepare"


def test_p6_go_is_sent_only_when_the_group_is_in_the_journal_and_in_the_lease_state(world, monkeypatch):
    client = world.client()
    world.lead(term=5, record=12)
    client.offer()
    may_write = threading.Event()
    write = manager.write_atomic
    monkeypatch.setattr(manager, "write_atomic", lambda *args: may_write.wait(TIMEOUT_S) and write(*args))
    world.until(lambda: world.groups, "the journal is being written")
    assert client.receives_nothing()
    may_write.set()
    go = client.receive()
    assert (go["kind"], go["hookInput"]["term"], go["hookInput"]["event"]) == ("lead_go", 5, "lead")
    group = process_groups.of(client.process.pid)
    assert (world.journal.record, world.journal.term, world.journal.groups) == (12, 5, (group,))
    assert world.groups == (group,)
    assert world.report.record == 12 and not world.has_sent(Notice.STOPPED)


def test_a_command_sees_the_new_configuration_after_a_reload(world):
    client = world.client()
    world.context.config = world.context.config._replace(path="/new.json")
    world.manager.reload()
    world.lead()
    client.offer()
    assert client.receive()["hookInput"]["config"] == "/new.json"


def test_p6_nothing_starts_if_the_lease_expires_while_the_journal_is_written(world):
    client = world.client()
    world.lead()
    client.offer()
    world.until(lambda: world.groups, "the journal is being written")
    world.set_lease(5, 0)
    assert [client.receive_kind(), client.receive_kind()] == ["lead_terminating", "lead_finished"]
    assert client.process.wait(TIMEOUT_S) == -signal.SIGTERM
    world.until_record_is_closed()


def test_p6_the_record_stays_open_until_the_group_has_exited(world):
    client = world.client()
    world.lead(record=12)
    client.run_command(trap="trap '' TERM")
    world.lose()
    found = client.receive()
    assert found == {"kind": "lead_terminating", "reason": "the lease expired"}
    assert client.receives_nothing()
    assert world.report.record == 12 and not world.has_sent(Notice.STOPPED)
    client.process.kill()
    assert client.receive() == {"kind": "lead_finished", "lost": True}
    world.until_record_is_closed()
    world.until(lambda: world.journal is None)
    assert world.groups == ()


def test_p6_the_record_is_closed_when_the_lease_of_a_hung_node_expires(world):
    """The successor should not have to wait for the node to be killed, or for `takeover delay`."""
    client = world.client()
    world.lead(record=12)
    client.run_command(trap="trap '' TERM")
    world.hang()
    assert client.receive()["kind"] == "lead_terminating"
    world.hang()
    assert client.receives_nothing()
    assert world.report.record == 12 and not world.has_sent(Notice.STOPPED)
    client.process.kill()
    assert client.receive() == {"kind": "lead_finished", "lost": True}
    world.until_record_is_closed()
    # The node resumes as leader in the same term, but nothing starts under a closed record.
    world.lead(record=12)
    assert client.receives_nothing()
    world.lead(record=13)
    assert client.receive_kind() == "lead_prepare"


def test_p6_a_waiting_command_does_not_keep_the_record_of_a_hung_node_open(world):
    client = world.client()
    world.lead(record=12)
    exit_flag = world.directory / "exit_flag"
    client.run_command(f"while [ ! -e {exit_flag} ]; do sleep 0.05; done")
    exit_flag.touch()
    assert client.receive() == {"kind": "lead_finished", "lost": False}
    assert not world.has_sent(Notice.STOPPED)
    world.hang()
    world.until_record_is_closed()


def test_p6_the_rest_of_the_session_is_stopped_when_the_command_exits(world):
    path = world.directory / "pid"
    client = world.client()
    world.lead()
    client.run_command(f"timeout 60 sh -c 'echo $PPID $$ > {path}; exec sleep 60'; true")
    world.until(lambda: path.exists() and path.read_text().endswith("\n"), "the work runs")
    client.process.terminate()
    assert [client.receive_kind(), client.receive_kind()] == ["lead_terminating", "lead_finished"]
    # Init reaps these orphans at any moment, and `is_alive` counts one that vanishes during its scan.
    assert [has_exited(int(pid)) for pid in path.read_text().split()] == [True, True]


@pytest.mark.slow
@pytest.mark.parametrize("world", [2.0], indirect=True)
def test_p6_a_group_that_ignores_sigterm_is_killed_before_the_takeover_delay_ends(world):
    """A background child keeps the group alive, so the group is polled until it is empty."""
    client = world.client()
    world.lead()
    client.run_command("sleep 600 & echo; while :; do wait; done", trap="trap '' TERM")
    driver = world.manager.drivers[Kind.COMMAND]
    driver.kill = mock.Mock(wraps=driver.kill)
    started = time.monotonic()
    world.lose()
    # Timers fire in order, however slow the machine is.
    world.loop.after(2 * SECOND, driver.kill.assert_called)
    assert [client.receive_kind(), client.receive_kind()] == ["lead_terminating", "lead_finished"]
    assert time.monotonic() - started > 1.5
    assert not process_groups.is_alive(client.process.pid)


@pytest.mark.parametrize("world", [0.05], indirect=True)
def test_p6_in_a_switchover_a_command_is_not_killed_while_the_lease_holds(world):
    client = world.client()
    world.lead()
    client.run_command("exec sleep 600", trap="trap '' TERM")
    world.demote()
    assert client.receive_kind() == "lead_terminating" and client.receives_nothing(0.3)
    world.lose()
    assert client.receive_kind() == "lead_finished"


@pytest.mark.slow
@pytest.mark.parametrize("world", [2.0], indirect=True)
def test_p6_a_command_that_survives_sigkill_is_a_failed_stop_until_it_exits(world, monkeypatch):
    monkeypatch.setattr(process_groups, "KILL_TIMEOUT_NS", SECOND // 50)
    monkeypatch.setattr(controller, "KILL_WAIT_NS", SECOND // 10)
    monkeypatch.setattr(controller, "STOP_RETRY_NS", SECOND // 10)
    client = world.client()
    world.lead()
    client.run_command("exec sleep 600")
    with monkeypatch.context() as patch:  # as in uninterruptible sleep
        patch.setattr(process_groups, "signal_groups", lambda groups, number, user: True)
        world.lose()
        world.manager.post(Signal.FORCE_STOP)
        world.until(lambda: world.has_sent(Notice.STOP_FAILED) and world.report.problems)
    assert world.report.eligibility is Eligibility.INELIGIBLE and not world.has_sent(Notice.STOPPED)
    os.killpg(client.process.pid, signal.SIGKILL)
    assert [client.receive_kind(), client.receive_kind()] == ["lead_terminating", "lead_finished"]
    world.until_record_is_closed()
    assert world.report.eligibility is Eligibility.ELIGIBLE


def test_p6_a_daemon_that_a_finished_job_leaves_causes_no_switchover_but_delays_one(world, monkeypatch):
    """As when a job has sent a mail, which Exim delivers as another user."""
    monkeypatch.setattr(process_groups, "KILL_TIMEOUT_NS", SECOND // 50)
    monkeypatch.setattr(lead_process, "GRACE_NS", SECOND // 50)
    monkeypatch.setattr(process_groups, "signal_groups", lambda groups, number, user: False)
    daemons = mock.Mock(groups=list, **{"have_exited.return_value": False})
    monkeypatch.setattr(descendants, "of_lead_command", lambda group: daemons)
    client = world.client()
    world.lead(record=12)
    client.run_command().process.kill()
    world.until(lambda: world.report.problems or any(row.has_leftover for row in world.rows))
    assert client.receive_kind() == "lead_terminating" and client.receives_nothing()
    assert (world.report.eligibility, world.report.state) == (Eligibility.ELIGIBLE, State.RUNNING)
    world.lose()
    assert client.receives_nothing() and not world.has_sent(Notice.STOPPED)
    daemons.have_exited.return_value = True
    world.until_record_is_closed()
    world.until(lambda: not any(row.has_leftover for row in world.rows))


@pytest.mark.parametrize("world", [2.0], indirect=True)
def test_p6_peers_are_notified_while_a_command_is_stopping(world):
    client = world.client()
    world.lead(record=12)
    client.run_command("sleep 600", trap="trap '' TERM")
    assert world.notices == []
    world.lose()
    world.until(lambda: world.has_sent(Notice.STOPPING))


def test_p6_closing_the_connection_stops_the_group(world):
    """As after `kill -9` of `raftctl lead` on a node that remains the leader."""
    client = world.client()
    world.lead(record=12)
    client.run_command()
    client.sock.close()
    world.until(lambda: not world.groups, "the group has exited")
    assert client.process.wait(TIMEOUT_S) == -signal.SIGTERM
    # No client is left, so the record is closed and the node need not open another.
    world.until_record_is_closed()
    assert not world.report.has_resources


def test_p6_a_restarted_client_waits_until_the_old_group_has_exited(world):
    """Otherwise a service manager would run the same program twice on one host."""
    killed = world.client()
    world.lead()
    exit_flag = world.directory / "exit_flag"
    killed.run_command(f"while [ ! -e {exit_flag} ]; do sleep 0.05; done", trap="trap '' TERM")
    killed.sock.close()
    restarted = world.client()
    assert restarted.receives_nothing() and process_groups.is_alive(killed.process.pid)
    exit_flag.touch()
    assert restarted.receive_kind() == "lead_prepare"
    assert not process_groups.is_alive(killed.process.pid)


def test_p6_a_command_has_stopped_only_when_its_whole_group_has(world):
    client = world.client()
    world.lead()
    exit_flag = world.directory / "exit_flag"
    client.run_command(f"while [ ! -e {exit_flag} ]; do sleep 0.05; done; sleep 600 & exit 7")
    exit_flag.touch()
    assert client.receive() == {"kind": "lead_terminating", "reason": "its main process exited"}
    assert client.receive() == {"kind": "lead_finished", "lost": False}
    assert not process_groups.is_alive(client.process.pid)
    assert client.process.wait(TIMEOUT_S) == 7


def test_p6_a_new_term_restarts_the_command(world):
    client = world.client()
    world.lead(term=5)
    client.run_command()
    world.lead(term=7, record=13)
    assert client.receive_kind() == "lead_terminating"
    assert client.receive() == {"kind": "lead_finished", "lost": True}
    client.process.wait(TIMEOUT_S)
    client.run_command()


def test_p6_a_shutdown_stops_all_commands_and_starts_none(world):
    client = world.client()
    other = world.client()
    world.lead()
    client.run_command()
    assert other.receive_kind() == "lead_prepare"
    world.shut_down()
    assert [client.receive_kind(), client.receive_kind()] == ["lead_terminating", "lead_finished"]
    world.until(lambda: world.shutdowns)
    pidfd = other.start()
    other.send("lead_offer", pidfd)
    os.close(pidfd)
    assert [other.receive_kind(), other.receive_kind()] == ["lead_terminating", "lead_finished"]
    world.lead(record=13)
    assert client.receives_nothing()
    world.manager.post(NodeReady("n1"))
    assert client.receive_kind() == "lead_prepare"


def test_p6_the_record_stays_open_while_another_command_runs(world):
    first = world.client()
    second = world.client()
    world.lead(record=12)
    first.run_command()
    second.run_command()
    assert len(world.journal.groups) == 2
    first.sock.close()
    world.until(lambda: len(world.groups) == 1, "the first group has exited")
    assert world.report.record == 12 and not world.has_sent(Notice.STOPPED)
    world.lose()
    assert [second.receive_kind(), second.receive_kind()] == ["lead_terminating", "lead_finished"]
    world.until_record_is_closed()


def test_p6_a_command_does_not_start_if_its_group_cannot_be_journaled(world):
    client = world.client()
    world.lead()
    world.until(lambda: world.journal and not world.manager.is_saving)
    (world.directory / f"{JOURNAL_FILE}.new").mkdir()
    client.offer()
    assert [client.receive_kind(), client.receive_kind()] == ["lead_terminating", "lead_finished"]
    assert client.process.wait(TIMEOUT_S) == -signal.SIGTERM
    assert [failure.cause.reason for failure in world.report.failures] == [Reason.JOURNAL_FAILED]


def refusal_reason(client):
    found = client.receive()
    assert found["kind"] == "lead_refused", found
    return found["reason"]


@contextlib.contextmanager
def foreign_session():
    """Yield the pid of a session leader that is a grandchild, and is safe to kill by mistake."""
    parent = subprocess.Popen(["sh", "-c", "setsid sleep 600 & echo $!; wait"], stdout=subprocess.PIPE)
    pid = int(parent.stdout.readline())
    deadline = time.monotonic() + TIMEOUT_S
    while process_groups.describe(pid).session != pid and time.monotonic() < deadline:
        time.sleep(0.01)
    yield pid
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    parent.wait(TIMEOUT_S)
    parent.stdout.close()


def test_an_offer_of_a_foreign_process_is_refused(world):
    """A client must not be able to make the supervisor, which may be root, kill arbitrary processes."""
    world.client()  # keeps the record open
    world.lead()
    client = world.client()
    assert client.receive_kind() == "lead_prepare"
    with foreign_session() as pid:
        pidfd = linux.pidfd_open(pid)
        client.send("lead_offer", pidfd)
        os.close(pidfd)
        assert "must be a child of raftctl lead" in refusal_reason(client)
        assert process_groups.describe(pid).group == pid
    client = world.client()
    assert client.receive_kind() == "lead_prepare"
    pidfd = client.start(session=False)
    client.send("lead_offer", pidfd)
    os.close(pidfd)
    assert "a session leader" in refusal_reason(client)
    client.process.kill()
    client = world.client()
    assert client.receive_kind() == "lead_prepare"
    with open(os.devnull, "rb") as file:
        client.send("lead_offer", file.fileno())
    assert "not a pidfd" in refusal_reason(client)


def test_a_process_that_the_daemon_cannot_signal_is_refused(world, monkeypatch):
    def forbid(descriptor, number):
        raise PermissionError(1, "no")

    monkeypatch.setattr(linux, "pidfd_send_signal", forbid)
    client = world.client()
    world.lead()
    client.offer()
    assert "no permission to signal the command" in refusal_reason(client)


def test_a_client_that_the_daemon_cannot_signal_is_refused_at_once(world, monkeypatch):
    """Rejecting it only after a failover would leave the command running nowhere."""

    def forbid(pid, number):
        raise PermissionError(1, "no")

    client = world.client(hello=False)
    monkeypatch.setattr(lead_process.os, "kill", forbid)
    client.send("lead_hello", command="the test")
    assert "no permission to signal the command" in refusal_reason(client)


@pytest.mark.parametrize(
    "data", [b"{}\n", b"no json\n", b'{"kind": "lead_hello"}\n', b'{"kind": "lead_offer"}\n', b"x" * 300_000]
)
def test_p8_a_malformed_message_closes_the_connection(world, data, monkeypatch):
    monkeypatch.setattr(lead_process, "_HELLO_TIMEOUT_NS", NEVER_S * SECOND)
    client = world.client(hello=False)
    rest = data
    while rest and not client.is_closed:
        try:
            rest = rest[client.sock.send(rest) :]
        except BlockingIOError:
            world.run_for(0.01)
        except (BrokenPipeError, ConnectionResetError):
            break
    world.until(lambda: client.read() or client.is_closed)


def test_p8_extra_descriptors_close_the_connection_and_do_not_leak(world):
    before = len(os.listdir("/proc/self/fd"))
    client = world.client()
    for _ in range(2):
        client.send("nonsense", 0)
        world.run_for(0.05)
    world.until(lambda: client.read() or client.is_closed)
    client.sock.close()
    assert len(os.listdir("/proc/self/fd")) == before


def test_p8_an_unauthorized_user_is_refused(world, monkeypatch):
    monkeypatch.setattr(permissions, "has_write_access", lambda *_: False)
    assert "permission denied" in refusal_reason(world.client(hello=False))
    assert world.rows == ()


@pytest.mark.slow
def test_commands_beyond_the_limit_are_refused(world):
    clients = [world.client() for _ in range(ipc.LEAD_LIMIT)]
    world.lead()
    for client in clients:
        client.run_command()
    assert len(clients) == len(world.groups) == 32
    assert f"{ipc.LEAD_LIMIT} lead commands" in refusal_reason(world.client(hello=False))


@pytest.mark.slow
def test_p6_a_full_lease_state_has_room_for_a_command_that_replaces_another(world):
    clients = [world.client() for _ in range(ipc.LEAD_LIMIT)]
    world.lead()
    for client in clients:
        client.run_command()
    for client in clients[:6]:
        client.process.kill()
        assert client.receive_kind() == "lead_finished"
        client.process.wait(TIMEOUT_S)
        client.run_command()
    assert len(world.groups) == ipc.LEAD_LIMIT and set(world.groups) == set(world.journal.groups)


def test_a_client_that_hangs_does_not_hold_up_the_others(world, monkeypatch):
    monkeypatch.setattr(lead_process, "_OFFER_TIMEOUT_NS", NEVER_S * SECOND)
    world.client()
    other = world.client()
    world.lead()
    other.run_command()
    world.skip(lead_process._OFFER_TIMEOUT_NS)
    world.until_state(State.RUNNING)
    world.lose()
    world.until_record_is_closed()


def test_a_silent_client_is_refused(world, monkeypatch):
    monkeypatch.setattr(lead_process, "_HELLO_TIMEOUT_NS", SECOND // 10)
    assert "waiting for hello" in refusal_reason(world.client(hello=False))


def test_clients_stay_connected_when_a_new_node_process_replaces_the_socket(world):
    existing = world.client()
    world.listen()
    world.client()
    world.lead()
    assert existing.receive_kind() == "lead_prepare"


def test_p6_when_the_supervisor_exits_commands_are_killed(world):
    client = world.client()
    world.lead()
    client.run_command()
    world.manager.close()
    assert client.process.wait(TIMEOUT_S) == -signal.SIGKILL


def test_a_second_stop_signal_kills_at_once(world):
    client = world.client()
    world.lead()
    client.run_command("while :; do sleep 0.05; done", trap="trap '' TERM")
    world.shut_down()
    world.manager.post(Signal.FORCE_STOP)
    assert [client.receive_kind(), client.receive_kind()] == ["lead_terminating", "lead_finished"]


def test_the_lease_state_has_room_for_all_commands():
    """Besides them: the VIP process, a script, an event hook, a check and the separator."""
    assert ipc.LEAD_LIMIT + 5 <= GROUPS_LIMIT


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_p8_only_processes_that_the_client_could_signal_are_signaled(world):
    """The command stands for one that has become root through a set-user-ID program."""
    client = world.client()
    world.lead()
    child = world.directory / "child"
    program = "import os, time; os.setuid(65534); print(os.getpid(), flush=True); time.sleep(600)"
    client.run_command(
        f"{shlex.join([sys.executable, '-c', program])} > {shlex.quote(str(child))}; exec sleep 600"
    )
    world.until(lambda: child.exists() and child.read_text())
    (command,) = world.manager.drivers[Kind.COMMAND]._clients
    command.peer = command.peer._replace(user=65534)
    command.terminate("the test", SECOND)
    world.until(lambda: not os.path.exists(f"/proc/{int(child.read_text())}"))
    assert client.process.poll() is None
