"""Atomic file replacement, and root's refusal to follow other users' symlinks."""

from __future__ import annotations

import errno
import os
import stat

import pytest

from raftctl.net.sockets import PUBLIC, bind_unix
from raftctl.storage.datadir import open_directory
from raftctl.storage.disk_io import Files
from raftctl.storage.history_file import append_entries
from raftctl.util import fs
from raftctl.util.errors import UsageError
from raftctl.util.fs import SafePath
from raftctl.util.logs import open_target


def test_write_atomic_replaces_the_whole_file(tmp_path):
    path = tmp_path / "instance"
    fs.write_atomic(str(path), b"old and much longer")
    fs.write_atomic(str(path), b"new")
    assert path.read_bytes() == b"new"
    assert os.listdir(tmp_path) == ["instance"]


def test_an_empty_file_can_be_written(tmp_path):
    fs.write_atomic(str(tmp_path / "empty"), b"")
    assert (tmp_path / "empty").read_bytes() == b""


@pytest.mark.parametrize("mode", [0o600, 0o644, 0o755])
def test_mode_ignores_the_umask(tmp_path, mode):
    saved_umask = os.umask(0o077)
    try:
        fs.write_atomic(str(tmp_path / "f"), b"x", mode)
    finally:
        os.umask(saved_umask)
    assert stat.S_IMODE((tmp_path / "f").stat().st_mode) == mode


