"""Finds etcd and PySyncObj in the user's cache, and downloads them if necessary. Does not need root.

etcd is unpacked from the packages of two Debian releases; installing them would start a service. PySyncObj is
installed from PyPI into its own virtual environment.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from typing import NoReturn

FETCH_LIMIT_S = 300
PACKAGES = {"etcd": "etcd-server", "etcdctl": "etcd-client"}
RELEASES = {"etcd 3.4": "bookworm", "etcd 3.5": "trixie"}
# Used by the benchmarks that compare with only one etcd.
NEWEST = "etcd 3.5"
SOURCE = "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] {mirror} {release} main\n"


class Missing(Exception):
    """A system to compare with is unavailable."""


def cache() -> str:
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return os.path.join(home, "raftctl-bench")


def etcd(version: str, program: str = "etcd", *, fetch: bool) -> str:
    """Return the path of `etcd` or `etcdctl` for a version in RELEASES, or raise Missing.

    With `fetch`, download it from Debian if it is not cached.
    """
    release = RELEASES[version]
    kept = os.path.join(cache(), release, "usr", "bin", program)
    if os.path.exists(kept):
        return kept
    if not fetch:
        return _missing(f"{program} is not in {cache()}")
    with tempfile.TemporaryDirectory(prefix="raftctl-bench-") as directory:
        with open(os.path.join(directory, "sources.list"), "w", encoding="ascii") as file:
            file.write(SOURCE.format(mirror=_debian_mirror(directory), release=release))
        # Use private package lists, to leave the host's untouched.
        apt = ["apt-get", *(f"-oDir::{place}={directory}" for place in ("Etc", "State", "Cache"))]
        if os.geteuid() == 0:  # apt's sandbox user cannot write here
            apt.append("-oAPT::Sandbox::User=root")
        _run([*apt, "update"], directory)
        _run([*apt, "download", PACKAGES[program]], directory)
        (package,) = (name for name in os.listdir(directory) if name.endswith(".deb"))
        os.makedirs(cache(), exist_ok=True)
        _run(["dpkg-deb", "-x", package, os.path.join(cache(), release)], directory)
    return kept


def _debian_mirror(directory: str) -> str:
    """Return the URL of the Debian mirror that this host uses."""
    known = _run(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Created-By: Packages"], directory)
    return next((line for line in known.splitlines() if line.endswith("/debian/")), None) or _missing(
        "apt-get has no Debian mirror configured"
    )


def pysyncobj(*, fetch: bool) -> str:
    """Return a Python that has PySyncObj, or raise Missing. With `fetch`, create it if necessary."""
    home = os.path.join(cache(), "pysyncobj-{}.{}.{}".format(*sys.version_info))
    python = os.path.join(home, "bin", "python3")
    if os.path.exists(python):
        return python
    if not fetch:
        return _missing("PySyncObj is not installed")
    os.makedirs(cache(), exist_ok=True)
    # Build under a temporary name, so that a partial environment is never used.
    shutil.rmtree(home + ".new", ignore_errors=True)
    try:
        _run([sys.executable, "-m", "venv", home + ".new"], cache())
        inside = os.path.join(home + ".new", "bin", "python3")
        _run([inside, "-m", "pip", "install", "-q", "pysyncobj"], cache())
        os.rename(home + ".new", home)
    finally:
        shutil.rmtree(home + ".new", ignore_errors=True)
    return python


def _run(command: list[str], directory: str) -> str:
    """Return the command's output. Raises Missing with its last error line if it fails."""
    try:
        return subprocess.run(
            command,
            cwd=directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=FETCH_LIMIT_S,
            check=True,
        ).stdout
    except subprocess.CalledProcessError as error:
        last = (error.stderr.strip().splitlines() or ["no output"])[-1]
        return _missing(f"{' '.join(command)}: {last}")
    except (OSError, subprocess.TimeoutExpired) as error:
        return _missing(f"{' '.join(command)}: {error}")


def _missing(why: str) -> NoReturn:
    raise Missing(why)
