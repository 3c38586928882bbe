"""Runs a series of seeds in worker processes, with progress and a summary even if interrupted."""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import gc
import logging
import multiprocessing
import os
import queue
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from simulation.elections import LONGEST, USUAL, USUAL_PERCENT
from simulation.profiles import PROFILES, SHORT_PROFILES
from simulation.run import run

BATCH = 10
PROGRESS_EVERY_S = 20.0
# Reference counting frees nearly everything; the default GC threshold cost 10% of the run time.
COLLECT_EVERY = 100_000
STOPPED = 2
# Yield to timing-sensitive tests that run at the same time.
NICE = 10


class _Run(NamedTuple):
    seed: int
    events: int
    responses: int
    violation: str
    excused: bool
    leaderless_ns: int
    overlaps: tuple[str, ...]
    exercised: tuple[str, ...]


class _Tally:
    """Accumulated results."""

    def __init__(self, names: Sequence[str]) -> None:
        self.began = time.monotonic()
        self.done: dict[str, int] = dict.fromkeys(names, 0)
        self.broken: dict[str, list[int]] = {name: [] for name in names}
        self.leaderless: dict[str, list[float]] = {}  # timed profiles only, in units of election max
        self.events = self.responses = self.excused = 0
        self.overlaps: collections.Counter[str] = collections.Counter()
        self.exercised: collections.Counter[str] = collections.Counter()

    def add(self, name: str, runs: Sequence[_Run]) -> None:
        profile = PROFILES.get(name) or SHORT_PROFILES[name]
        if profile.is_timed:
            spans = [one.leaderless_ns / profile.timing.election_max for one in runs if not one.violation]
            self.leaderless.setdefault(name, []).extend(spans)
        for one in runs:
            self.done[name] += 1
            self.events = self.events + one.events
            self.responses = self.responses + one.responses
            self.excused += one.excused or bool(one.overlaps)
            self.overlaps.update(one.overlaps)
            self.exercised.update(one.exercised)
            if one.violation:
                self.broken[name].append(one.seed)
                print(f"{name} seed {one.seed}: {one.violation}", flush=True)

    @property
    def runs(self) -> int:
        return sum(self.done.values())

    @property
    def is_broken(self) -> bool:
        return any([*self.broken.values(), *map(_is_slow, self.leaderless.values())])

    def progress(self, total: int) -> str:
        span = time.monotonic() - self.began
        left = span / self.runs * (total - self.runs) if self.runs else 0
        return (
            f"{self.runs} of {total} runs, {sum(map(len, self.broken.values()))} failed, "
            f"{span:.0f} s, about {left:.0f} s to go"
        )

    def summary(self) -> list[str]:
        span = time.monotonic() - self.began
        lines = [
            f"{self.runs} runs of {len(self.done)} profiles, {self.events} events, "
            f"{self.responses} responses, "
            f"{sum(map(len, self.broken.values()))} failed, {self.excused} excused, {span:.1f} s, "
            f"{self.events / span:.0f} events/s"
        ]
        lines += [
            f"  {name}: a leader within {USUAL} × election max in {_usual(spans)} of {len(spans)} "
            f"runs, worst case {max(spans):.1f}" + (": TOO SLOW" if _is_slow(spans) else "")
            for name, spans in self.leaderless.items()
            if spans
        ]
        lines += [f"  excused in {runs} runs: {why}" for why, runs in self.overlaps.most_common()]
        lines += [f"  exercised in {runs} runs: {what}" for what, runs in self.exercised.most_common()]
        return lines + [
            f"  {name}: seeds {' '.join(map(str, sorted(seeds)))}"
            for name, seeds in self.broken.items()
            if seeds
        ]


def _usual(spans: Sequence[float]) -> int:
    return sum(1 for span in spans if span <= USUAL)


def _is_slow(spans: Sequence[float]) -> bool:
    return 100 * _usual(spans) < USUAL_PERCENT * len(spans) or any(span > LONGEST for span in spans)


def run_series(names: Sequence[str], seeds: range, jobs: int) -> int:
    """Run `seeds` for each profile. Return 0 on success, 1 if a run failed, or 2 if interrupted.

    Profiles are interleaved, so that all have similar coverage if SIGINT or SIGTERM ends the series.
    """
    tally = _Tally(names)
    total = len(names) * len(seeds)
    stopped = False
    futures: dict[Any, str] = {}
    # Workers inherit the loaded modules. Since Python 3.14, forking is no longer the default.
    pool = concurrent.futures.ProcessPoolExecutor(jobs, multiprocessing.get_context("fork"), _init_worker)
    before = signal.signal(signal.SIGTERM, _stop)
    try:
        with _signals_blocked():
            futures.update(
                (pool.submit(_batch, name, list(seeds[start : start + BATCH])), name)
                for start in range(0, len(seeds), BATCH)
                for name in names
            )
        _collect(futures, tally, total)
    except KeyboardInterrupt:
        stopped = True
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        pool.shutdown(wait=True, cancel_futures=True)
        for future in [future for future in futures if not future.cancelled()]:
            tally.add(futures.pop(future), future.result())  # batches that were still running
        signal.signal(signal.SIGTERM, before)
    print("\n".join(tally.summary()))
    if stopped:
        counts = ", ".join(f"{name} {count}" for name, count in tally.done.items())
        print(f"stopped: {tally.runs} of {total} runs completed ({counts})")
    return 1 if tally.is_broken else STOPPED if stopped else 0


def _collect(futures: dict[Any, str], tally: _Tally, total: int) -> None:
    last_report = time.monotonic()
    done = queue.SimpleQueue()
    # Avoid `as_completed`: an interrupt can leave its locks held, and the pool would never shut down.
    with _signals_blocked():
        for future in futures:
            future.add_done_callback(done.put)
    while futures:
        future = done.get()
        tally.add(futures.pop(future), future.result())
        if sys.stderr.isatty():
            print(
                f"\r{tally.progress(total)} ",
                end="\n" if tally.runs == total else "",
                file=sys.stderr,
                flush=True,
            )
        elif time.monotonic() - last_report > PROGRESS_EVERY_S:
            last_report = time.monotonic()
            print(tally.progress(total), file=sys.stderr, flush=True)


def _batch(name: str, seeds: list[int]) -> list[_Run]:
    found = []
    for seed in seeds:
        result = run(name, seed)
        found.append(
            _Run(
                seed,
                result.events,
                result.operations,
                result.violation or "",
                bool(result.excuse),
                result.leaderless_ns,
                result.overlaps,
                result.exercised,
            )
        )
    return found


@contextlib.contextmanager
def _signals_blocked() -> Iterator[None]:
    """Defer signals. One during `submit` leaves the pool half started and unable to shut down."""
    ours = {signal.SIGINT, signal.SIGTERM}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ours)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _stop(number: int, frame: object) -> None:
    raise KeyboardInterrupt


def _init_worker() -> None:
    """Lower the worker's priority, tune the interpreter, and leave signals to the parent."""
    os.nice(NICE)
    gc.freeze()  # do not scan objects inherited from the parent
    gc.set_threshold(COLLECT_EVERY)
    logging.disable(logging.CRITICAL)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
