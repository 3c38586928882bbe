"""Which commands refuse a hazard, and the setups that are hazards."""

import contextlib
import os
import threading
from types import SimpleNamespace

import pytest
from support.fakes.systemd_host import World
from support.samples.config_files import SINGLE, write_config

from raftctl import client
from raftctl.cli.install import apply, check_config, rolling_restart, svcinstall
from raftctl.cli.main import main
from raftctl.config import locate
from raftctl.config.loader import load
from raftctl.config.pending import AddedItems, PendingChanges
from raftctl.config.vips import VirtualAddress
from raftctl.failover.units.status import Activity, UnitStatus
from raftctl.net.probe import ProbeResult
from raftctl.preflight import disk_check, docker_check, hazards, reload_check, unit_view
from raftctl.preflight.site import find_service
from raftctl.resources.systemd import dropins, systemctl
from raftctl.storage import datadir_medium
from raftctl.supervisor import hazard_watch
from raftctl.util import progress
from raftctl.util.errors import RaftctlError, UsageError
from raftctl.util.exit_status import USAGE

PEER = "tcp://127.0.0.1:8090"


class Host(World):
    """A host whose systemd reports `statuses`, or nothing if that is None. `hello` is the other member's."""

    def __init__(self, directory):
        super().__init__(directory)
        self.statuses = {}
        self.hello = None
        self.is_up = False
        self.fstab = directory / "fstab"
        self.fstab.write_text("/dev/a /a ext4 defaults\n/dev/b /b ext4 defaults\n")

    def query(self, units):
        if units and self.statuses is None:
            raise RaftctlError("systemd is not responding")
        return {unit: self.statuses.get(unit, UnitStatus()) for unit in units}

    def probe(self, addresses, *_):
        peer = ProbeResult(self.hello, is_up=self.is_up)
        return {str(each): peer if str(each) == PEER else ProbeResult(None) for each in addresses}

    def configure(self, *services, **keys):
        members = {"clusterNodes": [SINGLE["address"], PEER], "dataDir": "data"}
        write_config(self.directory, {**SINGLE, **members, "services": list(services), **keys})
        return load(self.config, environ={}, as_root=True)

    def start_once(self):
        (self.directory / "data").mkdir(0o700, exist_ok=True)
        (self.directory / "data/instance").touch()

    def find_added(self, before, after):
        return [each.key for each in hazards.find_added(find_service(before), *before.nodes, *after.nodes)]


@pytest.fixture
def host(tmp_path, monkeypatch, permanent_files):
    made = Host(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(made.units))
    monkeypatch.setattr(disk_check, "FSTAB", str(made.fstab))
    monkeypatch.setattr(svcinstall, "this_host", lambda for_user: made.host)
    monkeypatch.setattr(client, "find_all", lambda selection: [])
    monkeypatch.setattr(hazards, "probe", made.probe)
    monkeypatch.setattr(rolling_restart, "restart_service", lambda *args: True)
    for module in (dropins, unit_view):
        monkeypatch.setattr(module, "query", made.query)
    return made


@pytest.fixture
def ram(monkeypatch):
    """Put every directory that is named ram on tmpfs."""
    monkeypatch.setattr(
        datadir_medium, "_find_mount", lambda path: ["tmpfs" if path.endswith("/ram") else "ext4", "", ""]
    )


@pytest.mark.slow
@pytest.mark.parametrize("has_cluster", [False, True])
@pytest.mark.parametrize("priority", [0, 1])
def test_a_new_service_with_its_data_in_memory_is_refused(host, ram, priority, has_cluster):
    host.is_up = has_cluster
    host.configure("a", dataDir="ram", priority=priority)
    with pytest.raises(UsageError, match="is in memory"):
        host.install()
    assert not host.unit.exists()


def test_a_daemon_without_a_service_may_keep_its_data_in_memory(host, ram):
    loaded = host.configure("a", dataDir="ram")
    assert hazards.find_hazards(find_service(loaded), *loaded.nodes) == []


@pytest.mark.slow
def test_data_is_never_moved_into_memory(host, ram):
    host.configure("a")
    host.install()
    host.start_once()
    host.configure("a", dataDir="ram")
    with pytest.raises(RaftctlError, match="is in memory") as caught:
        host.install()
    assert "mv " not in str(caught.value)
    (host.directory / "data").rename(host.directory / "ram")
    for command in host.install, lambda: apply.run(host.options(timeout=1)):
        with pytest.raises(UsageError, match="is in memory"):
            command()


