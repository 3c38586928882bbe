"""Feed mutated input to every listener and file parser. Exit with status 1 after a crash or a hang."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import logging
import os
import random
import signal
import tempfile
import time
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from support.live.cluster import WAIT_TIMEOUT_S

from fuzz.listeners import Daemon
from fuzz.targets import TARGETS, Target


class Hang(BaseException):
    """A case has missed its deadline. Not an `Exception`, which the code under test might catch."""


class Result(NamedTuple):
    """`fault` ended the run, if it is not None. `data` is the input of the last of the `cases`."""

    cases: int
    data: bytes
    fault: BaseException | None


def inputs(name: str, seed: int) -> Iterator[bytes]:
    """Yield the endless sequence of inputs that `seed` selects for the target `name`."""
    rng = random.Random(f"{name} {seed}")
    while True:
        yield TARGETS[name].generate(rng)


def run(target: Target, cases: Iterable[bytes], deadline_s: float = WAIT_TIMEOUT_S) -> Result:
    """Feed `cases` to a new subject until one of them fails or takes longer than `deadline_s`."""
    count = 0
    data = b""
    with tempfile.TemporaryDirectory(prefix="fuzz-") as directory:
        try:
            with target.setup(Path(directory)) as subject:
                for data in cases:
                    count += 1
                    with _deadline(deadline_s):
                        target.feed(subject, data)
                        if isinstance(subject, Daemon):
                            subject.check()
        except (Exception, Hang) as fault:  # noqa: BLE001 (any exception is a finding)
            return Result(count, data, fault)
    return Result(count, data, None)


@contextlib.contextmanager
def _deadline(seconds: float) -> Iterator[None]:
    def expire(number, frame):
        raise Hang(f"no result after {seconds:g} s")

    handler = signal.signal(signal.SIGALRM, expire)
    timer = signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, *timer)  # the time limit of a test
        signal.signal(signal.SIGALRM, handler)


def _for_seconds(cases: Iterator[bytes], seconds: float) -> Iterator[bytes]:
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s:
        yield next(cases)


def _parse(arguments: list[str]) -> argparse.Namespace:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    parser = argparse.ArgumentParser(
        prog="tests/run fuzz", description=__doc__, epilog=f"targets: {', '.join(TARGETS)}"
    )
    amount = parser.add_mutually_exclusive_group()
    amount.add_argument(
        "--minutes",
        type=float,
        default=1,
        metavar="N",
        help="the total time, which the targets share equally (default: 1)",
    )
    amount.add_argument("--cases", type=int, metavar="N", help="run N cases of each target instead")
    amount.add_argument("--replay", type=Path, metavar="FILE", help="run one saved input; use with --only")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="default: random")
    parser.add_argument(
        "--only",
        action="append",
        choices=TARGETS,
        metavar="TARGET",
        help="run only this target; may be repeated",
    )
    parser.add_argument(
        "--save",
        type=Path,
        default=cache / "raftctl-tests" / "fuzz",
        metavar="DIR",
        help="where to save failing inputs (default: %(default)s)",
    )
    return parser.parse_args(arguments)


def main(arguments: list[str]) -> int:
    options = _parse(arguments)
    status = 0
    names = options.only or list(TARGETS)
    logging.getLogger("raftctl").addHandler(logging.NullHandler())  # warnings about damaged files
    print(f"seed {options.seed}", flush=True)
    for name in names:
        cases = inputs(name, options.seed)
        start_s = time.monotonic()
        result = run(
            TARGETS[name],
            [options.replay.read_bytes()]
            if options.replay
            else itertools.islice(cases, options.cases)
            if options.cases
            else _for_seconds(cases, options.minutes * 60 / len(names)),
        )
        print(
            f"{name:<20} {result.cases:>7} cases {time.monotonic() - start_s:6.1f} s  "
            f"{'FAILED' if result.fault else 'ok'}",
            flush=True,
        )
        if result.fault:
            status = 1
            _report(name, result, options)
    return status


def _report(name: str, result: Result, options: argparse.Namespace) -> None:
    fault = result.fault
    print("".join(traceback.format_exception(type(fault), fault, fault.__traceback__))[-10_000:])
    if not options.replay:
        path = options.save / f"{name}-{options.seed}-{result.cases}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(result.data)
        print(
            f"Replay the last input: tests/run fuzz --only {name} --replay {path}\n"
            f"Or all of them:        tests/run fuzz --only {name} --seed {options.seed} "
            f"--cases {result.cases}\n",
            flush=True,
        )
