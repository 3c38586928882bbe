"""Which data directories a reboot would empty."""

import os

import pytest

from raftctl.storage import datadir_medium
from raftctl.storage.datadir_medium import is_in_memory


@pytest.fixture
def mount(tmp_path, monkeypatch):
    """`mount(own, other)` describes the file systems of `tmp_path` and of /proc."""
    table = tmp_path / "mountinfo"
    monkeypatch.setattr(datadir_medium, "MOUNTS", str(table))

    def write(*descriptions):
        devices = [os.stat(path).st_dev for path in (tmp_path, "/proc")]
        rows = zip(devices, descriptions)
        table.write_text(
            "".join(f"9 1 {os.major(n)}:{os.minor(n)} / /a\\040b rw shared:1 - {text}\n" for n, text in rows)
        )

    return write


@pytest.mark.parametrize(
    ("description", "expected"),
    [
        ("tmpfs tmpfs rw,size=802368k,mode=755,inode64", True),
        ("tmpfs  rw", True),
        ("ramfs none rw", True),
        ("ext4 /dev/zram1 rw,discard", True),
        ("overlay overlayroot rw,lowerdir=/media/root-ro,upperdir=/proc/self,workdir=/w", True),
        ("overlay overlay rw,lowerdir=/l,upperdir=/proc/only/on/the/host,workdir=/w", False),
        ("ext4 /dev/mapper/tmpfs rw", False),
    ],
)
def test_only_a_file_system_in_ram_counts(mount, tmp_path, description, expected):
    mount(description, "tmpfs tmpfs rw")
    assert is_in_memory(str(tmp_path / "not/yet")) == expected


def test_a_link_counts_as_its_target_even_before_that_exists(mount, tmp_path):
    mount("ext4 /dev/vda rw", "tmpfs tmpfs rw")
    (tmp_path / "data").symlink_to("/proc/new")
    assert is_in_memory(str(tmp_path / "data"))


def test_a_file_system_that_is_not_listed_is_no_evidence(mount, tmp_path):
    mount()
    assert not is_in_memory(str(tmp_path))
