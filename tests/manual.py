#!/usr/bin/env python3
"""Generates the man pages from their sources: man/NAME.N from each man/NAME.N.md.

Run it after editing a page, and commit both files. It accepts only the Markdown that "The manual" in
raftctl/README.md lists, so that a page says the same on the web, in man and in `raftctl help`.
"""

import argparse
import re
import sys
import textwrap
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(TOP))

from raftctl.cli import markdown
from raftctl.version import RELEASE_DATE

LANGUAGES = ("sh", "json", "jsonc", "ini", "yaml", "python", "php", "nginx", "dockerfile", "text")
# groff would print typographic characters for these, which a shell does not understand.
ESCAPES = str.maketrans(
    {"\\": r"\e", "-": r"\-", "'": r"\(aq", '"': r"\(dq", "`": r"\(ga", "^": r"\(ha", "~": r"\(ti"}
)
# Without hyphenation and justification, inline commands stay as they are. The register and the string keep
# groff's macros from turning those on again. `.ss` puts one space after every sentence.
HEADER = """\
.\\" Generated from {name}.{section}.md by tests/manual.py. Do not edit.
.TH {title} {section} {date} raftctl
.nr HY 0
.ds AD l
.nh
.ad l
.ss 12 0
.SH NAME
{name} \\-
{summary}
"""
UNKNOWN_SPAN = re.compile(r"[`*\\]|<\S|\]\(|\]\[|\[\^|~~|&#?\w+;|(?<!\w)_+\w")
UNKNOWN_LINE = re.compile(
    r"^ *(?:>|[+*] |\d+\) |#+$|[-=_ ]+$|```|~~~|\[.*\]:|[-:| ]*\|[-:| ]*$)", re.MULTILINE
)
PAGE_REFERENCE = re.compile(r"(\\\(..)|(\w(?:[\w.]|\\-)*)(\([1-9]\))")


class Unsupported(Exception):
    """The source has Markdown that is invalid, or not in the subset."""


def sources():
    return sorted(TOP.glob("man/*.[1-9].md"))


def generate(path):
    """Return the roff for the Markdown file `path`. Raises `Unsupported`, with the file and the line."""
    source = path.read_text(encoding="utf-8")
    name, section = path.stem.rsplit(".", 1)
    position = 0
    try:
        if found := re.search(r"[^\n -~]| $", source, re.MULTILINE):
            position = found.start()
            raise Unsupported(f"a trailing space, or a character that is not printable ASCII: {found[0]!a}")
        title = re.match(rf"# {re.escape(name)}\({section}\): (.+)\n\n(?=## )", source)
        if not title:
            raise Unsupported(f'a page begins with "# {name}({section}): summary", and then a "##" section')
        page = Page()
        for block in markdown.BLOCK.finditer(source, title.end()):
            position = block.start()
            page.add(block)
    except Unsupported as error:
        line = source.count("\n", 0, position) + 1
        raise Unsupported(f"{path}:{line}: {error}") from None
    page.indent_to(0)
    summary = markdown.plain(title[1]).translate(ESCAPES)
    header = HEADER.format(name=name, title=name.upper(), section=section, date=RELEASE_DATE, summary=summary)
    return header + "".join(f"{line}\n" for line in page.lines)


