"""The drop-ins and the flag that keep a standby from starting a managed unit (P6.7)."""

import contextlib
import itertools
import os
import subprocess
from types import SimpleNamespace

import pytest
from support.config_files import SINGLE, write_config
from support.install_host import World

from raftctl.cli.install import check_config, svcinstall
from raftctl.cli.main import main
from raftctl.config import locate
from raftctl.config.loader import load
from raftctl.failover.units import UnitStatus
from raftctl.resources.context import NodeContext
from raftctl.resources.systemd import dropins, guards
from raftctl.resources.systemd.systemctl import disable_hint
from raftctl.supervisor import services_check
from raftctl.util import codec
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.event_loop import Timer
from raftctl.util.quantities import HOUR

SERVICE = "raft-daemon-1"


class Machine(World):
    """A host whose systemd reports `statuses`, or nothing if that is None."""

    def __init__(self, directory):
        super().__init__(directory)
        self.statuses = {}
        self.flag = directory / "run" / f"{SERVICE}.d" / "allow-start"

    def query(self, units):
        if units and self.statuses is None:
            raise RaftctlError("systemd is not responding")
        return {unit: self.statuses.get(unit, UnitStatus()) for unit in units}

    def configure(self, *services, **keys):
        write_config(self.directory, {**SINGLE, "services": list(services), **keys})
        return load(self.config, environ={}, as_root=True)

    def guarded(self):
        return dropins.read_installed(str(self.units), SERVICE)


@pytest.fixture
def machine(tmp_path, monkeypatch, permanent_files):
    made = Machine(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(made.units))
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "run"))
    monkeypatch.setattr(services_check, "FSTAB", str(tmp_path / "fstab"))
    for module in (dropins, services_check):
        monkeypatch.setattr(module, "query", made.query)
    return made


def test_the_flag_exists_between_allow_and_forbid(machine):
    machine.flag.parent.mkdir()
    assert guards.allow(SERVICE, "a.service") == ""
    assert machine.flag.exists() and not guards.is_forced(SERVICE)
    assert [guards.forbid(SERVICE, unit) for unit in ("b.service", "a.service")] == ["", ""]
    assert os.listdir(machine.flag.parent) == []


def test_a_daemon_that_is_not_installed_creates_no_flag(machine):
    assert guards.allow(SERVICE, "a.service") == ""
    assert os.listdir(machine.directory / "run") == []


def test_a_flag_that_cannot_be_changed_is_an_error(machine):
    (machine.flag / "obstacle").mkdir(parents=True)
    assert guards.allow(SERVICE, "a.service") and guards.forbid(SERVICE, "a.service")


def test_the_emergency_command_starts_the_unit_and_is_reported_until_raftctl_takes_over(machine):
    unit = r"srv-my\x2ddata.mount"
    (machine.directory / "systemctl").write_text(f'#!/bin/sh\nprintf "%s\\n" "$*" >> {machine.log}\n')
    (command,) = [line[1:] for line in dropins.render(SERVICE, unit).split("\n") if line.startswith("#   ")]
    subprocess.run(["sh", "-c", command], check=True, timeout=60)
    assert machine.calls() == [f"start {unit}"]
    assert dropins.compare(SERVICE, {}, {}).forced
    guards.allow(SERVICE, unit)
    assert not dropins.compare(SERVICE, {}, {}).forced


def test_p6_svcinstall_guards_the_units_their_parts_and_what_they_trigger(machine):
    machine.statuses = {
        "pg.service": UnitStatus(members=("pg@1.service", "dump.timer")),
        "dump.timer": UnitStatus(triggered=("dump.service",)),
        "ssh.socket": UnitStatus(triggered=("ssh@7.service",), accepts=True),
    }
    machine.configure("pg", r"srv-my\x2ddata.mount", "ssh.socket")
    assert machine.install() == 0
    assert set(machine.guarded()) == {
        "pg.service",
        "pg@1.service",
        "dump.timer",
        "dump.service",
        "ssh.socket",
        r"srv-my\x2ddata.mount",
    }
    for text in machine.guarded().values():
        assert [line for line in text.splitlines() if not line.startswith("#")] == [
            "[Unit]",
            f"ConditionPathExists={machine.flag}",
            f"Before={SERVICE}.service",
        ]


