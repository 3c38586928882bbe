"""The criteria of tests/soak."""

import pytest
from soak.verdict import Activity, Metric, Window, find_failures

STORE_BYTES = 1 << 20
DISK_LIMIT_KIB = 100 << 10


def thirds_with(metric, *peaks):
    thirds = [Window() for _ in peaks]
    for third, peak in zip(thirds, peaks):
        third.progress.update(Activity)
        for value in (1, peak, 1):
            third.record({("h1", metric): value, ("h2", metric): 1000})
    return thirds


@pytest.mark.parametrize("metric", [Metric.MEMORY, Metric.THREADS, Metric.DESCRIPTORS])
@pytest.mark.parametrize(
    ("peaks", "failures"),
    [((10, 100, 110), 0), ((100, 100, 50), 0), ((200, 100, 111), 1), ((9, 9, 10), 1)],
)
def test_a_peak_may_exceed_that_of_the_middle_third_by_ten_percent(metric, peaks, failures):
    assert len(find_failures(thirds_with(metric, *peaks), STORE_BYTES)) == failures


@pytest.mark.parametrize(
    ("peaks", "failures"),
    [((1, 1, DISK_LIMIT_KIB), 0), ((1, 1, DISK_LIMIT_KIB + 1), 1), ((DISK_LIMIT_KIB + 1, 1, 1), 1)],
)
def test_disk_use_must_always_be_within_the_documented_limit(peaks, failures):
    assert len(find_failures(thirds_with(Metric.DISK, *peaks), STORE_BYTES)) == failures


@pytest.mark.parametrize("number", range(3))
def test_an_activity_that_stalls_for_a_third_fails_the_run(number):
    thirds = thirds_with(Metric.THREADS, 5, 5, 5)
    del thirds[number].progress[Activity.LOCK]
    assert len(find_failures(thirds, STORE_BYTES)) == 1
