"""Ends what an emergency start or a pause would carry through a soft reboot (P6.10, P6.14).

That stops every unit, but keeps /run, the addresses and the boot ID; see systemd-soft-reboot.service(8). It
does not end a failed stop, because the kernel may still hold a disk.
"""

from __future__ import annotations

import logging
import os

from raftctl.config.schema import NodeConfig
from raftctl.config.vips import VirtualAddress
from raftctl.failover.journal import encode_journal, peek_journal
from raftctl.failover.model import Kind
from raftctl.resources import emergency
from raftctl.resources.systemd import guards, systemctl
from raftctl.resources.vip import unmanaged
from raftctl.storage.datadir import JOURNAL_FILE, read_journal
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import write_atomic

_TARGET = "soft-reboot.target"


def prepare(node: NodeConfig, log: logging.Logger) -> None:
    """Leave `node` as a reboot would, if a soft one has begun. The caller must hold its directory's lock."""
    try:
        journal = peek_journal(read_journal(node.data_dir))
        paused = journal.resources if journal.pause else ()
        left = (*paused, *emergency.read(node.data_dir).resources)
        if not (left and "INVOCATION_ID" in os.environ and systemctl.query([_TARGET])[_TARGET].has_job):
            return
        log.info("soft reboot: the resources stay down afterward")
        if error := guards.StartFlag(node.service_name).forbid("a managed unit"):
            log.error("%s", error)
        if vips := [VirtualAddress(each.name, each.prefix) for each in left if each.kind is Kind.VIP]:
            unmanaged.remove(vips)
        if paused:
            interrupted = encode_journal(journal._replace(intact=False))
            write_atomic(os.path.join(node.data_dir, JOURNAL_FILE), interrupted)
    except (RaftctlError, OSError) as error:
        log.error("cannot prepare for a soft reboot: %s", error)
