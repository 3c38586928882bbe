"""What a built-in agent finds besides its position, and which findings forbid a planned switchover. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

# These keep a report small.
NAME_LIMIT = 8
_LENGTH_LIMIT = 130


class FindingKind(enum.Enum):
    """The values appear in JSON output."""

    UNPREPARED = "unprepared"
    UNLOGGED = "unlogged_tables"
    LOGICAL_SLOTS = "logical_slots"
    TABLESPACES = "tablespaces"
    IDLE_SLOTS = "idle_slots"
    SETTINGS = "settings"
    UNUSABLE = "unusable_databases"
    UNHEARD = "unheard_addresses"
    CONF_ERRORS = "configuration_errors"
    RESTART = "pending_restart"
    ARCHIVE = "archive_failures"
    USERS = "users"
    COMMANDS = "commands"


# The values of "acceptLoss".
LOSSES = {"unlogged tables": FindingKind.UNLOGGED, "logical slots": FindingKind.LOGICAL_SLOTS}
_WORDING = {
    FindingKind.UNPREPARED: ("the database is not prepared for replication", "run there: raftctl apply"),
    FindingKind.UNLOGGED: (
        "a switchover or restart empties the unlogged tables {}",
        'run ALTER TABLE NAME SET LOGGED, or accept that with "acceptLoss": "unlogged tables"',
    ),
    FindingKind.LOGICAL_SLOTS: (
        "a switchover strands the subscribers of the logical slots {}, which no standby has",
        'drop the subscriptions that you no longer need, or accept that with "acceptLoss": "logical slots"',
    ),
    FindingKind.TABLESPACES: (
        "a replica cannot copy the tablespaces {}",
        "move their tables to pg_default, and then drop the empty tablespaces",
    ),
    FindingKind.IDLE_SLOTS: (
        "the unused slots {} keep WAL",
        "start their consumers; a logical slot on a former primary works again after a switchover back; only "
        "if a consumer will never need its pending changes, drop its slot with pg_drop_replication_slot",
    ),
    FindingKind.SETTINGS: (
        "the database differs from the primary{host} in {}",
        "make the change on each server, also one of ALTER SYSTEM or CONFIG SET, and put it into effect",
    ),
    FindingKind.CONF_ERRORS: (
        "PostgreSQL can neither reload nor start, because of an error in {}",
        "fix it now; as a primary, it could not stop waiting for a replica that fails",
    ),
    FindingKind.RESTART: (
        "a new value of {} awaits a restart of the database",
        "run raftctl deploy with your directory, or else raftctl apply on each server",
    ),
    FindingKind.ARCHIVE: (
        "archive_command fails for {}, so WAL piles up, and backups are incomplete",
        "its log in /var/log/postgresql says why",
    ),
    FindingKind.USERS: (
        "a switchover would lock out the users {}, which are not as on the primary{host}",
        "run ACL SETUSER on each server, and then ACL SAVE or CONFIG REWRITE",
    ),
    FindingKind.COMMANDS: (
        "raftctl needs the commands {}, which are renamed or forbidden",
        "remove their rename-command lines, and allow them for the user default",
    ),
    FindingKind.UNUSABLE: (
        "PostgreSQL accepts no connection to {}",
        "its log in /var/log/postgresql says why, such as a missing locale",
    ),
    FindingKind.UNHEARD: (
        "listen_addresses misses {}",
        "set it to '*' in the postgresql.conf of your directory, and deploy",
    ),
}


class DatabaseFinding(NamedTuple):
    """`names` are those of tables, slots, settings or the like. With `has_more`, they are only the first."""

    kind: FindingKind
    names: tuple[str, ...] = ()
    has_more: bool = False

    def describe(self, primary: str = "") -> str:
        names = ", ".join(self.names) + (" and more" if self.has_more else "")
        return _WORDING[self.kind][0].format(names, host=primary and f" on {primary}")

    @property
    def hint(self) -> str:
        return _WORDING[self.kind][1]


def summarize(kind: FindingKind, names: Sequence[str], *, has_more: bool = False) -> DatabaseFinding:
    """Return a finding within the limits, and safe to display."""
    shown = (
        "".join(char if char.isprintable() else "?" for char in name[:_LENGTH_LIMIT])
        for name in names[:NAME_LIMIT]
    )
    return DatabaseFinding(kind, tuple(shown), has_more or len(names) > NAME_LIMIT)


def find_loss(findings: Iterable[DatabaseFinding], *, accepted: Iterable[str] = ()) -> DatabaseFinding | None:
    """Return what a primary with these `findings` would lose in a switchover, apart from the `accepted`."""
    kinds = [kind for name, kind in LOSSES.items() if name not in accepted]
    return next((each for each in findings if each.kind in kinds), None)
