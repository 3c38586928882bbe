"""Injects faults into the leader, repairs them, and checks that the application never ran on two hosts.

Hooks manage the application in half of the rounds and `raftctl lead` in the other half. The seed determines
the order.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import re
import sys
import tempfile
from collections.abc import Sequence
from random import Random

from support.live import locking_application, namespaces
from support.live.cluster import Host

from rounds import timeline
from rounds.faults import FAULTS, HOOKS, LEAD, SECOND, Fault
from rounds.world import World

CHAINED = 0.25  # fraction of rounds with a second fault
UNGUARANTEED_PERIOD = 20  # one round in this many has a fault that P6 does not cover


class Row:
    """The results for one fault."""

    def __init__(self) -> None:
        self.rounds = 0
        self.overlaps = 0
        self.is_broken = False
        self.gaps: list[float] = []


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="tests/run rounds", description=__doc__, allow_abbrev=False)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1, help="seed of the fault sequence (default: 1)")
    parser.add_argument(
        "--only", metavar="PATTERN", default="", help="run only the matching faults, without second faults"
    )
    parser.add_argument(
        "--by",
        choices=(HOOKS, LEAD),
        default="",
        help="what starts and stops the application (default: each for half of the rounds)",
    )
    parser.add_argument("--delay", type=float, default=3.0, metavar="S", help="takeover delay (default: 3)")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="raftctl-rounds-") as directory, contextlib.ExitStack() as stack:
        # Cache bytecode outside the source tree, so that restarts are as fast as in an installation.
        os.environ.setdefault("PYTHONPYCACHEPREFIX", os.path.join(directory, "bytecode"))
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        missing = namespaces.unavailable_reason()
        network = None if missing else stack.enter_context(namespaces.Network(3))
        if missing:
            print(f"skipping partitions: {missing}")
        rng = Random(options.seed)
        tables = []
        is_broken = False
        for manager, numbers in halves(rng, options.rounds, options.by):
            os.mkdir(os.path.join(directory, manager))
            has_check = any(fault.needs_check and re.search(options.only, fault.name) for fault in FAULTS)
            with World(
                os.path.join(directory, manager),
                network,
                options.delay,
                by_lead=manager == LEAD,
                has_check=has_check,
            ) as world:
                try:
                    rows = run(world, manager, numbers, rng, options.only)
                except AssertionError as error:
                    print(f"FAILED: {error}\n{diagnostics(world)}")
                    return 1
            tables.append(table(rows, manager))
            is_broken = is_broken or any(row.is_broken for row in rows.values())
        print("\n".join(tables))
    return 1 if is_broken else 0


def halves(rng: Random, rounds: int, by: str) -> list[tuple[str, range]]:
    """Return (manager, round numbers) pairs. A nonempty `by` selects one manager for all rounds."""
    first, second = (LEAD, HOOKS) if rng.random() < 0.5 else (HOOKS, LEAD)
    middle = 1 + (rounds + 1) // 2
    found = [(first, range(1, middle)), (second, range(middle, rounds + 1))]
    return [(by, range(1, rounds + 1))] if by else [half for half in found if half[1]]


def run(world: World, manager: str, numbers: range, rng: Random, only: str) -> dict[str, Row]:
    faults = [
        fault
        for fault in FAULTS
        if (world.network or not fault.needs_network)
        and fault.only_by in ("", manager)
        and re.search(only, fault.name)
    ]
    rows: dict[str, Row] = {}
    if not faults:
        return rows
    leader = world.settle(by_hand=False)
    for number, fault in zip(numbers, sequence(rng, faults, len(numbers))):
        chained = not only and fault.guaranteed and rng.random() < CHAINED
        second = pick(rng, SECOND) if chained else None
        name = f"{fault.name}, then {second.name}" if second else fault.name
        row = rows.setdefault(fault.name, Row())
        leader = one_round(world, leader, (fault, second), rng, (number, name, row))
    return rows


def sequence(rng: Random, faults: list[Fault], count: int) -> list[Fault]:
    """Return `count` random faults, with one that P6 does not cover at regular intervals."""
    guaranteed = [fault for fault in faults if fault.guaranteed]
    others = [fault for fault in faults if not fault.guaranteed]
    rotation = itertools.cycle(others)
    found: list[Fault] = []
    while len(found) < count:
        if others and (not guaranteed or len(found) % UNGUARANTEED_PERIOD == UNGUARANTEED_PERIOD - 1):
            found.append(next(rotation))
        else:
            found.append(pick(rng, guaranteed))
    return found


def pick(rng: Random, among: Sequence[Fault]) -> Fault:
    """Like `Random.choice`, but with the same sequence in every Python version."""
    return among[int(rng.random() * len(among))]


def one_round(
    world: World, leader: Host, faults: tuple[Fault, Fault | None], rng: Random, label: tuple[int, str, Row]
) -> Host:
    """Run one round and return the new leader."""
    fault, second = faults
    (number, name, row) = label
    before = len(world.events())
    running = [line for line in world.events() if line[2] == "begin"][-1:]
    fault.act(world, leader, rng)
    if second:
        for host in world.cluster.leaders()[:1]:
            second.act(world, host, rng)
    world.repair()
    by_hand = not fault.guaranteed or bool(timeline.overlaps(running + world.events()[before:]))
    found = world.settle(by_hand=by_hand)
    lines = running + world.events()[before:]
    overlaps = timeline.overlaps(lines)
    gaps = timeline.gaps_ms(lines)
    row.rounds += 1
    row.overlaps += len(overlaps) > 0
    row.gaps += gaps
    print(
        f"{number:4}  {name}: {leader.port} -> {found.port}, gaps ms {[round(gap) for gap in gaps]}"
        + (", OVERLAP" + ("" if fault.guaranteed else " (not guaranteed)") if overlaps else ""),
        flush=True,
    )
    if overlaps and fault.guaranteed:
        row.is_broken = True
        print(f"round {number}: two applications at once: {overlaps}\n{diagnostics(world)}", flush=True)
    return found


def table(rows: dict[str, Row], manager: str) -> str:
    lines = [f"{f'application by {manager}, fault':45} rounds     overlaps  gap ms: min median max"]
    for fault in FAULTS:
        if fault.name in rows:
            row = rows[fault.name]
            gaps = sorted(row.gaps)
            figures = f"{gaps[0]:.0f} {gaps[len(gaps) // 2]:.0f} {gaps[-1]:.0f}" if gaps else "-"
            note = "" if fault.guaranteed else "  (not guaranteed)"
            lines.append(f"{fault.name:45} {row.rounds:6} {row.overlaps:12}  {figures}{note}")
    return "\n".join(lines)


def diagnostics(world: World) -> str:
    """Print the end of the application's log, and return each node's status and recent log lines."""
    with (
        contextlib.suppress(OSError),
        open(f"{world.directory}/{locking_application.LOG}", encoding="ascii") as file,
    ):
        sys.stdout.writelines(file.readlines()[-12:])
    return "\n".join(
        f"--- {host.address}: {host.request('state')} {host.request('status')}\n"
        + "\n".join(host.log_text().splitlines()[-60:])
        for host in world.hosts
    )