OWN_UNIT = f"{SERVICE}.service"
BOOT = "multi-user.target"
APP, DB, PROXY, GROUP = "app.service", "db.service", "proxy.service", "group.target"
ORDER_QUERY = ["default.target", "graphical.target", BOOT, OWN_UNIT]


def after(*names, **properties):
    return UnitStatus(after=names, **properties)


def needs(*names, **properties):
    return after(*names, pulls_in=names, **properties)


def as_shown(files, loaded):
    """Return what systemd shows for these unit files: also the order that `loaded` units declare."""

    def declaring(field, unit):
        return tuple(other for other in loaded if unit in getattr(files[other], field))

    statuses = {OWN_UNIT: UnitStatus(), BOOT: UnitStatus(), **files}
    return {
        unit: status._replace(
            after=status.after + declaring("before", unit), before=status.before + declaring("after", unit)
        )
        for unit, status in statuses.items()
    }


def loaded_at_boot(files):
    found = [BOOT] if BOOT in files else []
    for unit in found:  # grows as units are found
        status = files[unit]
        found += {*status.pulls_in, *status.after, *status.before} & files.keys() - set(found)
    return found


def enabled(*names):
    return {BOOT: UnitStatus(pulls_in=names)}


# A name → the listed units, all unit files, and the units that cannot be ordered before raftctl.
ORDERS = {
    "no order": ([APP], {APP: needs(DB), DB: after("network.target")}, []),
    "after raftctl": ([APP], {APP: after("network.target", OWN_UNIT)}, [APP]),
    "after the boot": ([APP], {APP: after(BOOT)}, [APP]),
    "needs a unit after raftctl": ([APP, PROXY], {APP: needs(DB), DB: after(OWN_UNIT)}, [APP]),
    "needs a unit after the boot": ([APP], {APP: needs(DB), DB: after(BOOT)}, [APP]),
    "two steps": ([APP], {APP: needs(PROXY), PROXY: needs(DB), DB: after(BOOT)}, [APP]),
    "needs a late unit without an order": ([APP], {APP: UnitStatus(pulls_in=(DB,)), DB: after(BOOT)}, []),
    "before a late unit": ([APP], {APP: UnitStatus(before=(DB,), pulls_in=(DB,)), DB: after(BOOT)}, []),
    "after an enabled unit": ([APP], {APP: after(DB), DB: after(BOOT), **enabled(DB)}, [APP]),
    "after a unit that an enabled one starts": (
        [APP],
        {APP: after(DB), DB: after(BOOT), PROXY: UnitStatus(pulls_in=(DB,)), **enabled(PROXY)},
        [APP],
    ),
    "after a disabled unit": ([APP], {APP: after(DB), DB: after(BOOT)}, []),
    "an enabled unit declares it": ([APP], {DB: after(BOOT, before=(APP,)), **enabled(DB)}, [APP]),
    "a disabled unit declares it": ([APP], {DB: after(BOOT, before=(APP,))}, []),
    "a listed unit declares it": ([DB, APP], {DB: after(BOOT, before=(APP,))}, [DB, APP]),
    "a needed unit declares it": (
        [APP],
        {APP: UnitStatus(pulls_in=(DB,)), DB: after(BOOT, before=(APP,))},
        [APP],
    ),
    "a needed unit is before an enabled one": (
        [APP],
        {
            APP: after(PROXY, pulls_in=(DB,)),
            DB: after(BOOT, before=(PROXY,)),
            PROXY: UnitStatus(),
            **enabled(PROXY),
        },
        [APP],
    ),
    "a group with a late part": (
        [GROUP],
        {GROUP: needs(APP, PROXY, members=(APP, PROXY)), APP: after(BOOT)},
        [GROUP, APP],
    ),
    "a oneshot unit that exits": ([APP], {APP: needs(DB), DB: after(BOOT, type="oneshot")}, []),
    "a oneshot unit that remains": (
        [APP],
        {APP: needs(DB), DB: after(BOOT, type="oneshot", remains_after_exit=True)},
        [APP],
    ),
    "after a unit that is listed by an alias": (
        ["sql.service", APP],
        {"sql.service": after(BOOT, alias_of=DB), DB: after(BOOT), APP: after(DB)},
        ["sql.service", APP],
    ),
}


