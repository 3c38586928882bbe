"""Every cited pitfall is in tests/peer-faults.md, and every test that the page names exists."""

import re
import sys
from pathlib import Path

import pytest
from support.paths import TOP

TESTS = TOP / "tests"
sys.path.insert(0, str(TESTS))

from simulation.profiles import PROFILES

CITATION_IN_NAME = re.compile(r"def test_(?:p\d+_)*(?:pitfall_)?(\d+)_(\d+)_")
CITATION = re.compile(r"[Pp]itfalls?\s+(\d+\.\d+(?:(?:,|\s+and|\s+to|,\s+and)\s+\d+\.\d+)*)")
ENTRY = re.compile(r"^\*\*(\d+\.\d+) .*?^- ((?:Tested by|Not applicable).*?)\n\n", re.MULTILINE | re.DOTALL)
# Pitfall number -> the paragraph that names its tests.
COVERAGE = dict(ENTRY.findall((TESTS / "peer-faults.md").read_text(encoding="utf-8")))


def read_sources():
    """Return path -> text for all code and tests, with lines joined because a citation may span two."""
    paths = [
        path
        for directory in (TOP / "raftctl", TESTS)
        for path in directory.rglob("*")
        if path.is_file() and path.suffix in ("", ".py", ".txt")
    ]
    return {
        str(path.relative_to(TOP)): re.sub(r"\n\s*#?\s*", " ", path.read_text(encoding="utf-8"))
        for path in sorted(paths)
        if path != Path(__file__).resolve()
    }


SOURCES = read_sources()


def cited_pitfalls(text):
    numbers = [number for group in CITATION.findall(text) for number in re.findall(r"\d+\.\d+", group)]
    return numbers + [f"{section}.{entry}" for section, entry in CITATION_IN_NAME.findall(text)]


def exists(name):
    """Return True if `name` is a scenario, a simulation profile, a file or a test function."""
    return (
        (TESTS / "scenarios" / "cases" / f"{name}.txt").exists()
        or name in PROFILES
        or (TOP / name).exists()
        or any(f"def {name}(" in text for text in SOURCES.values())
    )


def test_cited_pitfalls_exist():
    assert [
        f"{path}: {number}"
        for path, text in SOURCES.items()
        for number in cited_pitfalls(text)
        if number not in COVERAGE
    ] == []


def test_pitfalls_are_numbered_consecutively():
    sections = {}
    for number in COVERAGE:
        section, entry = map(int, number.split("."))
        sections.setdefault(section, []).append(entry)
    assert sections == {section: list(range(1, len(entries) + 1)) for section, entries in sections.items()}
    assert list(sections) == list(range(1, len(sections) + 1))


@pytest.mark.parametrize("number", COVERAGE)
def test_pitfall_names_existing_tests(number):
    names = re.findall(r"`([\w/.]+)`", COVERAGE[number])
    assert names or COVERAGE[number].startswith("Not applicable")
    assert [name for name in names if not exists(name)] == []


def test_citations_may_list_several_pitfalls():
    assert cited_pitfalls("Pitfalls 1.3, 3.6 and 7.1 (pitfall 2.4), pitfalls 9.1 to 9.3") == [
        "1.3",
        "3.6",
        "7.1",
        "2.4",
        "9.1",
        "9.3",
    ]


def test_pitfalls_are_found_in_test_names():
    text = "def test_5_1_a(): def test_p3_p6_5_5_b(): def test_pitfall_4_2_c(): def test_9_e():"
    assert cited_pitfalls(text) == ["5.1", "5.5", "4.2"]
