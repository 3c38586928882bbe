"""The mutants of raftctl/kv/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- P3.7: the format level
    Mutant(
        "unknown_format_level_accepted",
        "kv/format_level.py",
        "    if level > FORMAT_LEVEL:\n",
        "    if False:\n",
        ("unit cluster/store/format_upgrade",),
    ),
    # --- the store quota
    Mutant(
        "store_limit_ignores_proposals_in_flight",
        "kv/quota.py",
        "        self._reserved += growth\n",
        "",
        ("unit kv/quota",),
    ),
    Mutant(
        "full_store_refuses_own_keys",
        "kv/quota.py",
        "if is_own_key(command.key) and growth",
        "if False and growth",
        ("unit kv/quota",),
    ),
    Mutant(
        "own_allowance_ignores_proposals_in_flight",
        "kv/quota.py",
        " - sum(self._exempt.values())",
        "",
        ("unit kv/quota",),
    ),
    Mutant(
        "full_store_refuses_all_writes",
        "kv/quota.py",
        "            if growth > 0 and used",
        "            if used",
        ("unit kv/quota",),
    ),
    Mutant(
        "full_store_refuses_delete_of_absent_key",
        "kv/quota.py",
        "    if command.operation != PUT:",
        "    if False:",
        ("unit kv/quota",),
    ),
    Mutant(
        "proposals_of_a_lost_leadership_fill_the_store",
        "kv/quota.py",
        "        self._growth.clear()\n        self._reserved = 0\n",
        "        return\n",
        ("unit kv/quota",),
    ),
    # --- P5.1: two queues
    Mutant(
        "proof_does_not_bind_earlier_release",
        "kv/takeover_record.py",
        "delay_ns = LONGEST_TAKEOVER_DELAY",
        "pass",
        ("unit cluster/leadership/takeover_proof",),
    ),
    # --- P6.1: the record comes first
    Mutant(
        "extended_record_shrinks",
        "kv/takeover_record.py",
        "max(record.stop_limit_ns, found.stop_limit_ns)",
        "found.stop_limit_ns",
        ("unit cluster/leadership/takeover",),
    ),
    Mutant(
        "updating_limits_changes_the_record_index",
        "kv/takeover_record.py",
        "        if record and not record.done and record.instance == found.instance:",
        "        if False:",
        ("unit cluster/leadership/takeover",),
    ),
    # --- P6.2: only a verified stop closes a record
    Mutant(
        "done_for_another_index_accepted",
        "kv/takeover_record.py",
        "    if record is None or record.index != found.record:",
        "    if record is None:",
        ("unit cluster/leadership/takeover",),
    ),
    # --- P6.10: a pause leaves the resources untouched
    Mutant(
        "silence_after_a_pause_is_proof",
        "kv/takeover_record.py",
        "is_managed=record.is_managed and not found.is_on",
        "is_managed=record.is_managed",
        ("unit cluster/leadership/maintenance", "simulation maintenance"),
    ),
    Mutant(
        "record_opens_during_a_pause",
        "kv/takeover_record.py",
        "record if pause.is_on else found",
        "found",
        ("unit cluster/leadership/maintenance",),
    ),
    Mutant(
        "stale_resume_marks_record_managed",
        "kv/takeover_record.py",
        "record.is_managed or found.pause == pause.index)",
        "True)",
        ("unit cluster/leadership/maintenance",),
    ),
    # --- `once` starts a command at most once per slot
    Mutant(
        "once_checks_only_the_last_claim",
        "kv/jobs.py",
        "offset_at) in slots:",
        "offset_at) == slots[-1]:",
        ("unit kv/jobs",),
    ),
    Mutant(
        "once_repeats_a_slot_when_the_clocks_change",
        "kv/jobs.py",
        "return start + change_s if change_s % period_s else start",
        "return start",
        ("unit kv/jobs",),
    ),
    Mutant(
        "once_catches_up_on_a_slot_that_has_run",
        "kv/jobs.py",
        "if all(other.slot(period_s, offset_at) != previous for other in record.claims):",
        "if True:",
        ("unit kv/jobs",),
    ),
    Mutant(
        "once_repeats_a_forgotten_slot",
        "kv/jobs.py",
        "        return SlotState.FORGOTTEN\n",
        "        return SlotState.FREE\n",
        ("unit kv/jobs",),
    ),
    # --- P6.20: the promise to halt
    Mutant(
        "promise_outlives_its_term",
        "kv/takeover_record.py",
        "terms == min(term - self.term, _LAST_DIGITS)",
        "term",
        ("unit cluster/leadership/takeover_promise",),
    ),
    Mutant(
        "stop_limit_is_not_rounded",
        "kv/takeover_record.py",
        "limit_ns + -limit_ns % MILLISECOND + ",
        "limit_ns + ",
        ("unit cluster/leadership/takeover_promise",),
    ),
)
