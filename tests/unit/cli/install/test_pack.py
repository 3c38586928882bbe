"""`pack` builds one reproducible file, and the launchers reject an old Python."""

import argparse
import importlib.util
import io
import os
import re
import shutil
import stat
import sys
import zipfile

import pytest
from support.packing import NEW, OTHERS, run
from support.paths import TOP

from raftctl.cli.install import pack, pyz
from raftctl.util.errors import UsageError

WRITE = (
    "import sys; from raftctl.cli.install import pyz; sys.stdout.buffer.write(pyz.archive(compiled=False))"
)


def copy_directory(source, target):
    """Copy a directory, if it exists: a clone has no empty directories."""
    target.mkdir(parents=True)
    if source.is_dir():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"), dirs_exist_ok=True)


OLD = {version: path for version, path in OTHERS.items() if version < (3, 9)}


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    path = tmp_path_factory.mktemp("packed") / "raftctl.pyz"
    assert pack.run(argparse.Namespace(output=str(path), compile=False, deb=False)) == 0
    return path


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    path = tmp_path_factory.mktemp("compiled") / "raftctl.pyz"
    assert pack.run(argparse.Namespace(output=str(path), compile=True, deb=False)) == 0
    return path


@pytest.mark.slow
def test_packed_file_is_self_contained(packed, tmp_path):
    done = run(sys.executable, packed, "--version", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, b"")
    assert re.fullmatch(rb"\d+\.\d+\.\d+(\.dev\d+)?\n", done.stdout)


def test_the_packed_file_is_executable_by_all(packed):
    assert stat.S_IMODE(packed.stat().st_mode) == 0o755


def test_the_packed_file_starts_python_without_site(packed, tmp_path):
    (tmp_path / "python3").write_text('#!/bin/sh\nprintf "%s|" "$@"\n')
    (tmp_path / "python3").chmod(0o755)
    done = run(packed, "start", "two words", cwd="/", PATH=tmp_path)
    assert done.stdout.decode() == f"-I|-S|{packed}|start|two words|"
    done = run(packed, "state", "two words", cwd="/", PATH=tmp_path)
    flags, code, rest = done.stdout.decode().partition("import sys, zipimport\n")
    assert (flags, code != "") == ("-I|-S|-c|", True)
    assert rest.endswith(f"|{packed}|state|two words|")


@pytest.mark.slow
def test_state_via_the_shebang_skips_runpy(packed, tmp_path):
    """Importing runpy would take 4 of the 16 ms of `state`."""
    (tmp_path / "python3").write_text(f'#!/bin/sh\nexec {sys.executable} -v "$@"\n')
    (tmp_path / "python3").chmod(0o755)
    done = run(packed, "state", "--is", "nobody", cwd="/", PATH=tmp_path)
    assert done.returncode == 2
    assert b'\nraftctl: --is: "nobody" is not a state' in done.stderr
    assert b"raftctl.cli.state" in done.stderr and b"runpy" not in done.stderr
    done = run(packed, "help", "state", cwd="/", PATH=tmp_path)
    assert (done.returncode, done.stdout[:6]) == (0, b"usage:")


def test_packed_file_runs_via_its_shebang(packed, tmp_path):
    (tmp_path / "python3").symlink_to(sys.executable)
    done = run(packed, "--version", cwd="/", PATH=tmp_path)
    assert (done.returncode, done.stderr) == (0, b"")


def test_packed_file_holds_only_sources_and_resources(packed):
    with zipfile.ZipFile(packed) as file:
        names = file.namelist()
        entries = {
            (entry.compress_type, entry.date_time, entry.external_attr >> 16) for entry in file.infolist()
        }
    expected = {"__main__.py", "LICENSE", "raftctl/redis/trim.sh", "raftctl/resources/systemd/keeper.sh"}
    expected |= {f"raftctl/postgres/{name}.sh" for name in ("demote", "start", "unit")}
    expected |= {str(path.relative_to(TOP)) for path in (TOP / "raftctl").rglob("*.py")}
    expected |= {
        str(path.relative_to(TOP)) for path in [*TOP.glob("units/*.service"), *TOP.glob("man/*.[1-9]*")]
    }
    expected |= {str(path.relative_to(TOP)) for path in TOP.glob("units/recipes/*/*")}
    assert names == sorted(expected)
    assert entries == {(zipfile.ZIP_STORED, (1980, 1, 1, 0, 0, 0), 0o100644)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "version", sorted(NEW) or [pytest.param(None, marks=pytest.mark.skip("no other Python here"))]
)
def test_every_python_packs_the_same_bytes(packed, version, tmp_path):
    done = run(NEW[version], "-c", WRITE, cwd=tmp_path, path=TOP)
    assert done.stderr == b""
    assert done.stdout == packed.read_bytes()


