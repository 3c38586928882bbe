"""The faults that can be injected into the leader.

A fault acts, waits for a seeded random time, and leaves the cleanup to `World.repair`.
"""

from __future__ import annotations

import os
import signal
import time
from random import Random
from typing import Callable, NamedTuple

from support.live import locking_application
from support.live.cluster import Host, wait_for

from rounds.world import World, send

Act = Callable[[World, Host, Random], None]
# What starts and stops the application.
HOOKS = "hooks"
LEAD = "lead"


class Fault(NamedTuple):
    name: str
    act: Act
    guaranteed: bool = True
    needs_network: bool = False
    needs_check: bool = False
    only_by: str = ""  # HOOKS or LEAD; "" for both


def draw(rng: Random, low: float, high: float) -> float:
    return low + rng.random() * (high - low)


def hold(world: World, host: Host, rng: Random) -> None:
    """Wait until the application runs on another host, or for a random time if that is shorter."""
    timeout_s = draw(rng, 0.05, world.delay_s + 4)
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline and not world.runs_anywhere(excluding=host):
        time.sleep(0.02)


# --- processes


def kill_node(world: World, host: Host, rng: Random) -> None:
    host.kill_node()
    hold(world, host, rng)


def kill_supervisor(world: World, host: Host, rng: Random) -> None:
    host.supervisor.kill()
    host.supervisor.wait(20)
    hold(world, host, rng)


def kill_tree(world: World, host: Host, rng: Random) -> None:
    """Kill the cgroup and run ExecStopPost. `lead` has its own unit, so it may survive."""
    if host in world.services and rng.random() < 0.5:
        world.kill_all(host, spare_application=True)
    elif host in world.services:
        world.kill_daemon(host)
    else:
        world.kill_all(host)
    world.restart(host)
    hold(world, host, rng)


def lose_power(world: World, host: Host, rng: Random) -> None:
    """Kill all processes of the host at once, without running ExecStopPost."""
    world.kill_all(host)
    hold(world, host, rng)
    world.restart(host, after_stop=False)


def stop_node(world: World, host: Host, rng: Random) -> None:
    freeze(world, host, rng, [host.node_pid], draw(rng, 0.1, 6.0))


def stop_supervisor(world: World, host: Host, rng: Random) -> None:
    """A node tolerates 5 s of silence from its supervisor."""
    freeze(world, host, rng, [host.supervisor.pid], draw(rng, 1.0, 10.0))


def freeze(world: World, host: Host, rng: Random, pids: list[int], seconds: float) -> None:
    send(pids, signal.SIGSTOP)
    time.sleep(seconds)
    send(pids, signal.SIGCONT)


def stop_gracefully(world: World, host: Host, rng: Random) -> None:
    host.supervisor.send_signal(signal.SIGTERM)
    assert host.supervisor.wait(60) == 0
    hold(world, host, rng)


# --- `lead`


def kill_lead(world: World, host: Host, rng: Random) -> None:
    send(world.lead_pids(host), signal.SIGKILL)
    time.sleep(draw(rng, 0.0, 2.0))


def terminate_lead(world: World, host: Host, rng: Random) -> None:
    """Like `systemctl restart` of its unit."""
    send(world.lead_pids(host), signal.SIGTERM)
    time.sleep(draw(rng, 0.0, 2.0))


def stop_lead(world: World, host: Host, rng: Random) -> None:
    """The command must be stopped when the node dies, even if `lead` is suspended."""
    pids = world.lead_pids(host)
    send(pids, signal.SIGSTOP)
    time.sleep(draw(rng, 0.0, 0.5))
    host.kill_node()
    hold(world, host, rng)
    send(pids, signal.SIGCONT)


def kill_lead_and_supervisor(world: World, host: Host, rng: Random) -> None:
    """The node must kill the process group recorded in the lease state."""
    pids = [host.supervisor.pid, *world.lead_pids(host), *world.helper_pids(host)]
    send(pids, signal.SIGSTOP)
    send(pids, signal.SIGKILL)
    host.supervisor.wait(20)
    hold(world, host, rng)


def kill_application(world: World, host: Host, rng: Random) -> None:
    world.kill_application(host)
    time.sleep(draw(rng, 0.0, 1.0))


# --- operator commands and the health check


