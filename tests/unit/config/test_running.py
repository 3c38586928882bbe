"""Clients find the nodes that were started from a file, and no others."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import raftctl
from raftctl import client
from raftctl.cli import state
from raftctl.cli.install.unit_file import render
from raftctl.cli.main import main
from raftctl.config import json_file, locate, running
from raftctl.config.loader import load
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import UNREACHABLE, USAGE

OURS = {"address": "tcp://localhost:18089", "dataDir": "ours"}
# A process does not see its own locks.
PUBLISH = """
import os, sys
from raftctl.config import loader, locate
from raftctl.server import node_record
locate.SYSTEM_RUNTIME = sys.argv[2]
for node in loader.load(sys.argv[1], environ={}).nodes:
    os.makedirs(node.data_dir, exist_ok=True)
    node_record.publish(node)
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Write a file and publish the records of its nodes; return its path and the process."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(Path(raftctl.__file__).parent.parent))
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "raftctl"))
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(tmp_path))

    def publish(content, name="c.json"):
        path = tmp_path / name
        path.write_text(json.dumps(content))
        argv = [sys.executable, "-c", PUBLISH, str(path), locate.SYSTEM_RUNTIME]
        process = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert process.stdout.readline()
        return path, process

    with contextlib.ExitStack() as stack:
        yield publish


def found(path, node=None):
    return Path(client.locate_daemon(client.Selection(str(path), node)).data_dir).name


@pytest.mark.slow
def test_no_edit_hides_the_node_or_leads_to_another_cluster(start):
    path, _ = start(OURS)
    start({**OURS, "dataDir": "theirs"}, "other.json")
    edits = [{**OURS, "dataDir": value} for value in (7, None, "theirs")]
    edits += [{"address": OURS["address"], "dataDri": "ours"}, {**OURS, "command_port": "x"}, {"nodes": 1}]
    for text in ("", "{", "{}", "[]", "\0", *map(json.dumps, edits)):
        path.write_text(text)
        assert found(path) == "ours", text


@pytest.mark.slow
def test_error_is_reported_once_the_node_is_dead_even_if_another_takes_its_place(start):
    path, process = start(OURS)
    process.kill()
    process.wait()
    path.write_text("")
    with pytest.raises(UsageError, match="file is empty"):
        found(path)
    start(OURS, "other.json")
    with pytest.raises(UsageError, match="file is empty"):
        found(path)


@pytest.mark.slow
def test_nodes_of_a_broken_cluster_file_can_be_listed_and_selected(start):
    second = {"address": "tcp://localhost:18090", "dataDir": "second", "name": "b"}
    path, _ = start({"nodes": [OURS, second]})
    path.write_text("{")
    assert sorted(running.choices(str(path), os.environ)) == [OURS["address"], second["address"]]
    assert (found(path, "18089"), found(path, "b")) == ("ours", "second")
    with pytest.raises(UsageError):
        found(path)


@pytest.mark.slow
def test_service_without_a_link_is_found_through_its_unit(start, tmp_path):
    path, _ = start(OURS)
    unit = render(load(str(path), environ={}), None, ["/bin/sh"])
    (tmp_path / unit.file_name).write_text(unit.text)
    next(tmp_path.glob("raftctl/*.node")).unlink()
    path.write_text("{")
    assert found(path) == "ours"


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_record_that_another_user_put_behind_a_link_is_ignored(start, tmp_path):
    path, _ = start(OURS)
    os.chown(tmp_path / "ours" / "command.json", 65534, -1)
    path.write_text("{")
    assert running.find(str(path), os.environ) is None


def deny(*_):
    raise PermissionError(13, "Permission denied")


@pytest.mark.slow
def test_a_private_file_changes_neither_the_speed_nor_the_exit_status_of_state(start, tmp_path, monkeypatch):
    path, process = start(OURS)
    unit = render(load(str(path), environ={}), None, ["/bin/sh"])
    monkeypatch.setattr(json_file, "_open", deny)
    arguments = ["-c", str(path), "state", "--is", "leader"]
    with monkeypatch.context() as patch:
        patch.setattr(state, "_query_state", lambda sockets: "LEADER")
        assert state.run_fast(arguments) == 0
    process.kill()
    process.wait()
    assert main(arguments) == USAGE
    (tmp_path / unit.file_name).write_text(unit.text)
    assert main(arguments) == UNREACHABLE


def test_missing_file_is_an_error_only_once_its_node_is_dead(start):
    path, process = start({**OURS, "command_port": 18090})
    path.unlink()
    assert found(path) == "ours"
    (daemon,) = client.find_all(client.Selection(str(path)))
    assert not daemon.is_trusted_uid(os.geteuid() + 1)
    process.kill()
    process.wait()
    with pytest.raises(UsageError, match="no such file"):
        found(path)


@pytest.mark.slow
@pytest.mark.parametrize("command", [["apply"], ["apply", "--dry-run"], ["svcreload"]])
def test_copy_of_the_file_of_a_running_node_is_refused(start, tmp_path, capfd, command):
    path, _ = start(OURS)
    copy = tmp_path / "copy.json"
    copy.write_text(path.read_text())
    assert main(["-c", str(copy), *command]) == 2
    assert f"uses {path}," in capfd.readouterr().err


@pytest.mark.slow
def test_link_to_the_file_is_not_a_copy(start, tmp_path):
    path, _ = start(OURS)
    (tmp_path / "link.json").symlink_to(path)
    data_dirs = [str(tmp_path / "ours")]
    running.require_same_file(str(tmp_path / "link.json"), data_dirs)
    with pytest.raises(UsageError):
        running.require_same_file(str(tmp_path / "copy.json"), data_dirs)
