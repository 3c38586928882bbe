"""The mutants of raftctl/util/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- P6: nothing is left running when a host lets go
    Mutant(
        "command_is_over_with_its_group",
        "util/process_groups.py",
        " or session_groups(group)",
        "",
        ("unit resources/lead",),
    ),
    # --- P3: segments and snapshots
    Mutant(
        "root_follows_untrusted_symlinks",
        "util/fs.py",
        "    if owner != 0:",
        "    if False:",
        ("unit util/fs",),
    ),
    # --- P2: leader stickiness and leases
    Mutant(
        "lease_by_the_slower_clock",
        "util/instants.py",
        "        return self.boot < end.boot and self.raw < end.raw",
        "        return self.boot < end.boot or self.raw < end.raw",
        ("simulation slewed",),
    ),
    Mutant(
        "stickiness_by_the_faster_clock",
        "util/instants.py",
        "        return self.boot >= end.boot and self.raw >= end.raw",
        "        return self.boot >= end.boot or self.raw >= end.raw",
        ("unit util/instants",),
    ),
    # --- P5.4: a hook that hangs is killed
    Mutant(
        "group_that_ignores_term_is_never_killed",
        "util/process_groups.py",
        "        self._kill_timer = loop.at(self.kill_at, self._kill)\n",
        "        self._kill_timer = loop.after(1 << 60, self._kill)\n",
        ("unit util/process_groups",),
    ),
    # --- P6: `lead` commands
    Mutant(
        "any_parent_counts_as_a_subreaper",
        "util/descendants.py",
        " if is_reaper else ()",
        "",
        ("unit util/descendants",),
    ),
    Mutant(
        "helper_claims_the_children_of_another_user",
        "util/descendants.py",
        " and process_groups.owner(parent) == process_groups.owner(reaper)",
        "",
        ("unit util/descendants",),
    ),
    Mutant(
        "descendants_of_other_users_are_killed",
        "util/descendants.py",
        "if process_groups.may_signal(user, pid):",
        "if True:",
        ("unit util/descendants",),
    ),
    Mutant(
        "descendant_that_forks_during_the_walk_is_missed",
        "util/descendants.py",
        " and before == self._children() == self._children()",
        "",
        ("unit util/descendants",),
    ),
    # --- the health check
    Mutant(
        "descendants_missed_without_proc_children",
        "util/process_groups.py",
        "    return lambda parent: children.pop(parent, [])",
        "    return _read_children",
        ("unit util/process_groups",),
    ),
    Mutant(
        "descendant_groups_not_terminated",
        "util/process_groups.py",
        "        self._groups = _with_descendants(group.number, with_session=with_session)",
        "        self._groups = [group.number]",
        ("unit util/process_groups",),
    ),
    # --- `lead` commands in `status` and `history`
    Mutant(
        "unreadable_exit_status_is_0",
        "util/process_groups.py",
        "    try:\n"
        '        os.readlink(f"/proc/{group.number}/exe")\n'
        "    except FileNotFoundError:\n"
        "        return os.waitstatus_to_exitcode(int(fields[_STATUS]))\n"
        "    except OSError:\n"
        "        return None\n"
        "    return None\n",
        "    return os.waitstatus_to_exitcode(int(fields[_STATUS]))\n",
        ("unit util/process_groups",),
    ),
    # --- P4, P6: after-stop, and a hung node or supervisor
    Mutant(
        "reused_pid_is_killed",
        "util/process_groups.py",
        "    return group.start_ticks != 0 and of(group.number) == group",
        "    return group.start_ticks != 0",
        ("unit cli/after_stop",),
    ),
    # --- P8: the HTTP pages
    Mutant(
        "log_close_error_is_fatal",
        "util/logs.py",
        "            with contextlib.suppress(OSError):",
        "            with contextlib.suppress(KeyError):",
        ("unit util/logs",),
    ),
    Mutant(
        "non_ascii_address_accepted",
        "util/addresses.py",
        "    if not (text.isascii() and text.isprintable()):",
        "    if False:",
        ("unit server/api",),
    ),
    Mutant(
        "tls_accepts_any_certificate_signed_by_our_key",
        "util/tls.py",
        " if secret.certificate == certificate)",
        ")",
        ("unit util/tls",),
    ),
    Mutant(
        "tls_1_2_is_accepted",
        "util/tls.py",
        "ssl.TLSVersion.TLSv1_3",
        "ssl.TLSVersion.TLSv1_2",
        ("unit util/tls",),
    ),
    Mutant(
        "tls_checks_validity_dates",
        "util/tls.py",
        "|= _PARTIAL_CHAIN | _NO_CHECK_TIME",
        "|= _PARTIAL_CHAIN",
        ("unit util/tls",),
    ),
    Mutant(
        "tls_confuses_keys_with_the_same_subject",
        "util/tls.py",
        "|= _PARTIAL_CHAIN | _NO_CHECK_TIME",
        "|= _NO_CHECK_TIME",
        ("unit util/tls",),
    ),
    Mutant(
        "tls_issues_session_tickets",
        "util/tls.py",
        "context.num_tickets = 0",
        "context.num_tickets = 1",
        ("unit util/tls",),
    ),
    Mutant(
        "only_first_record_of_a_read_is_decrypted",
        "util/tls.py",
        "            while self.is_open and self._incoming.pending:",
        "            if self.is_open and self._incoming.pending:",
        ("unit util/tls",),
    ),
    Mutant(
        "only_first_secret_is_checked_for_damage",
        "util/tls.py",
        "secrets[position:] + secrets[:position]",
        "secrets",
        ("unit util/tls",),
    ),
    # --- P9: the history
    Mutant(
        "unbounded_worker_queue",
        "util/logs.py",
        "        if self._queue.qsize() >= self._limit:",
        "        if False:",
        ("unit util/logs",),
    ),
    # --- P5, P6, P8: edge cases
    Mutant(
        "unbounded_json_nesting",
        "util/strict_json.py",
        "            _check_depth(found)\n",
        "            pass\n",
        ("unit util/strict_json",),
    ),
)
