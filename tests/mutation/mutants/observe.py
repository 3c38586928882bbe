"""The mutants of raftctl/observe/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- alerts
    Mutant(
        "alert_clears_a_difference_while_a_host_is_away",
        "observe/alerts.py",
        "EVERY_MEMBER if code in _COMPARISONS else member",
        "member",
        ("unit observe/observations",),
    ),
    # --- member reports and bulk reads
    Mutant(
        "malformed_field_drops_whole_report",
        "observe/report.py",
        "_DEPTH_LIMIT), lenient=True)",
        "_DEPTH_LIMIT))",
        ("unit server/status",),
    ),
    Mutant(
        "agent_progress_is_public",
        "observe/databases.py",
        "(report.progress or None) if with_output else None",
        "report.progress or None",
        ("unit observe/databases",),
    ),
    Mutant(
        "agent_error_output_is_public",
        "observe/databases.py",
        "report.error if with_output else",
        "report.error if True else",
        ("unit observe/databases",),
    ),
    # --- P8: the HTTP pages
    Mutant(
        "label_not_escaped", "observe/metrics.py", "{_escape(text)}", "{text}", ("unit server/http_pages",)
    ),
    # --- P9: the history
    Mutant(
        "restart_repeats_elections",
        "observe/history.py",
        "entry.term <= self._inherited_term",
        "False",
        ("unit observe/history",),
    ),
    Mutant(
        "program_events_evict_recent_entries",
        "observe/history.py",
        "        if entry.event not in _NOT_IN_MEMORY:",
        "        if True:",
        ("unit observe/history",),
    ),
    Mutant(
        "dropped_history_entries_not_counted",
        "observe/history.py",
        "            entry = entry._replace(dropped=self._dropped)\n",
        "",
        ("unit observe/history",),
    ),
    Mutant(
        "history_write_error_kills_thread",
        "observe/history.py",
        "        except OSError as error:\n            if not self._failed:",
        "        except ZeroDivisionError as error:\n            if not self._failed:",
        ("unit observe/history",),
    ),
    # --- rolling restarts
    Mutant(
        "upgrade_disarms_the_watchdog",
        "observe/restart_recovery.py",
        "is_noticed or node.watchdog",
        "is_noticed",
        ("unit observe/restart_recovery",),
    ),
    Mutant(
        "restart_ignores_down_voters",
        "observe/restart_recovery.py",
        "    return len(connected) >= min(voters_needed, len(others))",
        "    return True",
        ("unit cli/install/rolling_restart",),
    ),
    Mutant(
        "restart_lock_is_released_before_catching_up",
        "observe/restart_recovery.py",
        "state.last_applied < self._target",
        "False",
        ("unit cli/install/rolling_restart",),
    ),
    # --- doctor: missing reports and leaked secrets
    Mutant(
        "missing_doctor_report_counts_as_ok",
        "observe/doctor.py",
        "if row.connected and row.name not in reports",
        "if False",
        ("unit observe/doctor_rules",),
    ),
    # --- the findings of a built-in agent
    Mutant(
        "findings_are_no_problems",
        "observe/databases.py",
        "for finding in database.findings:",
        "for finding in ():",
        ("unit observe/databases",),
    ),
    Mutant(
        "drill_passes_an_unusable_database",
        "observe/drill.py",
        "problem.code is ProblemCode.DATABASE_UNUSABLE and problem.host == name",
        "False",
        ("unit observe/databases",),
    ),
    # --- P10: a failover loses no confirmed commit
    Mutant(
        "asynchronous_mode_is_no_problem",
        "observe/databases.py",
        "if remedy:",
        "if False:",
        ("unit observe/databases",),
    ),
    Mutant(
        "single_copy_is_no_problem",
        "observe/databases.py",
        "if name := _find_only_copy(members, summary):",
        "if name := '':",
        ("unit observe/databases",),
    ),
    Mutant(
        "single_copy_alerts_after_a_switchover",
        "observe/alerts.py",
        "or problem.code in _SETTLING[1:]",
        "",
        ("unit observe/databases",),
    ),
    Mutant(
        "single_copy_alerts_during_a_reboot",
        "observe/alerts.py",
        "ProblemCode.NO_STANDBY, ProblemCode.DATABASE_SINGLE_COPY,",
        "ProblemCode.NO_STANDBY,",
        ("unit observe/databases",),
    ),
    # --- P10: restores
    Mutant(
        "reads_go_to_a_chosen_restore",
        "observe/databases.py",
        'if database.is_restored: return "the database is restored from a backup"',
        'if False: return "the database is restored from a backup"',
        ("unit observe/databases",),
    ),
)