@pytest.mark.slow
def test_the_packed_file_packs_itself(packed, tmp_path):
    done = run(sys.executable, "-c", WRITE, cwd=packed.parent, path=packed.name)
    assert (done.stdout == packed.read_bytes(), done.stderr) == (True, b"")


@pytest.mark.slow
def test_an_installation_packs_the_same_bytes(packed, tmp_path):
    site = tmp_path / "site"
    copy_directory(TOP / "raftctl", site / "raftctl")
    for directory in ("units", "man"):
        copy_directory(TOP / directory, site / "raftctl" / directory)
    (site / "units").mkdir()
    (site / "units/other.service").write_text("installed by another package")
    information = site / "raftctl-1.0.0.dist-info"
    (information / "licenses").mkdir(parents=True)
    (information / "METADATA").write_text("Metadata-Version: 2.1\nName: raftctl\nVersion: 1.0.0\n")
    (information / "RECORD").write_text("raftctl-1.0.0.dist-info/licenses/LICENSE,,\n")
    shutil.copy(TOP / "LICENSE", information / "licenses/LICENSE")
    done = run(sys.executable, "-c", WRITE, cwd=tmp_path, path=site)
    assert (done.stdout == packed.read_bytes(), done.stderr) == (True, b"")


@pytest.mark.slow
def test_stray_files_in_a_checkout_are_not_packed(packed, tmp_path):
    for name in ("raftctl", "units", "man"):
        copy_directory(TOP / name, tmp_path / name)
    for name in ("raftctl.py", "LICENSE"):
        shutil.copy(TOP / name, tmp_path / name)
    for name in (
        "raftctl/notes.txt",
        "raftctl/.hidden.py",
        "raftctl/util/errors.py~",
        "units/raftctl.service.orig",
        "units/recipes/mail/setup~",
        "units/recipes/mail/.setup.swp",
        "man/draft.txt",
        "secret",
    ):
        (tmp_path / name).write_text("not for others")
    (tmp_path / "raftctl/.#errors.py").symlink_to("somebody@host.1")
    done = run(sys.executable, "-c", WRITE, cwd=tmp_path, path=tmp_path)
    assert (done.stdout == packed.read_bytes(), done.stderr) == (True, b"")


@pytest.mark.slow
def test_a_packed_file_with_the_wanted_byte_code_is_not_compiled_again(compiled, packed, monkeypatch):
    monkeypatch.setattr(pyz, "single_file", lambda: str(compiled))
    monkeypatch.setattr(pyz, "_byte_code", lambda name, _: pytest.fail(f"compiled {name}"))
    assert pyz.archive_for(importlib.util.MAGIC_NUMBER) == compiled.read_bytes()
    assert pyz.archive_for(b"else") == packed.read_bytes()


@pytest.mark.slow
def test_a_command_loads_each_module_of_a_packed_file_once(compiled):
    probe = """
import sys
IS_RAFTCTL = True
sys.path.insert(0, sys.argv[1])
import raftctl.cli
loaded = []
sys.addaudithook(lambda event, given: event == "marshal.loads" and loaded.append(bytes(given[0])))
import raftctl.kv.rules
print(sum(b"raftctl/kv/rules.py" in each for each in loaded), raftctl.kv.__file__)
"""
    done = run(sys.executable, "-I", "-c", probe, compiled, cwd="/")
    assert (done.stdout.decode(), done.stderr) == (f"1 {compiled}/raftctl/kv/__init__.py\n", b"")


@pytest.mark.slow
def test_byte_code_of_this_python_is_used_and_other_pythons_use_the_source(compiled):
    probe = (
        "import raftctl.version as module; "
        "print(module.__spec__.cached or module.__file__, module.__version__)"
    )
    # Try several time zones: a bytecode timestamp would be compared with the zip's local time.
    for zone in ("UTC", "Pacific/Auckland"):
        done = run(
            sys.executable,
            "-X",
            "utf8",
            "-c",
            f"import os, time; os.environ['TZ'] = {zone!r}; time.tzset()\n"
            f"import sys; sys.path.insert(0, 'raftctl.pyz')\n{probe}",
            cwd=compiled.parent,
        )
        assert done.stderr == b""
        assert b"raftctl/version.pyc" in done.stdout
    for version, python in NEW.items():
        if version != sys.version_info[:2]:
            done = run(python, compiled, "--version", cwd="/")
            assert (done.returncode, done.stderr) == (0, b"")
            break


@pytest.mark.slow
def test_repacking_drops_the_bytecode(packed, compiled):
    done = run(sys.executable, "-c", WRITE, cwd="/", path=compiled)
    assert done.stdout == packed.read_bytes()


