"""Helpers for tests of disaster recovery."""

from __future__ import annotations

import os
import subprocess

from raftctl.storage.datadir_origin import move_aside_command


def put(host, **values):
    for key, value in values.items():
        assert host.raftctl("put", key, value).returncode == 0


def move_data_aside(host):
    """Move a stopped host's data aside with the command that raftctl recommends."""
    subprocess.run(move_aside_command(os.path.join(host.directory, "data")), shell=True, check=True)