@pytest.mark.slow
def test_a_service_that_already_has_its_data_in_memory_is_only_reported(host, monkeypatch):
    loaded = host.configure("a")
    host.install()
    host.start_once()
    monkeypatch.setattr(datadir_medium, "_find_mount", lambda path: ["tmpfs", "", ""])
    assert host.install() == apply.run(host.options(timeout=1)) == 0
    assert rolling_restart.restart(host.options(timeout=1)) == 0
    assert [each.key for each in hazards.find_hazards(find_service(loaded), *loaded.nodes)] == [
        "data-in-memory:"
    ]


def test_check_config_fails_and_names_every_hazard(host, capfd):
    host.configure("a.mount", "b.mount")
    host.start_once()
    with pytest.raises(UsageError, match=r"b\.mount is in"):
        check_config.run(host.options(file=None, as_path=None, json=False))
    errors = capfd.readouterr().err
    assert errors.count("a.mount is in") == 1 and "you can go on with svcinstall" in errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("installed", "has_run", "is_refused"),
    [
        pytest.param(["a.mount", "b.mount"], True, False, id="another edit"),
        pytest.param(None, True, False, id="a replaced host"),
        pytest.param(["a.mount"], True, True, id="a new cause"),
        pytest.param(None, False, True, id="a first installation"),
        pytest.param(["a.mount", "b.mount"], False, True, id="a repeated attempt at one"),
    ],
)
def test_a_copy_is_refused_only_for_the_hazards_that_it_adds(host, capfd, installed, has_run, is_refused):
    host.hello = SimpleNamespace(cluster_id="c", never_ran=not has_run)
    host.configure("a.mount", "b.mount", "web")
    copy = host.directory / "copy"
    os.rename(host.config, copy)
    if installed:
        host.configure(*installed)
    status = main(["check-config", "--as", host.config, str(copy)])
    lines = [line for line in capfd.readouterr().err.splitlines() if "noauto" in line]
    assert status == (USAGE if is_refused else 0) and len(lines) == 2
    assert ["warning" in line for line in lines] == [has_run, not is_refused]


@pytest.mark.parametrize(
    ("hello", "is_refused"),
    [
        pytest.param(None, True, id="no member answers"),
        pytest.param(SimpleNamespace(cluster_id="", never_ran=False), True, id="no cluster yet"),
        pytest.param(SimpleNamespace(cluster_id="c", never_ran=True), True, id="no takeover record yet"),
        pytest.param(SimpleNamespace(cluster_id="c", never_ran=False), False, id="a running cluster"),
    ],
)
def test_a_new_host_is_refused_only_in_a_first_installation(host, capfd, hello, is_refused):
    host.configure("a.mount")
    host.hello = hello
    if is_refused:
        with pytest.raises(UsageError, match="noauto"):
            host.install(force=True)
    else:
        assert host.install() == 0 and "noauto" in capfd.readouterr().err
    assert host.unit.exists() is not is_refused


def test_a_member_that_rejects_the_secret_is_no_evidence_of_a_first_installation(host):
    host.configure("a.mount")
    host.is_up = True
    assert host.install() == 0


@pytest.mark.slow
def test_a_host_that_has_run_is_reinstalled_restarted_and_edited(host):
    host.configure("a.mount")
    host.start_once()
    assert host.install() == host.install() == 0
    assert rolling_restart.restart(host.options(timeout=60.0)) == 0
    host.configure("a.mount", "web")
    assert apply.run(host.options(timeout=60.0)) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        pytest.param(PendingChanges(hazards=("fstab:a.mount",)), id="the daemon names its hazards"),
        pytest.param(PendingChanges(additions=AddedItems(("b.mount",))), id="it names only the new units"),
    ],
)
@pytest.mark.parametrize("command", [svcinstall.install, rolling_restart.restart])
def test_an_edit_is_refused_by_the_other_commands_too(host, monkeypatch, changes, command):
    host.configure("a.mount")
    host.start_once()
    host.install()
    daemon = SimpleNamespace(call=lambda *_: changes, data_dirs=())
    monkeypatch.setattr(client, "find_all", lambda selection: [daemon])
    host.configure("a.mount", "b.mount")
    with pytest.raises(UsageError, match=r"b\.mount is in"):
        command(host.options(timeout=60.0))


def test_a_reload_adds_only_the_hazards_that_the_running_file_lacks(host):
    before = host.configure("a.mount")
    assert host.find_added(before, host.configure("a.mount", "web")) == []
    assert host.find_added(before, host.configure("a.mount", "b.mount")) == ["fstab:b.mount"]


