"""Configuration reloads: atomic, off the event loop, with a timeout."""

from __future__ import annotations

import json
import logging
import os
import threading
import time

import pytest
from support.keys import KEY_A, KEY_B
from support.live.cluster import wait_for

from raftctl import ipc
from raftctl.cli.cluster import host_check
from raftctl.config import installed_unit, locate, reloading
from raftctl.config.loader import load
from raftctl.config.pending import PendingChanges
from raftctl.config.reloading import compare, update
from raftctl.config.schema import KEYS, Config, NodeConfig
from raftctl.config.vips import VirtualAddress
from raftctl.failover.model import Script
from raftctl.failover.units.status import UnitStatus
from raftctl.preflight import reload_check, unit_view
from raftctl.preflight.site import find_own_service
from raftctl.resources.systemd import dropins, guards, systemctl
from raftctl.supervisor import config_reload
from raftctl.supervisor.config_reload import ConfigReload, LoadedNode
from raftctl.util import progress
from raftctl.util.addresses import Address
from raftctl.util.errors import UsageError
from raftctl.util.event_loop import Loop
from raftctl.util.logs import open_target
from raftctl.util.logs import setup as setup_logs  # pytest 7 would call `setup` as a fixture

TIMEOUT_S = 20
ADDRESS = "tcp://127.0.0.1:8089"


class World:
    def __init__(self, directory):
        self.path = directory / "config.json"
        self.directory = directory
        self.write(logFile="a.log")
        self.loop = Loop()
        self.results = []
        loaded = load(str(self.path), environ={})
        self.running = [LoadedNode(node) for node in loaded.nodes]
        self.reader = ConfigReload(
            self.loop, loaded, lambda: self.running, lambda *what: self.results.append(what)
        )

    def write(self, **keys):
        self.path.write_text(json.dumps({"address": ADDRESS, "dataDir": "d", **keys}))

    def read(self, count=1):
        self.reader.start()
        return self.wait(count)

    def wait(self, count=1):
        deadline = self.loop.after(TIMEOUT_S * 1_000_000_000, lambda: self.results.append("too late"))
        self.loop.run(lambda: len(self.results) >= count)
        deadline.cancel()
        results = self.results
        self.results = []
        return results[-1]

    def close(self):
        self.loop.close()


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    yield made
    made.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root checks who can write the file")
def test_root_service_does_not_reload_a_world_writable_file(world, monkeypatch):
    world.path.chmod(0o666)
    assert world.read()[0] is not None  # when started manually, it only warns at startup
    monkeypatch.setenv("NOTIFY_SOCKET", "/nowhere")
    reloaded, problem = world.read()
    assert reloaded is None and f"{world.path} is writable by others (mode 0666)" in problem


