"""The warning about an ordering cycle that a drop-in can close through other units (P6.7)."""

import re

import pytest

from raftctl.failover.units import UnitStatus
from raftctl.resources.systemd import cycles
from raftctl.util.errors import RaftctlError

RAFTCTL, BOOT = "raftctl.service", "multi-user.target"
APP, DB, PROXY, WEB, GROUP = "app.service", "db.service", "proxy.service", "web.service", "group.target"


class Systemd:
    """Shows the units of `files`, with the orders that the `loaded` ones declare about them."""

    def __init__(self):
        self.files = {}
        self.loaded = ()
        self.unprintable = set()
        self.queries = []

    def show(self, unit):
        def declaring(field):
            return tuple(other for other in self.loaded if unit in getattr(self.files[other], field))

        status = self.files.get(unit, UnitStatus())
        return status._replace(
            after=status.after + declaring("before"), before=status.before + declaring("after")
        )

    def query(self, units):
        self.queries.append(units)
        if self.unprintable.intersection(units):
            raise RaftctlError("cannot query systemd: Failed to get properties: Invalid argument")
        return {unit: self.show(unit) for unit in units}

    def warnings(self, *managed):
        return cycles.warnings("raftctl", {unit: self.show(unit) for unit in managed})

    def advice(self, *managed):
        """Return the unit of each warning, with the lines to remove as (unit, what it is after)."""
        return [
            (text.split()[0], [line[::-1] for line in re.findall(r"After=(\S+) from ([\w.]+)", text)])
            for text in self.warnings(*managed)
        ]


@pytest.fixture
def systemd(monkeypatch):
    made = Systemd()
    monkeypatch.setattr(cycles, "query", made.query)
    return made


def after(*names, **properties):
    return UnitStatus(after=names, **properties)


def needs(*names, **properties):
    return after(*names, pulls_in=names, **properties)


# A name → the managed units and all unit files. In each, only DB's After=BOOT puts APP into a cycle.
CYCLES = {
    "one step": ([APP, WEB], {APP: needs(DB), DB: after(BOOT)}),
    "two steps": ([APP], {APP: needs(PROXY), PROXY: needs(DB), DB: after(BOOT)}),
    "something else starts the late unit": ([APP], {APP: after(DB), DB: after(BOOT)}),
    **{
        f"a {kind} starts the late unit": (
            [APP],
            {APP: after(DB), DB: after(BOOT, f"db.{kind}", triggers=(f"db.{kind}",))},
        )
        for kind in ("timer", "path", "socket")
    },
    "through a target": ([APP], {APP: after(GROUP), GROUP: needs(DB), DB: after(BOOT)}),
    "through a mount": ([APP], {APP: needs("srv.mount"), "srv.mount": after(DB), DB: after(BOOT)}),
    "through a oneshot service that remains": (
        [APP],
        {APP: needs(DB), DB: after(BOOT, type="oneshot", remains_after_exit=True)},
    ),
    "the managed unit is a timer's job": ([APP], {APP: needs(DB, type="oneshot"), DB: after(BOOT)}),
    "a managed unit declares it": ([DB, APP], {DB: after(BOOT, before=(APP,))}),
    "a needed unit declares it": ([APP], {APP: UnitStatus(pulls_in=(DB,)), DB: after(BOOT, before=(APP,))}),
    "a needed unit is before another": (
        [APP],
        {APP: after(PROXY, pulls_in=(DB,)), DB: after(BOOT, before=(PROXY,))},
    ),
    "several units with the same cause": ([APP, WEB], {APP: needs(DB), WEB: needs(APP), DB: after(BOOT)}),
    "the late unit is listed by an alias": (
        ["sql.service", APP],
        {"sql.service": after(BOOT, alias_of=DB, before=(APP,)), DB: after(BOOT, before=(APP,))},
    ),
    "the units in between are in a cycle": (
        [APP],
        {APP: needs(DB), DB: after(BOOT, PROXY), PROXY: after(DB)},
    ),
}
NO_CYCLES = {
    "no late unit": {APP: needs(DB), DB: after("network.target")},
    "its drop-in has no order": {APP: after(BOOT, DB), DB: after(BOOT)},
    "needs a late unit without an order": {APP: UnitStatus(pulls_in=(DB,)), DB: after(BOOT)},
    "before a late unit": {APP: UnitStatus(before=(DB,), pulls_in=(DB,)), DB: after(BOOT)},
    "a oneshot service that exits": {APP: needs(DB), DB: after(BOOT, type="oneshot")},
}


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("name", CYCLES)
def test_the_line_that_causes_a_cycle_is_named_once_whatever_is_loaded(systemd, name, is_loaded):
    managed, systemd.files = CYCLES[name]
    systemd.loaded = [unit for unit, file in systemd.files.items() if is_loaded and not file.alias_of]
    assert systemd.advice(*managed) == [(APP, [(DB, BOOT)])]


