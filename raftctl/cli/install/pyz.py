"""Builds raftctl.pyz, a single file that runs on Python 3.9 and newer.

The output is identical on every Python, whether built from a checkout, an installation or another packed
file: names are sorted, the date is fixed, and nothing is compressed. `--compile` adds bytecode for the
running Python version, which other versions ignore.
"""

from __future__ import annotations

import contextlib
import importlib.util
import io
import marshal
import os
import re
import zipfile
from pathlib import Path

import raftctl
from raftctl.util.errors import RaftctlError
from raftctl.util.installation import single_file

# -S skips `site`, which on some hosts imports more than raftctl itself does. The kernel passes only one
# argument from a #! line, hence sh. Running a zip file imports runpy, which costs a few milliseconds,
# so `state` bypasses it.
START = b"""#!/bin/sh
case " $* " in *" state "*)
exec python3 -I -S -c 'import sys, zipimport
del sys.argv[0]
sys.path.insert(0, sys.argv[0])
exec(zipimport.zipimporter(sys.argv[0]).get_code("__main__"))' "$0" "$@"
esac
exec python3 -I -S "$0" "$@"
"""
EARLIEST_DATE = (1980, 1, 1, 0, 0, 0)
REGULAR_644 = 0o100644 << 16
UNIX = 3

# Old syntax, as in raftctl.py: a Python that is too old must still reach the version check.
ENTRY = b'''"""Entry point of the packed file."""

import sys

if sys.version_info < (3, 9):
    sys.stderr.write("raftctl: Python %d.%d is too old; use 3.9 or newer (this is %s);"
                     " install a newer python3.X, then see: python3.X %s help interpreter\\n"
                     % (sys.version_info[0], sys.version_info[1], sys.executable, sys.argv[0]))
    sys.exit(2)

IS_RAFTCTL = True  # see raftctl/__init__.py

if __name__ == "__main__":
    from raftctl.cli.main import main

    sys.exit(main())
'''

_PACKED = re.compile(
    r"(raftctl/(\w+/)*\w+\.(py|sh)|LICENSE|units/\w[\w@.-]*\.service|man/\w[\w.-]*\.[1-9](\.md)?)\Z"
)
RECIPE_FILE = re.compile(r"units/recipes/([a-z-]+)/(\w[\w@.-]*)\Z")
_RESOURCE = re.compile("raftctl/(?=(units|man)/)")
_COMPILED = "raftctl/version.pyc"
_NEEDED = (
    "raftctl/__init__.py",
    "raftctl/cli/main.py",
    "raftctl/resources/systemd/keeper.sh",
    "units/raftctl.service",
    "LICENSE",
)


def archive(*, compiled: bool) -> bytes:
    """Return the bytes of the packed file."""
    members = {"__main__.py": ENTRY, **contents()}
    if compiled:
        members.update(
            {
                f"{name}c": _byte_code(name, source)
                for name, source in members.items()
                if name.startswith("raftctl/") and name.endswith(".py")
            }
        )
    buffer = io.BytesIO()
    buffer.write(START)
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_STORED) as file:
        for name in sorted(members):
            entry = zipfile.ZipInfo(name, EARLIEST_DATE)
            entry.create_system = UNIX
            entry.external_attr = REGULAR_644
            file.writestr(entry, members[name])
    return buffer.getvalue()


def archive_for(magic: bytes) -> bytes:
    """Return the packed file, if possible with bytecode for the Python that has the magic number `magic`.

    Compiling takes seconds, so a packed file that has this bytecode returns itself.
    """
    if path := single_file():
        with open(path, "rb") as file, zipfile.ZipFile(file) as own:
            if _COMPILED in own.namelist() and own.read(_COMPILED).startswith(magic):
                file.seek(0)
                return file.read()
    return archive(compiled=magic == importlib.util.MAGIC_NUMBER)


def read_version(path: str) -> str:
    """Return the version of the packed file `path`, or "" if it is missing, damaged or not one."""
    found = None
    with contextlib.suppress(OSError, KeyError, zipfile.BadZipFile), zipfile.ZipFile(path) as file:
        found = re.search(rb'__version__ = "(.*)"', file.read("raftctl/version.py"))
    return found[1].decode() if found else ""


def contents() -> dict[str, bytes]:
    """Return the files of this copy of raftctl: name in the packed file → content."""
    # An installation has the resources inside the package.
    files = {_RESOURCE.sub("", name): content for name, content in _files().items()}
    found = {
        name: content for name, content in files.items() if _PACKED.match(name) or RECIPE_FILE.match(name)
    }
    for name in _NEEDED:
        if name not in found:
            where = os.path.dirname(raftctl.__file__)
            raise RaftctlError(f"{where}: {name} is missing from this copy of raftctl; reinstall it")
    return found


def _files() -> dict[str, bytes]:
    """Return name → content of all files that may be packed."""
    archive_path = single_file()
    if archive_path is not None:
        with zipfile.ZipFile(archive_path) as file:
            return {name: file.read(name) for name in file.namelist()}
    package = Path(os.path.abspath(raftctl.__file__)).parent
    parent = package.parent
    # The files beside an installed package belong to other packages.
    is_checkout = (parent / "raftctl.py").is_file()
    directories = [package, parent / "units", parent / "man"] if is_checkout else [package]
    # Skip links: editors leave broken ones, and we ship none.
    found = {
        str(path.relative_to(parent)): path.read_bytes()
        for directory in directories
        for path in directory.rglob("*")
        if path.is_file() and not path.is_symlink()
    }
    return {**found, "LICENSE": (parent / "LICENSE").read_bytes() if is_checkout else _installed_license()}


def _installed_license() -> bytes:
    import importlib.metadata

    for path in importlib.metadata.files("raftctl") or ():
        if path.name == "LICENSE":
            return path.read_binary()
    raise RaftctlError("LICENSE is missing from this installation of raftctl; reinstall it")


def _byte_code(name: str, source: bytes) -> bytes:
    """Return the .pyc of `source`, hash-based and unchecked (PEP 552).

    A timestamp would not work: zipimport compares it in local time, so it would match in one time zone only.
    The hash need not be verified at each start: source and bytecode come in one file.
    """
    code = compile(source, name, "exec", dont_inherit=True, optimize=0)
    flags = (1).to_bytes(4, "little")
    return importlib.util.MAGIC_NUMBER + flags + importlib.util.source_hash(source) + marshal.dumps(code)
