"""One test for each file in tests/stories/. `python3 tests/run stories --rewrite` rewrites their logs."""

from __future__ import annotations

import os
import re

import pytest
from scenarios.parse import BadScript
from simulation.stories import DIRECTORY, run_text

FILES = sorted(DIRECTORY.glob("*.txt"))

# A story costs as much as it waits. The README's command runs those that wait at most this long in all.
SHORT_S = 12


def case(path):
    waited_s = sum(map(float, re.findall(r"(?m)^wait ([\d.]+) s", path.read_text(encoding="utf-8"))))
    return pytest.param(path, id=path.stem, marks=[pytest.mark.smoke] * (waited_s <= SHORT_S))


@pytest.mark.slow
@pytest.mark.parametrize("path", [case(path) for path in FILES])
def test_p5_p6_the_cluster_does_what_the_story_says(path):
    expected = path.read_text(encoding="utf-8")
    assert expected.startswith("# "), "a story must start with a comment that explains its purpose"
    actual = run_text(expected, path.name)
    if os.environ.get("RAFTCTL_REWRITE") == "1":
        path.write_text(actual, encoding="utf-8")
    else:
        assert actual == expected


def test_an_unknown_sentence_is_refused_with_its_line():
    assert FILES
    with pytest.raises(BadScript, match="story:2: h1 melts"):
        run_text("cluster with vip\nh1 melts\n")
