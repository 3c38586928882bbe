"""The process that becomes CMD: starting it, forwarding signals to it, and waiting for its group."""

from __future__ import annotations

import os
import signal

import pytest
from support.live.cluster import NEVER_S, has_exited, wait_for

from raftctl.cli import process
from raftctl.cli.process import FORWARDED_SIGNALS, Prefork, Waiter
from raftctl.util import process_groups
from raftctl.util.exit_status import INTERRUPTED


@pytest.fixture
def forked():
    made = []

    def make(*argv):
        made.append(Prefork(argv))
        return made[-1]

    yield make
    for child in made:
        try:
            os.killpg(child.pid, signal.SIGKILL)
            os.waitpid(child.pid, 0)
        except (ProcessLookupError, ChildProcessError):
            pass


def exit_status(child):
    wait_for(child.has_exited, "the command exits")
    return child.reap()


def test_prefork_is_a_session_leader_on_return(forked):
    child = forked("true")
    found = process_groups.describe(child.pid)
    assert (found.parent, found.group, found.session) == (os.getpid(), child.pid, child.pid)


def test_p6_prefork_never_executes_without_release(forked, tmp_path):
    child = forked("touch", str(tmp_path / "ran"))
    assert not child.has_exited()
    child._channel.close()  # its parent is gone
    assert exit_status(child) == 126
    assert not (tmp_path / "ran").exists()


def test_p6_exit_status_is_available_even_if_sigchld_was_ignored(forked):
    """A parent such as Perl with $SIG{CHLD} = "IGNORE" passes that disposition on to `lead`."""
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        child = forked("sh", "-c", "exit 7")
        child.release({"PATH": os.environ["PATH"]})
        assert exit_status(child) == 7
    finally:
        signal.signal(signal.SIGCHLD, before)


def test_p6_truncated_environment_is_not_a_release(forked, tmp_path):
    child = forked("touch", str(tmp_path / "ran"))
    child._channel.sendall(b'{"PATH": "/bin:/usr/bin"}')
    child._channel.close()
    assert exit_status(child) == 126
    assert not (tmp_path / "ran").exists()


def test_cmd_receives_the_released_environment(forked):
    child = forked("sh", "-c", "exit $STATUS")
    child.release({"STATUS": "42", "PATH": os.environ["PATH"]})
    assert exit_status(child) == 42


def test_p6_releasing_a_terminated_prefork_has_no_effect(forked):
    child = forked("true")
    os.killpg(child.pid, signal.SIGTERM)
    wait_for(child.has_exited, "the process exits")
    child.release({})
    assert child.reap() == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    "argv, status", [(("/nowhere/at/all",), 127), (("/etc/passwd/x",), 127), (("/etc/passwd",), 126)]
)
def test_exec_failure_yields_the_same_status_as_a_shell(forked, argv, status):
    child = forked(*argv)
    child.release(dict(os.environ))
    assert exit_status(child) == status


def test_missing_interpreter_is_not_reported_as_a_missing_script(forked, capfd, tmp_path):
    script = tmp_path / "serve"
    script.write_text("#!/bin/sh\r\n")
    script.chmod(0o755)
    child = forked(str(script))
    child.release(dict(os.environ))
    assert exit_status(child) == 127
    assert capfd.readouterr().err == (f"raftctl: {script}: the interpreter in its #! line does not exist\n")


def test_invalid_environment_is_reported(forked, capfd):
    child = forked("true")
    child.release({"A": "a\0b"})
    assert exit_status(child) == 126
    assert "true: embedded null byte" in capfd.readouterr().err


def test_cmd_does_not_inherit_signal_handlers(forked):
    previous = signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        child = forked("sh", "-c", "kill -USR1 $$; exit 0")
        child.release(dict(os.environ))
        assert exit_status(child) == 128 + signal.SIGUSR1
    finally:
        signal.signal(signal.SIGUSR1, previous)


# --- signals, and processes that outlive the command

# The inner shell is the script's current step.
TWO_STEPS = "sh -c 'echo $$ > pid; exec sleep 600'; touch second-step"
LEAVES_A_CHILD = "sleep 600 & echo $! > pid; exit 3"


