"""Writes a resource journal as a stopped daemon would have left it."""

import os

from raftctl.storage.datadir import JOURNAL_FILE
from raftctl.util.fs import write_atomic


def write_journal(directory, content: bytes) -> None:
    """Write the journal with the daemon's mode. With the user's umask, it might not be trusted."""
    write_atomic(os.path.join(directory, JOURNAL_FILE), content)