DISK = UnitStatus(device="/dev/sdb", after=("-.mount",))
NEEDS_DISK = UnitStatus(pulls_in=("-.mount", "srv.mount"))
FENCE = {"run": "/bin/true", "required": True}


def find_keys(loaded):
    return [each.key for each in hazards.find_hazards(find_service(loaded), *loaded.nodes)]


@pytest.mark.parametrize(
    ("keys", "status", "is_refused"),
    [
        ({}, DISK, True),
        ({"fence": "/bin/true"}, DISK, True),
        ({"exclusiveDisks": "other.mount"}, DISK, True),
        ({"fence": FENCE}, DISK, False),
        ({"fence": "manual"}, DISK, False),
        ({"watchdog": True}, DISK, False),
        ({"exclusiveDisks": "srv.mount"}, DISK, False),
        ({}, DISK._replace(type="ocfs2"), False),
        ({}, DISK._replace(is_read_only=True), False),
    ],
)
def test_a_listed_disk_needs_a_fence_or_a_watchdog(host, keys, status, is_refused):
    host.statuses = {"srv.mount": status}
    assert find_keys(host.configure("srv.mount", **keys)) == ["unfenced-disk:srv.mount"] * is_refused


def test_the_refusal_of_a_disk_names_each_way_out(host):
    host.statuses = {"a.target": UnitStatus(members=("srv.mount",)), "srv.mount": DISK}
    host.configure("a.target")
    with pytest.raises(UsageError, match=r'required "fence".*"watchdog".*"manual".*"exclusiveDisks"'):
        check_config.run(host.options(file=None, as_path=None, json=False))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statuses", "is_refused"),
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
        (
            {"srv.mount": DISK._replace(device="/dev/sda", active=Activity.ACTIVE)},
            False,
        ),  # an active bind mount
        ({"srv.mount": DISK._replace(type="squashfs")}, False),
        ({"default.target": UnitStatus(pulls_in=("b.service",)), "b.service": NEEDS_DISK}, False),
        ({"default.target": UnitStatus(pulls_in=("a.service",))}, True),
    ],
)
def test_a_disk_that_only_a_managed_unit_pulls_in_is_refused_even_with_a_fence(host, statuses, is_refused):
    root = UnitStatus(device="/dev/sda")
    host.statuses = {"-.mount": root, "srv.mount": DISK, "a.service": NEEDS_DISK, **statuses}
    assert find_keys(host.configure("a", fence=FENCE)) == ["unlisted-disk:srv.mount"] * is_refused
    assert find_keys(host.configure("srv.mount", "a", fence=FENCE)) == []


def test_a_reload_does_not_fail_because_the_search_for_hazards_hangs(host, monkeypatch):
    before = host.configure("app")
    arguments = find_service(before), *before.nodes, *host.configure("a.mount").nodes
    with pytest.raises(UsageError, match="noauto"):
        reload_check.require_no_new_hazard(*arguments)
    answer = threading.Event()
    monkeypatch.setattr(hazards, "find_added", lambda *_: answer.wait(60) and [])
    monkeypatch.setattr(progress, "POLL_NS", 1_000_000)
    reload_check.require_no_new_hazard(*arguments)
    answer.set()


@pytest.mark.slow
def test_a_reload_waits_for_the_hazards_while_systemd_is_slow(host, monkeypatch):
    before = host.configure("app")
    arguments = find_service(before), *before.nodes, *host.configure("a.mount").nodes
    found = hazards.find_added(*arguments)
    monkeypatch.setattr(progress, "POLL_NS", 20_000_000)
    monkeypatch.setattr(hazards, "find_added", lambda *_: systemctl._run(["sleep", "0.3"], 10**11) and found)
    with pytest.raises(UsageError, match="noauto"):
        reload_check.require_no_new_hazard(*arguments)


def test_a_witness_may_become_a_server_of_a_site_with_a_hazard(host):
    before = host.configure("a.mount", priority=0)
    after = host.configure("a.mount")
    assert hazards.find_baseline(find_service(before), *before.nodes, *after.nodes).keys == ("fstab:a.mount",)


def test_a_file_that_cannot_be_read_is_no_evidence(host):
    host.fstab.unlink()
    host.fstab.mkdir()
    assert host.find_added(host.configure("web"), host.configure("a.mount")) == []