@pytest.mark.parametrize("name", NO_CYCLES)
def test_an_order_that_closes_no_cycle_gets_no_warning(systemd, name):
    systemd.files = systemd.loaded = NO_CYCLES[name]
    assert systemd.warnings(APP) == []


@pytest.mark.parametrize("late", [RAFTCTL, BOOT, "graphical.target"])
def test_a_unit_that_is_listed_by_an_alias_is_named_as_it_is_listed(systemd, late):
    systemd.files = {"shop.service": UnitStatus(alias_of=APP, pulls_in=(DB,)), DB: after(late, before=(APP,))}
    assert systemd.advice("shop.service") == [("shop.service", [(DB, late)])]


@pytest.mark.parametrize(("late", "is_reported"), [("web-ha.service", True), (RAFTCTL, False)])
def test_only_an_order_after_the_configured_service_closes_a_cycle(systemd, late, is_reported):
    systemd.files = {DB: after(late)}
    warnings = cycles.warnings("web-ha", {APP: needs(DB)})
    assert [f"After={late} from {DB}" in text for text in warnings] == [True] * is_reported


def test_two_separate_causes_get_a_warning_each(systemd):
    systemd.files = {APP: needs(DB), DB: after(BOOT), WEB: needs(PROXY), PROXY: after(RAFTCTL)}
    assert systemd.advice(APP, WEB) == [(APP, [(DB, BOOT)]), (WEB, [(PROXY, RAFTCTL)])]


@pytest.mark.parametrize("kind", ["simple", "oneshot"])
def test_one_warning_names_all_lines_that_must_be_removed_together_and_no_other(systemd, kind):
    systemd.files = systemd.loaded = {
        APP: needs(PROXY),
        PROXY: after(BOOT, WEB),
        WEB: after(DB, type=kind),
        DB: after(RAFTCTL, BOOT),
        "unrelated.service": after(RAFTCTL, before=(BOOT,)),
    }
    assert systemd.advice(APP) == [(APP, [(DB, RAFTCTL), (DB, BOOT), (PROXY, BOOT)])]


def test_a_failed_query_is_reported_with_its_units(systemd):
    systemd.files = {APP: needs(WEB), WEB: needs(DB, PROXY)}
    systemd.unprintable = {DB}
    (warning,) = systemd.warnings(APP)
    assert [unit for unit in (APP, WEB, DB, PROXY) if unit in warning] == [DB, PROXY]
    assert "Invalid argument" in warning


@pytest.mark.parametrize("also_wants", [(), (BOOT,)])
def test_the_search_does_not_query_the_other_units_of_the_boot(systemd, also_wants):
    """The properties of nginx are those of Debian 12."""
    systemd.files = systemd.loaded = {
        "nginx.service": UnitStatus(
            pulls_in=("network-online.target", "sysinit.target", "system.slice", *also_wants),
            after=("network-online.target", "remote-fs.target", "nss-lookup.target", "basic.target"),
        ),
        BOOT: needs("cron.service", RAFTCTL),
        "unrelated.service": after(BOOT),
    }
    assert systemd.warnings() == systemd.warnings("nginx.service") == []
    assert systemd.queries == [["nss-lookup.target", "remote-fs.target", "system.slice"]]
