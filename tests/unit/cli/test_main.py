"""The CLI entry point: command lookup, error messages, exit statuses and startup cost."""

from __future__ import annotations

import errno
import importlib
import json
import os
import re
import subprocess
import sys
import types
from zipimport import ZipImportError

import pytest
from support.paths import TOP

from raftctl.cli import main as program
from raftctl.cli.commands import (
    COMMANDS,
    VISIBLE_COMMANDS,
    build,
    end_options,
    find_command,
    long_timeout,
    parse,
    timeout,
)
from raftctl.cli.main import main
from raftctl.version import __version__

ROOT = TOP


def run(capfd, *arguments):
    status = main(arguments)
    return (status, *capfd.readouterr())


def python(*arguments):
    return subprocess.run(
        [sys.executable, *arguments], cwd=ROOT, capture_output=True, timeout=30, check=False
    )


@pytest.mark.parametrize(
    ("arguments", "name"),
    (
        (["state"], "state"),
        (["-c", "state", "status"], "status"),
        (["--config=x", "get", "state"], "get"),
        (["--node", "n1", "-v", "put"], "put"),
        (["-cx"], None),
        ([], None),
        (["-c"], None),
    ),
)
def test_command_is_the_first_positional_argument(arguments, name):
    assert find_command(arguments) == name


@pytest.mark.slow
@pytest.mark.parametrize("arguments", (["help"], ["put", "--help"]))
def test_help_has_no_colors(arguments, monkeypatch):
    """Since Python 3.14, argparse adds them on a terminal, where we escape all control characters."""
    monkeypatch.setenv("PYTHON_COLORS", "1")
    assert python("raftctl.py", *arguments).stdout.startswith(b"usage: raftctl")


@pytest.mark.parametrize("arguments", (["--version"], ["state"], ["status", "--check"]))
def test_non_cpython_is_rejected(arguments, capfd, monkeypatch):
    monkeypatch.setattr(sys, "implementation", types.SimpleNamespace(name="pypy"))
    assert run(capfd, *arguments) == (2, "", f"raftctl: {sys.executable} is pypy; raftctl requires CPython\n")


@pytest.mark.parametrize(
    "arguments",
    (
        ["-c", "f", "--node", "n", "state"],
        ["state", "--config", "f", "--node", "n"],
        ["-c", "other", "--node", "m", "state", "-c", "f", "--node=n"],
    ),
)
def test_global_options_go_before_or_after_the_command_and_the_last_wins(arguments):
    options = build("state")[0].parse_args(arguments)
    assert (options.config, options.node) == ("f", "n")


@pytest.mark.parametrize(
    ("args", "expected"),
    (
        (["sh", "-c", "x"], (["sh", "-c", "x"], None)),
        (["--timeout", "5", "sh", "--timeout", "6"], (["sh", "--timeout", "6"], 5.0)),
        (["--timeout=5", "--", "sh", "--", "-c", "x"], (["sh", "--", "-c", "x"], 5.0)),
        (["--", "-x", "y"], (["-x", "y"], None)),
    ),
)
def test_lead_does_not_parse_options_of_its_command(args, expected):
    options = build("lead")[0].parse_args(end_options(["-c", "lead", "lead", *args]))
    assert (options.cmd, options.timeout, options.config) == (*expected, "lead")


@pytest.mark.parametrize("command", ["stop", "restart", "logs"])
@pytest.mark.parametrize(
    "text, service",
    [
        ('{"serviceName": "raft-two", "nodes": [{"address": "h1:1"}, {"address": "h1:2"}]}', "raft-two"),
        ('{"service name": "raft-two", "typo": 1}', "raft-two"),
        ('{"serviceName": "a; reboot"}', "raftctl"),
        ("{", "raftctl"),
    ],
)
def test_advice_to_use_systemd_names_the_service_of_the_file(
    capfd, tmp_path, monkeypatch, command, text, service
):
    path = tmp_path / "two.json"
    path.write_text(text)
    results = [run(capfd, "-c", str(path), command), run(capfd, command, "-f", f"--config={path}")]
    monkeypatch.setenv("RAFTCTL_CONFIG", str(path))
    results.append(run(capfd, command))
    assert [(status, errors.split()[-1]) for status, _, errors in results] == [(2, service)] * 3


