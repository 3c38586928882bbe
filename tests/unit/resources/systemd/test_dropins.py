"""The drop-ins and the flag that keep a standby from starting a managed unit (P6.7)."""

import contextlib
import os
import shutil
import subprocess
from types import SimpleNamespace
from unittest import mock

import pytest
from support.fakes.systemd_host import World
from support.preflight import find_unit_warnings, run_rules
from support.samples.config_files import SINGLE, write_config

from raftctl.cli.install import check_config, dropin_files
from raftctl.cli.main import main
from raftctl.config import locate
from raftctl.config.loader import load
from raftctl.failover.units.status import Activity, UnitStatus
from raftctl.preflight import disk_check, hazards, unit_view
from raftctl.resources.context import NodeContext
from raftctl.resources.systemd import dropins, guards
from raftctl.resources.systemd.systemctl import disable_hint
from raftctl.util import codec
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.event_loop import Timer
from raftctl.util.installation import program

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

    def reinstall(self):
        """Install on a host that has run before, where a hazard is only a warning."""
        with mock.patch.object(hazards, "has_cluster_run", return_value=True):
            return self.install()

    def guarded(self):
        return dropins.read_installed(str(self.units), SERVICE)


@pytest.fixture
def machine(tmp_path, monkeypatch, permanent_files):
    made = Machine(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(made.units))
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(tmp_path / "run"))
    monkeypatch.setattr(disk_check, "FSTAB", str(tmp_path / "fstab"))
    for module in (dropins, unit_view):
        monkeypatch.setattr(module, "query", made.query)
    return made


def test_the_flag_exists_between_allow_and_forbid(machine):
    machine.flag.parent.mkdir()
    assert guards.StartFlag(SERVICE).allow("a.service") == ""
    assert machine.flag.exists() and not guards.is_forced(SERVICE)
    assert [guards.StartFlag(SERVICE).forbid(unit) for unit in ("b.service", "a.service")] == ["", ""]
    assert os.listdir(machine.flag.parent) == []


def test_a_daemon_that_is_not_installed_creates_no_flag(machine):
    assert guards.StartFlag(SERVICE).allow("a.service") == ""
    assert os.listdir(machine.directory / "run") == []


def test_a_flag_that_cannot_be_changed_is_an_error(machine):
    (machine.flag / "obstacle").mkdir(parents=True)
    assert guards.StartFlag(SERVICE).allow("a.service") and guards.StartFlag(SERVICE).forbid("a.service")


def test_the_emergency_command_starts_the_unit_and_is_reported_until_raftctl_takes_over(machine):
    unit = r"srv-my\x2ddata.mount"
    (machine.directory / "systemctl").write_text(f'#!/bin/sh\nprintf "%s\\n" "$*" >> {machine.log}\n')
    (command,) = [line[1:] for line in dropins.render(SERVICE, unit).split("\n") if line.startswith("#   ")]
    subprocess.run(["sh", "-c", command], check=True, timeout=60)
    assert machine.calls() == [f"start {unit}"]
    assert dropins.compare(SERVICE, {}, {}).forced
    guards.StartFlag(SERVICE).allow(unit)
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
    for unit, text in machine.guarded().items():
        assert [line for line in text.splitlines() if not line.startswith("#")] == [
            "[Unit]",
            f"ConditionPathExists={machine.flag}",
            f"AssertPathExists={machine.flag}",
            f"Before={SERVICE}.service",
            *(["[Service]", "Environment=XDG_SESSION_CLASS=none"] if unit.endswith(".service") else []),
            *(["[Timer]", "Persistent=false"] if unit == "dump.timer" else []),
        ]


def test_p6_a_standby_does_not_check_the_file_system_of_a_listed_mount(machine):
    check = "systemd-fsck@dev-sdb.service"
    machine.statuses = {"srv.mount": UnitStatus(requires=("-.mount", "dev-sdb.device", check))}
    machine.configure("srv.mount")
    machine.install()
    assert set(machine.guarded()) == {"srv.mount", check}


def spare(machine, unit):
    """Return the drop-in that systemd finds if the unit's own directory is deleted."""
    return machine.directory / "etc.attached" / f"{unit}.d" / "50-raftctl.conf"


def test_only_the_program_that_the_service_runs_judges_its_drop_ins(machine):
    loaded = machine.configure("a")
    machine.install()
    shutil.rmtree(machine.units / "a.service.d")
    assert check_config.dropin_warnings(loaded.nodes[0])
    machine.unit.write_text(machine.unit.read_text().replace(program()[-1], "/opt/other-release"))
    assert check_config.dropin_warnings(loaded.nodes[0]) == []


