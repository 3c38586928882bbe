"""The mutants of raftctl/server/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- P6.18: hosts that shut down keep their votes
    Mutant(
        "unknown_stop_reason_counts_as_restart",
        "server/main.py",
        "is_reason_unknown=reason is None",
        "is_reason_unknown=False",
        ("system consensus/departure",),
    ),
    # --- P3: segments and snapshots
    Mutant(
        "deleted_socket_ignored",
        "server/listeners.py",
        "                self._deleted_socket = path\n",
        "                pass\n",
        ("system storage/data_directory",),
    ),
    Mutant(
        "keys_written_during_admission_are_lost",
        "server/main.py",
        "        if count and not join.discards:",
        "        if False:",
        ("unit server/main",),
    ),
    # --- group commit and deferred replies
    Mutant(
        "stale_read_miss_not_rechecked",
        "server/api.py",
        "            return self._pending.stale_read(key, text, _format_value, timeout_s)\n",
        "            raise CommandError(ErrorCode.NOT_FOUND, f'no such key \"{text}\"')\n",
        ("unit server/api",),
    ),
    Mutant(
        "dispatcher_reports_unconfirmed_leader",
        "server/api.py",
        "return None if state.state == node_states.LEADER else state",
        "return state",
        ("unit server/api",),
    ),
    # --- leader stickiness: who is sticky, and for how long (P2)
    Mutant(
        "leader_state_outlives_the_release",
        "server/loop.py",
        "                self._handle.end_lease()",
        "                pass",
        ("unit server/status",),
    ),
    # --- membership changes (pitfalls 3.7 to 3.9)
    Mutant(
        "leave_returns_before_removal_is_applied",
        "server/admin.py",
        "lambda node: node.view.removed != ORIGIN",
        "lambda node: True",
        ("unit server/api",),
    ),
    Mutant(
        "request_tokens_reused_after_restart",
        "server/inbox.py",
        "count(1 + int(random_fraction() * 2**53))",
        "count(1)",
        ("unit server/api",),
    ),
    # --- P8: invalid messages from peers
    Mutant(
        "peer_is_dialed_outside_the_second_network",
        "server/second_network.py",
        "if own and _may_be_own(config, ip)}",
        "if own and ip}",
        ("unit server/second_network",),
    ),
    Mutant(
        "vip_becomes_the_second_address",
        "server/second_network.py",
        " and not each.is_vip]",
        "]",
        ("unit server/second_network",),
    ),
    # --- P6.1: the record comes first
    Mutant(
        "member_shows_its_log_to_any_client",
        "server/status.py",
        "report and _without_logs(report)",
        "report",
        ("unit server/status",),
    ),
    Mutant(
        "log_is_sent_without_a_secret",
        "server/status.py",
        "with_logs=bool(config.secrets)",
        "with_logs=True",
        ("unit server/status",),
    ),
    # --- P6.5: a dead supervisor is replaced
    Mutant(
        "wall_clock_step_does_not_interrupt_waits",
        "server/supervisor_channel.py",
        "if self._wall_ahead_s < before_s - _SET_BACK_S:",
        "if False:",
        ("unit server/supervisor_channel",),
    ),
    Mutant(
        "orphaned_node_terminates_no_groups",
        "server/supervisor_channel.py",
        "        if group not in spared and process_groups.has_leader(group) and",
        "        if False and",
        ("unit server/supervisor_channel",),
    ),
    Mutant(
        "hung_supervisor_is_not_killed",
        "server/supervisor_channel.py",
        "        if os.getppid() == self._supervisor:",
        "        if False:",
        ("unit server/supervisor_channel",),
    ),
    # --- P6.8: a VIP is on one host
    Mutant(
        "config_error_is_quoted_to_the_group",
        "server/config_requests.py",
        "if caller.is_privileged:",
        "if caller.can_write:",
        ("unit server/config_requests",),
    ),
    Mutant(
        "vip_removal_is_not_verified",
        "server/supervisor_channel.py",
        "    return not any(vip in present for vip in vips)\n",
        "    return True\n",
        ("unit server/supervisor_channel",),
    ),
    Mutant(
        "vip_removal_ignores_a_running_vip_process",
        "server/supervisor_channel.py",
        "    while any(map(_is_running, lease_state.groups()[0])):\n",
        "    while False:\n",
        ("unit server/supervisor_channel",),
    ),
    # --- P6.9: a fence ends the wait
    Mutant(
        "fence_confirmation_never_expires",
        "server/admin.py",
        "min(timeout_s, FENCE_CONFIRM_S)",
        "timeout_s",
        ("unit cluster/store/request_outcomes",),
    ),
    # --- maintenance and operator commands
    Mutant(
        "orphaned_node_terminates_paused_resources",
        "server/supervisor_channel.py",
        "        if group not in spared and process_groups.has_leader(group) and "
        "process_groups.send_signal(group):\n",
        "        if process_groups.has_leader(group) and process_groups.send_signal(group):\n",
        ("unit server/supervisor_channel",),
    ),
    # --- replies and HTTP pages in a degraded cluster
    Mutant(
        "leader_page_ok_before_resources_start",
        "server/http_server.py",
        "        if state == node_states.LEADER and not self._handle.latest.has_started:",
        "        if False:",
        ("unit server/http_pages",),
    ),
    # --- the health check
    Mutant(
        "keys_skips_read_index",
        "server/api.py",
        '        min_index = 0 if is_stale else self._pending.request(RequestKind.READ, b"", '
        "timeout_s).revision",
        "        min_index = 0",
        ("unit server/api",),
    ),
    # --- notification hooks
    Mutant(
        "one_failed_check_loses_the_quorum",
        "server/quorum_watch.py",
        "result is False and not self._last_failed",
        "False",
        ("unit server/quorum_watch",),
    ),
    Mutant(
        "learners_count_for_a_quorum",
        "server/quorum_watch.py",
        " if member.voter]",
        "]",
        ("unit server/quorum_watch",),
    ),
    Mutant(
        "stopping_node_refuses_local_store_requests",
        "server/api.py",
        " and not (caller.is_local and is_store):",
        ":",
        ("unit server/api",),
    ),
    # --- member reports and bulk reads
    Mutant(
        "report_leaks_hook_output",
        "server/status.py",
        "self._own_problems(with_logs=bool(config.secrets))",
        "self._own_problems(with_logs=bool(config.secrets), with_output=True)",
        ("unit server/status",),
    ),
    Mutant(
        "hung_peer_disk_counts_toward_quorum",
        "server/status.py",
        "        if report and report.disk_hung:",
        "        if False:",
        ("unit server/status",),
    ),
    Mutant(
        "abandoned_report_requests_leak",
        "server/inbox.py",
        "                self.expire(token)\n            found.append",
        "            found.append",
        ("unit server/peer_calls",),
    ),
    Mutant(
        "report_waiters_unbounded",
        "server/peer_calls.py",
        "        elif waiting and action.topic and len(waiting) < _WAITING_LIMIT:",
        "        elif waiting and action.topic:",
        ("unit server/peer_calls",),
    ),
    Mutant(
        "read_page_size_unbounded", "server/api.py", " or size >= _PAGE_BYTES:", ":", ("unit server/api",)
    ),
    # --- P4, P6: after-stop, and a hung node or supervisor
    Mutant(
        "descendant_groups_are_not_published",
        "server/supervisor_channel.py",
        "    lease_state.publish_groups([*resources, *descendants][",
        "    lease_state.publish_groups([*resources][",
        ("unit server/supervisor_channel",),
    ),
    Mutant(
        "pings_are_expected_before_ready",
        "server/supervisor_channel.py",
        "        if not self._expects_pings or self._missed_pings < MAX_MISSED_PINGS:",
        "        if self._missed_pings < MAX_MISSED_PINGS:",
        ("unit server/supervisor_channel",),
    ),
    # --- fast paths
    Mutant(
        "exception_in_an_inline_tick_is_not_fatal",
        "server/loop.py",
        "            threading.excepthook(",
        "            str(",
        ("unit server/loop",),
    ),
    Mutant(
        "inline_tick_does_not_wake_the_node_thread",
        "server/loop.py",
        "        if is_early:\n",
        "        if False:\n",
        ("unit server/loop",),
    ),
    Mutant(
        "stickiness_starts_before_the_message_arrived",
        "server/loop.py",
        "        started = clock.now() ",
        "        started = self._next_tick or clock.now() ",
        ("unit cluster/store/write_cost",),
    ),
    Mutant(
        "port_in_use_not_reported",
        "server/main.py",
        'self._handlers.cannot_listen = self._handle.not_listening["address"] = problem',
        "self._handlers.cannot_listen = problem",
        ("unit server/main",),
    ),
    Mutant(
        "script_output_shown_without_permission",
        "server/api.py",
        "caller.can_write and not request.no_output",
        "not request.no_output",
        ("unit server/api",),
    ),
    # --- P8: the HTTP pages
    Mutant(
        "leader_page_is_200_everywhere",
        "server/http_server.py",
        "        return text_page(OK if state == node_states.LEADER else UNAVAILABLE, state)",
        "        return text_page(OK, state)",
        ("unit server/http_pages",),
    ),
    Mutant(
        "live_skips_event_loop",
        "server/http_server.py",
        '        self._handle.ping_loop(TIMEOUT_S)\n        return text_page(OK, "LIVE")',
        '        return text_page(OK, "LIVE")',
        ("unit server/http_pages",),
    ),
    Mutant(
        "status_page_leaks_script_output",
        "server/http_server.py",
        "cluster_status(TIMEOUT_S)), indent",
        "cluster_status(TIMEOUT_S, with_output=True)), indent",
        ("unit server/http_pages",),
    ),
    Mutant(
        "host_header_not_checked",
        "server/http_server.py",
        "        if path in _HOST_CHECKED_PATHS and",
        "        if not path and",
        ("unit server/http_pages",),
    ),
    Mutant(
        "host_starting_with_digit_counts_as_ip",
        "server/http_server.py",
        "packed(host) is not None",
        "host[:1].isdigit()",
        ("unit server/http_pages",),
    ),
    Mutant(
        "csp_allows_any_inline_style",
        "server/http_server.py",
        "style-src '{STYLE_HASH}'",
        "style-src 'unsafe-inline'",
        ("unit server/http_pages",),
    ),
    Mutant(
        "request_head_unbounded",
        "server/http_server.py",
        " and len(head) < HEAD_LIMIT:",
        ":",
        ("unit server/http_server",),
    ),
    Mutant(
        "non_http_request_not_rejected",
        "server/http_server.py",
        "        if not head[:1].isalpha():",
        "        if False:",
        ("unit server/http_server",),
    ),
    Mutant(
        "any_http_method_accepted",
        "server/http_server.py",
        "    elif method not in _METHODS:",
        "    elif False:",
        ("unit server/http_server",),
    ),
    Mutant(
        "head_has_a_body",
        "server/http_server.py",
        '(b"" if method == "HEAD" else body)',
        "body",
        ("unit server/http_server",),
    ),
    Mutant(
        "client_port_in_use_blocks_startup",
        "server/listeners.py",
        "self._try_serve(key, AddressUnavailable)",
        "self._try_serve(key, ZeroDivisionError)",
        ("unit server/main",),
    ),
    Mutant(
        "own_address_is_looked_up_once",
        "server/resolver.py",
        "                self._resolve_own()\n",
        "                pass\n",
        ("unit server/resolver",),
    ),
    Mutant(
        "names_are_looked_up_once",
        "server/resolver.py",
        "            self._changed.wait(REFRESH_S)",
        "            self._changed.wait()",
        ("unit server/resolver",),
    ),
    # --- P10: a replicated database is promoted only with current data
    Mutant(
        "clients_write_the_primary_record",
        "server/api.py",
        "if key == rules.REPLICATION_KEY:",
        "if False:",
        ("system database/promotion_requests",),
    ),
    Mutant(
        "drain_prevents_the_hand_back",
        "server/admin.py",
        "self._await_takeover(deadline_s)",
        "pass",
        ("system database/promotion_requests",),
    ),
    # --- P5, P6, P8: edge cases
    Mutant(
        "messages_after_a_directive_are_lost",
        "server/supervisor_channel.py",
        "                    return _DIRECTIVES[type(message)]",
        "                    self._pending.clear()\n                    return _DIRECTIVES[type(message)]",
        ("unit server/supervisor_channel",),
    ),
    # --- rolling restarts
    Mutant(
        "node_releases_the_lock_of_a_later_restart",
        "server/restart_lock.py",
        "before.revision != revision",
        "False",
        ("unit server/restart_lock",),
    ),
    Mutant(
        "node_ends_an_operators_pause",
        "server/restart_lock.py",
        'not is_upgrade_pause(status, names.decode(errors="replace"))',
        "False",
        ("unit server/restart_lock",),
    ),
    Mutant(
        "node_ends_the_pause_before_the_restart",
        "server/restart_lock.py",
        "if before or not is_running:",
        "if True:",
        ("unit server/restart_lock",),
    ),
    Mutant(
        "node_ends_the_pause_before_its_first_check",
        "server/restart_lock.py",
        "elif awaits_first_check(status):",
        "elif False:",
        ("unit server/restart_lock",),
    ),
    Mutant(
        "node_releases_the_lock_in_the_upgrades_pause",
        "server/restart_lock.py",
        "obstacle or self._handle.latest.upgrade_pause",
        "obstacle",
        ("unit server/restart_lock",),
    ),
    # --- miscellaneous
    Mutant(
        "regained_quorum_is_rate_limited",
        "server/quorum_watch.py",
        "self.has_quorum is not False and ",
        "",
        ("unit server/quorum_watch",),
    ),
    Mutant(
        "timed_out_call_stays_queued",
        "server/node_handle.py",
        "            call.drop()",
        "",
        ("unit net/edge_cases",),
    ),
    # --- P10: who accepts the loss of what a replica cannot carry
    Mutant(
        "loss_blocks_a_restart",
        "server/admin.py",
        "is_optional=not request.for_restart",
        "is_optional=True",
        ("unit server/admin",),
    ),
    Mutant(
        "every_drain_accepts_a_loss",
        "server/admin.py",
        "is_optional=not is_unconditional",
        "is_optional=False",
        ("unit server/admin",),
    ),
)