def limit_stall(monkeypatch, limit_ns):
    monkeypatch.setattr(progress, "POLL_NS", limit_ns // progress.STALL_POLLS)


def open_in(directory):
    """Return the files in `directory` that this process has open."""
    found = []
    for descriptor in os.listdir("/proc/self/fd"):
        try:
            path = os.readlink(f"/proc/self/fd/{descriptor}")
        except FileNotFoundError:
            continue
        found += [path] if path.startswith(f"{directory}/") else []
    return found


def test_valid_file_is_returned_with_its_new_log_files_open(world):
    world.write(logFile="b.log", logLevel="debug")
    reloaded, problem = world.read()
    assert problem == "" and reloaded.nodes[0].log_level == "debug"
    # In a single-node file the supervisor's log is the node's.
    assert len(reloaded.opened) == 2 and None not in reloaded.opened
    for descriptor in reloaded.opened:
        os.close(descriptor)
    assert (world.directory / "b.log").exists()
    again, _ = world.read()
    assert again.opened == (None, None)


@pytest.mark.parametrize(
    "keys, expected",
    [
        ({"logLevel": "loud"}, '"logLevel": unknown log level "loud"'),
        ({"logFile": "no/b.log"}, "can't be opened (no such file or directory)"),
    ],
)
def test_p9_invalid_file_yields_one_line_and_leaves_nothing_open(world, keys, expected):
    world.write(**keys)
    reloaded, problem = world.read()
    assert reloaded is None and expected in problem and "\n" not in problem
    assert str(world.directory) in problem
    assert open_in(world.directory) == []


def test_settings_too_large_to_send_to_the_node_are_refused(world):
    world.write(check=["/bin/true", "x" * ipc.RELOAD_LIMIT], logFile="b.log")
    reloaded, problem = world.read()
    assert reloaded is None and "restart raftctl" in problem
    assert open_in(world.directory) == []


@pytest.mark.parametrize("keys", [{"address": "tcp://127.0.0.1:9"}, {"clusterNodes": ["tcp://127.0.0.2:9"]}])
def test_new_address_needs_a_restart_but_other_changes_apply(world, keys):
    (before,) = load(str(world.path), environ={}).nodes
    world.path.write_text(json.dumps({"dataDir": "d", "logLevel": "debug", **keys}))
    reloaded, problem = world.read()
    assert problem == "" and "address" in compare(before, reloaded.nodes[0])[1]
    after = update(before, reloaded.nodes[0])
    assert (str(after.address), after.log_level) == (ADDRESS, "debug")
    found = host_check.examine(str(world.path), ADDRESS)
    assert found.settings, "the file can be used"


def test_node_missing_from_a_cluster_file_is_reported(world):
    world.path.write_text(json.dumps({"nodes": [{"address": f"tcp://127.0.0.1:{port}"} for port in (7, 9)]}))
    reloaded, problem = world.read()
    assert reloaded is None and f"the running node {ADDRESS} is no longer in this file" in problem


def test_no_log_file_stays_open_if_one_fails(world, monkeypatch):
    world.write(logFile="b.log")
    opened = []

    def fail_second(path):
        if opened:
            raise UsageError("cannot open the log file")
        opened.append(path)
        return open_target(path)

    monkeypatch.setattr(config_reload.logs, "open_target", fail_second)
    assert world.read()[0] is None
    assert open_in(world.directory) == []


def test_hung_read_times_out_and_its_late_result_is_discarded(world, monkeypatch):
    """A file on a dead mount must not block the supervisor (pitfall 9.4)."""
    unblock = threading.Event()
    started = threading.Event()
    real = config_reload.read

    def hang(*arguments):
        started.set()
        assert unblock.wait(TIMEOUT_S)
        return real(*arguments)

    limit_stall(monkeypatch, 50_000_000)
    monkeypatch.setattr(config_reload, "read", hang)
    world.write(logFile="b.log")
    reloaded, problem = world.read()
    assert reloaded is None and "hung file system" in problem and started.wait(TIMEOUT_S)
    unblock.set()
    world.loop.run_once()
    assert world.results == [] and open_in(world.directory) == []


def test_no_read_starts_while_another_is_hung(world, monkeypatch):
    """Repeated SIGHUPs on a dead mount must not pile up threads. One more read follows the hung one."""
    unblock = threading.Event()
    started = []
    real = config_reload.read

    def hang(*arguments):
        started.append(1)
        assert unblock.wait(TIMEOUT_S)
        return real(*arguments)

    limit_stall(monkeypatch, 50_000_000)
    monkeypatch.setattr(config_reload, "read", hang)
    assert "hung file system" in world.read()[1]
    wait_for(lambda: started, "the read has started")
    for _ in range(3):
        asked_ns = time.monotonic_ns()
        reloaded, problem = world.read()
        assert world.reader.started_ns >= asked_ns, "the node takes this for its answer"
        assert reloaded is None and "an earlier reload is still busy" in problem
        assert "\n" not in problem
    assert len(started) == 1
    limit_stall(monkeypatch, TIMEOUT_S * 1_000_000_000)
    unblock.set()
    reloaded, problem = world.wait()
    assert problem == "" and reloaded.opened == (None, None) and len(started) == 2


@pytest.fixture
def systemd(monkeypatch):
    """A systemd that knows only web.service."""

    def query(units):
        return {unit: UnitStatus(load="loaded" if unit == "web.service" else "not-found") for unit in units}

    for module in (dropins, unit_view):
        monkeypatch.setattr(module, "query", query)


def test_only_what_is_added_is_checked(world, systemd):
    broken = {"vip": {"address": "192.0.2.50", "dev": "missing0"}, "check": "/missing", "logFile": "a.log"}
    world.write(services=["typo"], **broken)
    assert "typo.service" in world.read()[1]
    world.running = [LoadedNode(node) for node in load(str(world.path), environ={}).nodes]
    world.write(services=["typo", "web"], **broken)
    assert world.read()[1] == ""


def test_p6_an_installed_service_adds_a_unit_only_with_its_drop_in(world, systemd, monkeypatch):
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(world.directory))
    monkeypatch.setattr(guards, "is_in_use", lambda name: True)
    world.write(services=["web"], logFile="a.log")
    assert world.read()[1] == ""
    monkeypatch.setattr(installed_unit, "unit_of", lambda path, name: "[Service]")
    assert "drop-in" in world.read()[1]
    path = world.directory / dropins.path_of("", "web.service")
    path.parent.mkdir()
    path.write_text(dropins.render("raftctl", "web.service"))
    assert world.read()[1] == ""


@pytest.mark.parametrize("work", ["computes", "waits for systemd"])
@pytest.mark.slow
def test_a_reload_outlasts_the_stall_limit_while_it_makes_progress(world, monkeypatch, work):
    def check(service, nodes):
        if work == "computes":
            end_s = time.monotonic() + 0.3
            while time.monotonic() < end_s:
                pass
        else:
            systemctl._run(["sleep", "0.3"], TIMEOUT_S * 1_000_000_000)

    limit_stall(monkeypatch, 200_000_000)
    monkeypatch.setattr(reload_check, "require_usable", check)
    assert world.read()[1] == ""


