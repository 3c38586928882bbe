"""A table of mistakes: wrong values that pass the schema, for every key that a reload applies.

Each is made on the active host of a serving cluster, whose standby could take over, and then undone. Neither
step may disturb what the edit did not remove (P6.12).
"""

from __future__ import annotations

import contextlib
import enum
import os
from pathlib import Path
from typing import Any, Callable, NamedTuple

import pytest
from support.fakes.systemctl import FakeSystemctl
from support.keys import KEY_A, KEY_B, write_secret
from support.live import namespaces
from support.live.cluster import Cluster, Host, wait_for

from raftctl.config.schema import KEYS, Applies


class Outcome(enum.Enum):
    REFUSED = enum.auto()  # nothing changes
    FAILS_ALONE = enum.auto()  # `status` is critical, and `apply` fails if it is still running by then
    REPORTED = enum.auto()  # the edit is accepted, and `status` shows a problem
    UNNOTICED = enum.auto()  # a known exception: the edit is accepted, and nothing shows the mistake yet


class Mistake(NamedTuple):
    """A row. `problem` is the code that `status` shows, and `later` happens once the edit is in effect."""

    key: str
    what: str
    value: Any
    outcome: Outcome
    problem: str = ""
    later: Callable[[Host], None] | None = None

    def __str__(self) -> str:
        return f"{self.key}: {self.what}"


FALL = 2


def probe(page, timeout="1 h"):
    return {"run": ["probe", page], "interval": "200 ms", "timeout": timeout, "fall": FALL}


def crash_worker(host):
    host.systemd.write("worker.service", "failed")


UNITS = ["db.service", "web.service"]
HOOKS = {"leader": "record", "follower": {"run": "record", "required": False}}
HEALTH = {"run": ["probe", "/health"], "timeout": "1 h"}
SETTINGS = {"services": UNITS, "events": HOOKS, "check": HEALTH, "monitor": HEALTH, "secretFile": "secret"}
VIP = f"{namespaces.SUBNET}50"
ROUTER = f"{namespaces.SUBNET}1"
SCRIPTS = {
    "record": 'echo "$RAFTCTL_EVENT" >> "$0.log"',
    "probe": 'echo >> "$0.log"; case $1 in /health) ;; /slow) exec sleep 60 ;; *) echo 404; exit 22 ;; esac',
    "fail": "exit 1",
}
REFUSED, FAILS_ALONE, REPORTED, UNNOTICED = Outcome

MISTAKES = (
    Mistake("logFile", "a missing directory", "/no/such/directory/raftctl.log", REFUSED),
    Mistake("secretFile", "a missing file", "secert", REFUSED),
    Mistake("secretFile", "the key of another cluster", "other-secret", REFUSED),
    Mistake("secondNetwork", "the first network", "127.0.0.0/8", REFUSED),
    Mistake("services", "a missing unit", [*UNITS, "missing.service"], REFUSED),
    Mistake("services", "a replacement that cannot start", ["db.service", "broken.service"], FAILS_ALONE),
    Mistake(
        "services", "a unit that exits later", [*UNITS, "worker.service"], FAILS_ALONE, later=crash_worker
    ),
    Mistake("services", "the wrong order", UNITS[::-1], REPORTED, "change_deferred"),
    Mistake("exclusiveDisks", "a path instead of a unit", "/srv/data", REFUSED),
    Mistake("same", "a misspelled path", "/etc/ngnix", REPORTED, "files_not_compared"),
    Mistake("vip", "a missing interface", {"address": "192.0.2.50", "dev": "missing0"}, REFUSED),
    Mistake("events", "a missing script", {**HOOKS, "leader": "recrod"}, REFUSED),
    Mistake("events", "a failing leader hook", {**HOOKS, "leader": "fail"}, REPORTED, "change_deferred"),
    Mistake("check", "a missing script", "porbe", REFUSED),
    Mistake("check", "a changed one that fails", probe("/helth"), FAILS_ALONE),
    Mistake("check", "an added one that times out", [HEALTH, probe("/slow", "10 ms")], FAILS_ALONE),
    Mistake("monitor", "a missing script", "porbe", REFUSED),
    Mistake("monitor", "a changed one that fails", probe("/helth"), FAILS_ALONE),
    Mistake("fence", "a missing script", "/no/such/fence", REFUSED),
    Mistake("alert", "a missing program", "/no/such/mail -s raftctl root", REFUSED),
    # Known exceptions. Only running these scripts would show the mistake, and that has side effects.
    Mistake("events", "a failing notification", {**HOOKS, "quorum lost": "fail"}, UNNOTICED),
    # All that shows here is that the standby lacks the key.
    Mistake("fence", "a failing script", "fail", UNNOTICED, "safeguards_differ"),
    Mistake("alert", "a failing command", "fail", UNNOTICED, "safeguards_differ"),
)
# These need a network, on which the cluster also holds VIP.
NETWORK_MISTAKES = (
    Mistake("vip", "the address of the router", [VIP, ROUTER], FAILS_ALONE),
    Mistake("vip", "another unused address", [VIP, f"{namespaces.SUBNET}15"], REPORTED, "vip_differs"),
)
# Key → why it has no row.
NO_WRONG_VALUE = {
    "logLevel": "the schema accepts only the four levels, and each of them works",
    "acceptLoss": "the schema accepts only the two losses, and one that is left out stays a problem",
}