@pytest.mark.parametrize("arguments", (["version"], ["-v"], ["--version"], ["--version", "state"]))
def test_version_is_the_bare_number(capfd, arguments):
    assert run(capfd, *arguments) == (0, f"{__version__}\n", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "line"),
    (
        ([], "no command; see: raftctl --help"),
        (["sttae"], '"sttae" is not a command; did you mean "state"?'),
        (
            ["--confg", "a.json", "state"],
            'unknown option "--confg" before the command; did you mean "--config"?',
        ),
        (["--local", "3", "start"], 'unknown option "--local" before the command; see: raftctl --help'),
        (
            ["-ca.json", "--node=1", "-v", "--json", "sttae", "--is"],
            '"sttae" is not a command; did you mean "state"?',
        ),
        (["statsu", "-help"], '"statsu" is not a command; did you mean "status"?'),
        (["statsu", "-c"], '"statsu" is not a command; did you mean "status"?'),
        (["-vv", "--node", "statsu", "statsu"], '"statsu" is not a command; did you mean "status"?'),
        (["stop", "-help", "-c", "/nowhere"], '"stop" is not a command; run: systemctl stop raftctl'),
        (["nodee"], '"nodee" is not a command; see: raftctl help'),
        (["help", "xyzzy"], '"xyzzy" is not a command; see: raftctl help topics'),
        (["help", "topcs"], '"topcs" is not a command; did you mean "topics"?'),
        (["set", "k", "v"], '"set" is not a command; did you mean "put"?'),
        (["failover"], '"failover" is not a command; did you mean "transfer"?'),
        (["move", "h2"], '"move" is not a command; did you mean "transfer"?'),
        (["standby", "h2"], '"standby" is not a command; did you mean "drain"?'),
        (["unstandby", "h2"], '"unstandby" is not a command; did you mean "undrain"?'),
        (["maintenance"], '"maintenance" is not a command; did you mean "pause"?'),
        (["validate"], '"validate" is not a command; did you mean "check-config"?'),
        (["logs", "-f"], '"logs" is not a command; run: journalctl -u raftctl'),
        (["restart"], '"restart" is not a command; run: systemctl restart raftctl'),
        (["help", "failovr"], '"failovr" is not a command; did you mean "failover"?'),
        (["stop"], '"stop" is not a command; run: systemctl stop raftctl'),
        (["help", "sttae"], '"sttae" is not a command; did you mean "state"?'),
        (["get"], "the following arguments are required: KEY; see: raftctl help get"),
        (["lead", "--", "", "x"], "CMD is empty; check for an unset variable"),
        (["get", "k", "--jsn"], "unrecognized arguments: --jsn; see: raftctl help get"),
        (["get", "k", "--js"], "unrecognized arguments: --js; see: raftctl help get"),
        (
            ["state", "--is", "leader,Boss"],
            '--is: "Boss" is not a state; states are leader, follower, candidate, learner, uninitialized',
        ),
        (
            ["state", "h1", "99999"],
            "argument PORT: 99999 is out of range; use 1 to 65535; see: raftctl help state",
        ),
        (["state", "h1", "x"], 'argument PORT: "x" is not an integer >= 0; see: raftctl help state'),
        (["state", "h1"], "specify both HOST and PORT, or neither"),
        (["state", "config.json"], "specify both HOST and PORT, or neither; use --config for a file"),
        (
            ["put", "k", "v", "--if-rev", "-1"],
            'argument --if-rev: "-1" is not an integer >= 0; see: raftctl help put',
        ),
        (
            ["put", "k", "v", "--if-rev", "9223372036854775808"],
            "argument --if-rev: 9223372036854775808 is out of range; it must be less than 2^63; "
            "see: raftctl help "
            "put",
        ),
        (
            ["put", "k", "v", "--if-rev", "1", "--if-absent"],
            "--if-absent and --if-rev are mutually exclusive; --if-absent means --if-rev 0",
        ),
        (
            ["get", "k", "--timeout", "0"],
            '--timeout "0" is out of range; give seconds, more than 0, at most 600',
        ),
        (
            ["get", "k", "--timeout", "nan"],
            '--timeout "nan" is out of range; give seconds, more than 0, at most 600',
        ),
        (
            ["wait", "leader", "--timeout", "2 d"],
            '--timeout "2 d" is out of range; give seconds, more than 0, at most 86400',
        ),
        (["get", "k", "--timeout", "soon"], '--timeout "soon" is not a duration; give seconds, or a'),
        (
            ["history", "--limit", "1001"],
            "argument --limit: 1001 is out of range; use 1 to 1000; see: raftctl help history",
        ),
        (["history", "--limit", "0"], "argument --limit: 0 is out of range"),
        # An unset shell variable must not select a default.
        (
            ["drain", ""],
            "argument NAME: it is empty (an unset variable?); nothing was done; see: raftctl help drain",
        ),
        *(
            ([*args.split(), ""], f"argument {name}: it is empty (an unset variable?); nothing was done")
            for args, name in (
                ("transfer", "NAME"),
                ("remove", "NAME"),
                ("fence confirm", "NAME"),
                ("backup", "FILE"),
                ("restore", "FILE"),
                ("pack -o", "-o/--output"),
                ("inspect", "DIR"),
                ("check-config", "FILE"),
                ("join", "ADDRESS"),
                ("start --join", "--join"),
                ("state", "HOST"),
                ("svcinstall --run-as", "--run-as"),
            )
        ),
        (["pack", "-o", "-"], "-: not a regular file"),
        (["fence", "confirm", "h1"], "if h1 is still running the resources"),
        (["get", ""], "the key is empty"),
        (["get", "k" * 1025], "the key has 1025 bytes; the limit is 1024"),
        (["get", os.fsdecode(b"a\xff")], "the key b'a\\xff' must be valid UTF-8"),
        (["put", "k", "v" * 262145], "the value has 262145 bytes; the limit is 262144"),
        (["join", "h 1"], '"h 1" is not a valid address; expected tcp://host:port'),
        (
            ["join", "tcp:/localhost:8089"],
            '"tcp:/localhost:8089" is not a valid address; expected tcp://host:port',
        ),
        (["join", "h1:0"], 'port 0 in "h1:0" is out of range; use 1 to 65535'),
        (["-c", "/nowhere/c.json", "state"], "/nowhere/c.json: no such file; check the path"),
    ),
)
def test_p9_bad_input_is_one_line_and_status_2(capfd, arguments, line):
    status, printed, stderr = run(capfd, *arguments)
    assert (status, printed) == (2, "")
    assert stderr.startswith(f"raftctl: {line}") and stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("args", "message"),
    (
        ("hook rerun --member h2", "hook rerun takes no --member: it reruns the leader's own hooks"),
        ("hook rerun --term 7", "hook rerun takes no --term: "),
        ("hook rerun --force", "hook rerun takes no --force: "),
        ("hook test leader --timeout 5", "hook test takes no --timeout: the script uses its "),
        ("--node n1 state h1 9089", "state HOST PORT takes no --node: the port already selects the node"),
        ("inspect /tmp --node n1", "inspect DIR takes no --node: DIR already selects the node"),
        ("-c x svcrestart --all", "svcrestart --all takes no --config: it selects all installed services"),
        ("svcuninstall --all --node n1", "svcuninstall --all takes no --node: "),
        ("restore x --replace", "restore takes no --replace: it requires --into-running"),
        ("restore x --timeout 9", "restore takes no --timeout: it requires --into-running"),
        ("get a b -0 --json", "--json takes no --null: JSON output needs no separator"),
        ("keys -0 --json", "--json takes no --null: "),
        ("--join h1 start", "--join must come after the command; see: raftctl help start"),
        ("--timeout=5 status", "--timeout=5 must come after the command; see: raftctl help status"),
    ),
)
def test_p9_an_option_without_effect_is_refused(capfd, args, message):
    """Ignoring `--join` before `start` would bootstrap a separate cluster."""
    status, printed, stderr = run(capfd, *args.split())
    assert (status, printed, stderr.count("\n")) == (2, "", 1)
    assert stderr.startswith(f"raftctl: {message}")