@pytest.mark.parametrize("is_all_loaded", [False, True])
@pytest.mark.parametrize("name", ORDERS)
def test_a_dropin_omits_its_order_only_to_avoid_a_cycle_whatever_is_loaded(machine, name, is_all_loaded):
    services, files, late = ORDERS[name]
    machine.statuses = as_shown(files, files if is_all_loaded else loaded_at_boot(files))
    wanted = dropins.find_wanted(SERVICE, services, ())
    assert [unit for unit, text in wanted.items() if f"Before={OWN_UNIT}" not in text] == late


def test_a_dropin_that_closes_a_cycle_is_reported_until_it_is_rewritten(machine):
    loaded = machine.configure(APP, PROXY)
    machine.install()
    before = machine.guarded()
    machine.statuses = {APP: needs(DB, before=(OWN_UNIT,)), DB: after(BOOT)}
    outdated, order = check_config.dropin_warnings(loaded.nodes[0])
    assert APP in outdated
    svcinstall.sync_dropins(machine.host, loaded)
    assert machine.guarded() == {**before, APP: before[APP].removesuffix(f"Before={OWN_UNIT}\n")}
    assert check_config.dropin_warnings(loaded.nodes[0]) == [order]


@pytest.mark.parametrize("root", [BOOT, OWN_UNIT])
@pytest.mark.parametrize(
    ("listed", "files", "count"),
    [
        pytest.param(DB, {}, 0, id="its own order"),
        pytest.param(APP, {APP: needs(DB)}, 1, id="one step"),
        pytest.param(APP, {APP: needs(PROXY), PROXY: needs(DB)}, 1, id="two steps"),
        pytest.param("a.socket", {"a.socket": UnitStatus(triggered=(APP,)), APP: needs(DB)}, 1, id="socket"),
        pytest.param(GROUP, {GROUP: needs(APP, members=(APP,)), APP: needs(DB)}, 1, id="group"),
    ],
)
def test_a_line_that_changes_the_stop_order_of_other_units_is_named_until_it_is_removed(
    machine, capfd, root, listed, files, count
):
    advice = f"remove After={root} from {DB}"
    machine.statuses = {**files, DB: after(root)}
    loaded = machine.configure(listed)
    machine.install()
    assert capfd.readouterr().err.count(advice) == count
    svcinstall.sync_dropins(machine.host, loaded)
    assert capfd.readouterr().err.count(advice) == count
    assert [advice in each for each in check_config.dropin_warnings(loaded.nodes[0])] == [True] * count

    machine.statuses[DB] = after()
    svcinstall.sync_dropins(machine.host, loaded)
    assert all(f"Before={OWN_UNIT}" in text for text in machine.guarded().values())
    assert check_config.dropin_warnings(loaded.nodes[0]) == []


@pytest.mark.parametrize("kind", ["simple", "oneshot"])
def test_one_warning_names_all_lines_that_must_be_removed_together_and_no_other(machine, kind):
    files = {
        APP: needs(PROXY),
        PROXY: after(BOOT, DB),
        DB: after(BOOT, type=kind),
        "unrelated.service": after(OWN_UNIT, before=(BOOT,)),
        **enabled(PROXY, DB, "unrelated.service"),
    }
    machine.statuses = as_shown(files, files)
    loaded = machine.configure(APP)
    machine.install()
    (warning,) = check_config.dropin_warnings(loaded.nodes[0])
    assert [unit for unit in files if f"from {unit}" in warning] == [PROXY, DB]


@pytest.mark.parametrize("also_wants", [(), (BOOT,)])
def test_the_order_of_an_ordinary_service_takes_one_query_of_few_units(machine, monkeypatch, also_wants):
    """The properties are those of Debian 12 with nginx."""
    nginx = UnitStatus(
        pulls_in=("network-online.target", "sysinit.target", "system.slice", *also_wants),
        after=("network-online.target", "remote-fs.target", "nss-lookup.target", "basic.target"),
    )
    machine.statuses = {
        OWN_UNIT: UnitStatus(before=(BOOT, "shutdown.target")),
        BOOT: needs(
            "cron.service",
            OWN_UNIT,
            before=("graphical.target", "shutdown.target", "systemd-update-utmp-runlevel.service"),
        ),
    }
    queries = []
    monkeypatch.setattr(dropins, "query", lambda units: queries.append(units) or machine.query(units))
    assert dropins.find_late(SERVICE, {}) == dropins.find_late(SERVICE, {"nginx.service": nginx}) == {}
    assert queries == [ORDER_QUERY]