@pytest.fixture
def script(forked, tmp_path):
    """Start a script, and return it and the pid that it writes to the file `pid`, once that runs sleep."""

    def start(text):
        child = forked("bash", "-c", f'cd "$0" && ulimit -c 0 || exit; {text}', str(tmp_path))
        child.release(dict(os.environ))
        path = tmp_path / "pid"
        wait_for(lambda: path.exists() and path.read_text().endswith("\n"), "the script runs")
        pid = int(path.read_text())
        wait_for(lambda: process_groups.members(os.getsid(pid)).get(pid) == "sleep", "sleep runs")
        return child, pid

    return start


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_ends_a_script_and_its_current_step(script, tmp_path, number):
    child, step = script(TWO_STEPS)
    with Waiter(child, FORWARDED_SIGNALS) as waiter:
        signal.raise_signal(number)
        assert waiter.wait_for_session(NEVER_S)
    assert has_exited(step) and not (tmp_path / "second-step").exists()
    assert (waiter.received, child.reap()) == (number, 128 + number)


def test_signal_reaches_the_rest_of_the_session_only_after_the_command_has_exited(script):
    child, step = script("trap : TERM; timeout 600 sh -c 'echo $$ > pid; exec sleep 600'; true")
    with Waiter(child, FORWARDED_SIGNALS) as waiter:
        signal.raise_signal(signal.SIGTERM)
        assert not waiter.wait_for_session(0.1) and not has_exited(step)
        os.kill(child.pid, signal.SIGKILL)
        assert waiter.wait_for_session(NEVER_S)
    assert has_exited(step)


def test_signal_ends_a_stopped_group(script):
    child, _ = script(TWO_STEPS)
    os.killpg(child.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, child.pid, os.WSTOPPED)
    child.forward(signal.SIGTERM)
    assert exit_status(child) == 128 + signal.SIGTERM


def test_other_signals_reach_only_the_command(script):
    child, step = script(TWO_STEPS)
    child.forward(signal.SIGUSR1)
    with Waiter(child, ()) as waiter:
        waiter.wait_for_command()
        assert not waiter.wait_for_session(0.1)
    assert list(process_groups.members(child.pid)) == [step]


def test_ignored_signal_is_not_forwarded(forked):
    before = signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    try:
        with Waiter(forked("true"), FORWARDED_SIGNALS) as waiter:
            signal.raise_signal(signal.SIGUSR1)
        assert not waiter.received
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_long_wait_for_the_rest_of_the_group_is_reported_once(script, monkeypatch, capfd):
    monkeypatch.setattr(process, "_REPORT_AFTER_S", 0)
    child, leftover = script(LEAVES_A_CHILD)
    with Waiter(child, (), "a hint") as waiter:
        waiter.wait_for_command()
        assert not any(waiter.wait_for_session(0) for _ in range(3))
        os.kill(leftover, signal.SIGKILL)
        assert waiter.wait_for_session(NEVER_S)
    assert child.reap() == 3
    assert capfd.readouterr().err == f"raftctl: CMD has exited; waiting for sleep (pid {leftover}); a hint\n"


def test_daemon_in_its_own_session_is_neither_signaled_nor_waited_for(script):
    child, daemon = script("setsid sleep 600 & echo $! > pid; wait")
    try:
        with Waiter(child, FORWARDED_SIGNALS) as waiter:
            signal.raise_signal(signal.SIGTERM)
            assert waiter.wait_for_session(NEVER_S)
        assert not has_exited(daemon)
    finally:
        os.kill(daemon, signal.SIGKILL)


def test_interrupt_after_the_command_has_exited_replaces_its_status(script):
    child, leftover = script(LEAVES_A_CHILD)
    wait_for(child.has_exited, "the command exits")
    child.forward(signal.SIGINT)
    os.kill(leftover, signal.SIGKILL)  # a shell's `&` ignores SIGINT
    assert child.reap() == INTERRUPTED


def test_exit_is_noticed_even_if_sigchld_was_blocked(forked):
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
    try:
        child = forked("sleep", "0.1")
        with Waiter(child, ()) as waiter:
            child.release(dict(os.environ))
            waiter.wait_for_command()
        assert child.reap() == 0
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