class Page:
    """Collects the lines of a man(7) page."""

    def __init__(self):
        self.lines = []
        self._margins = [0]  # the columns of the source at which the content of the open list items begins
        self._depth = 0  # the number of open .RS; one for each margin but the first, once a block needs it
        self._is_after_heading = False

    def add(self, block):
        indent = len(block["indent"])
        if indent not in self._margins or (indent and block["heading"]):
            raise Unsupported("indent only the content of a list item, and align it with the item's text")
        if re.match(r".*\S", block.string[block.end() + 1 :][:200]) and not block["marker"]:
            self._check_successor(block)
        self.indent_to(indent)
        if block["heading"]:
            self._heading(block["level"], block["heading"])
        elif block["info"] is not None:
            self._code(block)
        elif block["table"]:
            self._table(block["table"], block["indent"])
        else:
            self._text(block)
        self._is_after_heading = bool(block["heading"])

    @staticmethod
    def _check_successor(block):
        """Markdown joins some blocks that touch, such as a table and the text below it."""
        successor = markdown.BLOCK.match(block.string, block.end() + 1)
        is_next_item = successor["marker"] and len(successor["indent"]) < len(block["indent"])
        if not is_next_item:
            raise Unsupported("put an empty line after this block")

    def indent_to(self, indent):
        depth = self._margins.index(indent)
        del self._margins[depth + 1 :]
        self.lines += [".RS 4"] * (depth - self._depth) + [".RE"] * (self._depth - depth)
        self._depth = depth

    def _paragraph(self):
        if not self._is_after_heading:
            self.lines.append(".PP")

    def _heading(self, level, heading):
        if level not in ("##", "###"):
            raise Unsupported('headings are "##" or "###"')
        _spans(heading)
        title = markdown.plain(heading)
        macro, title = (".SH", title.upper()) if level == "##" else (".SS", title)
        self.lines.append(f'{macro} "{title.translate(ESCAPES)}"')

    def _code(self, block):
        if block["info"].removesuffix(" example") not in LANGUAGES:
            raise Unsupported(f"a code block needs one of these languages: {', '.join(LANGUAGES)}")
        lines = block["code"].splitlines()
        if not lines or any(line and not line.startswith(block["indent"]) for line in lines):
            raise Unsupported("a code block is empty, or indented less than its fence")
        if any(line.lstrip().startswith("```") for line in lines):
            raise Unsupported("this code block is not closed")
        self._literal(markdown.code(block).translate(ESCAPES).splitlines(), 4)

    def _literal(self, lines, offset):
        self._paragraph()
        self.lines += [f".RS {offset}", ".EX", *map(_text_line, lines), ".EE", ".RE"]

    def _table(self, table, indent):
        if not re.match(r".*\|\n *(\| *:?-+:? *)+\|\n", table):
            raise Unsupported("a table needs a header, a rule such as |---|---|, and rows")
        rows = markdown.rows(table)
        widths = {*map(len, rows), table.splitlines()[1].count("|") - 1}
        if len(widths) > 1 or re.search(r"[^|]$", table, re.MULTILINE) or not all(row[0] for row in rows):
            raise Unsupported(
                r"each row needs all cells, and text in the first; write \| for a bar in a cell"
            )
        for row in rows:
            for cell in row:
                _spans(cell)
        if lines := markdown.aligned(table):
            header, *body = (line.translate(ESCAPES) for line in lines)
            self._literal([rf"\fB{header}\fR", *body], 0)
        else:
            items = textwrap.indent(markdown.as_list(table), indent)
            for block in markdown.BLOCK.finditer(items):
                self.add(block)

    def _text(self, block):
        if found := UNKNOWN_LINE.search(block["text"]) or re.match(r"- |\d+\. |#+ ", block["text"]):
            raise Unsupported(f"unsupported Markdown: {found[0].strip()}")
        marker = "- " if block["term"] else block["marker"]
        if block["term"]:
            self.lines += [".TP 4", _text_line(_spans(block["term"]))]
        elif marker:
            self.lines.append(r".IP \(bu 4" if marker == "- " else f".IP {marker}4")
        else:
            self._paragraph()
        if marker:
            self._margins.append(self._margins[-1] + len(marker))
        # One sentence on each line keeps the differences between versions small.
        for sentence in re.split(r"(?<=[a-z)][.?]) (?=[A-Z])", _spans(" ".join(block["text"].split()))):
            self.lines += map(_text_line, re.findall(r"(\S.{0,75}|\S+)(?: |$)", sentence))


def _text_line(line):
    """Keep roff from taking a line for a request."""
    return rf"\&{line}" if line.startswith(".") else line


def _spans(text, font="R"):
    """Return one line of Markdown as roff. `font` is the font around it."""
    parts = []
    position = 0
    for span in markdown.SPAN.finditer(text):
        parts.append(_words(text[position : span.start()], font))
        position = span.end()
        if span["code"]:
            parts.append(rf"\fB{span['code'].translate(ESCAPES)}\f{font}")
        elif span["escaped"]:
            parts.append(span["escaped"].translate(ESCAPES))
        elif span["stressed"]:
            inner = "B" if span["stars"] == "**" else "I"
            parts.append(rf"\f{inner}{_spans(span['stressed'], inner)}\f{font}")
        elif text[: span.start()].endswith("!"):
            raise Unsupported("a man page cannot show an image")
        else:
            parts.append(_spans(markdown.link_text(span), font))
    return "".join(parts) + _words(text[position:], font)


def _words(text, font):
    if found := UNKNOWN_SPAN.search(text):
        context = text[max(found.start() - 20, 0) : found.end() + 20]
        raise Unsupported(f'unsupported or unbalanced "{found[0]}" in "{context}"; put it in backticks')
    # The first alternative skips an escape, whose letters are no part of a page's name.
    return PAGE_REFERENCE.sub(
        lambda found: found[1] or rf"\fB{found[2]}\f{font}{found[3]}", text.translate(ESCAPES)
    )


def main():
    argparse.ArgumentParser(description=__doc__).parse_args()
    status = 0
    for path in sources():
        try:
            path.with_suffix("").write_text(generate(path), encoding="utf-8")
        except Unsupported as error:
            print(error, file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