def test_every_key_that_a_reload_applies_has_a_row():
    covered = [*{mistake.key for mistake in MISTAKES + NETWORK_MISTAKES}, *NO_WRONG_VALUE]
    assert sorted(covered) == sorted(key.name for key in KEYS if key.applies is Applies.ON_RELOAD)


@contextlib.contextmanager
def serving_cluster(parent, network=None, **settings):
    with Cluster(parent, 2, network, **SETTINGS, **settings) as cluster:
        for host in cluster.hosts:
            directory = Path(host.directory)
            write_secret(directory / "secret", KEY_A)
            write_secret(directory / "other-secret", KEY_B)
            for name, text in SCRIPTS.items():
                (directory / name).write_text(f"#!/bin/sh\n{text}\n")
                (directory / name).chmod(0o700)
                (directory / f"{name}.log").touch()
            host.systemd = FakeSystemctl(directory / "bin")
            host.systemd.write("load-missing.service", "not-found")
            host.systemd.write("fails-broken.service")
            host.environment["PATH"] = f"{host.systemd.directory}:{os.environ['PATH']}"
        yield cluster.start()
        for host in cluster.hosts:
            host.kill()  # a shutdown of both hosts may wait for the long lease


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with serving_cluster(tmp_path_factory.mktemp("mistakes")) as made:
        yield made


@pytest.fixture(scope="module")
def vip_cluster(tmp_path_factory):
    """Its tests must come last, because this thread stays in the network's namespace."""
    reason = namespaces.unavailable_reason()
    if reason:
        pytest.skip(reason)
    with (
        namespaces.Network(2) as network,
        serving_cluster(tmp_path_factory.mktemp("vip"), network, vip=VIP, insecure=False) as made,
    ):
        wait_for(lambda: vip_since(made.leader()), "the leader has the VIP")
        yield made


def wait_until_healthy(cluster, leader):
    def is_healthy():
        states = [host.request("status")["resources"]["state"] for host in cluster.hosts]
        has_problems = any(host.problem_codes() for host in cluster.hosts)
        return (
            states == ["running" if host is leader else "stopped" for host in cluster.hosts]
            and not has_problems
        )

    wait_for(is_healthy, leader.log_text)
    assert [leader.systemd.state(unit) for unit in UNITS] == ["active"] * len(UNITS)


def script_runs(host, name):
    return Path(host.directory, f"{name}.log").read_text().splitlines()


def vip_since(host):
    """Return since when `host` has held VIP, as a list that is empty if it does not."""
    (report,) = (row["report"] for row in host.request("status")["members"] if row["address"] == host.address)
    return [vip["since"] for vip in report["vips"] if vip["address"] == VIP and vip["since"]]


