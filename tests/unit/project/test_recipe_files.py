"""Each directory in units/recipes/ follows "Add a recipe" in raftctl/README.md."""

import re
import shutil
import subprocess

import pytest
from support.paths import TOP

pytestmark = pytest.mark.parametrize(
    "directory", sorted((TOP / "units/recipes").iterdir()), ids=lambda path: path.name
)


def test_setup_begins_with_a_summary(directory):
    assert re.match(r"#!/bin/sh\n# \w.{,68}[^.\n]\n", (directory / "setup").read_text())


def test_setup_reads_each_other_file_only_as_a_here_document_could_supply_it(directory):
    setup = (directory / "setup").read_text()
    others = {path.name for path in directory.iterdir()} - {"setup"}
    read = re.findall(r' < "\$HERE/([^"]+)"$', setup, re.MULTILINE)
    assert set(read) == others
    assert len(re.findall(r"\$\{?HERE\b", setup)) == len(read)
    assert ('\nHERE=$(dirname "$(realpath "$0")")\n' in setup) == bool(others)
    for name in others:
        text = (directory / name).read_text()
        assert text.endswith("\n") and "END" not in text.splitlines()


@pytest.mark.slow
def test_shellcheck_finds_nothing_wrong(directory):
    if shutil.which("shellcheck") is None:
        pytest.skip("shellcheck is not installed; on Debian: apt-get install shellcheck")
    scripts = [path for path in directory.iterdir() if re.match(r"#!.*\b(ba)?sh\b", path.read_text())]
    command = ["shellcheck", "--norc", "--format=gcc", *scripts]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")