@pytest.mark.parametrize(("text", "seconds"), (("5", 5.0), ("0.25", 0.25), ("200 ms", 0.2), ("1 min", 60.0)))
def test_timeout_is_a_number_of_seconds_or_a_duration(text, seconds):
    assert timeout(text) == long_timeout(text) == seconds


def test_help_names_every_command_but_the_hidden_one(capfd):
    status, printed, stderr = run(capfd, "help")
    assert (status, stderr) == (0, "")
    groups = dict(re.findall(r"^(\S.*):\n((?:  .*\n)+)", printed, re.MULTILINE))
    for name, command in COMMANDS.items():
        assert (f"  {name} " in groups.get(command.group.value, "")) == (name in VISIBLE_COMMANDS)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_every_command_has_a_handler_and_valid_examples(name):
    command = COMMANDS[name]
    module, _, function = command.handler.partition(":")
    assert callable(getattr(importlib.import_module(f"raftctl.cli.{module}"), function))
    assert command.examples
    subparser = build(name)[1]
    for example in command.examples:
        assert f"  raftctl {example}\n" in subparser.help_text()
        assert parse(name, re.split(" [<>&]", example)[0].split()).command == name


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_help_starts_with_the_commands_usage(capfd, name):
    status, printed, stderr = run(capfd, "help", name)
    assert (status, stderr) == (0, "") and printed.startswith(f"usage: raftctl {name} ")
    with pytest.raises(SystemExit) as ended:
        main([name, "--help"])
    assert ended.value.code == 0
    assert printed.startswith(capfd.readouterr().out)  # topics of that name follow


def test_help_for_an_action_shows_its_command(capfd):
    assert run(capfd, "help", "hook", "rerun") == run(capfd, "help", "hook")