def test_p6_a_reverted_unit_stays_guarded_and_is_reported_until_it_is_repaired(machine):
    loaded = machine.configure("a")
    machine.install()
    text = machine.guarded()["a.service"]
    shutil.rmtree(machine.units / "a.service.d")
    assert spare(machine, "a.service").read_text() == text
    assert os.path.isabs(os.readlink(spare(machine, "a.service").parent))
    assert dropin_files.find_new_units(machine.host, loaded.nodes[0]) == []
    assert len(check_config.dropin_warnings(loaded.nodes[0])) == 1
    dropin_files.sync_dropins(machine.host, loaded)
    assert (machine.units / "a.service.d" / "50-raftctl.conf").read_text() == text
    assert check_config.dropin_warnings(loaded.nodes[0]) == []


@pytest.mark.parametrize("lost", ["etc.attached", "etc/raftctl-guard-a.service.d"])
def test_p6_svcrestart_adds_a_missing_spare(machine, lost):
    loaded = machine.configure("a")
    machine.install()
    shutil.rmtree(machine.directory / lost)
    dropin_files.sync_dropins(machine.host, loaded)
    assert f"ConditionPathExists={machine.flag}" in spare(machine, "a.service").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("is_reverted", [False, True])
@pytest.mark.parametrize("is_uninstalled", [False, True])
def test_a_unit_that_is_no_longer_managed_loses_its_spare(machine, is_reverted, is_uninstalled):
    machine.configure("a")
    machine.install()
    if is_reverted:
        shutil.rmtree(machine.units / "a.service.d")
    if is_uninstalled:
        machine.uninstall()
    else:
        dropin_files.sync_dropins(machine.host, machine.configure("b"))
    assert list(machine.directory.rglob("*a.service*")) == []


def test_the_drop_ins_of_a_portable_service_are_left_alone(machine):
    profile = spare(machine, "a.service").with_name("10-profile.conf")
    profile.parent.mkdir(parents=True)
    profile.touch()
    loaded = machine.configure("a")
    machine.install()
    assert check_config.dropin_warnings(loaded.nodes[0]) == []
    machine.uninstall()
    assert profile.exists()


def enable(machine, *links):
    for link in links:
        (machine.units / link).parent.mkdir(exist_ok=True)
        (machine.units / link).symlink_to("/lib/systemd/system/" + os.path.basename(link))


def enabled(machine):
    return sorted(str(path.relative_to(machine.units)) for path in machine.units.glob("*.wants/*"))


def test_nothing_but_its_group_keeps_a_managed_timer_loaded(machine):
    """systemd 252 remembers the last run of a loaded timer, even without Persistent=."""
    parts = "dump.timer", "b.service"
    machine.statuses = {"g.target": UnitStatus(members=parts, pulls_in=parts)}
    kept = ["g.target.wants/dump.timer", "multi-user.target.wants/a.service", "timers.target.wants/x.timer"]
    enable(machine, *kept, "multi-user.target.wants/g.target")
    enable(machine, "timers.target.wants/dump.timer", "timers.target.wants/job.timer")
    machine.configure("a", "g.target", "job.timer")
    machine.install()
    assert enabled(machine) == kept


def test_p6_a_stopped_unit_that_loses_its_dropin_does_not_start_at_boot(machine):
    machine.statuses = {"running.service": UnitStatus(Activity.ACTIVE)}
    links = [f"multi-user.target.wants/{name}.service" for name in ("kept", "running", "stopped")]
    enable(machine, *links)
    machine.configure("kept", "running", "stopped")
    machine.install()
    dropin_files.sync_dropins(machine.host, machine.configure("kept"))
    assert enabled(machine) == links[:2]


@pytest.mark.parametrize(
    "needed, is_disabled",
    [
        ("claim-address.service", True),
        ("dev-drbd0.device", True),
        ("network-online.target", False),
        ("db.service", False),
    ],
)
def test_p6_the_boot_of_a_standby_starts_no_dependency_of_a_listed_unit(machine, needed, is_disabled):
    machine.statuses = {
        "a.service": UnitStatus(pulls_in=("sysinit.target", "system.slice", "-.mount", "srv.mount")),
        "srv.mount": UnitStatus(pulls_in=(needed,)),
    }
    enable(machine, "multi-user.target.wants/a.service")
    machine.configure("db", "srv.mount", "a")
    machine.install()
    assert (enabled(machine) == []) is is_disabled


def unlist(machine):
    dropin_files.sync_dropins(machine.host, machine.configure("a"))


