"""The data that a port change would leave behind is found, and data can be moved aside."""

from __future__ import annotations

import argparse
import errno
import os
import subprocess

import pytest

from raftctl.cli.data.offline import find_node
from raftctl.cli.main import main
from raftctl.storage.datadir import open_directory
from raftctl.storage.datadir_origin import (
    Origin,
    find_orphaned,
    move_aside_command,
    read_origin,
    write_origin,
)
from raftctl.util.errors import UsageError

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
    assert found == ([path] if is_found else [])


def test_node_with_data_ignores_sibling_directories(tmp_path):
    make_data_dir(tmp_path / "8089", Origin(FILE, OLD))
    assert find_orphaned(make_data_dir(tmp_path / "8090", Origin(FILE, NEW)), FILE, [NEW]) == []


def test_unreadable_parent_yields_no_orphans(tmp_path, monkeypatch):
    make_data_dir(tmp_path / "8089", Origin(FILE, OLD))

    def refuse(path):
        raise PermissionError(errno.EACCES, "Permission denied", path)

    monkeypatch.setattr(os, "listdir", refuse)
    assert find_orphaned(str(tmp_path / "8090"), FILE, [NEW]) == []


@pytest.fixture
def changed_port(tmp_path):
    """Return a configuration file with port 8090, whose data is still in the directory of port 8089."""
    config = tmp_path / "c.json"
    config.write_text('{"dataDir": "data", "nodes": [{"address": "tcp://127.0.0.1:8090"}]}')
    make_data_dir(tmp_path / "data" / "8089", Origin(str(config), "tcp://127.0.0.1:8089"))
    return str(config)


def test_start_names_every_directory_that_may_have_the_data(tmp_path, changed_port, capfd):
    data = tmp_path / "data"
    make_data_dir(data / "8088", Origin(changed_port, "tcp://127.0.0.1:8088"))
    assert main(["-c", changed_port, "start"]) == 2
    assert f"{data}/8088 or {data}/8089" in capfd.readouterr().err
    assert sorted(os.listdir(data)) == ["8088", "8089"]


def test_recover_and_restore_are_refused_until_the_data_is_moved(tmp_path, changed_port):
    previous = tmp_path / "data" / "8089"
    new = tmp_path / "data" / "8090"
    options = argparse.Namespace(config=changed_port, node=None)
    with pytest.raises(UsageError) as caught:
        find_node(options)
    assert f"still in {previous}; move it to {new} (see: raftctl help " in str(caught.value)
    previous.rename(new)
    assert find_node(options).data_dir == str(new)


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
