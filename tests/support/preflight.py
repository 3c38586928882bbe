"""Runs some rules of the preflight on a node."""

from raftctl.config.schema import Config
from raftctl.preflight import (
    disk_check,
    docker_check,
    order_check,
    rules,
    settings_check,
    starter_check,
    unit_check,
)
from raftctl.preflight.site import Manager, Service, make_site


def run_rules(names, node):
    """Return the texts that the rules with these `names` report for `node`, which has no service."""
    loaded = Config(node.path, False, (node,), None, "info", node.service_name, "", None)
    site = make_site(Service(loaded, None, Manager.NONE, None), node)
    found = [each for rule in rules.RULES if rule.name in names for each in rules.run(rule, site)]
    return list(dict.fromkeys(each.text for each in found))


def find_unit_warnings(node):
    return run_rules(_advice_in(disk_check, docker_check, order_check, starter_check, unit_check), node)


def find_value_warnings(node):
    return run_rules(_advice_in(settings_check) - {"listeners"}, node)


def _advice_in(*modules):
    names = [module.__name__ for module in modules]
    kinds = (rules.DefectKind.ADVICE, rules.DefectKind.HAZARD)
    advice = [rule for rule in rules.RULES if rule.kind in kinds]
    return {rule.name for rule in advice if rule.check.__module__ in names}