@pytest.mark.parametrize("release", [unlist, Machine.uninstall])
@pytest.mark.parametrize("others", [(), ("postgresql@15-local.service",)])
def test_p6_a_released_instance_loses_a_wrapper_that_starts_nothing_else(machine, release, others):
    instance = "postgresql@15-main.service"
    machine.statuses = {
        instance: UnitStatus(part_of=("postgresql.service",)),
        "postgresql.service": UnitStatus(type="oneshot", pulls_in=("sysinit.target", instance, *others)),
    }
    enable(machine, "multi-user.target.wants/postgresql.service")
    machine.configure(instance)
    machine.install()
    assert enabled(machine)
    release(machine)
    assert bool(enabled(machine)) is bool(others)


def test_p6_a_released_init_script_is_disabled_as_by_update_rc_d(machine, monkeypatch):
    monkeypatch.setattr(dropins, "INIT_LINKS", f"{machine.directory}/rc[2-5].d/S[0-9][0-9]")
    machine.statuses = dict.fromkeys(("a.service", "slapd.service"), UnitStatus(file="generated"))
    links = machine.directory / "rc2.d"
    links.mkdir()
    for name in "a", "slapd":
        (links / f"S01{name}").symlink_to(f"../init.d/{name}")
    machine.configure("a", "slapd")
    machine.install()
    unlist(machine)
    assert sorted(os.listdir(links)) == ["K01slapd", "S01a"]


OWN_UNIT = f"{SERVICE}.service"
BOOT = "multi-user.target"
APP, DB, GROUP = "app.service", "db.service", "group.target"
NEEDS_DB = UnitStatus(after=(DB,), pulls_in=(DB,))
LATE_DB = UnitStatus(after=(BOOT,), type="simple")  # it may exit, so its cycle is not refused


def ordered(machine):
    """Return the units whose drop-in orders them before raftctl."""
    return [unit for unit, text in machine.guarded().items() if f"Before={OWN_UNIT}\n" in text]


@pytest.mark.parametrize("late", [OWN_UNIT, BOOT, "graphical.target"])
def test_p6_only_a_unit_that_is_itself_after_raftctl_loses_its_order(machine, late):
    machine.statuses = {APP: NEEDS_DB, DB: UnitStatus(after=("network.target", late))}
    machine.configure("other")
    machine.install()
    dropin_files.sync_dropins(machine.host, machine.configure(DB, APP))
    assert list(machine.guarded()) == [APP, DB] and ordered(machine) == [APP]


def test_the_order_that_release_1_6_14_omitted_is_reported_until_it_is_restored(machine):
    machine.statuses = {APP: NEEDS_DB, DB: LATE_DB}
    loaded = machine.configure(APP)
    machine.install()
    dropin = machine.units / f"{APP}.d" / "50-raftctl.conf"
    dropin.write_text(dropin.read_text().replace(f"Before={OWN_UNIT}\n", ""))
    (outdated,) = check_config.dropin_warnings(loaded.nodes[0])
    assert APP in outdated
    dropin_files.sync_dropins(machine.host, loaded)
    assert ordered(machine) == [APP]
    assert check_config.dropin_warnings(loaded.nodes[0]) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listed", "statuses"),
    [
        (APP, {}),
        ("a.socket", {"a.socket": UnitStatus(triggered=(APP,))}),
        (GROUP, {GROUP: UnitStatus(members=(APP,), pulls_in=(APP,), after=(APP,))}),
    ],
)
def test_a_line_that_causes_a_cycle_is_named_until_it_is_removed_and_changes_no_dropin(
    machine, capfd, listed, statuses
):
    advice = f"remove After={BOOT} from {DB}"
    machine.statuses = {**statuses, APP: NEEDS_DB, DB: LATE_DB}
    loaded = machine.configure(listed)
    machine.install()
    assert capfd.readouterr().err.count(advice) == 1
    assert main(["check-config", str(machine.config)]) == 0
    assert capfd.readouterr().err.count(advice) == 1

    machine.statuses[DB] = UnitStatus()
    assert machine.install(diff=True) == 0
    assert check_config.dropin_warnings(loaded.nodes[0]) == []


def test_p6_the_dropins_are_written_even_if_the_search_for_cycles_fails(machine, monkeypatch, capfd):
    def fail(units):
        if DB in units:
            raise RaftctlError("cannot query systemd: Failed to get properties: Invalid argument")
        return machine.query(units)

    monkeypatch.setattr(unit_view, "query", fail)
    machine.statuses = {APP: NEEDS_DB}
    machine.configure(APP)
    assert machine.install() == 0
    assert ordered(machine) == [APP]
    assert capfd.readouterr().err.count("Invalid argument") == 1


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
        dropin_files.sync_dropins(machine.host, loaded)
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


