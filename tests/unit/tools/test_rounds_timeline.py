"""Overlap detection (P6) and fault selection in tests/rounds."""

import os
import subprocess
import sys
import time
from random import Random

import pytest
from rounds import timeline
from rounds.command import UNGUARANTEED_PERIOD, halves, sequence
from rounds.faults import FAULTS, HOOKS, LEAD
from rounds.timeline import Run
from support.live import locking_application


def lines(text):
    """Parse text such as `1 a begin, 2 a end`."""
    words = [line.split() for line in text.split(",")]
    return [(int(time), host, event) for time, host, event in words]


@pytest.mark.parametrize(
    "text",
    [
        "1 a begin, 2 a end, 3 b begin, 4 b end, 5 a begin",
        "1 a begin, 2 a killed, 3 b begin",
        "1 a begin, 2 a end, 3 a killed, 3 b begin",
        "1 a begin, 2 a beat, 3 b begin, 4 b beat",
    ],
)
def test_p6_consecutive_runs_do_not_overlap(text):
    assert timeline.overlaps(lines(text)) == []


@pytest.mark.parametrize(
    "text",
    [
        "1 a begin, 2 b begin",
        "1 a begin, 2 b begin, 3 a end",
        "1 a begin, 3 a end, 3 b begin",
        "1 a begin, 2 b clash, 3 a end",
        "1 a begin, 2 b begin, 3 b end, 4 a beat",
        "1 a begin, 2 a beat, 3 b begin, 4 b beat, 5 a beat",
        "3 a end, 1 a begin, 2 b begin",
    ],
)
def test_p6_overlap_is_detected(text):
    ((first, second),) = timeline.overlaps(lines(text))
    assert {first.host, second.host} == {"a", "b"}


def test_run_without_end_stops_at_its_last_heartbeat():
    found = timeline.runs(lines("1 a begin, 4 a beat, 6 b begin, 7 b end"))
    assert found == [Run("a", 1, 4), Run("b", 6, 7)]


def test_kill_after_end_does_not_extend_a_run():
    assert timeline.runs(lines("1 a begin, 2 a end, 9 a killed")) == [Run("a", 1, 2)]


def test_gaps_are_negative_for_overlaps():
    events = "1000000 a begin, 2000000 a end, 5000000 b begin, 9000000 b end, 8000000 a begin"
    assert timeline.gaps_ms(lines(events)) == [3.0, -1.0]
    assert timeline.running(lines(events)) == ["a"]


def test_invalid_lines_are_rejected():
    with pytest.raises(ValueError, match="before any begin"):
        timeline.runs(lines("1 a end"))
    with pytest.raises(ValueError, match="unknown event"):
        timeline.runs(lines("1 a begin, 2 a stop"))


def test_sequence_is_deterministic_and_covers_all_faults():
    found = sequence(Random(1), list(FAULTS), 200)
    assert found == sequence(Random(1), list(FAULTS), 200)
    assert set(found) == set(FAULTS)
    assert sum(1 for fault in found if not fault.guaranteed) == 200 // UNGUARANTEED_PERIOD


def test_rounds_are_split_between_hooks_and_lead():
    orders = set()
    for seed in range(20):
        (first, early), (second, late) = halves(Random(seed), 7, "")
        assert {first, second} == {HOOKS, LEAD} and [*early, *late] == list(range(1, 8))
        assert abs(len(early) - len(late)) <= 1
        orders.add(first)
    assert orders == {HOOKS, LEAD}
    assert [len(numbers) for _, numbers in halves(Random(1), 1, "")] == [1]
    assert halves(Random(1), 3, LEAD) == [(LEAD, range(1, 4))]


@pytest.mark.slow
def test_next_instance_logs_the_kill_of_its_predecessor(tmp_path):
    """On a busy machine the supervisor may kill the application before it can log its end."""

    def begin(host):
        before = words(tmp_path).count((host, "begin"))
        process = subprocess.Popen(
            [sys.executable, locking_application.__file__, str(tmp_path), host, "0"],
            env=dict(os.environ, RAFTCTL_EVENT="lead"),
            stdout=subprocess.DEVNULL,
        )
        deadline = time.monotonic() + 20
        while words(tmp_path).count((host, "begin")) == before:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        return process

    first = begin("a")
    first.kill()
    first.wait(20)
    time.sleep(0.2)
    second = begin("b")
    second.terminate()
    second.wait(20)
    third = begin("a")
    third.terminate()
    third.wait(20)
    assert words(tmp_path) == [
        ("a", "begin"),
        ("a", "killed"),
        ("b", "begin"),
        ("b", "end"),
        ("a", "begin"),
        ("a", "end"),
    ]
    events = [
        (int(time), host, event)
        for time, host, event, _ in (
            line.split() for line in (tmp_path / locking_application.LOG).read_text().splitlines()
        )
    ]
    assert timeline.overlaps(events) == []
    assert timeline.gaps_ms(events)[0] >= 190  # measured from its last sign of life


def words(directory):
    log = directory / locking_application.LOG
    return [tuple(line.split()[1:3]) for line in log.read_text().splitlines()] if log.exists() else []