def test_a_part_that_systemd_has_unloaded_keeps_its_dropin(machine):
    machine.statuses = {"b.service": UnitStatus(part_of=("a.service",))}
    assert list(dropins.find_wanted(SERVICE, ["a.service"], ["b.service", "c.service"])) == [
        "a.service",
        "b.service",
    ]


def test_missing_and_leftover_dropins_are_reported_until_they_are_synchronized(machine):
    machine.configure("a", "b")
    machine.install()
    own = machine.units / "b.service.d" / "override.conf"
    own.touch()
    loaded = machine.configure("c")
    wanted = dropins.find_wanted(SERVICE, ["c.service"], list(machine.guarded()))
    assert dropins.compare(SERVICE, wanted, machine.guarded()) == (
        ("c.service",),
        ("a.service", "b.service"),
        False,
    )
    assert len(check_config.dropin_warnings(loaded.nodes[0])) == 2
    assert machine.install(diff=True) == 1 and machine.install(dry_run=True) == 0
    machine.calls()
    for _ in range(2):
        svcinstall.sync_dropins(machine.host, loaded)
    assert machine.calls() == ["daemon-reload"]
    assert list(machine.guarded()) == ["c.service"]
    assert own.exists() and not (machine.units / "a.service.d").exists()
    assert check_config.dropin_warnings(loaded.nodes[0]) == []


def test_the_supervisor_reports_each_problem_for_as_long_as_it_exists(machine):
    node = machine.configure("a").nodes[0]
    machine.install()
    machine.flag.parent.mkdir()
    polls = []
    sent = []
    loop = SimpleNamespace(
        now=lambda: 1,
        in_thread=lambda name, call, on_done: on_done(call()),
        after=lambda delay_ns, call: polls.append(call) or Timer(),
    )
    context = NodeContext(loop, None, node)
    dropins.DropInWatch(context)
    context.reports.attach(sent.append)

    def poll():
        polls.pop()()
        return codec.encode(sent[-1])

    healthy = {"missing": [], "leftover": [], "forced": False}
    assert poll() == healthy
    context.config = machine.configure("b").nodes[0]
    machine.flag.touch()
    assert poll() == {"missing": ["b.service"], "leftover": ["a.service"], "forced": True}
    machine.install()
    machine.flag.unlink()
    assert poll() == healthy


def test_the_supervisor_follows_the_order_of_other_units_only_if_it_may_have_changed(machine, monkeypatch):
    machine.statuses = {APP: needs(DB)}
    node = machine.configure(APP).nodes[0]
    machine.install()
    machine.flag.parent.mkdir()
    runtime = machine.directory / "systemd"
    runtime.mkdir()
    monkeypatch.setattr(dropins, "SYSTEMD_RUNTIME", str(runtime))
    queried = []
    monkeypatch.setattr(dropins, "query", lambda units: queried.extend(units) or machine.query(units))
    polls = []
    loop = SimpleNamespace(
        now=itertools.count(0, HOUR).__next__,
        in_thread=lambda name, call, on_done: on_done(call()),
        after=lambda delay_ns, call: polls.append(call) or Timer(),
    )
    watch = dropins.DropInWatch(NodeContext(loop, None, node))

    def poll(statuses):
        machine.statuses.update(statuses)
        queried.clear()
        polls.pop()()
        return watch.status.missing

    assert poll({}) == () and queried == [APP]
    os.utime(runtime, ns=(1, 1))  # a daemon-reload
    assert poll({DB: after(BOOT)}) == (APP,)
    # systemd reads the file of a unit that it has unloaded even without a daemon-reload.
    assert poll({DB: after()}) == ()
    assert poll({APP: after(BOOT)}) == (APP,)


def test_without_an_installed_service_no_dropin_is_expected(machine):
    loaded = machine.configure("a")
    svcinstall.sync_dropins(machine.host, loaded)
    assert machine.guarded() == {} and check_config.dropin_warnings(loaded.nodes[0]) == []


