"""The owner of a script that root refuses can neither get it run or opened, nor crash the supervisor."""

from __future__ import annotations

import ctypes
import errno
import os
import select
import shlex
import subprocess
import sys

import pytest
from support.paths import TOP
from support.samples.config_files import SINGLE, write_config

from raftctl.config import interpreter
from raftctl.config.loader import load
from raftctl.config.permissions import require_trusted_script, trace_path, untrusted_arguments
from raftctl.preflight.script_check import find_unusable
from raftctl.resources.process import resolve

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root refuses scripts")
IN_OPEN = 0x20  # inotify(7)
PROGRAMS = ("sh", "bash", "python3", "perl", "php", "node", "deno", "env", "busybox", "test")
SCRIPTS = {
    "ok.sh": "#!/bin/sh\n",
    "venv.sh": "#!{app}/file\n",
    "nested.sh": "#!{top}/venv.sh\n",
    "split.sh": "#!/usr/bin/env -S A=b sh {app}/file\n",
    "packed.pyz": "#!{app}/file\nPK\0\0",
    "ignored.py": "#!{app}/file\n",
    "loop.sh": "#!{top}/loop.sh\n",
    "by-path.sh": "#!/usr/bin/env sh\n",
    "hook.js": "",
}


def write(path, text=""):
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def app(tmp_path):
    """A directory that others can write, beside trusted programs and scripts."""
    directory = tmp_path / "app"
    directory.mkdir()
    directory.chmod(0o777)
    for name, text in {**dict.fromkeys(PROGRAMS, "\0"), **SCRIPTS}.items():
        write(tmp_path / name, text.format(app=directory, top=tmp_path))
    (tmp_path / "link").symlink_to("app/file")
    return directory


def check(app, command, search_path="{top}"):
    paths = {"app": app, "top": app.parent}
    program, *arguments = (word.format(**paths) for word in shlex.split(command))
    require_trusted_script(str(app.parent / program), arguments, os.geteuid(), search_path.format(**paths))


def warnings(app, command):
    """Return the warnings of `check-config` about the files in `app` that the check `command` may run."""
    config = write_config(app.parent, {**SINGLE, "check": command.format(app=app)})
    found = untrusted_arguments(load(config, environ={}).nodes[0], str(app.parent))
    return [text for text in found if f"{app}/" in text]


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [write, os.mkfifo, os.mkdir, lambda path: None, lambda path: path.symlink_to(path.name)],
    ids=["file", "fifo", "directory", "nothing", "loop"],
)
@pytest.mark.parametrize(
    "command",
    [
        "sh {app}/file",
        "sh .{app}/file",
        "sh {top}/link",
        "sh '{app}/with a space'",
        "sh -e {app}/file -c {top}/ok.sh",
        "sh -c {app}/file",
        "bash -euo pipefail +O extglob {app}/file",
        "python3 -W ignore -Xpycache_prefix=cache {app}/file",
        "perl -Mstrict -I /usr/lib {app}/file",
        "perl -I{app}/file {top}/ok.sh",
        "node --require={app}/file -e 0",
        "php -c {top}/ok.sh {app}/file",
        "deno run {app}/file",
        "env -u A B=/c {app}/file",
        "env /bin/sh {app}/file",
        "env -S 'sh {app}/file'",
        "busybox sh {app}/file",
        "venv.sh",
        "nested.sh",
        "split.sh",
        "packed.pyz",
    ],
)
def test_a_path_is_refused_whatever_its_owner_has_put_there(app, command, plant):
    plant(app / "file")
    with pytest.raises(ValueError, match="refusing"):
        check(app, command)


@pytest.mark.parametrize(
    "command",
    [
        "sh {top}/ok.sh {app}",
        "sh -e {top}/not/mounted.sh {app}",
        "sh -ec 'test -d $0' {app}",
        "sh -c true {app}",
        "sh -c " + "x" * 300,
        "bash --norc {top}/ok.sh {app}",
        "bash -o pipefail -lc '/usr/bin/test -d {app}'",
        "python3 -I {top}/ok.sh {app}",
        "python3 -m probe {app}/socket",
        "python3 -Improbe {app}/socket",
        "perl -e 'exit !-d shift' {app}",
        "perl -lne print {app}/log",
        "php -c /dev/null {top}/ok.sh {app}",
        "node -e 0 {app}",
        "env -C {app} HOME={app} test -d {app}",
        "busybox test -d {app}",
        "sh {top}/test {app}/settings.py",
        "env A=1 runuser -u app -- {app}/check.sh",
        "ignored.py",
        "loop.sh",
    ],
)
def test_a_safe_command_is_accepted(app, command):
    check(app, command)