def test_the_watch_runs_the_rules_again_only_after_a_change(host, monkeypatch):
    runs = []
    polls = []
    reports = []
    find_hazards = hazards.find_hazards
    monkeypatch.setattr(hazards, "find_hazards", lambda *args: runs.append(1) or find_hazards(*args))
    monkeypatch.setattr(hazard_watch, "GENERATED_UNITS", str(host.directory / "generator"))
    loop = SimpleNamespace(
        in_thread=lambda name, call, on_done: on_done(call()), after=lambda _, call: polls.append(call)
    )
    loaded = host.configure("a.mount")
    hazard_watch.HazardWatch(loop, lambda: (loaded, loaded.nodes[0]), reports.append)

    def poll():
        polls.pop()()
        return len(runs), [len(report.causes) for report in reports]

    assert poll() == poll() == (1, [1])
    (host.directory / "generator").mkdir()
    assert poll() == (2, [1])
    host.fstab.write_text("/dev/a /a ext4 noauto\n")
    assert poll() == poll() == (3, [1, 0])


def test_the_watch_notices_a_change_to_the_unit_of_a_database(host, monkeypatch):
    runs = []
    polls = []
    monkeypatch.setattr(hazards, "find_hazards", lambda *args: runs.append(1) or [])
    monkeypatch.setattr(hazard_watch, "GENERATED_UNITS", str(host.directory / "generator"))
    loop = SimpleNamespace(
        in_thread=lambda name, call, on_done: on_done(call()), after=lambda _, call: polls.append(call)
    )
    loaded = host.configure("web", replication="/bin/true")
    hazard_watch.HazardWatch(loop, lambda: (loaded, loaded.nodes[0]._replace(services=())), print)
    polls.pop()()
    (host.directory / "generator").mkdir()
    polls.pop()()
    assert len(runs) == 2


# --- the hazards


def expect_refusal(host, loaded, is_refused, text, **options):
    """Expect a first installation to be refused with `text` or to succeed, and a later one to succeed."""
    with pytest.raises(UsageError, match=text) if is_refused else contextlib.nullcontext():
        host.install(**options)
    assert host.unit.exists() is not is_refused
    host.start_once()
    assert host.install(**options) == 0
    assert len(hazards.find_hazards(find_service(loaded), loaded.nodes[0])) == is_refused


RECIPE = {"monitor": "true", "takeover delay": "20 s"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "keys", "is_refused"),
    [
        ("/usr/bin/docker run --rm nginx", {}, True),
        ("/usr/bin/docker start -a web", {"monitor": "true"}, True),
        ("docker container run nginx", {"takeover delay": "20 s"}, True),
        ("/usr/bin/docker compose up", {}, True),
        ("/usr/bin/docker compose -f /srv/app/compose.yml --compatibility -p app up -d", {}, True),
        ("/usr/local/bin/docker-compose up -d", {}, True),
        ("/usr/bin/env docker compose up", {}, True),
        ("/bin/sh -c exec docker run nginx", {}, True),
        ("/usr/bin/docker compose up", RECIPE, False),
        ("/usr/bin/traefik --providers.docker", {}, False),
        ("/usr/bin/docker events --filter event=start --format x", {}, False),
        ("/usr/bin/docker exec web run job", {}, False),
        ("/usr/bin/docker compose logs -f up", {}, False),
        ("/usr/bin/docker -H ssh://h4 run nginx", {}, False),
        ("/usr/bin/podman run docker.io/nginx", {}, False),
        ("/bin/echo docker run nginx", {}, False),
    ],
)
def test_only_a_unit_that_evidently_starts_a_container_is_refused(
    host, monkeypatch, command, keys, is_refused
):
    shown = f"ExecStart={{ path={command.split()[0]} ; argv[]={command} ; ignore_errors=no }}"
    monkeypatch.setattr(docker_check, "find_starts", lambda units: dict.fromkeys(units, shown))
    host.statuses = {"app.service": UnitStatus(pulls_in=("docker.socket",))}
    expect_refusal(host, host.configure("app", **keys), is_refused, "help compose")


@pytest.mark.slow
@pytest.mark.parametrize(
    "statuses",
    [
        pytest.param({"docker.service": UnitStatus(load="not-found")}, id="the command is Podman's"),
        pytest.param({"app.service": UnitStatus(type="oneshot")}, id="a job"),
    ],
)
def test_a_container_that_docker_does_not_keep_running_is_accepted(host, monkeypatch, statuses):
    monkeypatch.setattr(
        docker_check, "find_starts", lambda units: dict.fromkeys(units, "argv[]=docker run x")
    )
    host.statuses = statuses
    expect_refusal(host, host.configure("app"), False, "")


