"""`raftctl lead` against a scripted supervisor."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time

import pytest
from support.paths import TOP

from raftctl.cli.install.unit_file import render
from raftctl.cli.lead import require_pidfds
from raftctl.cli.main import main
from raftctl.config.loader import load
from raftctl.failover.notify.events import Facts
from raftctl.net import unix_socket
from raftctl.resources.environment import hook_input
from raftctl.util import codec, linux
from raftctl.util.errors import RaftctlError
from raftctl.util.exit_status import OWN_FAILURE, TIMED_OUT

WAITING = "raftctl: waiting for this node to become the leader\n"
WAITING_AFTER_S = 1.0


def write_config(directory, data_dir):
    (directory / "n.json").write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": data_dir}))


def start_lead(directory, *options, argv=("true",)):
    return subprocess.Popen(
        [
            sys.executable,
            str(TOP / "raftctl.py"),
            "-c",
            str(directory / "n.json"),
            "lead",
            *options,
            "--",
            *argv,
        ],
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


@contextlib.contextmanager
def supervisor(directory):
    """Listen in the data directory, and yield a function that accepts a client and reads its hello."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(directory / "command.lead.sock"))
        listener.listen()
        listener.settimeout(20)

        def accept():
            sock = listener.accept()[0]
            assert b"hello" in sock.recv(4096)
            return sock

        accept.close = listener.close
        yield accept


@pytest.fixture
def lead(tmp_path):
    """The command `lead -- true`, and the supervisor's end of its connection."""
    write_config(tmp_path, ".")
    with supervisor(tmp_path) as accept:
        command = start_lead(tmp_path)
        with accept() as sock:
            yield command, sock
        command.communicate(timeout=20)


def send(sock, kind, **fields):
    sock.sendall(json.dumps({"kind": kind, **fields}).encode() + b"\n")


@pytest.mark.slow
def test_waiting_is_reported_after_a_delay(lead):
    """Otherwise a cron job on the leader would send mail on every run."""
    command, sock = lead
    started = time.monotonic()
    send(sock, "lead_wait")
    assert command.stderr.readline() == WAITING
    assert time.monotonic() - started > 0.9 * WAITING_AFTER_S
    send(sock, "lead_refused", reason="enough")
    assert command.communicate(timeout=20)[1] == "raftctl: rejected by the daemon: enough\n"


@pytest.mark.slow
def test_reconnects_to_a_daemon_with_a_new_data_directory(tmp_path):
    """Otherwise CMD would not run again until `lead` was restarted too."""
    (tmp_path / "new").mkdir()
    write_config(tmp_path, ".")
    with supervisor(tmp_path) as at_old, supervisor(tmp_path / "new") as at_new:
        command = start_lead(tmp_path, "--restart")
        with at_old():
            write_config(tmp_path, "new")
        with at_new():
            command.terminate()
            command.communicate(timeout=20)


@pytest.mark.slow
def test_p9_invalid_takeover_delay_is_reported_with_its_file(tmp_path):
    (tmp_path / "n.json").write_text('{"address": "tcp://127.0.0.1:8089", "takeover delay": "3 x"}')
    with start_lead(tmp_path) as command:
        assert command.communicate(timeout=20)[1].startswith(f'raftctl: {tmp_path}/n.json: "takeover delay"')
    assert command.returncode == 2


@pytest.mark.slow
def test_nothing_is_printed_if_cmd_starts_immediately(lead):
    command, sock = lead
    send(sock, "lead_wait")
    start_cmd(sock)
    select.select([command.stderr], [], [], 1.2 * WAITING_AFTER_S)  # until the message would be due
    send(sock, "lead_finished", lost=False)
    assert (command.communicate(timeout=20)[1], command.returncode) == ("", 0)


def start_cmd(sock):
    """Let CMD start, and return its pidfd."""
    send(sock, "lead_prepare")
    data, (pidfd,), _, _ = socket.recv_fds(sock, 4096, 1)
    assert b"offer" in data
    facts = Facts("LEADER", "CANDIDATE", 7, "tcp://127.0.0.1:8089", "", ("tcp://127.0.0.1:8089",), None)
    document = hook_input("lead", "tcp://127.0.0.1:8089", "/n.json", facts)
    send(sock, "lead_go", hookInput=codec.encode(document))
    return pidfd


# The file stays unreadable, even to root, until the test reveals its keys as a node's record would.
WITH_PRIVATE_FILE = """
import os, sys
sys.path.insert(0, sys.argv[1])
from raftctl.cli.main import main
from raftctl.config import json_file, locate
def open_if_revealed(path, flags):
    if not os.path.exists("revealed"):
        raise PermissionError(13, "Permission denied")
    return os.open(path, flags)
json_file._open = open_if_revealed
locate.SYSTEM_UNITS = os.getcwd()
sys.exit(main(["-c", "n.json", "lead", "--restart", "--", "sh", "-c", sys.argv[2]]))
"""