def test_dropins_stay_if_systemd_does_not_respond(machine):
    machine.configure("a")
    machine.install()
    machine.statuses = None
    svcinstall.sync_dropins(machine.host, machine.configure("b"))
    assert list(machine.guarded()) == ["a.service"]


def test_p6_svcuninstall_disables_the_units_before_it_removes_their_dropins(machine):
    machine.configure("a", "b")
    machine.install()
    dropin = dropins.path_of(str(machine.units), "a.service")
    (machine.directory / "systemctl").write_text(
        f'#!/bin/sh\ncase "$*" in "is-enabled a.service") echo enabled;;\n'
        f'disable*) test -e {dropin} && echo "$*" >> {machine.log};; esac\n'
    )
    machine.calls()
    assert machine.uninstall() == 0
    assert machine.calls() == [f"disable --now {SERVICE}.service", "disable a.service"]
    assert os.listdir(machine.units) == []


@pytest.mark.parametrize(
    "entry, unit, is_reported",
    [
        ("/dev/a /srv/data ext4 defaults 0 0", "srv-data.mount", True),
        ("/dev/a /srv/data/ ext4", "srv-data.mount", True),
        (r"/dev/a /srv/my-own\040data ext4 nofail", r"srv-my\x2down\x20data.mount", True),
        ("/dev/a /srv/data ext4 rw,noauto 0 0", "srv-data.mount", False),
        ("# /dev/a /srv/data ext4 defaults", "srv-data.mount", False),
        ("/dev/a /srv ext4 defaults", "srv-data.mount", False),
    ],
)
def test_an_fstab_entry_without_noauto_is_reported(machine, entry, unit, is_reported):
    (machine.directory / "fstab").write_text(f"\n{entry}\n")
    assert bool(services_check.warnings(machine.configure(unit).nodes[0])) is is_reported


@pytest.mark.parametrize(
    "services, members, is_refused",
    [
        (["all.target"], ["a.service"], True),
        (["all.target"], ["a.service", "sub.target"], True),
        (["all.target", "b"], ["a.service", "sub.target"], False),
        (["all.target", "a", "sub.target", "b"], [], False),
    ],
)
def test_each_member_of_a_target_must_be_listed_or_part_of_it(machine, services, members, is_refused):
    machine.statuses = {
        "all.target": UnitStatus(
            members=tuple(members), pulls_in=("a.service", "sub.target", "network-online.target")
        ),
        "sub.target": UnitStatus(pulls_in=("b.service",)),
    }
    assert bool(services_check.why_unavailable(machine.configure(*services).nodes[0])) is is_refused
    with pytest.raises(UsageError) if is_refused else contextlib.nullcontext():
        machine.install()
    assert machine.unit.exists() is not is_refused


def follow_advice(machine):
    (warning,) = services_check.warnings(machine.configure("a").nodes[0])
    subprocess.run(["sh", "-c", warning.partition("run: ")[2]], check=True, timeout=60)


@pytest.mark.parametrize("disable", [follow_advice, Machine.uninstall])
@pytest.mark.parametrize("target", ["/opt/my app/a.service", "../opt/a.service", "/opt/production.service"])
def test_a_linked_unit_is_disabled_but_not_deleted(machine, disable, target):
    machine.statuses = {"a.service": UnitStatus(file="enabled")}
    machine.configure("a")
    machine.install()
    link = machine.units / "a.service"
    link.symlink_to(target)
    also = machine.units / "also.socket"
    also.symlink_to("/opt/also.socket")
    for name in "multi-user.target.wants/a.service", "b.service.requires/a.service", "alias.service":
        (machine.units / name).parent.mkdir(exist_ok=True)
        (machine.units / name).symlink_to(link)
    (machine.directory / "systemctl").write_text(
        f'#!/bin/sh\ncase "$*" in is-enabled*) echo enabled;;\n'
        f'disable*" a.service") find {machine.units} -type l -delete;; esac\n'
    )
    disable(machine)
    assert {path for path in machine.units.rglob("*") if path.is_symlink()} == {link, also}
    assert os.readlink(link) == target