def test_the_supervisor_queries_only_the_managed_units(machine, monkeypatch):
    machine.statuses = {APP: NEEDS_DB, DB: LATE_DB}
    node = machine.configure(APP).nodes[0]
    machine.install()
    machine.flag.parent.mkdir()
    queried = []
    monkeypatch.setattr(dropins, "query", lambda units: queried.extend(units) or machine.query(units))
    loop = SimpleNamespace(
        now=lambda: 1,
        in_thread=lambda name, call, on_done: on_done(call()),
        after=lambda delay_ns, call: Timer(),
    )
    watch = dropins.DropInWatch(NodeContext(loop, None, node))
    assert watch.status.missing == () and queried == [APP]


def test_without_an_installed_service_no_dropin_is_expected(machine):
    loaded = machine.configure("a")
    dropin_files.sync_dropins(machine.host, loaded)
    assert machine.guarded() == {} and check_config.dropin_warnings(loaded.nodes[0]) == []


def test_dropins_stay_if_systemd_does_not_respond(machine):
    machine.configure("a")
    machine.install()
    machine.statuses = None
    dropin_files.sync_dropins(machine.host, machine.configure("b"))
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
    assert bool(find_unit_warnings(machine.configure(unit).nodes[0])) is is_reported


@pytest.mark.slow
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
    assert bool(run_rules({"target"}, machine.configure(*services).nodes[0])) is is_refused
    with pytest.raises(UsageError) if is_refused else contextlib.nullcontext():
        machine.install()
    assert machine.unit.exists() is not is_refused


def follow_advice(machine):
    subprocess.run(["sh", "-c", disable_hint("a.service")], check=True, timeout=60)


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("release", [unlist, Machine.uninstall])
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


@pytest.mark.slow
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
    dropin_files.sync_dropins(machine.host, loaded)  # as svcrestart does in an upgrade
    assert pin.exists() == is_pinned


@pytest.mark.slow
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
    machine.reinstall()
    assert (machine.units / "system.slice.d").exists() == is_pinned


@pytest.mark.slow
@pytest.mark.parametrize(
    "parts, is_pinned, harm",
    [(16, False, None), (17, False, "outlast"), (32, False, "outlast"), (33, True, "repeat")],
)
def test_a_group_with_a_timer_is_reported_once_and_pinned_if_it_is_large(
    machine, capfd, parts, is_pinned, harm
):
    machine.statuses = pool(parts - 1, "job.timer")
    machine.configure("pool.target")
    machine.reinstall()
    assert (machine.units / "system.slice.d").exists() == is_pinned
    warnings = [line for line in capfd.readouterr().err.splitlines() if "help standby" in line]
    assert ["job.timer" in line and harm in line for line in warnings] == [True] * bool(harm)


def test_a_slow_group_and_an_ordering_cycle_are_both_reported_with_their_topics(machine, capfd):
    machine.statuses = {**pool(17, "job.timer"), APP: NEEDS_DB, DB: UnitStatus(after=(BOOT,))}
    machine.configure("pool.target", APP)
    assert machine.reinstall() == 0
    cycle, timer = (line for line in capfd.readouterr().err.splitlines() if "raftctl help" in line)
    assert "job.timer" in timer and timer.endswith("raftctl help standby")
    assert f"After={BOOT} from {DB}" in cycle and cycle.endswith("raftctl help order")


def test_a_part_counts_for_its_group_even_if_it_is_listed_too(machine):
    machine.statuses = pool(33, "job.timer")
    machine.statuses["pool.target"] = machine.statuses["pool.target"]._replace(part_of=("app.target",))
    machine.statuses["app.target"] = UnitStatus(members=("pool.target",), pulls_in=("pool.target",))
    machine.configure("pool.target", "app.target")
    machine.reinstall()
    assert (machine.units / "system.slice.d" / "50-raftctl-app.target.conf").exists()


@pytest.mark.slow
def test_planning_a_pin_queries_no_unit_twice(machine, monkeypatch):
    machine.statuses = pool(33, "job.timer")
    loaded = machine.configure("pool.target")
    machine.reinstall()
    queried = []
    monkeypatch.setattr(dropins, "query", lambda units: queried.extend(units) or machine.query(units))
    dropin_files.sync_dropins(machine.host, loaded)
    assert sorted(queried) == sorted(machine.statuses)
