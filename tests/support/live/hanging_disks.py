"""Disks that hang or fail on demand under real nodes."""

from __future__ import annotations

import os
import pathlib
import subprocess

import pytest

from support.live import cluster

SIZE_MIB = 128

# Affects syncs of files in HOST/data/log. They block while HOST/hangs exists, and fail with the errno named
# in HOST/fails.
SITECUSTOMIZE = """
import errno, os, time
_fdatasync = os.fdatasync

def fdatasync(descriptor):
    path = os.readlink(f"/proc/self/fd/{descriptor}")
    directory, name = os.path.split(os.path.dirname(path))
    host = os.path.dirname(directory) if name == "log" else "/nowhere"
    while os.path.exists(os.path.join(host, "hangs")):
        time.sleep(0.01)
    if os.path.exists(os.path.join(host, "fails")):
        with open(os.path.join(host, "fails"), encoding="ascii") as file:
            number = getattr(errno, file.read())
        raise OSError(number, os.strerror(number))
    _fdatasync(descriptor)

os.fdatasync = fdatasync
"""


class FrozenDisks:
    """Gives each host its own file system, on which `fsfreeze` blocks writes uninterruptibly.

    Requires root. As a context manager, it thaws and unmounts everything on exit.
    """

    def __init__(self, hosts, monkeypatch):
        self._hosts = hosts
        self._mounted = []
        self._frozen = []

    def __enter__(self):
        if os.geteuid() != 0:
            pytest.skip("mounting file systems needs root")
        try:
            for host in self._hosts:
                self._mount(host)
        except (OSError, subprocess.CalledProcessError) as error:
            self.__exit__()
            stderr = getattr(error, "stderr", None)
            pytest.skip(f"cannot mount a file system that supports fsfreeze: {error} {stderr or ''}")
        return self

    def _mount(self, host):
        image = os.path.join(host.directory, "image")
        directory = data_dir(host)
        with open(image, "wb") as file:
            file.truncate(SIZE_MIB << 20)
        os.mkdir(directory)
        run("mkfs.ext4", "-q", image)
        run("mount", "-o", "loop", image, directory)
        self._mounted.append(directory)

    def __exit__(self, *exception):
        self.release_all()
        for directory in self._mounted:
            subprocess.run(["umount", "-l", directory], check=True)

    def hang(self, host):
        run("fsfreeze", "-f", data_dir(host))
        self._frozen.append(data_dir(host))

    def release_all(self):
        while self._frozen:
            run("fsfreeze", "-u", self._frozen.pop())


class PatchedDisks:
    """Blocks or fails WAL syncs inside the node, through a `sitecustomize` module. Needs no privileges."""

    def __init__(self, hosts, monkeypatch):
        self._hosts = hosts
        directory = os.path.join(os.path.dirname(hosts[0].directory), "site")
        os.mkdir(directory)
        with open(os.path.join(directory, "sitecustomize.py"), "w", encoding="ascii") as file:
            file.write(SITECUSTOMIZE)
        monkeypatch.setenv("PYTHONPATH", directory)
        monkeypatch.setattr(cluster, "PROGRAM", cluster.WITH_SITE)

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.release_all()

    def hang(self, host):
        self._mark(host, "hangs", "")

    def fail(self, host, errno_name):
        """Make the next sync fail with an error such as "EIO"."""
        self._mark(host, "fails", errno_name)

    @staticmethod
    def _mark(host, name, text):
        # Atomic, because a node may read the file at any time.
        path = os.path.join(host.directory, name)
        with open(path + ".new", "w", encoding="ascii") as file:
            file.write(text)
        os.rename(path + ".new", path)

    def release_all(self):
        for host in self._hosts:
            for name in ("hangs", "fails"):
                pathlib.Path(host.directory, name).unlink(missing_ok=True)


def data_dir(host: cluster.Host) -> str:
    return os.path.join(host.directory, "data")


def run(*argv: str) -> None:
    subprocess.run(argv, check=True, capture_output=True, text=True, timeout=60)