def test_a_relative_name_without_a_directory_works(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    fs.write_atomic("f", b"x")
    assert (tmp_path / "f").read_bytes() == b"x"


def test_symlink_at_the_temporary_name_is_not_followed(tmp_path):
    (tmp_path / "victim").write_bytes(b"precious")
    (tmp_path / "f.new").symlink_to("victim")
    fs.write_atomic(str(tmp_path / "f"), b"x")
    assert (tmp_path / "victim").read_bytes() == b"precious"
    assert (tmp_path / "f").read_bytes() == b"x"


OPERATIONS = ("unlink", "open", "fchmod", "write", "fsync", "close", "rename")


@pytest.mark.parametrize("operation", OPERATIONS)
def test_failure_keeps_the_old_content_and_no_temporary_file(tmp_path, monkeypatch, operation):
    path = tmp_path / "f"
    path.write_bytes(b"old")
    real = getattr(os, operation)
    waiting = [OSError(errno.EIO, "Input/output error")]

    def fail_once(*args, **options):
        if operation == "close":
            real(*args, **options)
        if waiting:
            raise waiting.pop()
        return None if operation == "close" else real(*args, **options)

    monkeypatch.setattr(fs.os, operation, fail_once)
    with pytest.raises(OSError, match="Input/output"):
        fs.write_atomic(str(path), b"new")
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["f"]


def test_short_writes_are_completed(tmp_path, monkeypatch):
    real = os.write
    monkeypatch.setattr(fs.os, "write", lambda descriptor, data: real(descriptor, data[:2]))
    fs.write_atomic(str(tmp_path / "f"), b"abcdefg")
    assert (tmp_path / "f").read_bytes() == b"abcdefg"


def test_file_is_synced_before_the_rename_and_directory_after_it(tmp_path, monkeypatch):
    done = []
    real_fsync = os.fsync
    real_rename = os.rename

    def fsync(descriptor):
        done.append("directory" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file")
        real_fsync(descriptor)

    def rename(one, other, **directories):
        done.append("rename")
        real_rename(one, other, **directories)

    monkeypatch.setattr(fs.os, "fsync", fsync)
    monkeypatch.setattr(fs.os, "rename", rename)
    fs.write_atomic(str(tmp_path / "f"), b"x")
    assert done == ["file", "rename", "directory"]


def test_concurrently_created_directory_is_accepted(tmp_path, monkeypatch):
    """At boot, all nodes on a host race to create /run/raftctl, and exit status 2 prevents a restart."""
    directory = tmp_path / "run"
    directory.mkdir(0o711)
    monkeypatch.setattr(fs.os.path, "isdir", lambda path: False)
    bind_unix(str(directory / "8089.sock")).close()
    assert stat.S_IMODE(directory.stat().st_mode) == 0o711
    (tmp_path / "file").touch()
    with pytest.raises(FileExistsError):
        fs.make_directory(str(tmp_path / "file"), 0o755)


def test_a_missing_directory_is_an_os_error(tmp_path):
    with pytest.raises(FileNotFoundError):
        fs.sync_directory(str(tmp_path / "none"))


IS_ROOT = os.geteuid() == 0
# Without root, the tests fake euid 0 and treat their own links as another user's.
OTHER_UID = 12345 if IS_ROOT else os.getuid()


@pytest.fixture
def home(tmp_path, monkeypatch):
    """Return another user's directory, next to a file of root's that this user wants overwritten."""
    (tmp_path / "secret").write_bytes(b"root only")
    (tmp_path / "home" / "real").mkdir(parents=True)
    os.chown(tmp_path / "home", OTHER_UID, -1)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return tmp_path / "home"


def link(path, target):
    os.symlink(target, path)
    os.lchown(path, OTHER_UID, -1)


# Everything that the daemon does with a configured path.
PATH_USES = {
    "open": lambda path: os.close(Files().open(path, os.O_RDWR | os.O_CREAT)),
    "replace": lambda path: fs.write_atomic(path, b"x"),
    "make a directory": lambda path: Files().make_directory(path, 0o700),
    "unlink": Files().unlink,
    "rename": lambda path: Files().rename(path, path + "2"),
    "list": lambda path: Files().names(os.path.dirname(path)),
    "sync": lambda path: fs.sync_directory(os.path.dirname(path)),
    "history": lambda path: append_entries(path, []),
    "listen": lambda path: bind_unix(path + ".sock"),
    "log": lambda path: os.close(open_target(path)),
}


@pytest.mark.parametrize("use", PATH_USES)
def test_root_does_not_traverse_another_users_symlink(home, use):
    link(home / "data", home.parent)
    with pytest.raises((OSError, UsageError), match=f"symbolic link owned by user {OTHER_UID}"):
        PATH_USES[use](str(home / "data" / "secret"))
    assert os.listdir(home.parent) and (home.parent / "secret").read_bytes() == b"root only"


def test_root_replaces_another_users_symlink_without_following_it(home):
    link(home / "log", "../secret")
    for use in ("open", "log"):
        with pytest.raises((OSError, UsageError), match="symbolic link owned by user"):
            PATH_USES[use](str(home / "log"))
    fs.write_atomic(str(home / "log"), b"new")
    assert (home / "log").read_bytes() == b"new" and not os.path.islink(home / "log")
    assert (home.parent / "secret").read_bytes() == b"root only"


def test_p9_root_rejects_a_data_directory_behind_another_users_symlink(home):
    link(home / "data", home / "real")
    with pytest.raises(
        UsageError,
        match=f"refusing to follow a symbolic link owned by user {OTHER_UID} "
        'while opening the lock; choose another "dataDir"',
    ):
        open_directory(str(home / "data"), new_instance=lambda: "n1")
    assert os.listdir(home / "real") == []


def test_socket_chmod_does_not_follow_a_swapped_in_symlink(home, monkeypatch):
    """The directory's owner wins the race between bind and chmod."""
    path = str(home / "command.sock")
    opened = os.open

    def swap(name, flags, *rest, **where):
        if str(name).endswith("command.sock"):
            os.rename(home / name, path + ".old")
            link(str(home / name), "../secret")
        return opened(name, flags, *rest, **where)

    before = (home.parent / "secret").stat().st_mode
    bind_unix(path, PUBLIC).close()
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o666
    monkeypatch.setattr(os, "open", swap)
    bind_unix(path, PUBLIC).close()
    assert (home.parent / "secret").stat().st_mode == before


@pytest.mark.skipif(not IS_ROOT, reason="needs symlinks owned by root")
@pytest.mark.parametrize("target", ["real", "../home/./real", "{home}/real", "again"])
def test_symlinks_owned_by_root_are_followed(home, target):
    if target == "again":
        os.symlink("real", home / "again")
    os.symlink(target.format(home=home), home / "link")
    fs.write_atomic(str(home / "link" / "file"), b"x")
    assert (home / "real" / "file").read_bytes() == b"x"
    assert Files().names(str(home / "link")) == ["file"]
    Files().unlink(str(home / "link" / "file"))
    with SafePath(str(home / "link")) as (name, directory):
        assert os.stat(name, dir_fd=directory).st_ino == os.stat(home / "real").st_ino


def test_symlink_loop_raises_eloop_without_leaking_descriptors(tmp_path):
    os.symlink("two", tmp_path / "one")
    os.symlink("one", tmp_path / "two")
    before = os.listdir("/proc/self/fd")
    with pytest.raises(OSError, match="Too many levels of symbolic links"):
        Files().names(str(tmp_path / "one"))
    assert len(os.listdir("/proc/self/fd")) == len(before)


def test_p6_journal_is_not_written_through_another_users_symlink(home):
    link(home / "resources.json.new", "../secret")
    fs.write_atomic(str(home / "resources.json"), b"work")
    assert (home / "resources.json").read_bytes() == b"work"
    link(home / "data", home.parent)
    with pytest.raises(OSError, match="symbolic link owned by user"):
        fs.write_atomic(str(home / "data" / "secret"), b"work")
    assert (home.parent / "secret").read_bytes() == b"root only"