def test_an_instance_of_a_linked_template_is_disabled_once_the_template_is_installed(machine):
    (machine.units / "a@1.service").symlink_to("/opt/a@.service")
    subprocess.run(["sh", "-c", disable_hint("a@1.service")], check=True, timeout=60)
    assert os.readlink(machine.units / "a@.service") == "/opt/a@.service"
    assert disable_hint("a@1.service") == "systemctl disable a@1.service"


def test_svcuninstall_says_how_to_restore_a_lost_quorum(machine, capfd):
    machine.install()
    capfd.readouterr()
    assert machine.uninstall() == 0
    assert "svcinstall" in capfd.readouterr().err.partition("quorum")[2]


def test_svcuninstall_names_the_units_that_were_already_disabled(machine, capfd):
    machine.configure("a", "b")
    machine.install()
    capfd.readouterr()
    assert machine.uninstall() == 0
    (advice,) = (line for line in capfd.readouterr().err.splitlines() if "one host only" in line)
    assert "a.service, b.service" in advice


PART = UnitStatus(part_of=("pool.target",))
WANTS_TIMER = PART._replace(pulls_in=("job.timer",))


def pool(size, *others):
    """Return the statuses of a target that pulls in `size` workers and `others`, all of them its parts."""
    parts = (*(f"w@{number}.service" for number in range(size)), *others)
    return {"pool.target": UnitStatus(members=parts, pulls_in=parts), **dict.fromkeys(parts, PART)}


def unlist_group(machine):
    svcinstall.sync_dropins(machine.host, machine.configure("a"))


@pytest.mark.parametrize("release", [unlist_group, Machine.uninstall])
def test_a_group_is_kept_loaded_while_it_is_managed_without_a_change_to_the_service(machine, release):
    machine.statuses = pool(17)
    pins = machine.units / "system.slice.d"
    machine.configure("a")
    machine.install()
    unit = machine.unit.read_text()
    assert not pins.exists()
    machine.configure("a", "pool.target")
    machine.install()
    (pin,) = pins.iterdir()
    assert pin.read_text().splitlines()[-2:] == ["[Unit]", "Before=pool.target"]
    assert machine.unit.read_text() == unit and machine.install(diff=True) == 0
    # Earlier releases would report any other drop-in that they find as a leftover.
    assert set(machine.guarded()) == {"a.service", *machine.statuses}
    assert dropins.plan_pins(str(machine.units), "another", (), {}) == {}
    release(machine)
    assert not pins.exists()


@pytest.mark.parametrize(
    "statuses, is_pinned",
    [
        pytest.param(pool(17), True, id="the timer is only listed"),
        pytest.param(pool(16), False, id="small"),
        pytest.param(pool(17, "job.timer"), False, id="the timer is a part"),
        pytest.param({**pool(17), "w@3.service": WANTS_TIMER}, False, id="a part pulls in the timer"),
        pytest.param(
            {
                **pool(17, "a.socket"),
                "a.socket": PART._replace(triggered=("a.service",)),
                "a.service": WANTS_TIMER,
            },
            False,
            id="a triggered part pulls in the timer",
        ),
        pytest.param(
            {**pool(17), **pool(0, "b.target"), "b.target": pool(17)["pool.target"]}, True, id="nested"
        ),
    ],
)
def test_a_group_of_medium_size_keeps_its_pin_only_without_a_timer(machine, statuses, is_pinned):
    machine.statuses = pool(17)
    loaded = machine.configure("pool.target", "job.timer")
    machine.install()
    (pin,) = (machine.units / "system.slice.d").iterdir()
    machine.statuses = statuses
    svcinstall.sync_dropins(machine.host, loaded)  # as svcrestart does in an upgrade
    assert pin.exists() == is_pinned


@pytest.mark.parametrize("after, is_pinned", [("web.service", False), ("job.timer", True)])
def test_no_pin_keeps_the_timer_of_another_group_loaded(machine, after, is_pinned):
    parts = "web.service", "job.timer"
    machine.statuses = {
        **pool(17),
        "w@3.service": PART._replace(after=(after,), triggers=("job.timer",)),
        "app.target": UnitStatus(members=parts, pulls_in=parts),
        **dict.fromkeys(parts, UnitStatus(part_of=("app.target",))),
    }
    machine.configure("app.target", "pool.target")
    machine.install()
    assert (machine.units / "system.slice.d").exists() == is_pinned


