"""Completion candidates, and the scripts in real shells."""

import os
import pty
import shlex
import shutil
import subprocess
import time
from types import SimpleNamespace

import pytest
from support.fakes.daemon import FakeDaemon
from support.live.cluster import PROGRAM
from support.samples.facts import row

from raftctl.actions import KeysReply
from raftctl.cli import completion
from raftctl.cli.commands import VISIBLE_COMMANDS
from raftctl.cli.main import main
from raftctl.observe.report import StateReply, StatusReply
from raftctl.util import codec

PATIENCE_S = 60
STATUS = codec.encode(StatusReply(StateReply("FOLLOWER"), (row("h1"), row("h2"))))
# Shell → its command line, and the command that loads the completion script.
SHELLS = {
    "bash": (["bash", "--norc", "--noprofile", "-i"], "source <(raftctl completion bash)"),
    "zsh": (["zsh", "-f", "-i"], "autoload -U compinit; compinit -u -D; source <(raftctl completion zsh)"),
    "fish": (["fish", "--private", "--no-config", "-i"], "raftctl completion fish | source"),
}


def offered(capfd, *words):
    """Return the candidates for the last word."""
    assert main(["complete", "--", *words]) == 0
    return [line.split("\t")[0] for line in capfd.readouterr().out.splitlines()]


@pytest.mark.parametrize(
    "words, expected",
    [
        (["svcu"], ["svcuninstall"]),
        (["-c", "x.json", "tran"], ["transfer"]),
        (["after"], []),
        (["state", "--is", "f"], ["follower"]),
        (["wait", "q"], ["quorum"]),
        (["wait", "state=c"], ["state=candidate"]),
        (["hook", ""], ["test", "rerun"]),
        (["hook", "test", "leader"], ["leader", "leader-change"]),
        (["hook", "test", "f"], ["follower", "fence", "fence-test"]),
        (["completion", ""], ["bash", "zsh", "fish"]),
        (["help", "repl"], ["replication", "replicas", "replace"]),
        (["help", "top"], ["topics"]),
        (["svcinstall", "--dr"], ["--dry-run"]),
        (["status", "--j"], ["--json"]),
        # Files, or a program with its arguments: the shell offers them.
        (["check-config", ""], []),
        (["pack", "-o", ""], []),
        (["lead", "--", "ls", ""], []),
        (["nonsense", ""], []),
    ],
)
def test_candidates(words, expected, capfd):
    assert offered(capfd, *words) == expected


@pytest.mark.slow
def test_all_commands_and_their_options_are_offered(capfd):
    visible = VISIBLE_COMMANDS
    assert offered(capfd, "") == [*visible, "--config", "--node"]
    for name, command in visible.items():
        long = [flags[-1] for flags, _ in command.arguments if flags[-1].startswith("--")]
        assert offered(capfd, name, "--") == [*long, "--config", "--node"]


@pytest.mark.slow
def test_names_and_keys_come_from_the_daemon_and_are_shell_safe(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr(completion, "_TIMEOUT_S", PATIENCE_S)  # the default is too short under load
    keys = ["motd", "more", "$(reboot)", "m;reboot", "two words", "m`x`"]
    with FakeDaemon(status=STATUS, keys={"keys": keys, "more": False}) as daemon:
        config = daemon.config(tmp_path, with_socket=True)
        assert offered(capfd, "-c", config, "transfer", "") == ["h1", "h2"]
        assert offered(capfd, "--config", config, "wait", "member=") == ["member=h1", "member=h2"]
        assert offered(capfd, "get", "-c", config, "") == ["motd", "more"]
    assert offered(capfd, "-c", config, "transfer", "") == []


def test_timeout_option_does_not_affect_completion(capfd, monkeypatch):
    calls = []
    daemon = SimpleNamespace(call=lambda *_: KeysReply(("motd",), more=False))
    monkeypatch.setattr(
        completion.client, "find_any", lambda options: calls.append(options._asdict()) or daemon
    )
    assert offered(capfd, "get", "--timeout", "60", "--node", "n2", "") == ["motd"]
    assert calls == [{"config": None, "node": "n2", "timeout": completion._TIMEOUT_S}]


@pytest.mark.slow
@pytest.mark.parametrize("name", SHELLS)
def test_a_shell_completes_a_line(name, tmp_path):
    command, begin = SHELLS[name]
    if shutil.which(command[0]) is None:
        pytest.skip(f"{name} is not installed; on Debian: apt-get install {name}")
    program = tmp_path / "raftctl"
    message = tmp_path / "message"
    program.write_text(
        f'#!/bin/sh\ncase $1 in comple*) exec {shlex.join(PROGRAM)} "$@" ;; esac\n'
        f'echo "$@" > {message}.new; mv {message}.new {message}\n'
    )
    program.chmod(0o755)
    inside, outside = pty.openpty()
    environment = {
        **os.environ,
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "TERM": "dumb",
        "HOME": str(tmp_path),
    }
    # fish needs a controlling terminal.
    shell = subprocess.Popen(
        ["setsid", "--ctty", *command],
        stdin=outside,
        stdout=outside,
        stderr=outside,
        cwd=tmp_path,
        env=environment,
    )
    os.close(outside)
    try:
        os.write(inside, f"{begin}\rraftctl svcuni\t--dr\t--fo\t\r".encode())
        os.set_blocking(inside, False)
        end_s = time.monotonic() + PATIENCE_S
        shown = b""
        while not message.exists():
            assert time.monotonic() < end_s, shown
            time.sleep(0.02)
            try:
                shown += os.read(inside, 65536)
            except BlockingIOError:
                pass
        assert message.read_text() == "svcuninstall --dry-run --force\n"
    finally:
        shell.kill()
        shell.wait()
        os.close(inside)
