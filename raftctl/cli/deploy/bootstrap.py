"""The first code that runs on a host. It arrives as text, so it can import only the standard library."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import os
import sys
import tempfile
import zipfile
import zlib
from collections.abc import Iterator, Mapping

SINGLE_FILE = "/usr/local/bin/raftctl"
WRAPPED_FILE = "/usr/local/lib/raftctl.pyz"  # see `raftctl help interpreter`
PROGRAMS = (WRAPPED_FILE, SINGLE_FILE, "/usr/bin/raftctl")
WANTS = "raftctl wants its program for Python 3."


def digest_sources(files: Mapping[str, bytes]) -> str:
    """Return what identifies a program with these files, whatever bytecode it has."""
    names = sorted(name for name in files if not name.endswith(".pyc") and name != "__main__.py")
    return hashlib.sha256(b"".join(name.encode() + b"\0" + files[name] for name in names)).hexdigest()


def digest_program(path: str) -> str:
    """Return `digest_sources` of the single file `path`, or "" if it is missing, damaged or not one."""
    try:
        with zipfile.ZipFile(path) as file:
            return digest_sources({name: file.read(name) for name in file.namelist()})
    except (OSError, EOFError, zipfile.BadZipFile):
        return ""


@contextlib.contextmanager
def importable(digest: str) -> Iterator[None]:
    """Put the program `digest` on the path. It is uploaded unless it is installed."""
    with tempfile.TemporaryDirectory(prefix="raftctl-deploy.", dir="/run") as directory:
        path = next((each for each in PROGRAMS if digest_program(each) == digest), "")
        if not path:
            print(f"{WANTS}{sys.version_info.minor} {importlib.util.MAGIC_NUMBER.hex()}", flush=True)
            path = os.path.join(directory, "raftctl.pyz")
            with open(path, "wb") as file:
                file.write(zlib.decompress(sys.stdin.buffer.read(int(sys.stdin.buffer.readline()))))
        sys.path.insert(0, path)
        yield
