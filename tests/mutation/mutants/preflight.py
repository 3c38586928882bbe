"""The mutants of raftctl/preflight/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- P8: the HTTP pages
    Mutant(
        "hint_gives_a_system_directory_to_the_service_user",
        "preflight/file_check.py",
        "elif os.path.isdir(denied):",
        "elif False:",
        ("unit preflight/rules",),
    ),
    Mutant(
        "replaced_host_is_refused_for_a_hazard",
        "preflight/hazards.py",
        "return any(hello.cluster_id and not hello.never_ran for hello in hellos)",
        "return False",
        ("unit preflight/hazards",),
    ),
    Mutant(
        "mount_without_noauto_is_only_a_warning",
        "preflight/rules.py",
        'Rule("fstab", DefectKind.HAZARD,',
        'Rule("fstab", DefectKind.ADVICE,',
        ("unit preflight/hazards",),
    ),
    Mutant(
        "hidden_disk_is_only_a_warning",
        "preflight/rules.py",
        'Rule("hidden-disk", DefectKind.HAZARD,',
        'Rule("hidden-disk", DefectKind.ADVICE,',
        ("unit preflight/hazards",),
    ),
    Mutant(
        "removable_alias_is_only_a_warning",
        "preflight/rules.py",
        'Rule("alias", DefectKind.HAZARD,',
        'Rule("alias", DefectKind.ADVICE,',
        ("unit preflight/hazards",),
    ),
    Mutant(
        "docker_container_is_only_a_warning",
        "preflight/rules.py",
        'Rule("container", DefectKind.HAZARD,',
        'Rule("container", DefectKind.ADVICE,',
        ("unit preflight/hazards",),
    ),
    Mutant(
        "ordering_cycle_is_only_a_warning",
        "preflight/rules.py",
        'Rule("cycle", DefectKind.HAZARD,',
        'Rule("cycle", DefectKind.ADVICE,',
        ("unit preflight/hazards",),
    ),
    Mutant(
        "large_group_with_timer_is_only_a_warning",
        "preflight/rules.py",
        'Rule("timer-group", DefectKind.HAZARD,',
        'Rule("timer-group", DefectKind.ADVICE,',
        ("unit preflight/hazards",),
    ),
    Mutant(
        "foreign_vip_is_only_a_warning",
        "preflight/rules.py",
        'Rule("foreign-vip", DefectKind.HAZARD,',
        'Rule("foreign-vip", DefectKind.ADVICE,',
        ("unit preflight/hazards",),
    ),
    Mutant(
        "short_delay_with_units_is_only_a_warning",
        "preflight/rules.py",
        'Rule("unit-delay", DefectKind.HAZARD,',
        'Rule("unit-delay", DefectKind.ADVICE,',
        ("unit preflight/hazards",),
    ),
    Mutant(
        "bare_number_is_only_a_warning",
        "preflight/rules.py",
        'Rule("bare-number", DefectKind.HAZARD,',
        'Rule("bare-number", DefectKind.ADVICE,',
        ("unit preflight/notation_check",),
    ),
    Mutant(
        "blank_in_a_path_is_only_a_warning",
        "preflight/rules.py",
        'Rule("blank", DefectKind.HAZARD,',
        'Rule("blank", DefectKind.ADVICE,',
        ("unit preflight/notation_check",),
    ),
    Mutant(
        "octal_address_is_only_a_warning",
        "preflight/rules.py",
        'Rule("octal", DefectKind.HAZARD,',
        'Rule("octal", DefectKind.ADVICE,',
        ("unit preflight/notation_check",),
    ),
    Mutant(
        "list_of_scripts_is_only_a_warning",
        "preflight/rules.py",
        'Rule("script-list", DefectKind.HAZARD,',
        'Rule("script-list", DefectKind.ADVICE,',
        ("unit preflight/notation_check",),
    ),
    Mutant(
        "utf16_script_is_only_a_warning",
        "preflight/rules.py",
        'Rule("encoding", DefectKind.HAZARD,',
        'Rule("encoding", DefectKind.ADVICE,',
        ("unit preflight/notation_check",),
    ),
)