def transfer(world: World, host: Host, rng: Random) -> None:
    done = host.raftctl("transfer", "--timeout", "40")
    assert done.returncode in (0, 1, 4), done.stderr


def drain(world: World, host: Host, rng: Random) -> None:
    done = host.raftctl("drain", "--force", "--timeout", "40")
    assert done.returncode in (0, 1, 4), done.stderr
    hold(world, host, rng)


def flap(world: World, host: Host, rng: Random) -> None:
    """Make the check fail repeatedly, sometimes for long enough to cause a failover."""
    for _ in range(3):
        world.fail_check(host)
        time.sleep(draw(rng, 0.1, 1.5))
        world.pass_check(host)
        time.sleep(draw(rng, 0.1, 1.0))


def fail_to_stop(world: World, host: Host, rng: Random) -> None:
    """Make the `follower` hook fail for a while. The application keeps running until a retry succeeds."""
    path = locking_application.stop_fails_file(world.directory, str(host.port))
    with open(path, "w", encoding="ascii"):
        host.kill_node()
    hold(world, host, rng)
    os.unlink(path)


# --- partitions


def isolate(world: World, host: Host, rng: Random) -> None:
    world.network.isolate(world.number(host))
    hold(world, host, rng)


def cut_outgoing(world: World, host: Host, rng: Random) -> None:
    world.network.cut_outgoing(world.number(host))
    hold(world, host, rng)


def cut_incoming(world: World, host: Host, rng: Random) -> None:
    world.network.cut_incoming(world.number(host))
    hold(world, host, rng)


def cut_one(world: World, host: Host, rng: Random) -> None:
    """Partition the leader from one follower. Both still reach the third host."""
    own = world.number(host)
    other = (own + 1 + int(rng.random() * 2)) % len(world.hosts)
    world.network.cut(own, other)
    world.network.cut(other, own)
    hold(world, host, rng)


# --- faults that P6 does not cover


def wait_for_takeover(world: World, host: Host) -> None:
    """Wait until the application starts on another host, which P6 allows after the takeover delay."""
    before = len(world.events())
    wait_for(
        lambda: any(event in ("begin", "clash") for _, _, event in world.events()[before:]),
        "the application starts elsewhere after the takeover delay",
    )


def freeze_host(world: World, host: Host, rng: Random) -> None:
    pids = world.pids(host)
    send(pids, signal.SIGSTOP)
    wait_for_takeover(world, host)
    send(pids, signal.SIGCONT)


def kill_without_systemd(world: World, host: Host, rng: Random) -> None:
    world.kill_all(host, spare_application=True)
    wait_for_takeover(world, host)
    world.restart(host, after_stop=False)


FAULTS = (
    Fault("kill -9 of the node", kill_node),
    Fault("kill -9 of the supervisor", kill_supervisor),
    Fault("kill -9 of the whole cgroup, under systemd", kill_tree),
    Fault("power loss", lose_power),
    Fault("SIGSTOP of the node", stop_node),
    Fault("SIGSTOP of the supervisor", stop_supervisor),
    Fault("graceful stop", stop_gracefully),
    Fault("kill -9 of lead", kill_lead, only_by=LEAD),
    Fault("restart of lead", terminate_lead, only_by=LEAD),
    Fault("SIGSTOP of lead, kill -9 of the node", stop_lead, only_by=LEAD),
    Fault("kill -9 of lead and the supervisor", kill_lead_and_supervisor, only_by=LEAD),
    Fault("kill -9 of the application", kill_application, only_by=LEAD),
    Fault("follower hook fails", fail_to_stop, only_by=HOOKS),
    Fault("transfer", transfer),
    Fault("drain and undrain", drain),
    Fault("check flaps", flap, needs_check=True),
    Fault("partition of the leader", isolate, needs_network=True),
    Fault("one-way cut, leader cannot send", cut_outgoing, needs_network=True),
    Fault("one-way cut, leader cannot receive", cut_incoming, needs_network=True),
    Fault("cut between the leader and one follower", cut_one, needs_network=True),
    Fault("frozen host", freeze_host, guaranteed=False),
    Fault("supervisor and node killed, without systemd", kill_without_systemd, guaranteed=False),
)
# Faults that may hit the next leader during recovery from the first (pitfall 9.2).
SECOND = tuple(fault for fault in FAULTS if fault.act in (kill_node, kill_tree, stop_gracefully, transfer))