def test_hung_check_times_out_without_blaming_the_file_system(world, monkeypatch):
    barrier = threading.Barrier(2, timeout=TIMEOUT_S)

    def hang(service, nodes):
        barrier.wait()
        barrier.wait()

    limit_stall(monkeypatch, 1)
    monkeypatch.setattr(reload_check, "require_usable", hang)
    world.reader.start()
    barrier.wait()
    reloaded, problem = world.wait()
    barrier.wait()
    assert reloaded is None and "no progress" in problem and "file system" not in problem


def test_nodes_of_one_daemon_may_replace_their_key_together(world):
    nodes = [NODE._replace(address=Address("127.0.0.1", port)) for port in (1, 2)]
    voters = tuple(str(node.address) for node in nodes)
    edited = [reload_check.EditedNode(node, PendingChanges(reload=("secretFile",)), voters) for node in nodes]
    service = find_own_service(load(str(world.path), environ={}))
    reload_check.require_usable(service, edited)
    with pytest.raises(UsageError):
        reload_check.require_usable(service, edited[:1])


def test_requests_during_a_read_are_coalesced(world, monkeypatch):
    results = []
    # Each read happens at once, so that the first cannot see the edit. The test decides when it ends.
    monkeypatch.setattr(world.loop, "in_thread", lambda name, call, done: results.append((done, call())))
    world.reader.start()
    world.write(logLevel="debug", logFile="a.log")
    world.reader.start()
    world.reader.start()
    while results:
        done, result = results.pop()
        done(result)
    assert [reloaded.nodes[0].log_level for reloaded, _ in world.results] == ["info", "debug"]


def test_log_switches_file_and_level(tmp_path):
    logger = logging.getLogger("test-switch")
    logs = setup_logs("n1", str(tmp_path / "a"), "info", "test-switch")
    logger.debug("one")
    logger.info("two")
    assert logs.flush()
    logs.switch(str(tmp_path / "b"), open_target(str(tmp_path / "b")), "debug")
    logger.debug("three")
    assert logs.flush()
    logs.switch(str(tmp_path / "b"), None, "error")
    logger.info("four")
    os.rename(tmp_path / "b", tmp_path / "rotated")
    logger.error("five")
    logs.close()
    lines = {
        name: [line.split()[-1] for line in (tmp_path / name).read_text().splitlines()]
        for name in ("a", "rotated", "b")
    }
    assert lines == {"a": ["two"], "rotated": ["three"], "b": ["five"]}


# --- which keys take effect

NODE = NodeConfig(
    "/c.json",
    Address("h1", 1),
    "h1",
    "h1",
    None,
    "h1",
    (),
    1,
    2,
    3,
    None,
    "/d",
    False,
    "/l",
    "info",
    (),
    "/s",
    (KEY_A,),
    False,
    "raftctl",
    "",
    None,
)
HOOKS = (("leader", Script(("/x",), 1, 0)),)


def test_every_field_belongs_to_a_key_or_is_derived():
    derived = {
        "path",
        "data_dir_is_default",
        "secrets",
        "fence_is_required",
        "fence_test",
        "follower_omits_required",
        "follower_sets_timeout",
        "ambiguous_keys",
        "witness",
    }
    assert set(NodeConfig._fields) - {key.field for key in KEYS} == derived


def test_members_compare_only_the_settings_that_must_agree():
    vips = (VirtualAddress("10.0.0.5", 32, "eth0"),)
    node = NODE._replace(virtual_addresses=vips, store_limit=1 << 20)
    other = node._replace(name="h2", priority=7, virtual_addresses=(vips[0]._replace(device="eth1"),))
    assert reloading.shared_settings(node) == reloading.shared_settings(other)
    assert reloading.shared_settings(node)["storeLimit"] == "1 MiB"
    assert set(map(str.strip, reloading.shared_settings(NODE._replace(priority=0)))) == {
        "heartbeat",
        "election min",
        "election max",
        "takeover delay",
        "storeLimit",
        "secondNetwork",
    }


def test_only_reloadable_keys_are_applied():
    after = NODE._replace(
        events=HOOKS,
        log_level="debug",
        log_file=None,
        secrets=(KEY_B, KEY_A),
        heartbeat_ns=7,
        http=Address("h1", 9),
    )
    assert compare(NODE, after) == (["logFile", "logLevel", "events", "secretFile"], ["http", "heartbeat"])
    assert update(NODE, after) == NODE._replace(
        events=HOOKS, log_level="debug", log_file=None, secrets=after.secrets
    )


@pytest.mark.parametrize("before, after", [((), (KEY_B,)), ((KEY_B,), ())])
def test_p8_enabling_or_disabling_secrets_needs_a_restart(before, after):
    before = NODE._replace(secrets=before)
    after = NODE._replace(secrets=after)
    assert compare(before, after) == ([], ["secretFile"])
    assert update(before, after) == before


def test_nodes_are_matched_by_address():
    other = NODE._replace(address=Address("h1", 2))
    loaded = Config("/c.json", True, (other, NODE), None, "info", "raftctl", "", None)
    assert loaded.find((NODE, other)) == (NODE, other)
    with pytest.raises(UsageError, match="/c.json: the running node tcp://h1:3 is no longer in this file"):
        loaded.find((NODE._replace(address=Address("h1", 3)),))
