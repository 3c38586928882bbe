"""`raftctl recipe` writes out the files of units/recipes/NAME/: all of them or none, and over nothing."""

import os
import resource
import stat
import subprocess
import sys

import pytest
from support.packing import run
from support.paths import TOP

from raftctl.cli.install import pyz
from raftctl.cli.main import main

RECIPES = TOP / "units/recipes"
NAMES = sorted(path.name for path in RECIPES.iterdir())


def files(directory):
    """Return name → (content, whether the owner can execute it)."""
    return {
        path.name: (path.read_bytes(), bool(path.stat().st_mode & stat.S_IXUSR))
        for path in directory.iterdir()
    }


def refusal(capfd, *arguments):
    assert main(["recipe", *map(str, arguments)]) == 2
    out, err = capfd.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    return err


def test_each_recipe_is_listed_in_one_line(capfd):
    assert main(["recipe"]) == 0
    rows = [line.split(maxsplit=1) for line in capfd.readouterr().out.splitlines()]
    assert sorted(name for name, _ in rows) == NAMES
    assert ["postgresql", "PostgreSQL on a shared disk"] in rows


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_a_recipe_comes_out_as_it_is_in_the_checkout(tmp_path, capfd, name):
    assert main(["recipe", name, str(tmp_path / "new")]) == 0
    assert files(tmp_path / "new") == files(RECIPES / name)
    out = capfd.readouterr().out
    assert all(text in out for text in (*files(RECIPES / name), f"raftctl help {name}\n"))


@pytest.mark.slow
def test_the_packed_file_writes_the_same_files(tmp_path):
    (tmp_path / "raftctl.pyz").write_bytes(pyz.archive(compiled=False))
    assert run(sys.executable, "raftctl.pyz", "recipe", "compose", "new/", cwd=tmp_path).returncode == 0
    assert files(tmp_path / "new") == files(RECIPES / "compose")


def test_other_files_in_the_directory_are_kept(tmp_path):
    (tmp_path / "notes").write_text("mine")
    assert main(["recipe", "compose", str(tmp_path)]) == 0
    assert files(tmp_path) == {"notes": (b"mine", False), **files(RECIPES / "compose")}


@pytest.mark.slow
@pytest.mark.parametrize("existing", ["app.service", "app.sh", "setup"])
def test_nothing_is_written_if_one_file_exists(tmp_path, capfd, existing):
    (tmp_path / existing).write_text("mine")
    assert f"{existing} already exists" in refusal(capfd, "compose", tmp_path)
    assert files(tmp_path) == {existing: (b"mine", False)}


def test_nothing_is_written_through_a_link(tmp_path, capfd):
    (tmp_path / "setup").symlink_to("elsewhere")
    refusal(capfd, "compose", tmp_path)
    assert os.listdir(tmp_path) == ["setup"]


@pytest.mark.slow
def test_a_write_that_fails_leaves_nothing_behind(tmp_path):
    limit = (RECIPES / "compose/app.service").stat().st_size  # the first file, and the smallest
    done = subprocess.run(
        [sys.executable, "-B", TOP / "raftctl.py", "recipe", "compose", tmp_path / "new"],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit)),
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2 and b"app.sh: not written (file too large)" in done.stderr
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments, message",
    [
        (("postgres", "new"), "choose from: compose, cron, "),
        (("../recipes/mail", "new"), "there is no recipe"),
        (("mail",), "give a directory"),
        (("mail", "-"), "give a directory"),
        (("mail", "file"), "file already exists"),
        (("mail", "missing/new"), "no such file or directory"),
    ],
)
def test_a_mistake_is_explained_and_changes_nothing(tmp_path, monkeypatch, capfd, arguments, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("mine")
    assert message in refusal(capfd, *arguments)
    assert files(tmp_path) == {"file": (b"mine", False)}


def test_the_names_are_completed(capfd):
    assert main(["complete", "--", "recipe", "hap"]) == 0
    assert capfd.readouterr().out.startswith("haproxy\tHAProxy")
