"""The table of rules, and `examine`, which runs it.

`check-config`, `svcinstall`, `svcrestart`, `apply`, a reload and `doctor` all call `examine`, and differ only
in which kinds of findings stop them.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Callable, NamedTuple

from raftctl.config import permissions
from raftctl.config.command_line import SERVICE_PATH, OutsideServicePath
from raftctl.config.pending import AddedItems
from raftctl.config.schema import Check, NodeConfig
from raftctl.failover.model import Script
from raftctl.preflight import (
    cycle_check,
    database_check,
    disk_check,
    docker_check,
    file_check,
    hook_check,
    login_check,
    network_check,
    notation_check,
    order_check,
    script_check,
    service_path,
    settings_check,
    starter_check,
    unit_check,
    vip_check,
    watchdog_check,
)
from raftctl.preflight.script_check import CheckedScript
from raftctl.preflight.site import Hazard, Manager, Service, Site, make_site
from raftctl.preflight.unit_view import UnitQueryError
from raftctl.util.errors import RaftctlError, UsageError, join_clauses


class DefectKind(enum.Enum):
    """What a finding is about."""

    PATH_UNUSABLE = enum.auto()  # of a log file or a data directory
    PROGRAM_MISSING = enum.auto()
    DATA_EXPOSED = enum.auto()
    UNITS_NOT_ALLOWED = enum.auto()
    UNIT_UNGUARDED = enum.auto()
    UNIT_UNAVAILABLE = enum.auto()
    DATABASE_UNUSABLE = enum.auto()
    SOCKET_LATE = enum.auto()
    FILE_UNTRUSTED = enum.auto()
    FILE_TEMPORARY = enum.auto()
    USER_UNKNOWN = enum.auto()
    ACCESS_DENIED = enum.auto()
    VIP_UNUSABLE = enum.auto()
    SUBNET_UNUSABLE = enum.auto()
    WATCHDOG_UNUSABLE = enum.auto()
    SCRIPT_UNTRUSTED = enum.auto()
    SCRIPT_UNUSABLE = enum.auto()
    SCRIPT_OUTSIDE_PATH = enum.auto()
    HAZARD = enum.auto()  # can lose data, run two copies or be misread; `hazards` decides when to refuse
    ADVICE = enum.auto()


# What stops `apply`, whatever the edit.
STOPS_ANY_CHANGE = frozenset({DefectKind.PATH_UNUSABLE, DefectKind.PROGRAM_MISSING, DefectKind.DATA_EXPOSED})
_UNSAFE = frozenset(
    {
        DefectKind.DATA_EXPOSED,
        DefectKind.UNITS_NOT_ALLOWED,
        DefectKind.UNIT_UNGUARDED,
        DefectKind.DATABASE_UNUSABLE,
        DefectKind.SCRIPT_UNTRUSTED,
    }
)
# What stops `check-config` and a restart.
STOPS_START = (
    STOPS_ANY_CHANGE
    | _UNSAFE
    | {DefectKind.UNIT_UNAVAILABLE, DefectKind.SCRIPT_UNUSABLE, DefectKind.SUBNET_UNUSABLE}
)
# What stops the writing of a unit. Scripts and managed units may be installed later.
STOPS_INSTALL = _UNSAFE | {DefectKind.FILE_UNTRUSTED, DefectKind.USER_UNKNOWN}
STOPS_NEW_SERVICE = STOPS_INSTALL | {DefectKind.FILE_TEMPORARY}


class Defect(NamedTuple):
    """A finding. `script` is set if that one cannot run. Only a hazard is sure to have its fix in `hint`."""

    kind: DefectKind
    node: NodeConfig
    cause: str
    script: CheckedScript | None = None
    key: str = ""  # identifies a hazard: its rule and its subject
    hint: str = ""
    rule: Rule | None = None
    lacks_interpreter: bool = False  # the service is sure not to find the one that a script needs

    @property
    def text(self) -> str:
        return join_clauses(self.cause, self.hint)

    @property
    def warning(self) -> str:
        """The text for a command that continues."""
        return f"{self.node.name}: {self.text}"


class Rule(NamedTuple):
    """`check` returns the text of each finding ("" is none), or raises `RaftctlError` with one.

    A hazard with `has_run_with` is the host's own, so the cluster's history does not excuse it. That function
    says whether the host's own history does.
    """

    name: str
    kind: DefectKind
    check: Callable[[Site], Iterable[str | Hazard] | None]
    has_run_with: Callable[[NodeConfig], bool] | None = None


# Where two rules report the same text, the earlier one counts.
RULES = (
    Rule("paths", DefectKind.PATH_UNUSABLE, file_check.check_paths),
    Rule("program", DefectKind.PROGRAM_MISSING, file_check.check_program),
    Rule("data-private", DefectKind.DATA_EXPOSED, file_check.check_data_private),
    Rule("unit-user", DefectKind.UNITS_NOT_ALLOWED, unit_check.check_user),
    Rule("database-service", DefectKind.UNITS_NOT_ALLOWED, database_check.check_service),
    Rule("database", DefectKind.DATABASE_UNUSABLE, database_check.check_builtin),
    Rule("unit-loaded", DefectKind.UNIT_UNAVAILABLE, unit_check.check_loaded),
    Rule("target", DefectKind.UNIT_UNGUARDED, unit_check.check_targets),
    Rule("late-socket", DefectKind.SOCKET_LATE, order_check.check_sockets),
    Rule("trust", DefectKind.FILE_UNTRUSTED, file_check.check_trust),
    Rule("temporary", DefectKind.FILE_TEMPORARY, file_check.check_temporary),
    Rule("user", DefectKind.USER_UNKNOWN, file_check.check_user),
    Rule("access", DefectKind.ACCESS_DENIED, file_check.check_access),
    Rule("vip-usable", DefectKind.VIP_UNUSABLE, vip_check.check_usable),
    Rule("second-network", DefectKind.SUBNET_UNUSABLE, network_check.check_distinct),
    Rule("watchdog", DefectKind.WATCHDOG_UNUSABLE, watchdog_check.check_device),
    Rule("data-in-memory", DefectKind.HAZARD, file_check.check_data_durable, file_check.has_run_in_memory),
    Rule("unfenced-disk", DefectKind.HAZARD, disk_check.check_unfenced),
    Rule("unlisted-disk", DefectKind.HAZARD, disk_check.check_unlisted),
    Rule("fstab", DefectKind.HAZARD, disk_check.check_fstab),
    Rule("login", DefectKind.HAZARD, login_check.check_escapes),
    Rule("hidden-disk", DefectKind.HAZARD, disk_check.check_hidden),
    Rule("alias", DefectKind.HAZARD, unit_check.check_aliases),
    Rule("refused-stop", DefectKind.HAZARD, unit_check.check_manual_stops),
    Rule("container", DefectKind.HAZARD, docker_check.check_containers),
    Rule("order", DefectKind.HAZARD, order_check.check_order),
    Rule("cycle", DefectKind.HAZARD, cycle_check.check_certain),
    Rule("timer-group", DefectKind.HAZARD, unit_check.check_timer_groups),
    Rule("database-unit", DefectKind.HAZARD, database_check.check_unit),
    Rule("foreign-vip", DefectKind.HAZARD, vip_check.check_foreign),
    Rule("unit-delay", DefectKind.HAZARD, settings_check.check_delay_for_units),
    Rule("bare-number", DefectKind.HAZARD, notation_check.check_bare_numbers),
    Rule("blank", DefectKind.HAZARD, notation_check.check_blanks),
    Rule("octal", DefectKind.HAZARD, notation_check.check_octal),
    Rule("script-list", DefectKind.HAZARD, notation_check.check_script_lists),
    Rule("encoding", DefectKind.HAZARD, notation_check.check_encodings),
    Rule("exposure", DefectKind.ADVICE, settings_check.check_exposure),
    Rule("two-nodes", DefectKind.ADVICE, settings_check.check_node_count),
    Rule("short-delay", DefectKind.ADVICE, settings_check.check_delay),
    Rule("follower-timeout", DefectKind.ADVICE, settings_check.check_follower_timeout),
    Rule("hook-units", DefectKind.ADVICE, hook_check.check_doubts),
    Rule("arguments", DefectKind.ADVICE, file_check.check_arguments),
    Rule("listeners", DefectKind.ADVICE, settings_check.check_listeners),
    Rule("second-address", DefectKind.ADVICE, network_check.check_own_address),
    Rule("requirement", DefectKind.ADVICE, unit_check.check_requirements),
    Rule("oneshot", DefectKind.ADVICE, unit_check.check_oneshots),
    Rule("trigger", DefectKind.ADVICE, starter_check.check_triggers),
    Rule("wrapper", DefectKind.ADVICE, unit_check.check_wrappers),
    Rule("init-script", DefectKind.ADVICE, unit_check.check_init_scripts),
    Rule("docker", DefectKind.ADVICE, docker_check.check_dependents),
    Rule("possible-cycle", DefectKind.ADVICE, cycle_check.check_possible),
    Rule("possible-timer-group", DefectKind.ADVICE, unit_check.check_possible_timer_groups),
    Rule("vip", DefectKind.ADVICE, vip_check.check_surroundings),
    Rule("idle-watchdog", DefectKind.ADVICE, watchdog_check.check_idle_device),
)


def examine(
    service: Service,
    nodes: Sequence[NodeConfig],
    kinds: Collection[DefectKind] = frozenset(DefectKind),
    *,
    only: AddedItems | None = None,
) -> list[Defect]:
    """Return the findings of `kinds` for `nodes`. `only` limits the units, VIPs and scripts to check."""
    findings: dict[tuple[str, str], Defect] = {}
    for node in nodes:
        for finding in _examine_site(make_site(service, node, only), kinds):
            findings.setdefault((node.name, finding.text), finding)
    return [finding for finding in findings.values() if finding.kind in kinds]


def run(rule: Rule, site: Site) -> Iterator[Defect]:
    """Yield the findings of one rule."""
    try:
        for found in filter(None, rule.check(site) or ()):
            subject, cause, hint = found if isinstance(found, Hazard) else ("", found, "")
            yield Defect(rule.kind, site.node, cause, key=f"{rule.name}:{subject}", hint=hint, rule=rule)
    except UnitQueryError as error:
        # Without an answer there is no evidence against a unit, except that it cannot be started.
        kind = rule.kind if rule.kind is DefectKind.UNIT_UNAVAILABLE else DefectKind.ADVICE
        yield Defect(kind, site.node, f'"services": {error}')
    except (RaftctlError, OSError) as error:
        # A hazard needs evidence, and an error is none.
        yield Defect(
            DefectKind.ADVICE if rule.kind is DefectKind.HAZARD else rule.kind, site.node, str(error)
        )


def refuse(findings: Iterable[Defect], kinds: Collection[DefectKind], outcome: str = "") -> None:
    """Raise `UsageError` for the first of `findings` that has one of `kinds`. `outcome` ends the message."""
    for finding in findings:
        if finding.kind in kinds:
            raise UsageError(f"{finding.node.path}: {finding.cause}", hint=finding.hint, outcome=outcome)


def refuse_missing_interpreters(findings: Iterable[Defect], outcome: str = "") -> None:
    """Like `refuse`, for a host that has yet to run these scripts. An upgrade must not fail for one."""
    refuse((each for each in findings if each.lacks_interpreter), set(DefectKind), outcome)


def examine_scripts(service: Service, node: NodeConfig) -> list[tuple[CheckedScript, Script | Check]]:
    """Return how each script of `node` would be run, with its settings."""
    return [(_examine_script(service, name, script), script) for name, script in node.scripts]


def _examine_site(site: Site, kinds: Collection[DefectKind]) -> Iterator[Defect]:
    for rule in RULES:
        if rule.kind in kinds:
            yield from run(rule, site)
    if DefectKind.SCRIPT_UNUSABLE in kinds:
        for index, (name, script) in enumerate(site.node.scripts):
            if index in site.items.scripts:
                yield from _check_script(site.service, site.node, name, script)


def _examine_script(service: Service, name: str, script: Script | Check) -> CheckedScript:
    hook = Script(script.argv, script.timeout_ns, getattr(script, "retry", 0))
    return script_check.examine(name, hook, as_root=service.is_root, search_path=service.search_path)


def _check_script(service: Service, node: NodeConfig, name: str, script: Script | Check) -> Iterator[Defect]:
    key = f'"events": "{name}"' if name in dict(node.events) else f'"{name}"'
    checked = _examine_script(service, name, script)
    if checked.problem:
        kind = DefectKind.SCRIPT_UNTRUSTED if _is_untrusted(service, script) else DefectKind.SCRIPT_UNUSABLE
        is_certain = checked.lacks_interpreter and not script_check.may_be_provided(node, checked)
        is_certain = is_certain and _lacks_interpreter(service, name, script)
        yield Defect(kind, node, f"{key}: {checked.problem}", checked, lacks_interpreter=is_certain)
    elif service.search_path is not None and service.manager is not Manager.NONE:
        problem = _examine_script(service._replace(search_path=SERVICE_PATH), name, script).problem
        if isinstance(script.argv, OutsideServicePath):
            problem = f"{script.argv[0]} is in your PATH, but not in systemd's default; use its full path"
        if problem:
            is_certain = _lacks_interpreter(service, name, script)
            yield Defect(
                DefectKind.SCRIPT_OUTSIDE_PATH, node, f"{key}: {problem}", lacks_interpreter=is_certain
            )


def _lacks_interpreter(service: Service, name: str, script: Script | Check) -> bool:
    path = service_path.find(service)
    return (
        path is not None
        and _examine_script(service._replace(search_path=path), name, script).lacks_interpreter
    )


def _is_untrusted(service: Service, script: Script | Check) -> bool:
    try:
        if service.is_root:
            permissions.require_trusted_script(script.argv[0], script.argv[1:], 0, service.search_path)
    except OSError:
        return False  # it cannot run at all
    except ValueError:
        return True
    return False
