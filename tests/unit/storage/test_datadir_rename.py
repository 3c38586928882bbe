"""A node keeps its data when its port changes, and never takes another node's data."""

from __future__ import annotations

import errno
import os
import subprocess

import pytest

from raftctl.cli.main import main
from raftctl.storage.datadir import open_directory
from raftctl.storage.datadir_rename import (
    Origin,
    find_orphaned,
    move_aside_command,
    move_command,
    read_origin,
    rename_directory,
    write_origin,
)
from raftctl.util.errors import NotAllowed

FILE = "/etc/r.json"
OLD = "tcp://h1:8089"
NEW = "tcp://h1:8090"


def make_data_dir(path, origin, *, data=True):
    path.mkdir(parents=True)
    write_origin(str(path), origin)
    if data:
        (path / "instance").touch()
    return str(path)


def test_origin_round_trips_and_a_corrupt_one_reads_as_none(tmp_path):
    assert read_origin(str(tmp_path)) is None
    for config in (FILE, "/etc/\udcff.json"):
        write_origin(str(tmp_path), Origin(config, OLD))
        assert read_origin(str(tmp_path)) == Origin(config, OLD)
    (tmp_path / "origin").write_text("one line")
    assert read_origin(str(tmp_path)) is None


@pytest.mark.parametrize(
    ("origin", "data", "name", "is_found"),
    [
        (Origin(FILE, OLD), True, "8090", True),
        (Origin(FILE, NEW), True, "8090", False),  # still configured
        (Origin("/etc/other.json", OLD), True, "8090", False),
        (Origin(FILE, OLD), False, "8090", False),
        (Origin(FILE, OLD), True, "mine", False),  # a custom name does not depend on the port
    ],
)
def test_only_data_from_the_same_config_file_is_orphaned(tmp_path, origin, data, name, is_found):
    path = make_data_dir(tmp_path / "8089", origin, data=data)
    found = find_orphaned(str(tmp_path / name), FILE, [NEW])
    assert found == ([(path, OLD)] if is_found else [])


def test_node_with_data_ignores_sibling_directories(tmp_path):
    make_data_dir(tmp_path / "8089", Origin(FILE, OLD))
    assert find_orphaned(make_data_dir(tmp_path / "8090", Origin(FILE, NEW)), FILE, [NEW]) == []


def test_unreadable_parent_yields_no_orphans(tmp_path, monkeypatch):
    make_data_dir(tmp_path / "8089", Origin(FILE, OLD))

    def refuse(path):
        raise PermissionError(errno.EACCES, "Permission denied", path)

    monkeypatch.setattr(os, "listdir", refuse)
    assert find_orphaned(str(tmp_path / "8090"), FILE, [NEW]) == []


def test_start_is_refused_if_several_orphans_match(tmp_path, capfd):
    config = tmp_path / "c.json"
    config.write_text('{"dataDir": "data", "nodes": [{"address": "tcp://127.0.0.1:8090"}]}')
    old = make_data_dir(tmp_path / "data" / "8088", Origin(str(config), "tcp://127.0.0.1:8088"))
    make_data_dir(tmp_path / "data" / "8089", Origin(str(config), "tcp://127.0.0.1:8089"))
    assert main(["-c", str(config), "start"]) == 2
    stderr = capfd.readouterr().err
    assert "the previous address, tcp://127.0.0.1:8088," in stderr
    assert f"mv -T {old} {tmp_path / 'data' / '8090'};" in stderr
    assert not (tmp_path / "data" / "8090").exists()


def test_directory_in_use_is_not_renamed(tmp_path):
    former = open_directory(str(tmp_path / "8089"), new_instance=lambda: "i1")
    with pytest.raises(NotAllowed):
        rename_directory(former.path, str(tmp_path / "8090"))
    former.close()
    (tmp_path / "8090").mkdir()  # systemd creates it before the start
    rename_directory(former.path, str(tmp_path / "8090"))
    renamed = open_directory(str(tmp_path / "8090"), new_instance=lambda: "i2")
    assert (renamed.identity.instance, renamed.identity.incarnation, renamed.same_lock) == ("i1", 2, True)
    renamed.close()
    assert not (tmp_path / "8089").exists()


def test_move_command_copies_to_a_mount_point():
    """`mv -T` would fail with EBUSY."""
    assert move_command("/a b", "/proc") == f"cp -aT '/a b/' /proc/ && {move_aside_command('/a b')}"


def instance_after_start(path, fresh):
    directory = open_directory(str(path), new_instance=lambda: fresh)
    directory.close()
    return directory.identity.instance


@pytest.mark.parametrize("name", ["a disk", "link"])
def test_moving_data_aside_keeps_the_directory_itself_and_can_be_repeated(tmp_path, name):
    """A mount point can't be renamed, and a renamed symlink would leave the node on another disk."""
    disk = tmp_path / "a disk"
    path = tmp_path / name
    (disk / "lost+found").mkdir(parents=True)
    (tmp_path / "link").symlink_to("a disk")
    for instance in ("i1", "i2"):
        assert instance_after_start(path, instance) == instance
        subprocess.run(move_aside_command(str(path)), shell=True, check=True)
    assert path.samefile(disk) and (disk / "lost+found").is_dir()
    assert sorted(instance_after_start(old, "none") for old in disk.glob("old.*")) == ["i1", "i2"]


@pytest.mark.parametrize("former, path", [("link", "sub/plain"), ("plain", "link")])
def test_the_command_that_moves_data_follows_symlinks(tmp_path, former, path):
    (tmp_path / "disk").mkdir()
    (tmp_path / "link").symlink_to("disk")
    instance_after_start(tmp_path / former, "i1")
    subprocess.run(move_command(str(tmp_path / former), str(tmp_path / path)), shell=True, check=True)
    assert (tmp_path / "link").is_symlink() and not (tmp_path / former / "instance").exists()
    assert instance_after_start(tmp_path / path, "none") == "i1"
