"""The man pages are current and well-formed, the manual's links resolve, and the generator is strict."""

import ast
import re
import shutil
import subprocess

import manual as generator
import pytest
from support import man_pages
from support.man_pages import PAGES, literals, page
from support.paths import TOP

from raftctl.cli import manual, markdown

TIMEOUT_S = 60
TERMINAL = {"PATH": "/usr/bin:/bin", "LC_ALL": "C.UTF-8", "MANWIDTH": "80"}
TITLE = "# demo(7): a demo\n\n## Description\n\n"


def run(package, program, *args):
    path = shutil.which(program)
    if path is None:
        pytest.skip(f"{program} is not installed; on Debian: apt-get install {package}")
    return subprocess.run(
        [path, *args], env=TERMINAL, capture_output=True, encoding="utf-8", timeout=TIMEOUT_S, check=False
    )


def shown(path):
    """Return the text that man shows on a terminal with 80 columns."""
    result = run("man-db", "man", "--warnings=w", "-l", path)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


def anchors(path):
    """Return the names that GitHub gives to the headings of a Markdown file."""
    found = []
    for _, title, _ in manual.sections(path.read_text(encoding="utf-8")):
        name = re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
        found.append(f"{name}-1" if name in found else name)
    return found


def test_the_generated_pages_are_current():
    assert sorted(path.name for path in TOP.glob("man/*.[1-9]")) == PAGES
    stale = [
        path.name
        for path in generator.sources()
        if path.with_suffix("").read_text() != generator.generate(path)
    ]
    assert stale == [], "run: python3 tests/manual.py"


@pytest.mark.parametrize("name", PAGES)
def test_page_passes_mandoc_lint(name):
    result = run("mandoc", "mandoc", "-T", "lint", TOP / "man" / name)
    assert (result.returncode, result.stdout + result.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize("name", PAGES)
def test_man_shows_each_line_of_code_unchanged_and_without_warnings(name):
    lines = set(map(str.strip, shown(TOP / "man" / name).splitlines()))
    assert [line for line in "".join(literals(page(name))).splitlines() if line.strip() not in lines] == []


@pytest.mark.parametrize("name", PAGES)
def test_whatis_finds_the_summary(name):
    summary = page(name).splitlines()[0].partition(": ")[2]
    assert f'"{name[:-2]} - {summary}"' in run("man-db", "lexgrog", TOP / "man" / name).stdout


@pytest.mark.slow
def test_the_manual_has_each_example_that_a_lab_program_runs():
    """The lab is not part of the test suite, so an edit of the manual could break it unnoticed."""
    programs = [path.read_text() for path in TOP.glob("tests/lab/*") if path.is_file()]
    calls = [
        node
        for source in programs
        if "man_pages" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and getattr(node.func, "id", None) in ("example", "steps", "display", "display_block")
        and all(isinstance(argument, ast.Constant) for argument in node.args)
    ]
    assert calls
    for call in calls:
        print(ast.unparse(call))
        options = {keyword.arg: keyword.value.value for keyword in call.keywords}
        assert getattr(man_pages, call.func.id)(*(argument.value for argument in call.args), **options)


def test_the_main_page_refers_to_all_others():
    (source,) = (source for _, title, source in manual.sections(page("raftctl.1")) if title == "See also")
    assert {*re.findall(r"\]\((\S+)\.md\)", source), "raftctl.1"} == set(PAGES)


@pytest.mark.parametrize("name", ["README.md", *(f"man/{name}.md" for name in PAGES)])
def test_links_resolve(name):
    path = TOP / name
    text = re.sub(r"(?s)```.*?```", "", path.read_text(encoding="utf-8"))
    targets = {span["target"] for span in markdown.SPAN.finditer(text) if span["target"]}
    assert targets
    for file, _, anchor in (target.partition("#") for target in targets if "://" not in target):
        linked = path.parent / file if file else path
        assert linked.exists(), file
        assert not anchor or anchor in anchors(linked), f"{file}#{anchor}"


@pytest.mark.parametrize(
    "text, line, complaint",
    [
        ("> quoted", 5, "unsupported Markdown"),
        ("* item", 5, "unsupported Markdown"),
        ("- - item", 5, "unsupported Markdown"),
        ("Title\n-----", 5, "unsupported Markdown"),
        ("a | b\n--- | ---", 5, "unsupported Markdown"),
        ("#### Deep", 5, "headings are"),
        ("Fine.\n\n    indented code", 7, "indent only"),
        ("- item\n\n   misaligned", 7, "indent only"),
        ("Text\n- item", 5, "empty line"),
        ("```\ncode\n```", 5, "languages"),
        ("```sh\ncode", 5, "unsupported Markdown"),
        ("```sh\none\n\n```sh\ntwo\n```", 5, "not closed"),
        ("- item\n\n  ```sh\n code\n  ```", 7, "indented less"),
        ("One `tick", 5, "unbalanced"),
        ("2 * 3", 5, "unbalanced"),
        ("a <b>tag</b>", 5, "unsupported"),
        ("_stress_", 5, "unsupported"),
        ("a hard\\\nbreak", 5, "unsupported"),
        ("[text][label]", 5, "unsupported"),
        ("![picture](a.png)", 5, "image"),
        ("One\ntwo \N{EM DASH} three", 6, "ASCII"),
        ("| a | b |\n| 1 | 2 |", 5, "a rule"),
        ("| a | b |\n|---|---|\n| `1|2` | 3 |", 5, "all cells"),
        ("| a | b |\n|---|---|\n| 1 | 2 |\nText", 5, "empty line"),
    ],
)
def test_the_generator_rejects_other_markdown_and_names_the_line(tmp_path, text, line, complaint):
    path = tmp_path / "demo.7.md"
    path.write_text(f"{TITLE}{text}\n", encoding="utf-8")
    with pytest.raises(generator.Unsupported, match=rf"demo\.7\.md:{line}: .*{complaint}"):
        generator.generate(path)


def test_the_title_must_name_the_file(tmp_path):
    path = tmp_path / "other.7.md"
    path.write_text(TITLE)
    with pytest.raises(generator.Unsupported, match=r"other\.7\.md:1: "):
        generator.generate(path)


def test_man_shows_nested_lists_wide_tables_and_text_that_looks_like_roff(tmp_path):
    path = tmp_path / "demo.7.md"
    path.write_text(
        f"{TITLE}1. .SH is `\\fI`.\n\n   - Inner.\n\n     ```sh\n     . ./'a' `b` ~ ^ \\n\n     ```\n\n"
        f"2. Next.\n\n| If | Then |\n|---|---|\n| {'x' * 50} | {'y' * 50} |\n"
    )
    path.with_suffix("").write_text(generator.generate(path))
    lines = shown(path.with_suffix("")).partition("DESCRIPTION\n")[2].splitlines()[:-1]
    margin = lines[0].index("1")
    assert [line[margin:] for line in lines if line] == [
        "1.  .SH is \\fI.",
        "    \N{BULLET}   Inner.",
        "            . ./'a' `b` ~ ^ \\n",
        "2.  Next.",
        f"If: {'x' * 50}",
        f"    Then: {'y' * 50}",
    ]


def test_a_link_to_a_section_shows_the_page_in_quotes(tmp_path):
    path = tmp_path / "demo.7.md"
    path.write_text(f"{TITLE}See [raftctl(1)](raftctl.1.md#files).\n")
    path.with_suffix("").write_text(generator.generate(path))
    assert 'See "raftctl(1)".' in shown(path.with_suffix(""))
