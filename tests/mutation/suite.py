"""Applies each mutant to a copy of the source and checks that its tests fail."""

from __future__ import annotations

import argparse
import concurrent.futures
import os
import queue
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from simulation.profiles import SHORT
from support.paths import TOP

from mutation.anchors import replacements
from mutation.mutant import Mutant
from mutation.mutants import MUTANTS

EXIT_INTERNAL_ERROR = 70
EXIT_DISK_ERROR = 74
TIMEOUT_S = 600
# Longer than any wait of a test for an event, so that a missing event fails the test by its own assertion.
TEST_LIMIT_S = 150
SEEDS = 150

# Any test can fail with one of these, so the failure would prove nothing.
_NO_PROOF = ("NameError:", "SyntaxError:", "IndentationError:", "Failed: time limit of ")


class NoVerdict(Exception):
    """The tests neither passed nor failed: they could not run."""


class Workspace:
    """A copy of the checkout for one worker. It is reused, so only the mutated file is compiled again."""

    def __init__(self, directory: Path, test_limit_s: int = TEST_LIMIT_S) -> None:
        self._test_limit_s = test_limit_s
        self._top = directory / "checkout"
        self._bytecode = directory / "bytecode"
        self._writes = 0
        shutil.copytree(TOP, self._top, ignore=shutil.ignore_patterns(".*", "__pycache__"))

    def killer_of(self, mutant: Mutant) -> str | None:
        """Return the first killer that detects `mutant`, or None if it survives. Raises `NoVerdict`."""
        path = self._top / "raftctl" / mutant.file
        original = path.read_text(encoding="utf-8")
        (mutated,) = _mutate(original, mutant)
        self._write(path, mutated)
        try:
            return next((killer for killer in mutant.killers if self._fails(killer)), None)
        finally:
            self._write(path, original)

    def _write(self, path: Path, text: str) -> None:
        path.write_text(text, encoding="utf-8")
        # Python validates bytecode by size and mtime in whole seconds, so each version gets its own mtime.
        self._writes += 1
        os.utime(path, (0, 1_000_000_000 + self._writes))

    def _fails(self, killer: str) -> bool:
        environment = dict(
            os.environ,
            PYTHONPYCACHEPREFIX=str(self._bytecode),
            PYTHONPATH=str(self._top),
            PYTHONDONTWRITEBYTECODE="",
            PYTEST_ADDOPTS=f"--time-limit={self._test_limit_s}",
        )
        try:
            result = subprocess.run(
                [sys.executable, *_arguments(killer)],
                cwd=self._top,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                check=False,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                timeout=TIMEOUT_S,
            )
        except subprocess.TimeoutExpired:
            raise NoVerdict(f"{killer} did not finish within {TIMEOUT_S} s") from None
        # A daemon that runs inside the test process exits with its own status if an invariant breaks.
        if result.returncode not in (0, 1, EXIT_INTERNAL_ERROR, EXIT_DISK_ERROR) or any(
            error in result.stdout for error in _NO_PROOF
        ):
            raise NoVerdict(f"{killer} exited with status {result.returncode}: {result.stdout[-600:]}")
        return result.returncode != 0


def _mutate(source: str, mutant: Mutant) -> list[str]:
    """Return the mutated source for each occurrence of the anchor. In a shell script, the layout matters."""
    if mutant.file.endswith(".py"):
        return replacements(source, mutant.before, mutant.after)
    return [source.replace(mutant.before, mutant.after)] * source.count(mutant.before)


def _arguments(killer: str) -> list[str]:
    kind, _, name = killer.partition(" ")
    if kind == "scenario":
        return ["tests/scenarios", *([name] if name else [])]
    if kind == "story":
        return [*_arguments("unit failover/stories"), "-k", name]
    if kind in ("unit", "system"):
        package, _, module = name.rpartition("/")
        return [
            "-m",
            "pytest",
            "-q",
            "-x",
            "--tb=line",
            os.path.join("tests", kind, package, f"test_{module}.py"),
        ]
    return [
        "tests/simulation",
        "--profile",
        name + SHORT,
        "--runs",
        str(SEEDS),
        "--jobs",
        "1",
        "--first-broken",
    ]


def anchor_count(mutant: Mutant) -> int:
    """Return how often the text that `mutant` replaces occurs in its file. It must occur once."""
    path = TOP / "raftctl" / mutant.file
    source = path.read_text(encoding="utf-8") if path.exists() else ""
    return len(_mutate(source, mutant))


def run_mutants(mutants: Sequence[Mutant], jobs: int) -> int:
    """Print the result for each mutant, and return how many were not killed."""
    idle: queue.SimpleQueue[Workspace] = queue.SimpleQueue()

    def attempt(mutant: Mutant) -> bool:
        workspace = idle.get()
        started = time.monotonic()
        try:
            killer = workspace.killer_of(mutant)
        except NoVerdict as error:
            print(f"ERROR    {mutant.name}  {error}", flush=True)
            return False
        finally:
            idle.put(workspace)
        print(
            f"{'killed  ' if killer else 'SURVIVED'} {mutant.name}  {killer or ''}  "
            f"{time.monotonic() - started:.1f} s",
            flush=True,
        )
        return killer is not None

    with tempfile.TemporaryDirectory(prefix="raftctl-mutants-") as directory:
        for number in range(jobs):
            idle.put(Workspace(Path(directory, str(number))))
        with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
            return list(pool.map(attempt, mutants)).count(False)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="tests/run mutation", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="the mutants to try (default: all)")
    parser.add_argument("--anchors", action="store_true", help="only check that each mutant still applies")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    options = parser.parse_args(arguments)
    unknown = sorted(set(options.names) - {mutant.name for mutant in MUTANTS})
    if unknown:
        parser.error(f"unknown mutant {' '.join(unknown)}; see tests/mutation/mutants/")
    chosen = [mutant for mutant in MUTANTS if not options.names or mutant.name in options.names]
    stale = [mutant for mutant in chosen if anchor_count(mutant) != 1]
    for mutant in stale:
        print(f"{mutant.name}: its anchor occurs {anchor_count(mutant)} times in raftctl/{mutant.file}")
    if stale or options.anchors:
        return 2 if stale else 0
    not_killed = run_mutants(chosen, min(options.jobs, len(chosen)))
    print(f"{len(chosen)} mutants, {not_killed} not killed")
    return 1 if not_killed else 0