@pytest.mark.parametrize("command", ["python3 -m pdb", "env A=1 timeout 5 sh", "sh -c '. $0'"])
def test_a_file_that_a_command_may_run_is_refused_by_its_name_and_otherwise_gets_a_warning(app, command):
    with pytest.raises(ValueError, match="refusing"):
        check(app, f"{command} {{app}}/absent.sh")
    (app / "data").write_text("")
    check(app, f"{command} {{app}}/data")
    assert warnings(app, f"{command} {{app}}/data")


@pytest.mark.parametrize(
    "wrapper, warns",
    [
        ("timeout 5", True),
        ("sudo -n", True),
        ("runuser -u app --", False),
        ("timeout 5 /sbin/runuser -u app -- sh", False),
        ("sudo -n -u app", False),
        ("ssh h2", False),
        ("docker exec app sh", False),
    ],
)
def test_the_warning_is_only_about_commands_that_run_here_as_root(app, wrapper, warns):
    write(app / "file")
    assert bool(warnings(app, f"{wrapper} {{app}}/file")) is warns


def fail_below(monkeypatch, directory, code):
    """Make `directory` a mount on which the kernel answers `code`."""
    lstat = os.lstat

    def failing(path):
        if str(path).startswith(str(directory)):
            raise OSError(code, os.strerror(code), path)
        return lstat(path)

    monkeypatch.setattr(os, "lstat", failing)


def test_a_path_that_cannot_be_read_is_refused(app, monkeypatch):
    fail_below(monkeypatch, app, errno.EACCES)  # as for another user's FUSE mount
    with pytest.raises(ValueError, match="refusing"):
        check(app, "sh {app}/file")


@as_root
def test_a_dead_mount_among_the_arguments_is_no_error(app, monkeypatch):
    fail_below(monkeypatch, app, errno.ENOTCONN)
    assert warnings(app, "timeout 5 sh {app}/health.sh") == []


def test_links_cannot_make_a_path_long_enough_to_exhaust_the_memory(app):
    for number in range(3):
        (app / str(number)).symlink_to(f"{number + 1}" + "/a" * 2000)
    assert sum(map(len, trace_path(str(app / "0")))) < 1 << 20


def test_a_sticky_directory_protects_only_a_file_that_exists(app):
    app.chmod(0o1777)
    with pytest.raises(ValueError, match="refusing"):
        check(app, "sh {app}/file")
    write(app / "file")
    check(app, "sh {app}/file")


@pytest.mark.parametrize("script", ["by-path.sh", "hook.js"])
def test_only_the_interpreter_that_the_path_finds_is_judged(app, script):
    check(app, script, "{app}:{top}")
    write(app / "sh")
    write(app / "node")
    check(app, script, "{top}:{app}")
    with pytest.raises(ValueError, match="refusing"):
        check(app, script, "{app}:{top}")


def test_a_script_cannot_be_swapped_between_its_type_check_and_its_opening(app, monkeypatch):
    def swap(mode):
        os.replace(app.parent / "venv.sh", app.parent / "ok.sh")
        monkeypatch.undo()
        return True

    monkeypatch.setattr("stat.S_ISREG", swap)
    assert interpreter.read_interpreter(str(app.parent / "ok.sh")) == ["/bin/sh"]


@pytest.mark.parametrize("script", ["names-chain", "links-to-chain"])
def test_a_long_chain_of_links_is_reported(app, script):
    for number in range(1500):
        (app / str(number)).symlink_to(str(number + 1))
    write(app / "names-chain", f"#!{app}/0\n")
    (app / "links-to-chain").symlink_to("absent/../0")
    config = write_config(app.parent, {**SINGLE, "services": ["a"], "monitor": f"app/{script}"})
    assert list(find_unusable(load(config, environ={}).nodes[0]).values()) == [False]


@as_root
@pytest.mark.slow
def test_root_does_not_open_a_script_that_it_refuses(app):
    script = app / "file"
    write(script, "#!/bin/sh\n")
    keys = {"dataDir": "data", "monitor": str(script), "check": f"timeout 1 {script}"}
    config = write_config(app.parent, {**SINGLE, **keys})
    libc = ctypes.CDLL(None)
    with open(libc.inotify_init(), "rb") as events:
        assert libc.inotify_add_watch(events.fileno(), bytes(script), IN_OPEN) >= 0
        assert not resolve([str(script)]).argv
        assert list(find_unusable(load(config, environ={}).nodes[0]).values()) == [False]
        for command, status in (["check-config"], 2), (["hook", "test", "monitor"], 1):
            argv = [sys.executable, TOP / "raftctl.py", "-c", config, *command]
            assert subprocess.run(argv, check=False, timeout=60).returncode == status
        assert not select.select([events], [], [], 0)[0]
