"""The commands of `raftctl help data directory` move the data itself, or else change nothing."""

import os
import subprocess

import pytest
from support.man_pages import display_block

MOVE = 'mv -T "$OLD"'
COPY = 'cp -aT "${OLD'


def paste(marker, **paths):
    """Run the block that contains `marker`. Return whether it succeeded, and what it asked of systemd."""
    script = 'systemctl() { echo "$@"; }\n' + display_block("raftctl-operations.7", marker)
    environment = {"PATH": os.environ["PATH"], **{name: str(path) for name, path in paths.items()}}
    done = subprocess.run(["sh", "-c", script], env=environment, capture_output=True, text=True, check=False)
    return done.returncode == 0, done.stdout


@pytest.fixture
def data(tmp_path):
    path = tmp_path / "old disk"
    path.mkdir(0o700)
    (path / "instance").write_text("kept")
    return path


def test_a_plain_directory_is_moved(tmp_path, data):
    new = tmp_path / "new disk" / "data"
    assert paste(MOVE, OLD=data, NEW=new) == (True, "stop raftctl\n")
    assert (new / "instance").read_text() == "kept" and not data.exists()


def test_a_link_is_not_moved_in_place_of_its_data(tmp_path, data):
    """The node would find its data, and `inspect` would pass, with everything still on the old disk."""
    link = tmp_path / "link"
    link.symlink_to(data)
    new = tmp_path / "new"
    assert paste(MOVE, OLD=link, NEW=new) == (False, "")
    assert paste(COPY, OLD=link, NEW=new) == (True, "stop raftctl\n")
    assert not new.is_symlink() and (new / "instance").read_text() == "kept"
    assert new.stat().st_mode == data.stat().st_mode


@pytest.mark.parametrize("marker", [MOVE, COPY], ids=["mv", "cp"])
@pytest.mark.parametrize("unset", ["OLD", "NEW"])
def test_a_forgotten_variable_leaves_the_service_running(tmp_path, data, marker, unset):
    paths = {"OLD": data, "NEW": tmp_path / "new"}
    del paths[unset]
    assert paste(marker, **paths) == (False, "")
