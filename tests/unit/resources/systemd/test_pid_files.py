"""Finding a process through a PID file that may be stale, damaged or hostile."""

import os

import pytest

from raftctl.resources.systemd import pid_files
from raftctl.util import process_groups

NOBODY = 65534


@pytest.fixture
def path(tmp_path, monkeypatch):
    """A valid PID file that names this process."""
    monkeypatch.setattr(pid_files, "RUNTIME", str(tmp_path / "run"))
    made = tmp_path / "run/app/app.pid"
    made.parent.mkdir(parents=True)
    made.write_text(f"{os.getpid()}\n")
    assert pid_files.find_process(str(made)) == process_groups.of(os.getpid())
    return made


def test_only_the_first_line_counts(path):
    path.write_text(f"   {os.getpid()}\n/var/lib/app\n")
    assert pid_files.find_process(str(path)).number == os.getpid()


@pytest.mark.parametrize("text", [b"", b"self", b"0", b"-1", b"\xff\0", b"9" * 100])
def test_a_damaged_file_is_ignored(path, text):
    path.write_bytes(text)
    assert pid_files.find_process(str(path)) is None


@pytest.mark.parametrize("create", [os.mkfifo, os.mkdir])
def test_a_special_file_is_ignored_without_blocking(path, create):
    path.unlink()
    create(path)
    assert pid_files.find_process(str(path)) is None


def test_a_process_that_has_reused_the_id_is_ignored(path):
    process = pid_files.find_process(str(path))
    assert pid_files.is_running(process)
    assert not pid_files.is_running(process._replace(start_ticks=process.start_ticks - 1))
    os.utime(path, (0, process_groups.started_at(process) - 60))
    assert pid_files.find_process(str(path)) is None


def test_a_file_outside_run_is_ignored_even_behind_a_link(path, tmp_path):
    outside = path.parent.rename(tmp_path / "runner")
    path.parent.symlink_to(outside)
    assert pid_files.find_process(str(outside / path.name)) is None
    assert pid_files.find_process(str(path)) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to give a file away")
def test_a_user_cannot_name_the_process_of_another(path):
    os.chown(path, NOBODY, NOBODY)
    assert pid_files.find_process(str(path)) is None
