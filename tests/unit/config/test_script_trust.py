"""The owner of a script that root refuses can neither get it run or opened, nor crash the supervisor."""

from __future__ import annotations

import ctypes
import os
import select
import shlex
import subprocess
import sys

import pytest
from support.config_files import SINGLE, write_config
from support.paths import TOP

from raftctl.config import interpreter
from raftctl.config.loader import load
from raftctl.config.permissions import require_trusted_script, trace_path
from raftctl.resources.process import resolve
from raftctl.supervisor.script_check import find_unusable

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
        "ignored.py",
        "loop.sh",
    ],
)
def test_a_safe_command_is_accepted(app, command):
    check(app, command)


@pytest.mark.parametrize("name", ["file", "absent.sh"])
@pytest.mark.parametrize("command", ["python3 -m pdb", "env A=1 timeout 5 sh", "sh -c '. $0'"])
def test_a_file_that_a_command_may_run_is_refused(app, command, name):
    write(app / "file")
    with pytest.raises(ValueError, match="refusing"):
        check(app, f"{command} {{app}}/{name}")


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
def test_an_interpreter_that_others_could_put_earlier_in_the_path_is_refused(app, script):
    check(app, script, "{top}:{app}")
    with pytest.raises(ValueError, match="from PATH"):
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
