"""The mutants of raftctl/redis/, and of the rule that a cluster has one database."""

from mutation.mutant import Mutant

_RULES = ("unit redis/rules",)
_LAYOUT = ("unit redis/layout",)
_FAILOVER = ("system redis/failover",)
_SETTINGS = ("system redis/settings",)

MUTANTS = (
    # --- P10: positions
    Mutant(
        "redis_forgets_that_it_had_the_data",
        "redis/rules.py",
        "is_marked or has_keys(info)",
        "has_keys(info)",
        _FAILOVER,
    ),
    Mutant("redis_with_keys_is_empty", "redis/rules.py", "is_marked or has_keys(info)", "is_marked", _RULES),
    Mutant(
        "redis_counts_without_a_backlog",
        "redis/rules.py",
        'elif info["repl_backlog_active"] != "0":',
        "elif True:",
        _RULES,
    ),
    Mutant(
        "redis_trusts_an_outdated_log", "redis/server.py", "is_rewriting and has_new_log", "False", _FAILOVER
    ),
    Mutant(
        "redis_loads_with_a_position", "redis/server.py", 'if info["loading"] != "0":', "if False:", _FAILOVER
    ),
    Mutant(
        "redis_primary_does_not_count",
        "redis/server.py",
        'info if info["repl_backlog_active"] != "0" else self._begin_counting()',
        "info",
        _FAILOVER,
    ),
    Mutant(
        "redis_copy_ends_before_the_disk",
        "redis/rules.py",
        '"1" in (info["aof_rewrite_scheduled"], info["aof_rewrite_in_progress"])',
        "False",
        _RULES,
    ),
    # --- P10: a replica copies only the promotion that it follows
    Mutant(
        "redis_token_ignores_the_promotion",
        "redis/rules.py",
        'f"{promotion}.{digest(password)}"',
        'f".{digest(password)}"',
        _RULES,
    ),
    Mutant("redis_keeps_earlier_tokens", "redis/server.py", 'USER, "reset", "on"', 'USER, "on"', _FAILOVER),
    Mutant(
        "redis_follower_keeps_its_replicas",
        "redis/server.py",
        'self.ask(*READ_ONLY)\n        self.ask("ACL", "DELUSER", USER)',
        "self.ask(*READ_ONLY)",
        _FAILOVER,
    ),
    Mutant(
        "redis_acl_load_readmits_replicas",
        "redis/server.py",
        'USER in users and info.get("master_port", "0") != "0"',
        "False",
        _FAILOVER,
    ),
    # --- P10: demote and save
    Mutant(
        "redis_demote_spares_a_hung_primary",
        "redis/server.py",
        "os.kill(pid, signal.SIGKILL)",
        "os.kill(pid, 0)",
        _FAILOVER,
    ),
    Mutant(
        "redis_demote_trusts_a_missing_process", "redis/server.py", "if not pids:", "if False:", _FAILOVER
    ),
    Mutant(
        "redis_demote_syncs_nothing",
        "redis/server.py",
        "os.fdatasync(file.fileno())",
        "file.fileno()",
        _FAILOVER,
    ),
    Mutant("redis_save_keeps_replicating", "redis/main.py", "server.ask(*READ_ONLY)", "pass", _FAILOVER),
    Mutant("redis_save_needs_no_room", "redis/main.py", "_require_room(COPIES, size)", "pass", _FAILOVER),
    Mutant(
        "redis_save_leaves_a_partial_copy",
        "redis/main.py",
        "cleanup.callback(remove_file, partial)",
        "pass",
        _FAILOVER,
    ),
    Mutant("redis_keeper_spares_a_hung_primary", "redis/layout.py", "kill -KILL", "kill -0", _LAYOUT),
    # --- maxmemory
    Mutant(
        "redis_promotion_evicts",
        "redis/server.py",
        'self.ask("CONFIG", "SET", "maxmemory", str(wanted))',
        "pass",
        _FAILOVER,
    ),
    Mutant("redis_full_cache_grows", "redis/rules.py", "if primary_limit is None:", "if True:", _RULES),
    Mutant(
        "redis_lower_limit_is_not_reported",
        "redis/rules.py",
        'is_lower(int(own["maxmemory"]), int(theirs["maxmemory"]))',
        "False",
        _RULES,
    ),
    # --- users, commands and connections
    Mutant(
        "redis_missing_user_is_not_reported",
        "redis/inspection.py",
        "found[FindingKind.USERS] = locked",
        "found[FindingKind.USERS] = []",
        _SETTINGS,
    ),
    Mutant(
        "redis_other_password_is_not_reported",
        "redis/inspection.py",
        'found[FindingKind.USERS] = ["default"]',
        "pass",
        _SETTINGS,
    ),
    Mutant(
        "redis_acl_load_locks_out_replicas",
        "redis/server.py",
        "rules.find_promotion(token) is not None",
        "False",
        _SETTINGS,
    ),
    Mutant(
        "redis_acl_load_opens_the_server",
        "redis/server.py",
        '"nopass" in default and self.password',
        "False",
        _SETTINGS,
    ),
    Mutant(
        "redis_renamed_command_is_accepted",
        "redis/server.py",
        "is_allowed = False",
        "is_allowed = True",
        _SETTINGS,
    ),
    Mutant(
        "redis_forbidden_command_fails_a_poll",
        "redis/server.py",
        'error.code not in ("NOPERM", "ERR")',
        "True",
        _SETTINGS,
    ),
    Mutant(
        "redis_error_shows_arguments",
        "redis/connection.py",
        "text.partition(', with args')[0]",
        "text",
        _SETTINGS,
    ),
    Mutant(
        "redis_error_ends_the_connection",
        "redis/server.py",
        'isinstance(error, ReplyError) and error.code != "NOAUTH"',
        "False",
        _SETTINGS,
    ),
    Mutant(
        "redis_promotion_uses_an_old_password",
        "redis/server.py",
        'self.poll()[0]["role"]',
        'self.read_info()["role"]',
        _SETTINGS,
    ),
    Mutant(
        "redis_with_data_gets_a_new_password",
        "redis/checks.py",
        "not password and rules.has_keys(info)",
        "False",
        _SETTINGS,
    ),
    # --- one database
    Mutant(
        "two_agents_are_accepted",
        "config/loader.py",
        "len(argv) > 1 and all(",
        "False and all(",
        ("unit config/replication_key",),
    ),
    Mutant(
        "agents_can_be_swapped",
        "resources/database/builtin.py",
        "other not in (None, layout)",
        "False",
        ("unit cli/install/database_setup",),
    ),
    # --- P10: rebuilds
    Mutant(
        "rebuild_of_redis_only_streams",
        "redis/server.py",
        '[("REPLICAOF", "NO", "ONE")] * is_rebuild',
        "[]",
        ("system redis/rebuild",),
    ),
    Mutant(
        "rebuild_saves_no_damaged_log",
        "redis/main.py",
        "is_rebuild and (damaged := server.revive())",
        "False",
        ("system redis/rebuild",),
    ),
    Mutant(
        "rebuild_takes_a_stopped_server_s_log",
        "redis/server.py",
        "os.rename(aside, log)",
        "pass",
        ("system redis/rebuild",),
    ),
)
