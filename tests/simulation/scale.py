"""Patches raftctl for simulation.

Sizes shrink so that a run of a few seconds fills segments and disks, and fakes replace child processes and
host files outside the data directory.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from raftctl.raft import disk_health
from raftctl.resources.check import Probe
from raftctl.resources.database import builtin
from raftctl.resources.manager import ResourceManager
from raftctl.resources.process import HookRunner
from raftctl.resources.systemd import driver as systemd_driver
from raftctl.resources.systemd.kills import KillRecorder
from raftctl.resources.vip.driver import VipDriver
from raftctl.storage import datadir, wal
from simulation import emergencies, freezers, units, vips
from simulation.scripts import ScriptProcess

# Zeroing 16 MiB segments would dominate the run time. The share reserved for votes is larger because a
# simulated run holds far more elections than a real full disk would see.
PATCHES: list[tuple[Any, str, Any]] = [
    (wal, "SEGMENT_SIZE", 16 * 1024),
    (wal, "VOTES_SHARE", 4),
    (disk_health, "WRITE_BYTES", 4 * 1024),
    (datadir, "read_journal", lambda path: None),
    (HookRunner, "process_type", ScriptProcess),
    (builtin, "is_builtin", lambda node, agent: False),  # so that it runs as a script
    (VipDriver, "process_type", vips.Process),
    (ResourceManager, "emergency_type", emergencies.File),
    (Probe, "process_type", ScriptProcess),
    (systemd_driver, "freezer", freezers.Cgroup),
    (KillRecorder, "record", lambda *arguments: None),
    (systemd_driver.UnitDriver, "hints_type", units.Hints),
    (systemd_driver, "parse_statuses", units.parse_statuses),
]


@contextlib.contextmanager
def scaled() -> Iterator[None]:
    """Apply the patches, and undo them afterward because other tests share the process."""
    before = [getattr(module, name) for module, name, _ in PATCHES]
    for module, name, size in PATCHES:
        setattr(module, name, size)
    try:
        yield
    finally:
        for (module, name, _), size in zip(PATCHES, before):
            setattr(module, name, size)
