"""The mutants of raftctl/supervisor/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- P6.18: hosts that shut down keep their votes
    Mutant(
        "needed_node_is_killed",
        "supervisor/child.py",
        "isinstance(message, ipc.NodeNeeded) and not self._is_forced",
        "False",
        ("system consensus/departure",),
    ),
    Mutant(
        "needed_node_outlasts_second_signal",
        "supervisor/child.py",
        "ipc.NodeNeeded) and not self._is_forced",
        "ipc.NodeNeeded)",
        ("system consensus/departure",),
    ),
    # --- P3: segments and snapshots
    Mutant(
        "node_restarts_after_disk_failure",
        "supervisor/lifecycle.py",
        "    if status == DISK or",
        "    if",
        ("unit supervisor/lifecycle",),
    ),
    # --- P6.1: the record comes first
    Mutant(
        "cut_off_leader_stays",
        "supervisor/host.py",
        "if self._reach.problem != self._view.cut_off:",
        "if False:",
        ("story leader_loses_the_vips_network",),
    ),
    # --- P6.2: only a verified stop closes a record
    Mutant(
        "copied_directory_stops_the_originals_resources",
        "supervisor/host.py",
        "text is not None and same_boot and not same_lock",
        "False",
        ("unit supervisor/host",),
    ),
    # --- P6.4: the old host stops within the delay
    Mutant(
        "supervisor_exits_before_the_journal_is_removed",
        "supervisor/child.py",
        "not self._peers.in_flight and not awaits_removal",
        "not self._peers.in_flight",
        ("unit supervisor/child",),
    ),
    # --- P6.5: a dead supervisor is replaced
    Mutant(
        "stopping_node_is_not_pinged",
        "supervisor/child.py",
        "        self._pinger.start(self._child.send)\n        if self._transition(NodeTrigger.READY):\n",
        "        if self._transition(NodeTrigger.READY):\n            self._pinger.start(self._child.send)\n",
        ("unit supervisor/child",),
    ),
    # --- P6.9: a fence ends the wait
    Mutant(
        "fence_hook_outlives_its_node",
        "supervisor/child.py",
        "        self._host.fence.cancel()\n",
        "",
        ("unit supervisor/child",),
    ),
    # --- P4, P6: after-stop, and a hung node or supervisor
    Mutant(
        "release_before_reaping",
        "supervisor/child.py",
        "        self._reap_node()\n        if self._process:\n            self._kill_after(_EOF_TIMEOUT_NS",
        "        self._reap_node()\n        if self._process:\n"
        "            self._release(self._process)\n            self._kill_after(_EOF_TIMEOUT_NS",
        ("unit supervisor/child",),
    ),
    Mutant(
        "release_without_the_directory_lock",
        "supervisor/child.py",
        "        if process.has_lock and lease.term",
        '        self._loaded = self._loaded or ipc.NodeLoaded("n1", 3, 0, "")\n        if lease.term',
        ("unit supervisor/child",),
    ),
    Mutant(
        "watchdog_is_fed_while_a_node_hangs",
        "supervisor/systemd_notify.py",
        "        if all(node.missed_pings < WATCHDOG_MISSED_PINGS for node in nodes):",
        "        if True:",
        ("unit supervisor/systemd_notify",),
    ),
    # --- P8: the HTTP pages
    Mutant(
        "reload_adds_a_hazard",
        "supervisor/config_reload.py",
        "reload_check.require_no_new_hazard(service, before, node.config)",
        "pass",
        ("system install/hazards",),
    ),
    # --- P5, P6, P8: edge cases
    Mutant(
        "reload_skips_its_checks",
        "supervisor/config_reload.py",
        "reload_check.require_usable(find_own_service(running), edited)",
        "pass",
        ("unit supervisor/config_reload",),
    ),
    Mutant(
        "reload_adds_an_unguarded_unit",
        "supervisor/config_reload.py",
        "reload_check.require_dropins(node)",
        "pass",
        ("unit supervisor/config_reload",),
    ),
    Mutant(
        "reloads_run_concurrently",
        "supervisor/config_reload.py",
        "        if self._is_reading:",
        "        if self._is_reading and self._deadline.is_set:",
        ("unit supervisor/config_reload",),
    ),
)
