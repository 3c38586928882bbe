"""Reads the subset of Markdown in which the manual is written, and formats it for a terminal.

Nothing is validated here: `tests/manual.py`, which generates the man pages, rejects all other Markdown.
"""

from __future__ import annotations

import re
import shutil
import textwrap

from raftctl.cli import output

# A match has one of the groups `code`, `heading`, `table` and `text`. A list item is a text with a `marker`,
# and may have a `term` on a line of its own. The item's other blocks follow it, with a larger `indent`.
BLOCK = re.compile(
    r"^(?P<indent> *)(?:"
    r"```(?P<info>.*)\n(?P<code>(?:.*\n)*?)(?P=indent)```$"
    r"|(?P<level>#+) (?P<heading>.+)"
    r"|(?P<table>\|.*(?:\n *\|.*)*)"
    r"|(?P<marker>- (?:(?P<term>.+)\\\n +)?|\d+\. |)(?P<text>\S.*(?:\n *(?!- |\d+\. |```|#+ )[^\s|].*)*))",
    re.MULTILINE,
)
SPAN = re.compile(
    r"`(?P<code>[^`]+)`|\\(?P<escaped>[^\w\s])|\[(?P<label>[^][]+)\]\((?P<target>[^\s()]+)\)"
    r"|(?P<stars>\*\*?)(?P<stressed>(?! )(?:`[^`]+`|[^*`])+)(?<! )(?P=stars)"
)
_MAX_WIDTH = 100
_MAX_TABLE_WIDTH = 71  # what man leaves of 80 columns


def render(source: str) -> str:
    """Return `source` as text that is wrapped for this terminal. Code is indented and never wrapped."""
    return "\n\n".join(_render_block(block).rstrip("\n") for block in BLOCK.finditer(source)) + "\n"


def _render_block(block: re.Match[str]) -> str:
    indent = block["indent"]
    if block["code"]:
        return textwrap.indent(block["code"], "    ")
    if block["heading"]:
        return plain(block["heading"]).upper() if block["level"] == "##" else plain(block["heading"])
    if table := block["table"]:
        lines = textwrap.indent("\n".join(aligned(table)), indent + "    ")
        return lines or render(textwrap.indent(as_list(table), indent))
    term = f"{indent}{plain(block['term'])}\n" if block["term"] else ""
    first = indent + ("  " if term else block["marker"])
    width = min(shutil.get_terminal_size().columns, _MAX_WIDTH)
    return term + _wrap(plain(" ".join(block["text"].split()), quote="`"), width, first, " " * len(first))


def _wrap(text: str, width: int, first: str, rest: str) -> str:
    return textwrap.TextWrapper(width, first, rest, break_long_words=False, break_on_hyphens=False).fill(text)


def code(block: re.Match[str]) -> str:
    """Return the text of a code block, without the indentation of its list item."""
    return re.sub(f"(?m)^{block['indent']}", "", block["code"])


def plain(text: str, quote: str = "") -> str:
    """Return one line without its markup, and with `quote` around inline code."""

    def replace(span: re.Match[str]) -> str:
        code = span["code"] and quote + span["code"] + quote
        return code or span["escaped"] or plain(span["stressed"] or link_text(span), quote)

    return SPAN.sub(replace, text)


def link_text(link: re.Match[str]) -> str:
    """Return the Markdown that stands for a link where it cannot be followed."""
    if "://" in link["target"]:
        return f"{link['label']} ({link['target']})"
    return f'"{link["label"]}"' if "#" in link["target"] and "`" not in link["label"] else link["label"]


def rows(table: str) -> list[list[str]]:
    """Return the cells of a table's header, and of each row below the rule."""
    header, _rule, *body = (re.split(r"(?<!\\)\|", line)[1:-1] for line in table.splitlines())
    return [[cell.strip().replace("\\|", "|") for cell in row] for row in (header, *body)]


def aligned(table: str) -> list[str]:
    """Return the lines of a table, with its last column wrapped. If that does not fit, use `as_list`."""
    cells = [list(map(plain, row)) for row in rows(table)]
    *others, last = (max(map(len, column)) for column in zip(*cells))
    room = _MAX_TABLE_WIDTH - sum(width + 2 for width in others)
    if room < min(last, _MAX_TABLE_WIDTH // 2):
        return []
    lines = []
    for *row, text in cells:
        first, *rest = _wrap(text, room, "", "  ").split("\n")
        lines += [[*row, first], *([""] * len(row) + [line] for line in rest)]
    return output.columns(lines)


def as_list(table: str) -> str:
    """Return a table as a Markdown list with one item for each row, whose cells follow their headers."""
    header, *body = rows(table)
    cells = ([f"{name}: {cell}" for name, cell in zip(header, row) if cell] for row in body)
    return "\n".join(f"- {term}" + ("\\\n  " if rest else "") + "\n\n  ".join(rest) for term, *rest in cells)
