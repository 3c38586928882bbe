"""The rules about an ordering cycle that a drop-in can close through other units (P6.7)."""

import re
from types import SimpleNamespace

import pytest

from raftctl.config.pending import AddedItems
from raftctl.failover.units.status import Activity, UnitStatus
from raftctl.preflight import cycle_check, unit_view
from raftctl.preflight.site import Manager, Service, Site
from raftctl.preflight.unit_view import UnitView

RAFTCTL, BOOT = "raftctl.service", "multi-user.target"
APP, DB, PROXY, WEB, GROUP = "app.service", "db.service", "proxy.service", "web.service", "group.target"


class Systemd:
    """Shows the units of `files`, with the orders that the `loaded` ones declare about them."""

    def __init__(self):
        self.files = {}
        self.loaded = ()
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
        return {unit: self.show(unit) for unit in units}

    def site(self, managed, service_name="raftctl"):
        loaded = SimpleNamespace(nodes=[None])
        node = SimpleNamespace(services=managed, service_name=service_name)
        return Site(Service(loaded, None, Manager.SYSTEM, None), node, UnitView(node), AddedItems())

    def refusals(self, *managed):
        return [hazard.text for hazard in cycle_check.check_certain(self.site(managed))]

    def warnings(self, *managed, **options):
        """Return the texts about all cycles, whether they are certain or not."""
        site = self.site(managed, **options)
        return [
            *(hazard.text for hazard in cycle_check.check_certain(site)),
            *cycle_check.check_possible(site),
        ]

    def advice(self, *managed):
        """Return the unit of each warning, with the lines to remove as (unit, what it is after)."""
        return [
            (text.split()[0], [line[::-1] for line in re.findall(r"After=(\S+) from ([\w.]+)", text)])
            for text in self.warnings(*managed)
        ]


@pytest.fixture
def systemd(monkeypatch):
    made = Systemd()
    monkeypatch.setattr(unit_view, "query", made.query)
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
    systemd.files[APP] = needs(DB)
    warnings = systemd.warnings(APP, service_name="web-ha")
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


@pytest.mark.parametrize(
    ("files", "is_refused"),
    [
        pytest.param({APP: after(DB), DB: after(BOOT, active=Activity.ACTIVE)}, True, id="it is running"),
        pytest.param({APP: needs(DB), DB: after(RAFTCTL, type="notify")}, True, id="a daemon starts with it"),
        pytest.param({APP: needs(DB), DB: after(BOOT, type="simple")}, False, id="it may be a script"),
        pytest.param(
            {APP: after(DB), DB: after(BOOT, type="simple", file="enabled")},
            False,
            id="a boot script has exited",
        ),
        pytest.param({APP: needs(DB), DB: after("graphical.target")}, False, id="the target may be inactive"),
        pytest.param(
            {APP: needs(DB, type="oneshot"), DB: after(BOOT)}, False, id="the managed unit is a job"
        ),
        pytest.param(
            {APP: after(PROXY), PROXY: after(DB), DB: after(BOOT, active=Activity.ACTIVE)},
            False,
            id="a unit in between is stopped",
        ),
    ],
)
def test_a_cycle_is_refused_only_if_all_its_units_will_be_active(systemd, files, is_refused):
    systemd.files = files
    assert (len(systemd.refusals(APP)), len(systemd.warnings(APP))) == (is_refused, 1)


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
    assert systemd.queries == [["nginx.service"], ["nss-lookup.target", "remote-fs.target", "system.slice"]]