@pytest.mark.parametrize(
    "parts, is_pinned, harm",
    [(16, False, None), (17, False, "slow"), (32, False, "slow"), (33, True, "repeat")],
)
def test_a_group_with_a_timer_is_reported_once_and_pinned_if_it_is_large(
    machine, capfd, parts, is_pinned, harm
):
    machine.statuses = pool(parts - 1, "job.timer")
    loaded = machine.configure("pool.target")
    for command in machine.install, lambda: svcinstall.sync_dropins(machine.host, loaded):
        command()
        assert (machine.units / "system.slice.d").exists() == is_pinned
        warnings = [line for line in capfd.readouterr().err.splitlines() if "help standby" in line]
        assert ["job.timer" in line and harm in line for line in warnings] == [True] * bool(harm)


def test_a_part_counts_for_its_group_even_if_it_is_listed_too(machine):
    machine.statuses = pool(33, "job.timer")
    machine.statuses["pool.target"] = machine.statuses["pool.target"]._replace(part_of=("app.target",))
    machine.statuses["app.target"] = UnitStatus(members=("pool.target",), pulls_in=("pool.target",))
    machine.configure("pool.target", "app.target")
    machine.install()
    assert (machine.units / "system.slice.d" / "50-raftctl-app.target.conf").exists()


def test_planning_a_pin_queries_no_unit_twice(machine, monkeypatch):
    machine.statuses = pool(33, "job.timer")
    loaded = machine.configure("pool.target")
    machine.install()
    queried = []
    monkeypatch.setattr(dropins, "query", lambda units: queried.extend(units) or machine.query(units))
    svcinstall.sync_dropins(machine.host, loaded)
    assert sorted(queried) == sorted([*machine.statuses, *ORDER_QUERY])


DISK = UnitStatus(device="/dev/sdb", after=("-.mount",))
NEEDS_DISK = UnitStatus(pulls_in=("-.mount", "srv.mount"))


@pytest.mark.parametrize(
    "statuses, is_reported",
    [
        ({}, True),
        ({"multi-user.target": UnitStatus(pulls_in=("a.service",))}, True),
        ({"a.service": UnitStatus(pulls_in=("b.service",)), "b.service": NEEDS_DISK}, True),
        ({"a.service": UnitStatus(triggered=("b.service",)), "b.service": NEEDS_DISK}, True),
        ({"a.service": NEEDS_DISK._replace(members=("srv.mount",))}, False),
        ({"local-fs.target": NEEDS_DISK}, False),
        ({"remote-fs.target": NEEDS_DISK}, False),
        ({"local-fs.target": UnitStatus(pulls_in=("srv.automount",))}, False),
        ({"srv.mount": DISK._replace(file="enabled")}, True),  # as with RequiredBy=a.service
        ({"multi-user.target": NEEDS_DISK}, False),
        ({"remote-fs.target": UnitStatus(pulls_in=("srv.automount",))}, True),
        ({"srv.mount": DISK._replace(device="")}, False),
        ({"srv.mount": DISK._replace(device="/dev/sda")}, False),  # an active bind mount
    ],
)
def test_a_disk_that_only_a_managed_unit_pulls_in_is_reported(machine, capfd, statuses, is_reported):
    root = UnitStatus(device="/dev/sda")
    machine.statuses = {"-.mount": root, "srv.mount": DISK, "a.service": NEEDS_DISK, **statuses}
    for services, expected in (["a"], is_reported), (["srv.mount", "a"], False):
        machine.configure(*services)
        assert machine.install() == 0
        warnings = [line for line in capfd.readouterr().err.splitlines() if "two hosts" in line]
        assert ["srv.mount" in line for line in warnings] == [True] * expected


def test_a_disk_is_reported_for_as_long_as_the_sandbox_hides_it(machine, capfd):
    machine.statuses = {"srv.mount": DISK}
    machine.configure("srv.mount", "tmp.mount")
    for hardened in True, False:
        assert machine.install(hardened=hardened) == 0
        assert capfd.readouterr().err.count("help mounted") == hardened
        assert main(["check-config", str(machine.config)]) == 0
        assert capfd.readouterr().err.count("help mounted") == hardened
