"""Small tmpfs data directories for tests of full disks."""

from __future__ import annotations

import contextlib
import os
import subprocess

import pytest

MIB = 1 << 20
# Room for two WAL segments and the small files. A third segment fits once the filler is deleted.
SIZE_MIB = 60
FILLER_MIB = 24


@contextlib.contextmanager
def small_disks(hosts):
    """Mount a tmpfs of SIZE_MIB at each host's data directory, and put a filler file of FILLER_MIB in it."""
    mounted = []
    try:
        for host in hosts:
            directory = os.path.join(host.directory, "data")
            os.mkdir(directory)
            options = f"size={SIZE_MIB}m,mode=700"
            result = subprocess.run(
                ["mount", "-t", "tmpfs", "-o", options, "none", directory],
                capture_output=True,
                text=True,
                check=False,
            )
            if result.returncode:
                pytest.skip(f"cannot mount a tmpfs: {result.stderr.strip()}")
            mounted.append(directory)
            fill(host)
        yield
    finally:
        for directory in mounted:
            subprocess.run(["umount", "-l", directory], check=True)


def filler(host):
    return os.path.join(host.directory, "data", "filler")


def fill(host):
    with open(filler(host), "wb") as file:
        os.posix_fallocate(file.fileno(), 0, FILLER_MIB * MIB)