@pytest.mark.slow
def test_installed_file_can_add_bytecode_to_itself(packed, tmp_path):
    """The program replaces the file that it runs from, so it must import nothing afterward."""
    program = shutil.copy(packed, tmp_path / "raftctl")
    done = run(sys.executable, "-I", "-S", program, "pack", "--compile", "-o", program, cwd="/")
    assert done.returncode == 0, done.stderr
    done = run(sys.executable, "-c", "import raftctl; print(raftctl.__file__)", cwd="/", path=program)
    assert done.stdout.endswith(b".pyc\n")


def test_a_directory_is_not_overwritten(tmp_path):
    with pytest.raises(UsageError, match=r"is a directory; give a file name: -o .*/raftctl\.pyz$"):
        pack.run(argparse.Namespace(output=str(tmp_path), compile=False, deb=False))
    assert list(tmp_path.iterdir()) == []


def test_special_file_is_not_replaced(tmp_path):
    """Root would have replaced /dev/null."""
    place = tmp_path / "null"
    os.mkfifo(place)
    with pytest.raises(UsageError, match="not a regular file"):
        pack.run(argparse.Namespace(output=str(place), compile=False, deb=False))
    assert place.is_fifo()


def test_unwritable_path_is_reported(tmp_path):
    with pytest.raises(
        UsageError,
        match=r"nowhere/raftctl\.pyz: not written \(no such file or directory\); "
        "choose another path$",
    ):
        pack.run(argparse.Namespace(output=str(tmp_path / "nowhere/raftctl.pyz"), compile=False, deb=False))


def test_existing_file_is_replaced_atomically(tmp_path):
    path = tmp_path / "raftctl.pyz"
    path.write_bytes(b"the file of a running daemon")
    with open(path, "rb") as running:
        pack.run(argparse.Namespace(output=str(path), compile=False, deb=False))
        assert running.read() == b"the file of a running daemon"
    assert zipfile.is_zipfile(path)
    assert os.listdir(tmp_path) == ["raftctl.pyz"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "version", sorted(OLD) or [pytest.param(None, marks=pytest.mark.skip("no old Python here"))]
)
@pytest.mark.parametrize("launcher", ["checkout", "packed"])
def test_p9_old_python_is_reported(version, launcher, packed, tmp_path):
    done = run(OLD[version], TOP / "raftctl.py" if launcher == "checkout" else packed, "state", cwd=tmp_path)
    expected = f"raftctl: Python {version[0]}.{version[1]} is too old; use 3.9 or newer (this is "
    assert done.returncode == 2
    assert done.stderr.decode().startswith(expected)
    assert done.stderr.count(b"\n") == 1


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["checkout", "packed"])
def test_old_python_is_referred_to_the_installation_guide(launcher, packed, tmp_path):
    path = TOP / "raftctl.py" if launcher == "checkout" else packed
    as_old = (
        "import pkgutil, runpy, sys; sys.version_info = (3, 6); runpy.run_path(sys.argv[1], {}, '__main__')"
    )
    done = run(sys.executable, "-c", as_old, path, cwd=tmp_path)
    assert done.stderr.decode().endswith(f"{path} help interpreter\n")
    assert b"dnf install" in run(sys.executable, path, "help", "interpreter", cwd=tmp_path).stdout


def test_p9_launcher_without_its_package_is_reported(tmp_path):
    shutil.copy(TOP / "raftctl.py", tmp_path / "raftctl.py")
    done = run(sys.executable, "raftctl.py", "state", cwd=tmp_path)
    assert done.returncode == 2
    assert done.stderr.decode() == (
        f"raftctl: {tmp_path.resolve()}/raftctl.py is only a launcher, and the raftctl/ directory next to it "
        "is missing; to deploy a single file, run this in the checkout: python3 raftctl.py pack\n"
    )


def test_the_launcher_works_through_a_link_and_from_anywhere(tmp_path):
    (tmp_path / "raftctl").symlink_to(TOP / "raftctl.py")
    done = run(sys.executable, tmp_path / "raftctl", "--version", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, b"")


def test_importing_the_launcher_does_nothing(tmp_path):
    shutil.copy(TOP / "raftctl.py", tmp_path / "raftctl.py")
    done = run(sys.executable, "-c", "import raftctl; print(raftctl.__file__)", cwd=tmp_path)
    assert done.stdout.decode().strip() == str(tmp_path / "raftctl.py")


def test_the_zip_has_no_entry_of_a_newer_format():
    with zipfile.ZipFile(io.BytesIO(pyz.archive(compiled=False))) as file:
        assert {
            (entry.create_version, entry.extract_version, entry.flag_bits) for entry in file.infolist()
        } == {(20, 20, 0)}
