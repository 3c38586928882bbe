"""The mutants of raftctl/config/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- P8.1: no exposed port without a secret
    Mutant(
        "exposed_port_is_configured_without_a_secret",
        "config/loader.py",
        "if node.insecure or node.secret_file is not None:",
        "if True:",
        ("unit config/errors",),
    ),
    # --- notification hooks
    Mutant(
        "per_packet_event_is_accepted",
        "config/schema.py",
        "    if fold(name) in PACKET_EVENTS:\n",
        "    if fold(name) in PACKET_EVENTS:\n        return EVENTS[0]\n",
        ("unit config/errors",),
    ),
    # --- fast paths
    Mutant(
        "client_accepts_the_node_of_another_file",
        "config/running.py",
        'if os.path.realpath(keys["config"]) == os.path.realpath(config):',
        "if keys:",
        ("unit config/running",),
    ),
    Mutant(
        "locate_resolves_cluster_nodes",
        "config/locate.py",
        "    if len(found) > 1 and len(live) != 1:",
        '    if "address" not in keys:',
        ("unit config/locate",),
    ),
    # --- P8: the HTTP pages
    Mutant(
        "damaged_key_is_accepted",
        "config/secret_file.py",
        "        tls.check_secrets(secrets)\n",
        "",
        ("unit config/secret_file",),
    ),
    Mutant(
        "interpreter_argument_is_not_checked",
        "config/interpreter.py",
        "yield from map(_from_root, _script_arguments(_INTERPRETERS[name], argv[1:]))",
        "pass",
        ("unit config/script_trust",),
    ),
    Mutant(
        "missing_script_in_a_sticky_directory_is_trusted",
        "config/permissions.py",
        "if _is_writable_by_others(directory, os.lstat(directory)):",
        "if False:",
        ("unit config/script_trust",),
    ),
    Mutant(
        "acl_write_access_is_ignored",
        "config/permissions.py",
        " and (found.st_gid != 0 or has_acl(component))",
        " and found.st_gid != 0",
        ("unit config/permissions",),
    ),
    Mutant(
        "root_service_trusts_any_data_directory",
        "config/permissions.py",
        "found += [_first_problem(_data_files(node.data_dir), node.data_dir) for node in loaded.nodes]",
        "pass",
        ("unit config/permissions",),
    ),
    Mutant(
        "root_service_trusts_the_contents_of_a_new_data_directory",
        "config/permissions.py",
        "in os.walk(data_dir):",
        'in os.walk(data_dir) if os.path.exists(f"{data_dir}/instance") else ():',
        ("unit config/permissions",),
    ),
    Mutant(
        "hint_gives_a_shared_data_directory_to_root",
        "config/permissions.py",
        "return bool(directories - _OWN_SUBDIRECTORIES)",
        "return False",
        ("unit config/permissions",),
    ),
    Mutant(
        "root_service_trusts_any_file",
        "config/permissions.py",
        "    if found and is_service(os.environ):",
        "    if False:",
        ("unit config/permissions",),
    ),
    # --- a script with the name of the built-in agent
    Mutant(
        "edited_agent_is_replaced",
        "postgres/layout.py",
        "files.has_digest(read_bytes(path), _AGENT_SHA256)",
        "True",
        ("unit postgres/layout",),
    ),
    Mutant(
        "edited_steps_are_replaced",
        "postgres/layout.py",
        " and has_usual_steps",
        "",
        ("unit postgres/layout",),
    ),
    Mutant(
        "script_accepts_a_cluster",
        "config/loader.py",
        "(replication.cluster or replication.network) and not is_postgres",
        "False",
        ("unit config/replication_key",),
    ),
)
