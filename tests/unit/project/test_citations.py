"""Citations of guarantees, papers, scenarios and files point to something that exists."""

import re
from pathlib import Path

import pytest
from support.paths import TOP

INTERNALS = (TOP / "raftctl" / "README.md").read_text(encoding="utf-8")
REFERENCE = (TOP / "raftctl" / "GUARANTEES.md").read_text(encoding="utf-8")
PAGES = ("README.md", "raftctl/README.md", "raftctl/GUARANTEES.md", "tests/README.md", "tests/peer-faults.md")

GUARANTEES = re.findall(r"^### (P\d+) ", REFERENCE, re.MULTILINE)
RULES = re.findall(r"^- \*\*(P\d+\.\d+)\b", REFERENCE, re.MULTILINE)
CITATION = re.compile(r"\bP(?:10|[1-9])(?:\.\d+)?\b")
# Matches "Raft §5.2, §5.4.1", "the [dissertation] (§4.2.3)" and "RFC 5227 §3".
SECTION_WITH_SOURCE = re.compile(
    r"(?:Raft|[Dd]issertation(?:'s)?\]?|RFC \d+) \(?§[\d.]+"
    r"(?:(?:, | and )(?:Figure \d+|§[\d.]+))*"
)


def source_lines(pattern):
    """Yield ("file:number", line) for each line with `pattern` in all other code, tests and pages."""
    paths = [path for directory in ("raftctl", "tests", "man") for path in (TOP / directory).rglob("*")]
    paths = [path for path in paths if path.suffix not in (".bin", ".gz", ".png")]  # binary files
    for path in (TOP / "README.md", *sorted(paths)):
        if path.is_file() and "__pycache__" not in path.parts and path != Path(__file__).resolve():
            name = path.relative_to(TOP)
            for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
                if pattern in line:
                    yield f"{name}:{number}", line


def test_guarantees_and_rules_are_numbered_consecutively():
    assert GUARANTEES == [f"P{number}" for number in range(1, 11)]
    assert RULES == [
        f"{guarantee}.{number}"
        for guarantee in GUARANTEES
        for number in range(1, 1 + sum(rule.startswith(f"{guarantee}.") for rule in RULES))
    ]


@pytest.mark.slow
def test_cited_guarantees_and_rules_exist():
    assert [
        f"{place}: {cited}"
        for place, line in source_lines("P")
        for cited in CITATION.findall(line)
        if cited not in GUARANTEES + RULES
    ] == []


@pytest.mark.slow
def test_section_numbers_name_their_source():
    assert [
        f"{place}: {line.strip()}"
        for place, line in source_lines("§")
        if "§" in SECTION_WITH_SOURCE.sub("", line)
    ] == []


def test_package_table_matches_the_tree():
    listed = re.findall(r"^\| `([\w.]+)/?` \|", INTERNALS, re.MULTILINE)
    assert [name for name in listed if not (TOP / "raftctl" / name).exists()] == []
    assert {path.parent.name for path in (TOP / "raftctl").glob("*/__init__.py")} <= set(listed)


def test_cited_scenarios_exist():
    # Scenarios are cited in parentheses: (`lease_*`, `voter_cannot_be_demoted`).
    patterns = [
        pattern
        for group in re.findall(r"\((`\w+\*?`(?:,\s+`\w+\*?`)*)\)", INTERNALS + REFERENCE)
        for pattern in re.findall(r"`(\w+\*?)`", group)
    ]
    assert len(patterns) > 20
    cases = TOP / "tests" / "scenarios" / "cases"
    assert [pattern for pattern in patterns if not any(cases.glob(f"{pattern}.txt"))] == []


@pytest.mark.parametrize("page", PAGES)
def test_linked_files_and_cited_modules_exist(page):
    path = TOP / page
    text = path.read_text(encoding="utf-8")
    links = [link for link in re.findall(r"\]\(([^)#]+)[)#]", text) if "://" not in link]
    assert [link for link in links if not (path.parent / link).exists()] == []
    modules = [
        module.as_posix() for directory in ("raftctl", "tests") for module in (TOP / directory).rglob("*.py")
    ]
    assert [
        name
        for name in re.findall(r"`([\w/]+\.py)`", text)
        if not any(module.endswith(f"/{name}") for module in modules)
    ] == []