def observe(cluster, units):
    """Return what would change if a daemon, a hook, VIP or one of `units` were started, stopped or moved."""
    return [
        {
            "node": [host.request("state")[field] for field in ("pid", "term", "state")],
            "hooks": script_runs(host, "record"),
            "systemctl": [call for call in host.systemd.calls() if set(call.split()) & set(units)],
            "units": [host.systemd.state(unit) for unit in units],
            "vip": vip_since(host),
            "failures": host.request("status")["resources"]["failures"],
        }
        for host in cluster.hosts
    ]


def wait_for_probes(host):
    """Wait for more runs of the checks and monitors than they need to cause a failover."""
    enough = len(script_runs(host, "probe")) + 3 * FALL
    wait_for(lambda: len(script_runs(host, "probe")) >= enough, host.log_text)


def wait_for_problem(host, code):
    def find():
        return next((each for each in host.request("status")["problems"] if each["code"] == code), None)

    return wait_for(find, lambda: f"{code} in {host.problem_codes()}:\n{host.log_text()}")


def write_settings(host, settings):
    host.settings = settings
    host.write_config()


def exit_status(mistake, command):
    if mistake.outcome is REFUSED:
        return 2 if command == "apply" else 1
    return int(mistake.outcome is FAILS_ALONE and command == "apply" and not mistake.later)


def wait_for_outcome(cluster, leader, mistake):
    if mistake.later:
        wait_for(lambda: not leader.request("status")["resources"]["changes"], leader.log_text)
        mistake.later(leader)
    if mistake.outcome is REFUSED:
        leader.request("changes")  # makes the daemon look at the file now
        wait_for(lambda: {"edit_pending", "edit_invalid"} & set(leader.problem_codes()), leader.log_text)
    elif mistake.outcome is FAILS_ALONE:
        assert wait_for_problem(leader, "addition_failed")["critical"]
        if mistake.key in ("check", "monitor"):
            wait_for_probes(leader)
        assert "addition_failed" in leader.problem_codes()
    elif mistake.outcome is REPORTED:
        wait_for_problem(leader, mistake.problem)
    elif mistake.problem:
        wait_for(lambda: leader.problem_codes() == [mistake.problem], leader.log_text)
    else:
        wait_until_healthy(cluster, leader)


def make_and_undo(cluster, mistake, command):
    leader = cluster.leader()
    wait_until_healthy(cluster, leader)
    correct = leader.settings
    edited = {**correct, mistake.key: mistake.value}
    kept = [unit for unit in UNITS if unit in edited["services"]]
    before = observe(cluster, kept)
    try:
        write_settings(leader, edited)
        made = leader.raftctl(command)
        assert made.returncode == exit_status(mistake, command), made.stderr
        wait_for_outcome(cluster, leader, mistake)
        assert observe(cluster, kept) == before
    finally:
        write_settings(leader, correct)
        undone = leader.request("reload")
    assert undone["ok"], undone
    wait_until_healthy(cluster, leader)
    assert observe(cluster, kept) == before


# Both commands end in the same reload, so `svcreload` gets only one mistake of each outcome.
@pytest.mark.parametrize(
    ("mistake", "command"),
    [
        *((each, "apply") for each in MISTAKES),
        *((next(each for each in MISTAKES if each.outcome is outcome), "svcreload") for outcome in Outcome),
    ],
    ids=str,
)
def test_p6_a_mistake_has_its_outcome_and_the_rest_keeps_running(cluster, mistake, command):
    make_and_undo(cluster, mistake, command)


@pytest.mark.parametrize("command", ["apply", "svcreload"])
@pytest.mark.parametrize("mistake", NETWORK_MISTAKES, ids=str)
def test_p6_a_wrong_address_has_its_outcome_and_the_rest_keeps_running(vip_cluster, mistake, command):
    make_and_undo(vip_cluster, mistake, command)