@pytest.mark.slow
def test_a_user_who_may_not_read_the_file_can_start_before_the_node(tmp_path):
    write_config(tmp_path, ".")
    unit = render(load(str(tmp_path / "n.json"), environ={}), None, ["/bin/sh"])
    (tmp_path / unit.file_name).write_text(unit.text)
    script = "trap 'sleep 0.2; echo saved; exit' TERM; echo runs; while :; do sleep 0.05; done"
    argv = [sys.executable, "-c", WITH_PRIVATE_FILE, TOP, script]
    with supervisor(tmp_path) as accept:
        command = subprocess.Popen(argv, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
        try:
            with accept() as sock:
                (tmp_path / "revealed").touch()
                os.close(start_cmd(sock))
                assert command.stdout.readline() == "runs\n"
            accept().close()
        finally:
            command.terminate()
        assert command.communicate(timeout=20)[0] == "saved\n"


# --- a supervisor that exits during a pause

KEEPS_RUNNING = "raftctl: the daemon is gone; CMD keeps running because the cluster is paused\n"


@contextlib.contextmanager
def kept(directory, *options, argv=("sleep", "600")):
    """Yield a command whose CMD has outlived its supervisor in a pause, the pidfd of CMD, and `accept`."""
    write_config(directory, ".")
    with supervisor(directory) as accept:
        command = start_lead(directory, *options, argv=argv)
        with accept() as sock:
            pidfd = start_cmd(sock)
            send(sock, "lead_pause", isOn=True)
        try:
            assert command.stderr.readline() == KEEPS_RUNNING
            yield command, pidfd, accept
        finally:
            command.terminate()
            command.communicate(timeout=20)
            os.close(pidfd)


def is_running(pidfd):
    return not select.select([pidfd], [], [], 0.2)[0]


@pytest.mark.slow
def test_p6_cmd_keeps_running_during_a_pause_while_lead_reconnects(tmp_path):
    with kept(tmp_path) as (command, pidfd, accept):
        with accept() as sock:
            send(sock, "lead_pause", isOn=True)
        assert command.stderr.readline() == KEEPS_RUNNING
        with accept() as sock:
            assert is_running(pidfd)
            send(sock, "lead_pause", isOn=False)
        assert command.stderr.readline() == "raftctl: terminated CMD: the daemon is gone\n"
        assert command.wait(20) == 123 and not is_running(pidfd)


@pytest.mark.slow
def test_p6_cmd_unknown_to_the_next_supervisor_is_terminated_before_a_restart(tmp_path):
    with kept(tmp_path, "--restart") as (command, pidfd, accept):
        with accept() as sock:
            send(sock, "lead_wait")
            assert command.stderr.readline() == "raftctl: terminated CMD: the daemon is not tracking CMD\n"
            assert not is_running(pidfd)
            os.close(start_cmd(sock))
        assert "terminated CMD" in command.stderr.readline(), "the new CMD is not covered by the old pause"


@pytest.mark.slow
def test_p6_cmd_terminated_by_the_next_supervisor_is_restarted(tmp_path):
    """It is terminated before `lead` reconnects, which must not mistake that for CMD exiting on its own."""
    with kept(tmp_path, "--restart") as (command, pidfd, accept):
        with accept():
            accept.close()
        assert command.stderr.readline() == KEEPS_RUNNING
        assert is_running(pidfd)
        (tmp_path / "command.lead.sock").unlink()
        with supervisor(tmp_path) as accept_again:
            linux.pidfd_send_signal(pidfd, signal.SIGTERM)
            with accept_again() as sock:
                send(sock, "lead_wait")
                os.close(start_cmd(sock))


@pytest.mark.slow
@pytest.mark.parametrize("is_visible, status", [(True, OWN_FAILURE), (False, TIMED_OUT)])
def test_denied_socket_ends_the_wait_but_a_denied_directory_does_not(
    tmp_path, monkeypatch, is_visible, status
):
    def deny(sock, path):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    write_config(tmp_path, ".")
    if is_visible:
        (tmp_path / "command.lead.sock").touch()
    monkeypatch.setattr(unix_socket, "connect_unix", deny)
    arguments = ["-c", str(tmp_path / "n.json"), "lead", "--restart", "--timeout", "0.1", "--", "true"]
    assert main(arguments) == status


@pytest.mark.slow
def test_exit_status_of_cmd_is_returned_without_a_daemon(tmp_path):
    exit_flag = tmp_path / "exit_flag"
    script = f"until test -e {exit_flag}; do sleep 0.01; done; exit 7"
    with kept(tmp_path, "--restart", argv=("sh", "-c", script)) as (command, _, accept):
        accept.close()
        exit_flag.touch()
        assert command.wait(20) == 7


def test_missing_pidfd_support_is_reported_up_front(monkeypatch):
    def old_kernel(pid):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    require_pidfds()
    monkeypatch.setattr(linux, "pidfd_open", old_kernel)
    with pytest.raises(RaftctlError, match="Linux 5.3"):
        require_pidfds()


@pytest.mark.slow
def test_restart_still_works_after_sighup_reloaded_cmd(tmp_path):
    """ExecReload=kill -HUP $MAINPID"""
    write_config(tmp_path, ".")
    # Not a signal handler: one that prints while `print` is still running raises RuntimeError.
    program = (
        "import os, signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP]); "
        r"os.write(2, b'up\n'); signal.sigwait([signal.SIGHUP]); os.write(2, b'reloads\n'); "
        "signal.pause()"
    )
    with supervisor(tmp_path) as accept:
        command = start_lead(tmp_path, "--restart", argv=(sys.executable, "-c", program))
        with accept() as sock:
            send(sock, "lead_wait")
            pidfd = start_cmd(sock)
            assert "up\n" in iter(command.stderr.readline, "")
            command.send_signal(signal.SIGHUP)
            assert "reloads\n" in iter(command.stderr.readline, "")
            linux.pidfd_send_signal(pidfd, signal.SIGKILL)  # as the supervisor does on demotion
            os.close(pidfd)
            send(sock, "lead_finished", lost=True)
            os.close(start_cmd(sock))  # the next leadership
        command.terminate()
        command.communicate(timeout=20)
