"""Publishes the record by which clients find this node even if its file is broken (`config/running.py`)."""

from __future__ import annotations

import contextlib
import json
import logging
import os

from raftctl.config import installed_unit, locate, running
from raftctl.config.schema import NodeConfig
from raftctl.util.fs import make_directory

_log = logging.getLogger(__name__)


def publish(node: NodeConfig) -> contextlib.ExitStack:
    """Publish the record of `node` until the result is closed or the process ends. A failure is only logged.

    The caller must hold the data directory lock. Blocks on the disk.
    """
    cleanup = contextlib.ExitStack()
    try:
        _write_record(node, cleanup)
        if os.geteuid() == 0 or not (node.data_dir_is_default or installed_unit.find_unit(node.path)[0]):
            _link_data_dir(node, cleanup)
    except OSError as error:
        _log.info("commands will find this node only while %s is valid: %s", node.path, error)
    return cleanup


def _write_record(node: NodeConfig, cleanup: contextlib.ExitStack) -> None:
    path = running.record_path(locate.command_socket(node))
    _remove(path)
    # Private until it is locked, because another user's read lock would prevent that.
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    cleanup.callback(os.close, descriptor)
    cleanup.callback(_remove, path)
    os.lockf(descriptor, os.F_TLOCK, 0)
    os.write(descriptor, json.dumps({"config": node.path, **locate.keys_of(node)}).encode())
    os.fchmod(descriptor, 0o644)


def _link_data_dir(node: NodeConfig, cleanup: contextlib.ExitStack) -> None:
    parent = running.index_directory(os.environ)
    if parent is None:
        raise FileNotFoundError("HOME is not set")
    if not os.path.isdir(parent):
        os.makedirs(os.path.dirname(parent), exist_ok=True)
        with contextlib.suppress(FileExistsError):  # several nodes may start at once
            make_directory(parent, 0o755)
    found = os.stat(node.data_dir)
    link = os.path.join(parent, f"{found.st_dev}-{found.st_ino}.node")
    _remove(link)
    os.symlink(node.data_dir, link)
    cleanup.callback(_remove, link)


def _remove(path: str) -> None:
    with contextlib.suppress(OSError):  # clients ignore what is left behind
        os.unlink(path)
