"""The mutants of raftctl/postgres/."""

from mutation.mutant import Mutant

_RULES = ("unit postgres/rules",)
_SLOTS = ("unit postgres/slots",)
_FAILOVER = ("system postgres/failover",)

MUTANTS = (
    # --- P10: histories
    Mutant(
        "postgres_history_ignores_the_lineage",
        "postgres/rules.py",
        "(self.lineage or hostname.encode())",
        "hostname.encode()",
        _RULES,
    ),
    Mutant(
        "postgres_timeline_needs_no_segment",
        "postgres/rules.py",
        "for name in present if len(name) == 24",
        "for name in present",
        _RULES,
    ),
    Mutant(
        "postgres_promotion_leaves_no_comment",
        "postgres/server.py",
        'self._add_comment(f"raftctl promotion {promotion}")',
        'self._add_comment("raftctl promotion")',
        _FAILOVER,
    ),
    Mutant(
        "postgres_follows_another_cluster",
        "postgres/rules.py",
        "local.system != source.system or ",
        "",
        _RULES,
    ),
    Mutant(
        "postgres_follows_a_twin",
        "postgres/rules.py",
        " or not source.history.startswith(local.timeline.lineage)",
        "",
        _RULES,
    ),
    Mutant(
        "postgres_with_tables_is_empty",
        "postgres/server.py",
        ' or self.query_in("template1", _MADE)',
        "",
        _FAILOVER,
    ),
    # --- P10: no write is lost unseen
    Mutant("postgres_always_may_discard", "postgres/rules.py", "if not may_discard:", "if False:", _RULES),
    Mutant(
        "postgres_trusts_the_first_timeline",
        "postgres/rules.py",
        "if fork is None or not has_lineage:",
        "if fork is None:",
        _RULES,
    ),
    Mutant(
        "postgres_copies_over_own_writes",
        "postgres/rules.py",
        "and local.offset <= fork and",
        "and",
        _RULES,
    ),
    Mutant(
        "postgres_transaction_name_hides_a_prepare",
        "postgres/rules.py",
        '_HARMLESS_RECORD.match(record.partition("desc: ")[2])',
        "_HARMLESS_RECORD.search(record)",
        _RULES,
    ),
    Mutant(
        "postgres_unreadable_wal_is_no_write",
        "postgres/standby.py",
        '_say(f"cannot tell which writes the primary lacks: {error}")',
        "return True",
        _FAILOVER,
    ),
    Mutant(
        "postgres_saves_no_wal",
        "postgres/data_directory.py",
        "start >= first and",
        "start > first and",
        _FAILOVER,
    ),
    Mutant(
        "postgres_former_primary_keeps_its_source",
        "postgres/server.py",
        """self.query("alter system set primary_conninfo = ''", _PROMOTION_S)""",
        "pass",
        _FAILOVER,
    ),
    Mutant(
        "postgres_signals_a_stale_pid",
        "postgres/server.py",
        "if not self.find_postmaster():",
        "if False:",
        _FAILOVER,
    ),
    # --- the host's files
    Mutant(
        "postgres_copy_replaces_host_files",
        "postgres/data_directory.py",
        "if name != AUTO_CONF:",
        "if False:",
        _FAILOVER,
    ),
    Mutant(
        "postgres_repeated_copy_forgets_host_files",
        "postgres/data_directory.py",
        "if not self._server.has_data:",
        "if False:",
        ("system postgres/interruptions",),
    ),
    # --- slots
    Mutant("postgres_drops_a_slot_in_use", "postgres/slots.py", "if slot.is_active:", "if False:", _SLOTS),
    Mutant(
        "postgres_copy_advances_the_primarys_slot",
        "postgres/slots.py",
        "(slot.is_active or name in own) and ",
        "",
        _SLOTS,
    ),
    Mutant("postgres_drops_an_own_slot", "postgres/slots.py", "if name not in own:", "if True:", _SLOTS),
    Mutant(
        "postgres_replaces_an_own_slot",
        "postgres/slots.py",
        "name not in own and _must_replace",
        "_must_replace",
        _SLOTS,
    ),
    Mutant(
        "postgres_replaced_slot_passes_the_primarys",
        "postgres/slots.py",
        " and redo <= theirs.offset",
        "",
        _SLOTS,
    ),
    Mutant(
        "postgres_former_primary_owns_its_slots",
        "postgres/slots.py",
        "present if self.known is None else self.known",
        "self.known or ()",
        _SLOTS,
    ),
)
