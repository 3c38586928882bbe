"""The format of the journal, and the controller's knowledge of which version of it is on disk."""

from __future__ import annotations

import json

from raftctl.failover.model import Journal, WriteJournal
from raftctl.util import codec
from raftctl.util.quantities import SECOND

_RETRY_NS = SECOND


def encode_journal(journal: Journal) -> bytes:
    return json.dumps(codec.encode(journal)).encode("ascii") + b"\n"


def parse_journal(text: str) -> Journal:
    """Return the journal in `text`; raise `ValueError` if it is damaged."""
    # Not `strict_json`: the path of a script may contain surrogate escapes.
    try:
        return codec.decode(Journal, json.loads(text))
    except RecursionError:
        raise ValueError("nested too deeply") from None


def peek_journal(text: str | None) -> Journal:
    """Return the journal in `text`, or an empty one if there is none or it is damaged."""
    try:
        return parse_journal(text or "")
    except ValueError:
        return Journal()


class JournalSync:
    """Keeps the file equal to the controller's state, with one write in flight at a time.

    `saved` is the last version known to be durable. `error` is that of the last write, "" if it succeeded.
    """

    def __init__(self, saved: Journal | None = None) -> None:
        self.saved = saved
        self.error = ""
        self.retry_at_ns = 0
        self._write: WriteJournal | None = None

    def is_at(self, wanted: Journal | None) -> bool:
        """Return True if the file certainly contains `wanted`."""
        return self._write is None and not self.error and self.saved == wanted

    @property
    def may_be_paused(self) -> bool:
        """True if a crash now could leave a journal that tells the next run not to touch anything."""
        versions = self.saved, self._write.journal if self._write else None
        return any(journal and journal.pause for journal in versions)

    def next_write(self, now_ns: int, wanted: Journal | None) -> WriteJournal | None:
        """Return the write to start now, if any."""
        if self._write or self.is_at(wanted) or now_ns < self.retry_at_ns:
            return None
        self._write = WriteJournal(wanted)
        return self._write

    def complete(self, now_ns: int, error: str) -> None:
        if error:
            self.retry_at_ns = now_ns + _RETRY_NS
        elif self._write:
            self.saved = self._write.journal
        self._write = None
        self.error = error