def test_an_alias_that_disabling_removes_is_refused_without_advice_to_disable_it(host, capfd):
    host.statuses = {"redis.service": UnitStatus(file="enabled", alias_of="redis-server.service")}
    (host.units / "redis.service").symlink_to(host.others / "redis-server.service")
    before = host.configure("web")
    loaded = host.configure("redis")
    assert host.find_added(before, loaded) == ["alias:redis.service"]
    expect_refusal(host, loaded, True, r"list redis-server\.service")
    assert "disable " not in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["app.target", "app.service"])
def test_a_listed_unit_or_part_that_refuses_a_manual_stop_is_refused(host, unit):
    host.statuses = {"app.target": UnitStatus(members=("app.service",)), "app.service": UnitStatus()}
    host.statuses[unit] = host.statuses[unit]._replace(refuses_stop=True)
    before = host.configure("web")
    loaded = host.configure("app.target")
    assert host.find_added(before, loaded) == [f"refused-stop:{unit}"]
    expect_refusal(host, loaded, True, f"RefuseManualStop=no .*systemctl edit {unit}")


FENCED = {"fence": {"run": "true", "required": True}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "keys", "is_refused"),
    [
        (DISK, {}, True),
        (DISK, {"watchdog": "/dev/absent"}, False),
        (DISK, {"exclusiveDisks": "srv.mount"}, False),
        pytest.param(DISK._replace(type="btrfs"), {}, False, id="it is not checked anyway"),
        (UnitStatus(type="nfs"), {}, False),
    ],
)
def test_a_sandbox_that_hides_a_disk_is_refused(host, status, keys, is_refused):
    host.statuses = {"srv.mount": status}
    expect_refusal(host, host.configure("srv.mount", **FENCED, **keys), is_refused, "sandbox", hardened=True)


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "options"), [({"hardened": True}, {}), ({}, {"hardened": True})])
def test_such_a_sandbox_is_not_added_to_a_running_site(host, keys, options):
    host.statuses = {"srv.mount": DISK}
    host.configure("srv.mount", **FENCED)
    host.install()
    host.start_once()
    host.configure("srv.mount", **FENCED, **keys)
    with pytest.raises(UsageError, match="sandbox"):
        host.install(**options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "is_part", "is_refused"),
    [(15, True, False), (16, True, True), (40, True, True), (40, False, False)],
)
def test_a_large_group_is_refused_only_with_a_timer_of_its_own(host, capfd, workers, is_part, is_refused):
    parts = (*["job.timer"] * is_part, *(f"w@{number}.service" for number in range(workers)))
    host.statuses = {
        "pool.target": UnitStatus(members=parts, pulls_in=parts, after=("job.timer",)),
        **dict.fromkeys(parts, UnitStatus(part_of=("pool.target",))),
    }
    expect_refusal(host, host.configure("pool.target"), is_refused, r"job\.timer")
    assert ("refers to job.timer" in capfd.readouterr().err) == (workers > 15)


def test_an_ordering_cycle_is_refused(host):
    late = UnitStatus(Activity.ACTIVE, after=("multi-user.target",))
    host.statuses = {"app.service": UnitStatus(after=("db.service",)), "db.service": late}
    expect_refusal(host, host.configure("app"), True, "ordering cycle")


@pytest.mark.slow
@pytest.mark.parametrize(("delay", "is_refused"), [(0, True), ("499 ms", True), ("500 ms", False)])
def test_units_need_half_a_second_to_stop(host, delay, is_refused):
    expect_refusal(host, host.configure("app", **{"takeover delay": delay}), is_refused, "takeover delay")


def test_a_vip_that_another_program_has_added_is_not_added_by_an_edit(host):
    before = host.configure("app")
    after = before._replace(
        nodes=(before.nodes[0]._replace(virtual_addresses=(VirtualAddress("127.0.0.1", 32),)),)
    )
    assert host.find_added(before, after) == ["foreign-vip:127.0.0.1"]


def test_a_unit_that_cannot_be_queried_hides_no_other_hazard(host, monkeypatch):
    def query(units):
        if "odd.service" in units:
            raise RaftctlError("cannot query systemd: Invalid argument")
        return dict.fromkeys(units, UnitStatus(after=("odd.service",)))

    before = host.configure("app")
    host.install()
    monkeypatch.setattr(unit_view, "query", query)
    assert host.find_added(before, host.configure("app", "a.mount")) == ["fstab:a.mount"]
