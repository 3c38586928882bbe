"""Run scenario files, and compare or rewrite their traces."""

from __future__ import annotations

import argparse
import difflib
import sys
from collections.abc import Sequence
from pathlib import Path

from scenarios.commands import CLUSTER, COMMANDS, execute
from scenarios.invariants import Broken
from scenarios.parse import BadScript, Command, compose, parse
from scenarios.world import Stuck, World

DIRECTORY = Path(__file__).resolve().parent / "cases"


def run_text(text: str, name: str = "script") -> str:
    """Run the scenario `text` and return it with the actual traces.

    Raise `BadScript` for an invalid script, `Broken` for a violated invariant or an exception in the core,
    and `Stuck` if time stops advancing.
    """
    pieces = parse(text, name)
    traces: list[list[str]] = []
    world: World | None = None
    for piece in pieces:
        if not isinstance(piece, Command):
            continue
        try:
            world, trace = execute(world, piece.words)
        except (BadScript, Broken, Stuck) as error:
            raise type(error)(f"{name}:{piece.line}: {piece.text}: {error}") from error
        traces.append(trace)
    return compose(pieces, traces)


def difference(path: Path) -> str:
    """Return a unified diff from the expected to the actual traces, or "" if they match."""
    text = path.read_text(encoding="utf-8")
    actual = run_text(text, path.name)
    lines = difflib.unified_diff(
        text.splitlines(),
        actual.splitlines(),
        f"{path.name} (expected)",
        f"{path.name} (actual)",
        lineterm="",
        n=6,
    )
    return "\n".join(lines)


def rewrite(path: Path) -> bool:
    """Write the actual traces to the file. Return True if it changed."""
    text = path.read_text(encoding="utf-8")
    actual = run_text(text, path.name)
    if actual != text:
        path.write_text(actual, encoding="utf-8")
    return actual != text


def scenario_files(names: Sequence[str] = ()) -> list[Path]:
    """Return the sorted scenario files whose names contain one of `names`, or all of them."""
    files = sorted(DIRECTORY.glob("*.txt"))
    return [path for path in files if not names or any(name in path.stem for name in names)]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run or rewrite the named scenarios, and return the exit status."""
    commands = "\n".join(f"  {entry.usage}\n      {entry.meaning}" for entry in COMMANDS.values())
    parser = argparse.ArgumentParser(
        prog="tests/scenarios",
        description=__doc__,
        epilog=f"commands:\n{CLUSTER}\n{commands}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", help="substrings of scenario names (default: all)")
    parser.add_argument(
        "--rewrite", action="store_true", help="regenerate the traces; review the diff like code"
    )
    options = parser.parse_args(arguments)
    failures = 0
    for path in scenario_files(options.names):
        try:
            changed = rewrite(path) if options.rewrite else difference(path)
        except (BadScript, Broken, Stuck) as error:
            print(f"{path.stem}: {error}", file=sys.stderr)
            failures += 1
            continue
        if options.rewrite:
            print(f"{path.stem}: {'rewritten' if changed else 'unchanged'}")
        elif changed:
            print(changed)
            failures += 1
    return 1 if failures else 0