@pytest.mark.parametrize(
    ("raised", "status", "stderr"),
    (
        (KeyboardInterrupt(), 130, ""),
        (ValueError("two\nlines"), 70, "raftctl: internal error at "),
        (
            ZipImportError("bad header: '/usr/bin/raftctl'"),
            5,
            "raftctl: bad header: '/usr/bin/raftctl': the program is damaged, or was replaced",
        ),
        (MemoryError(), 5, "raftctl: out of memory; raise the limit (ulimit -v, "),
        (RuntimeError("can't start new thread"), 5, "raftctl: cannot start a thread; raise the limit "),
        (OSError(errno.EMFILE, "Too many open files"), 5, "raftctl: too many open files; raise the limit "),
    ),
)
def test_no_traceback_reaches_the_user(capfd, monkeypatch, raised, status, stderr):
    def fail(arguments):
        raise raised

    monkeypatch.setattr(program, "run", fail)
    found, printed, message = run(capfd, "state")
    assert (found, printed) == (status, "") and message.startswith(stderr) and message.count("\n") <= 1


def test_an_internal_error_names_the_last_frames_in_the_package(capfd, monkeypatch):
    monkeypatch.setattr("raftctl.client.find_any", lambda selection: json.loads("{"))
    status, _, message = run(capfd, "once", "--list")
    assert (status, message.count("\n")) == (70, 1)
    assert re.findall(r"(\S+):\d+", message) == [
        "raftctl/client/__init__.py",
        "raftctl/cli/jobs/once.py",
        "raftctl/cli/main.py",
    ]


def test_broken_pipe_exits_quietly():
    read, write = os.pipe()
    os.close(read)
    done = subprocess.run(
        [sys.executable, "-m", "raftctl", "help"],
        cwd=ROOT,
        stdout=write,
        stderr=subprocess.PIPE,
        timeout=30,
        check=False,
    )
    os.close(write)
    assert (done.returncode, done.stderr) == (141, b"")


def test_full_disk_is_reported():
    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            [sys.executable, "-m", "raftctl", "version"],
            cwd=ROOT,
            stdout=full,
            stderr=subprocess.PIPE,
            timeout=30,
            check=False,
        )
    assert (done.returncode, done.stderr) == (
        5,  # not 1 ("no") or 4 ("nothing was changed")
        b"raftctl: cannot write to standard output (no space left on device)\n",
    )


def test_a_short_write_to_unbuffered_standard_output_is_an_error(tmp_path):
    code = (
        "import resource, sys; from raftctl.cli.main import main; "
        "resource.setrlimit(resource.RLIMIT_FSIZE, (2, 2)); sys.exit(main(['version']))"
    )
    with open(tmp_path / "out", "wb") as out:
        done = subprocess.run(
            [sys.executable, "-B", "-u", "-c", code],
            cwd=ROOT,
            stdout=out,
            stderr=subprocess.PIPE,
            timeout=30,
            check=False,
        )
    assert (done.returncode, (tmp_path / "out").read_text()) == (5, __version__[:2])


def test_the_interpreter_is_found_without_a_path_variable():
    code = (
        "from raftctl.cli.main import main; from raftctl.util.installation import program; "
        "import sys; sys.executable = ''; main(['version']); print(program()[0])"
    )
    assert os.path.samefile(python("-c", code).stdout.splitlines()[-1], sys.executable)


@pytest.mark.slow
def test_closed_streams_are_tolerated():
    done = python(
        "-c",
        "import os, sys; os.close(1); os.close(2); os.execv(sys.executable, "
        "[sys.executable, '-m', 'raftctl', 'version'])",
    )
    assert done.returncode == 5


def test_closed_standard_descriptors_are_not_reused():
    """Otherwise messages for standard error could go to a socket."""
    code = """
import os
os.closerange(0, 3)
from raftctl.cli.main import main
main(["version"])
os._exit(os.open("/", os.O_RDONLY) if all(map(os.get_inheritable, range(3))) else 0)
"""
    done = python("-c", code)
    assert done.returncode == 3


@pytest.mark.slow
def test_cron_commands_import_nothing_slow():
    """`state` is run every few seconds on many hosts."""
    slow = {
        "logging",
        "threading",
        "subprocess",
        "dataclasses",
        "ssl",
        "asyncio",
        "inspect",
        "tempfile",
        "raftctl.server",
        "raftctl.supervisor",
        "raftctl.storage",
        "raftctl.raft",
    }
    done = python(
        "-I",
        "-S",
        "-c",
        f"import sys; sys.path.insert(0, {str(ROOT)!r}); import raftctl.cli.main, "
        "raftctl.cli.state, raftctl.cli.data.kv; print(*sys.modules)",
    )
    assert done.returncode == 0, done.stderr
    assert slow & set(done.stdout.decode().split()) == set()
