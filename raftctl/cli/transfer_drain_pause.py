"""`transfer`, `drain`, `undrain`, `pause`, `resume`, `fence`: control which member leads, or may lead."""

from __future__ import annotations

import argparse

from raftctl.base.exit_status import DONE
from raftctl.cli import client, output


def transfer(options: argparse.Namespace) -> int:
    """Hand leadership over to NAME, or to the best member; print the new leader."""
    named = {"to": options.name} if options.name else {}
    answer = client.ask(options, {"action": "transfer", **named}, of_any=True)
    output.show(answer, f"{answer['leader']} leads", as_json=options.json)
    return DONE


def drain(options: argparse.Namespace) -> int:
    """Drain the member NAME, or this node."""
    return _drain(options, "drain", "drained")


def undrain(options: argparse.Namespace) -> int:
    """Let the member NAME, or this node, lead again."""
    return _drain(options, "undrain", "not drained")


def _drain(options: argparse.Namespace, action: str, done: str) -> int:
    named = {"member": options.name} if options.name else {}
    answer = client.ask(options, {"action": action, **named}, of_any=bool(named))
    if answer.get("problem"):
        output.report(f"{done}, but {answer['problem']}")
    output.show(answer, f"{options.name}: {done}" if named else done, as_json=options.json)
    return DONE


def pause(options: argparse.Namespace) -> int:
    """Pause the cluster; print where the application stays."""
    answer = client.ask(options, {"action": "pause"}, of_any=True)
    done = "paused" if answer["changed"] else "paused already"
    place = f"the application stays on {answer['runsAt']}" if answer["runsAt"] else "no application runs"
    output.show(answer, f"{done}: {place}", as_json=options.json)
    return DONE


def resume(options: argparse.Namespace) -> int:
    """End the pause of the cluster."""
    answer = client.ask(options, {"action": "resume"}, of_any=True)
    output.show(answer, "resumed" if answer["changed"] else "the cluster was not paused",
                as_json=options.json)
    return DONE


def fence(options: argparse.Namespace) -> int:
    """Report to the cluster that the host NAME is off, once the user has confirmed it."""
    output.confirm(f"if {options.name} still runs the application, two will run at once", options.name,
                   is_given=options.yes)
    answer = client.ask(options, {"action": "fenced", "member": options.name}, of_any=True)
    output.show(answer, f"{options.name} counts as off: the next leader begins the application",
                as_json=options.json)
    return DONE
