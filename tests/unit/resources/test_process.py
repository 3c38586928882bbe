"""A hook process: its input, how scripts are resolved, its timeout, its output and its exit."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time

import pytest
from support.live.cluster import NEVER_S
from support.paths import TOP

from raftctl.config import permissions
from raftctl.failover.notify.events import Facts
from raftctl.resources import process
from raftctl.resources.environment import hook_environment, hook_input
from raftctl.resources.output import Output
from raftctl.resources.process import HookProcess
from raftctl.supervisor import child
from raftctl.util import codec, process_groups
from raftctl.util.event_loop import Loop

SECOND = 1_000_000_000
PR_SET_CHILD_SUBREAPER = 36
FACTS = Facts("LEADER", "CANDIDATE", 7, "tcp://h1:8089", "pre-votes 2/3", ("tcp://h1:8089", "tcp://h2:8089"))
INPUT = hook_input("leader", "tcp://h1:8089", "/etc/raftctl/config.json", FACTS)

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root refuses scripts")


@pytest.fixture
def loop():
    loop = Loop()
    yield loop
    loop.close()


@pytest.fixture(autouse=True)
def endless_grace_period(monkeypatch):
    """Otherwise SIGKILL would soon make up for any signal that was not sent."""
    monkeypatch.setattr(process, "GRACE_NS", NEVER_S * SECOND)


@pytest.fixture
def script(tmp_path):
    """Make a script: `script("x.sh", text, mode)`."""

    def make(name, text, mode=0o755):
        path = tmp_path / name
        path.write_text(text)
        path.chmod(mode)
        return str(path)

    return make


class Hook:
    """Runs a hook on `loop` until it exits or `until` returns True."""

    def __init__(self, loop, argv, environ=None, timeout_s=NEVER_S, on_spawn=None):
        self.loop = loop
        self.lines = []
        self.outcomes = []
        self.process = HookProcess(loop, self.lines.append, self._end)
        loop.on_signal = lambda number: self.process.reap()
        loop.catch([signal.SIGCHLD])
        environ = hook_environment(dict(os.environ) if environ is None else environ, INPUT)
        self.process.start(argv, environ, INPUT, int(timeout_s * SECOND), on_spawn)

    def _end(self, outcome):
        assert outcome.line == "" or outcome.line in "".join(self.lines)
        self.outcomes.append(outcome._replace(line=""))

    def run(self, until=None):
        late = []
        self.loop.after(20 * SECOND, lambda: late.append(True))
        self.loop.run(until=lambda: late or self.outcomes or (until and until()))
        assert not late
        return self

    def until_line(self, text):
        return self.run(until=lambda: text in self.lines)


def sh(text, *arguments):
    return ["/bin/sh", "-c", text, *arguments]


def run_hook(loop, argv, **options):
    return Hook(loop, argv, **options).run()


# --- input


def test_environment_contains_every_input_field():
    environ = hook_environment({"PATH": "/bin"}, INPUT)
    assert environ == {
        "PATH": "/bin",
        "RAFTCTL_EVENT": "leader",
        "RAFTCTL_STATE": "LEADER",
        "RAFTCTL_PREVIOUS_STATE": "CANDIDATE",
        "RAFTCTL_TERM": "7",
        "RAFTCTL_LEADER": "tcp://h1:8089",
        "RAFTCTL_ADDRESS": "tcp://h1:8089",
        "RAFTCTL_CONFIG": "/etc/raftctl/config.json",
        "RAFTCTL_MEMBERS": "tcp://h1:8089 tcp://h2:8089",
        "RAFTCTL_MEMBER": "",
        "RAFTCTL_REASON": "pre-votes 2/3",
    }


def test_unknown_values_are_empty_in_the_environment_and_null_in_json():
    document = hook_input("follower", "tcp://h1:8089", None, Facts())
    assert document.leader is None and document.config is None
    environ = hook_environment({}, document)
    assert environ["RAFTCTL_LEADER"] == environ["RAFTCTL_CONFIG"] == environ["RAFTCTL_MEMBERS"] == ""


def test_systemd_variables_are_not_inherited():
    systemd = {"NOTIFY_SOCKET": "/run/x", "WATCHDOG_USEC": "1", "LISTEN_FDS": "3"}
    environ = hook_environment(dict(systemd, HOME="/root"), INPUT)
    assert "HOME" in environ and not set(systemd) & set(environ)


def test_nul_byte_is_removed_from_the_reason(loop):
    document = INPUT._replace(reason="a\0b")
    assert hook_environment({}, document)["RAFTCTL_REASON"] == "ab"


@pytest.mark.slow
def test_non_ascii_reason_works_in_the_c_locale():
    """A reason may contain the output of a check."""
    document = INPUT._replace(reason="l\u2019h\u00f4te est plein")
    code = (
        "import json, os, sys; from raftctl.resources import environment;"
        "environ = environment.hook_environment({}, environment.HookInput(*json.loads(sys.argv[1])));"
        "os.execve('/bin/sh', ('sh', '-c', 'echo $RAFTCTL_REASON'), environ)"
    )
    environ = {"PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "LC_ALL": "C", "PYTHONPATH": str(TOP)}
    done = subprocess.run(
        [sys.executable, "-c", code, json.dumps(document)], env=environ, check=True, stdout=subprocess.PIPE
    )
    assert done.stdout.decode("utf-8") == f"{document.reason}\n"


def test_node_is_started_through_a_shell():
    """`Popen` waits for the exec, so it must not execute a file that may be on a hung mount."""
    argv = child.node_argv(["/x"], None, "tcp://h1:1", 3, 4)
    assert argv[0] == "/bin/sh" and argv[2].startswith("exec ")


def test_script_on_a_hung_file_system_times_out_without_blocking_others(loop, monkeypatch):
    recovered = threading.Event()
    resolve = process.resolve
    outcomes = []
    monkeypatch.setattr(
        process, "resolve", lambda argv: ("/hung" not in argv or recovered.wait()) and resolve(argv)
    )
    for _ in range(40):
        HookProcess(loop, print, outcomes.append).start(sh("/hung"), {}, INPUT, 1)
    loop.run(lambda: len(outcomes) == 40)
    assert not any(outcome.succeeded for outcome in outcomes)
    assert run_hook(loop, sh("exit 0")).outcomes[0].succeeded
    recovered.set()


@pytest.mark.parametrize("action", ["proceed", "terminate", "supervisor dies"])
def test_p6_a_script_runs_only_when_its_gate_is_opened(loop, action):
    groups = []
    hook = Hook(loop, sh("echo $$"), on_spawn=groups.append).run(until=lambda: groups)
    if action == "supervisor dies":
        hook.process._process.stdin.close()
    elif action == "terminate":
        hook.process.terminate("the lease expired")
    hook.process.proceed()
    hook.process.proceed()
    assert hook.run().lines == ([str(groups[0].number)] if action == "proceed" else [])
    assert hook.outcomes[0].succeeded == (action == "proceed")


def test_hook_reads_json_and_eof_from_standard_input(loop):
    hook = run_hook(loop, sh("cat; test -t 0 || echo no terminal"))
    assert json.loads(hook.lines[0]) == codec.encode(INPUT) and hook.lines[1] == "no terminal"


@pytest.mark.parametrize(
    "name, text, mode",
    [
        (
            "hook.py",
            "import os, sys; print(sys.executable, os.environ['RAFTCTL_TERM'], *sys.argv[1:])",
            0o644,
        ),
        ("hook", '#!/bin/sh\necho $RAFTCTL_TERM "$@"', 0o755),
        ("hook.sh", '#!/bin/sh -f\necho $RAFTCTL_TERM "$@"', 0o644),
        ("hook.pl", '#! /usr/bin/env sh\necho $RAFTCTL_TERM "$@"', 0o600),
    ],
)
def test_script_runs_by_extension_directly_or_by_shebang(loop, script, name, text, mode):
    hook = run_hook(loop, (script(name, text, mode), "one two", "*"))
    assert hook.lines == [(f"{sys.executable} " if name.endswith(".py") else "") + "7 one two *"]
    assert hook.outcomes == [process.Outcome(True, "status 0")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("x.mjs", "import os from 'node:os'; console.log(typeof os.EOL);"),
        ("x.cjs", "console.log(typeof require('os').EOL);"),
        ("x.ts", "const word: string = 'string'; console.log(word);"),
        ("x.ts", "#!/bin/sh\necho string"),
    ],
)
def test_other_scripts_for_node_run_with_it_unless_they_name_a_runtime(loop, script, name, text):
    probe = ["node", "-p", "process.features.typescript"]
    if not shutil.which("node") or "strip" not in subprocess.check_output(probe, text=True):
        pytest.skip("there is no Node.js that runs TypeScript")
    assert run_hook(loop, (script(name, text, 0o644),), environ=dict(os.environ)).lines == ["string"]


def test_js_runs_with_node(loop, script, tmp_path):
    node = tmp_path / "bin" / "node"
    node.parent.mkdir()
    node.write_text("#!/bin/sh\necho node runs $(basename $1) $2\n")
    node.chmod(0o755)
    environ = dict(os.environ, PATH=f"{node.parent}:{os.environ['PATH']}")
    hook = run_hook(loop, (script("x.js", "", 0o644), "7"), environ=environ)
    assert hook.lines == ["node runs x.js 7"]


@pytest.mark.parametrize(
    "name, text, status, expected",
    [
        ("gone", None, 127, "{path}: it does not exist"),
        ("plain", "\x7fELF\0", 126, "{path}: it is not executable; fix it with chmod +x"),
        (
            "lost",
            "#!/nowhere/sh\n",
            127,
            "{path}: its interpreter /nowhere/sh does not exist; install it, or fix the #! line",
        ),
        ("directory", ..., 126, "{path}: not a regular file"),
    ],
)
def test_unrunnable_script_reports_the_reason(loop, script, tmp_path, name, text, status, expected):
    path = str(tmp_path / name)
    if text is ...:
        os.mkdir(path)
    elif text is not None:
        script(name, text, 0o755 if text.startswith("#!") else 0o644)
    hook = run_hook(loop, (path,))
    assert hook.outcomes == [process.Outcome(False, f"status {status}")]
    assert hook.lines == [expected.format(path=path)]


@pytest.fixture
def nohup():
    """Ignore the signals that `nohup raftctl start &` would ignore."""
    before = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGHUP, signal.SIGQUIT)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("nohup")
def test_hook_has_default_signals_its_own_session_and_no_inherited_descriptors(loop, script):
    inherited = os.open("/dev/null", os.O_RDONLY)
    os.set_inheritable(inherited, True)
    text = (
        "#!/bin/sh\nps -o sid= -o pgid= -p $$ | tr -s ' ' ; echo $$; grep SigIgn /proc/self/status; "
        "grep SigBlk /proc/self/status; ls /proc/self/fd | wc -l"
    )
    lines = run_hook(loop, (script("hook", text),)).lines
    os.close(inherited)
    if lines[0].split()[0].isdigit() and len(lines) == 5:
        assert lines[0].split() == [lines[1], lines[1]]
    assert [int(line.split()[1], 16) for line in lines[-3:-1]] == [0, 0]
    assert lines[-1].strip() == "4"  # 0, 1, 2 and the listing itself


# --- untrusted scripts (pitfall 11.3)


def test_file_writable_only_by_root_is_trusted():
    assert permissions.why_untrusted("/bin/sh", 0) == ""


@as_root
def test_root_refuses_a_script_that_others_can_write(loop, script):
    path = script("hook", "#!/bin/sh\necho ran\n", 0o777)
    hook = run_hook(loop, (path,))
    (line,) = hook.lines
    assert line.startswith(f"{path}: refusing to run it as root: {path} is writable by others (mode 0777); ")
    assert hook.outcomes == [process.Outcome(False, "status 126")]


@as_root
@pytest.mark.parametrize(
    "weaken, expected",
    [
        (lambda top: os.chmod(top / "a", 0o777), "{top}/a is writable by others (mode 0777)"),
        (lambda top: os.chown(top / "a", 1234, 0), "{top}/a belongs to user 1234"),
        (lambda top: os.chown(top / "a" / "hook", 1234, 0), "{top}/a/hook belongs to user 1234"),
        (
            lambda top: (os.chown(top / "a", 0, 1234), os.chmod(top / "a", 0o775)),
            "{top}/a is writable by others (mode 0775)",
        ),
        (lambda top: os.chmod(top / "a", 0o775), ""),
        (lambda top: os.chmod(top / "a", 0o1777), ""),
        (
            lambda top: (os.chmod(top / "a", 0o1777), os.chown(top / "a" / "hook", 1234, 0)),
            "{top}/a/hook belongs to user 1234",
        ),
    ],
)
def test_root_checks_parent_directories(script, tmp_path, weaken, expected):
    (tmp_path / "a").mkdir(mode=0o755)
    path = script("a/hook", "")
    weaken(tmp_path)
    assert permissions.why_untrusted(path, 0) == expected.format(top=tmp_path)


@as_root
def test_root_checks_symlinks_and_their_targets(script, tmp_path):
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    target = script("open/hook", "")
    os.symlink("open/hook", tmp_path / "link")
    refused = permissions.why_untrusted(str(tmp_path / "link"), 0)
    assert refused == f"{tmp_path}/open is writable by others (mode 0777)"
    os.symlink("open", tmp_path / "directory")
    assert "open is writable" in permissions.why_untrusted(str(tmp_path / "directory" / "hook"), 0)
    os.symlink("loop", tmp_path / "loop")
    assert process.resolve([str(tmp_path / "loop")]).status == 126
    assert os.path.exists(target)


@as_root
@pytest.mark.parametrize(
    "argv",
    [
        ["/bin/sh", "{open}"],
        ["/bin/sh", "-x", "{open}", "{trusted}"],
        ["/usr/bin/env", "sh", "{open}"],
        [sys.executable, "-I", "{open}"],
        ["{by_open}"],
    ],
)
def test_root_checks_both_interpreter_and_script(loop, script, argv):
    paths = {"open": script("open", "echo ran\n", 0o777), "trusted": script("trusted", "echo ran\n", 0o755)}
    paths["by_open"] = script("by_open", f"#!{paths['open']}\n")
    hook = run_hook(loop, [argument.format(**paths) for argument in argv])
    assert len(hook.lines) == 1
    assert f"refusing to run it as root: {paths['open']} is writable by others (mode 0777)" in hook.lines[0]


@as_root
@pytest.mark.parametrize("program", [["/bin/cat"], ["/bin/sh", "{trusted}"]])
def test_data_argument_may_be_world_writable(loop, script, program):
    trusted = script("cat.sh", 'cat "$1"')
    argv = [*(argument.format(trusted=trusted) for argument in program), script("data", "of all\n", 0o777)]
    assert run_hook(loop, argv).lines == ["of all"]


def test_non_root_daemon_trusts_root_and_itself(script, tmp_path):
    path = script("hook", "")
    own = os.stat(path).st_uid
    # The current user owns everything that pytest created below the sticky /tmp.
    assert permissions.why_untrusted(path, own) == ""


# --- output and exit


def test_output_is_split_into_lines_including_an_unterminated_one(loop):
    assert run_hook(loop, sh("echo one; echo two >&2; printf 'thr\\377ee\\r\\n'; printf four")).lines == [
        "one",
        "two",
        "thr\\xffee",
        "four",
    ]


def test_long_line_is_split(loop):
    hook = run_hook(loop, sh("head -c 10000 /dev/zero | tr '\\0' x; echo"))
    assert [len(line) for line in hook.lines] == [4096, 4096, 1808]


class Pipe:
    """A pipe read by `Output`, which also acts as a loop with a manual clock."""

    def __init__(self):
        self.now_ns = 0
        self.lines = []
        self._reader, self._writer = os.pipe()
        self.output = Output(self, self._reader, self.lines.append)

    def now(self):
        return self.now_ns

    def watch(self, fd, mask, callback):
        self.read = callback

    def forget(self, fd):
        pass

    def write(self, data):
        for at in range(0, len(data), 4096):
            os.write(self._writer, data[at : at + 4096])
            self.read()

    def end(self):
        os.close(self._writer)
        self.read()


def test_output_flood_is_rate_limited():
    pipe = Pipe()
    line = b"y" * 19 + b"\n"
    pipe.write(line * 100_000)
    burst = len(pipe.lines)
    assert burst == 256 * 1024 // (19 + 80) and set(pipe.lines) == {"y" * 19}
    for _ in range(10):
        pipe.now_ns += SECOND
        pipe.write(line * 1000)
    pipe.write(b"disk full\n")
    pipe.end()
    assert pipe.lines[-1] == "disk full"
    later = pipe.lines[burst:-1]
    suppressed = [int(text[1:].split(" ")[0]) for text in later if text != "y" * 19]
    logged = len(later) - len(suppressed)
    assert 10 * 8192 // 99 - 10 <= logged <= 10 * 8192 // 99 + 10
    assert burst + logged + sum(suppressed) == 110_000


def test_output_below_the_rate_limit_is_complete():
    pipe = Pipe()
    for _ in range(2000):
        pipe.now_ns += SECOND
        pipe.write(b"x" * 4000 + b"\n")
    pipe.end()
    assert pipe.lines == ["x" * 4000] * 2000


def test_p5_hook_finishes_when_its_process_exits_even_if_its_pipe_is_open(loop, tmp_path):
    """A background process keeps the pipe open, and its output is still logged (pitfall 9.6)."""
    # Use a FIFO, because a shell redirects the standard input of background jobs to /dev/null.
    fifo = str(tmp_path / "fifo")
    os.mkfifo(fifo)
    hook = Hook(loop, sh('{ read line < "$0"; echo $line; } &', fifo))
    hook.run()
    assert hook.outcomes == [process.Outcome(True, "status 0")] and hook.process.output.is_open
    with open(fifo, "w", encoding="ascii") as file:
        file.write("later\n")
    late = []
    loop.after(20 * SECOND, lambda: late.append(1))
    loop.run(until=lambda: late or not hook.process.output.is_open)
    assert not late and hook.lines == ["later"]


@pytest.mark.parametrize(
    "code, text, succeeded",
    [
        ("exit 0", "status 0", True),
        ("exit 3", "status 3", False),
        ("kill -9 $$", "signal 9 (SIGKILL)", False),
    ],
)
def test_outcome_describes_the_exit_status(loop, code, text, succeeded):
    assert run_hook(loop, sh(code)).outcomes == [process.Outcome(succeeded, text)]


@pytest.mark.slow
def test_p5_timeout_sends_sigterm_to_the_whole_group(loop):
    hook = run_hook(loop, sh("trap 'echo bye; exit 0' TERM; sleep 600 & wait"), timeout_s=3)
    assert hook.lines == ["bye"]
    assert hook.outcomes == [process.Outcome(False, "status 0, timed out after 3 s", was_killed=True)]


def test_p5_group_that_ignores_sigterm_is_killed_after_the_grace_period(loop, monkeypatch):
    monkeypatch.setattr(process, "GRACE_NS", SECOND // 5)
    hook = Hook(loop, sh("trap '' TERM; sleep 600 & echo $!; while :; do wait; done"))
    hook.run(until=lambda: hook.lines)
    hook.process.terminate("the lease expired")
    hook.run()
    assert hook.outcomes == [process.Outcome(False, "signal 9 (SIGKILL), the lease expired", was_killed=True)]
    wait_gone(int(hook.lines[0]))


def test_p5_remaining_group_members_are_killed_after_the_grace_period(loop, monkeypatch):
    monkeypatch.setattr(process, "GRACE_NS", SECOND // 5)
    hook = Hook(loop, sh("(trap '' TERM; echo $$ ready; exec sleep 600) & exec sleep 600"))
    hook.run(until=lambda: hook.lines)
    hook.process.terminate("the lease expired")
    hook.run()
    assert hook.outcomes == [
        process.Outcome(False, "signal 15 (SIGTERM), the lease expired", was_killed=True)
    ]
    assert not is_group_alive(hook.process.pid)


@pytest.fixture
def orphans():
    """Make this process a subreaper that reaps orphans only at the end of the test."""
    prctl = ctypes.CDLL(None).prctl
    assert prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    yield
    prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


@pytest.mark.usefixtures("orphans")
def test_p5_unreaped_zombies_do_not_keep_a_group_alive(loop):
    """Otherwise every stop takes the full grace period in a container whose PID 1 is slow to reap."""
    hook = Hook(loop, sh("sleep 600 & echo $!; exec sleep 600"))
    hook.run(until=lambda: hook.lines)
    hook.process.terminate("the lease expired")
    hook.run()
    assert is_gone(int(hook.lines[0])) and len(hook.lines) == 1
    os.killpg(hook.process.pid, 0)


def test_p5_process_whose_main_thread_has_exited_is_alive():
    threads = subprocess.Popen(
        [
            sys.executable,
            "-c",
            "import ctypes, threading, time\n"
            "threading.Thread(target=time.sleep, args=(600,)).start()\n"
            "ctypes.CDLL(None).pthread_exit(None)",
        ],
        start_new_session=True,
    )
    wait_gone(threads.pid)
    assert process_groups.is_alive(threads.pid)
    threads.kill()
    os.waitid(os.P_PID, threads.pid, os.WEXITED | os.WNOWAIT)
    assert not process_groups.is_alive(threads.pid)
    threads.wait()
    assert not process_groups.is_alive(threads.pid)


def test_p5_stopped_hook_is_terminated(loop):
    hook = Hook(loop, sh("echo here; exec sleep 600"))
    hook.until_line("here")
    os.killpg(hook.process.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, hook.process.pid, os.WSTOPPED | os.WNOWAIT)
    hook.process.terminate("the lease expired")
    hook.run()
    assert hook.outcomes == [
        process.Outcome(False, "signal 15 (SIGTERM), the lease expired", was_killed=True)
    ]


def test_kill_is_immediate_and_keeps_the_first_reason(loop):
    hook = Hook(loop, sh("trap '' TERM; echo here; while :; do sleep 600; done"))
    hook.until_line("here")
    hook.process.terminate("the lease expired")
    hook.process.terminate("another reason")
    hook.process.kill("killed immediately")
    hook.run()
    hook.process.kill("after its end")
    assert hook.outcomes == [process.Outcome(False, "signal 9 (SIGKILL), the lease expired", was_killed=True)]


@pytest.mark.parametrize(
    "owner, call, error",
    [
        (subprocess, "Popen", OSError(errno.EAGAIN, "no process")),
        (os, "pipe", OSError(errno.EMFILE, "no pipe")),
    ],
)
def test_a_hook_that_cannot_be_started_has_failed_and_leaks_no_descriptor(
    loop, monkeypatch, owner, call, error
):
    def fail(*_, **__):
        raise error

    outcomes = []
    before = os.listdir("/proc/self/fd")
    monkeypatch.setattr(owner, call, fail)
    HookProcess(loop, print, outcomes.append).start(["/bin/true"], {}, INPUT, 20 * SECOND)
    loop.run(lambda: outcomes)
    assert [(outcome.succeeded, outcome.was_spawned) for outcome in outcomes] == [(False, False)]
    assert os.listdir("/proc/self/fd") == before


@pytest.mark.parametrize("argument, why", [("a\0b", "embedded null byte"), ("\ud800", "can't encode")])
def test_invalid_argument_fails_the_hook(loop, argument, why):
    hook = run_hook(loop, ("/bin/true", argument))
    assert hook.outcomes == [process.Outcome(False, "status 126")] and why in hook.lines[0]


def test_hook_that_survives_sigkill_is_reported_as_stuck(loop, monkeypatch):
    monkeypatch.setattr(process_groups, "KILL_TIMEOUT_NS", 20_000_000)
    hook = Hook(loop, sh("echo here; exec sleep 60")).until_line("here")
    stuck = []
    hook.process._on_stuck = lambda: stuck.append(1)
    with monkeypatch.context() as patch:  # as in uninterruptible sleep
        patch.setattr(os, "killpg", lambda group, number: None)
        hook.process.kill("the lease expired")
        hook.run(until=lambda: stuck)
    assert "survived SIGKILL" in hook.lines[-1] and hook.outcomes == []
    os.killpg(hook.process.pid, signal.SIGKILL)
    assert not hook.run().outcomes[0].succeeded


def test_abandoned_hook_reports_no_outcome(loop):
    """Otherwise the next hook would start while the supervisor is exiting."""
    hook = Hook(loop, sh("echo here; sleep 60")).until_line("here")
    hook.process.abandon()
    hook.run(until=lambda: hook.process._process.returncode is not None)
    assert hook.process._process.returncode == -signal.SIGKILL and hook.outcomes == []


def test_closed_pipe_is_drained(loop):
    reader, writer = os.pipe()
    lines = []
    output = Output(loop, reader, lines.append)
    os.write(writer, b"a\nb")
    os.close(writer)
    output.drain()
    assert lines == ["a", "b"] and not output.is_open


def is_group_alive(pgid):
    try:
        os.killpg(pgid, 0)
    except ProcessLookupError:
        return False
    # killpg also succeeds for unreaped zombies.
    states = [line.split(") ")[1][0] for line in stats() if f" {pgid} " in line.split(") ")[1][:30]]
    return any(state != "Z" for state in states)


def stats():
    for name in os.listdir("/proc"):
        if name.isdigit():
            try:
                with open(f"/proc/{name}/stat", encoding="ascii", errors="replace") as file:
                    yield file.read()
            except OSError:
                continue


def wait_gone(pid):
    """Wait for the process to exit. The members of a killed group do not all exit at the same moment."""
    deadline = time.monotonic() + 20
    while not is_gone(pid):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_gone(pid):
    try:
        with open(f"/proc/{pid}/stat", encoding="ascii", errors="replace") as file:
            return file.read().split(") ")[1][0] in "ZX"
    except OSError:
        return True
