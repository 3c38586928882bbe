"""`raftctl help`: shows a command's usage, or a part of the manual.

The manual pages ship with the program, so this works on hosts without man. `_render` supports only the
mdoc(7) macros that they use; a test renders every topic.
"""

from __future__ import annotations

import argparse
import itertools
import re
import shutil
import textwrap
from collections.abc import Iterator
from typing import NamedTuple

from raftctl.cli import output
from raftctl.cli.commands import COMMANDS, build, require_command
from raftctl.config.schema import KEYS
from raftctl.util.errors import UsageError, require
from raftctl.util.exit_status import DONE
from raftctl.util.installation import read_resource


class Guide(NamedTuple):
    """A topic with a short name: sections or subsections of one manual page, or else the whole page."""

    summary: str
    page: str
    sections: tuple[str, ...] = ()


GUIDES = {
    "config": Guide("the configuration file and its keys", "raftctl.json.5"),
    "hooks": Guide("scripts, health checks and systemd services", "raftctl-hooks.7"),
    "failover": Guide("when and how resources move to another host", "raftctl-operations.7", ("FAILOVER",)),
    "maintenance": Guide(
        "rebooting a host, pausing failover, upgrading", "raftctl-operations.7", ("MAINTENANCE",)
    ),
    "membership": Guide(
        "adding, removing and moving hosts", "raftctl-operations.7", ("MEMBERSHIP AND ADDRESSES",)
    ),
    "monitoring": Guide("Nagios, Icinga and Prometheus", "raftctl-operations.7", ("MONITORING",)),
    "secret": Guide(
        "creating the secret, fixing a wrong key, turning on TLS",
        "raftctl-operations.7",
        (
            "Create the secret for TLS encryption",
            "Fix a wrong or damaged secret",
            "Add the first secret to a running cluster",
        ),
    ),
    "security": Guide("who can do what, and what is not protected", "raftctl-security.7"),
    "stability": Guide("stable interfaces, tested platforms and release notes", "raftctl-stability.7"),
    "python": Guide("the Python client", "raftctl.3"),
    "faq": Guide("frequently asked questions", "raftctl-faq.7"),
}
# Each subsection of these pages is a topic too.
_TOPIC_PAGES = ("raftctl-operations.7", "raftctl-recipes.7")

_MAX_WIDTH = 100
_MENTIONS_LIMIT = 10
# Inline macros → the text printed before and after the rest of the line.
_INLINE = {
    **dict.fromkeys(("Ar", "Cm", "Dv", "Em", "Ev", "Ic", "Li", "Nm", "No", "Pa", "Sx", "Sy"), ("", "")),
    **dict.fromkeys(("Dq", "Ql", "Qq"), ('"', '"')),
    "Fl": ("-", ""),
    "Pq": ("(", ")"),
    "Op": ("[", "]"),
    "Ns": ("\b", ""),  # deletes the preceding space
}
_ESCAPES = {r"\-": "-", r"\(aq": "'", r"\(dq": '"', r"\e": "\\", r"\&": ""}
_CLOSING = "[.,;:)?!]"


def run(options: argparse.Namespace) -> int:
    """Print the overview, the list of topics, a guide, or a command's usage and the matching topics."""
    query = " ".join(options.topic).lower()
    matches = _find_topics(query)
    if options.example:
        output.write(_example(matches).encode())
        return DONE
    parts = [f"{title}\n\n{_render(source)}" for title, source in matches.items()]
    command = query.partition(" ")[0]
    if not query:
        parts = [build(None)[0].help_text()]
    elif query == "topics":
        parts = [_list_topics()]
    elif query in GUIDES:
        parts = [_render(_guide_source(GUIDES[query]))]
    elif command in COMMANDS and (query == command or not matches):  # "hook", but also "hook rerun"
        parts.insert(0, build(command)[1].help_text())
    elif not matches:
        mentions = _list_mentions(query)
        output.write(mentions.encode())
        if any(query == key.name.lower() for key in KEYS):
            raise UsageError(f'"{query}" is a configuration key; see: raftctl help config')
        if mentions:
            raise UsageError(f'no topic has "{query}" in its title; choose one from the list')
        require_command(query, ["topics", *GUIDES, *(_split_words(title)[0] for title in topics())])
    output.write("\n".join(parts).encode())
    return DONE


def topics() -> dict[str, str]:
    """Return title → mdoc source for all topics except the guides."""
    source = "".join(map(_read_page, _TOPIC_PAGES))
    return dict(re.findall(r"^\.Ss (.+)\n((?:(?!\.S[hs] ).*\n)*)", source, re.MULTILINE))


def _find_topics(query: str) -> dict[str, str]:
    """Return the topic whose title is `query`, or else all whose titles contain its words.

    Titles that begin with the first word come first.
    """
    words = _split_words(query)
    ranked = sorted(topics().items(), key=lambda topic: _split_words(topic[0])[:1] != words[:1])
    matches = {title: source for title, source in ranked if words and set(words) <= set(_split_words(title))}
    return {title: source for title, source in matches.items() if _split_words(title) == words} or matches


def _find_mentions(query: str) -> list[str]:
    """Return the topics and guides whose text has all words of `query`.

    Those that have them as a phrase come first, and then those in which they are most frequent.
    """
    words = _split_words(query)
    sources = {**topics(), **{name: _guide_source(guide) for name, guide in GUIDES.items()}}
    scores = {}
    for name, source in sources.items():
        text = _split_words(_render(source))
        if words and set(words) <= set(text):
            has_phrase = f" {' '.join(words)} " in f" {' '.join(text)} "
            scores[name] = (has_phrase, min(map(text.count, words)) / len(text))
    return sorted(scores, key=scores.__getitem__, reverse=True)


def _list_mentions(query: str) -> str:
    names = _find_mentions(query)
    if not names:
        return ""
    lines = [f'topics that mention "{query}" (to read one, run: raftctl help TOPIC):']
    for name in names[:_MENTIONS_LIMIT]:
        lines.append(f"  {name} ({GUIDES[name].summary})" if name in GUIDES else f"  {name}")
    if len(names) > _MENTIONS_LIMIT:
        lines.append(f"and {len(names) - _MENTIONS_LIMIT} more; add a word to narrow the search")
    return "\n".join(lines) + "\n"


def _split_words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def _list_topics() -> str:
    lines = [
        "guides:",
        *(f"  {name:14}{guide.summary}" for name, guide in GUIDES.items()),
        "",
        "topics (any word of a title will do, as in: raftctl help replace):",
        *(f"  {title}" for title in topics()),
    ]
    return "\n".join(lines) + "\n"


def _read_page(name: str) -> str:
    return read_resource(f"man/{name}").decode()


def _guide_source(guide: Guide) -> str:
    page = _read_page(guide.page)
    if not guide.sections:
        return page[page.index(".Sh DESCRIPTION\n") :]
    # A section extends to the next section, and a subsection to the next heading of either kind.
    patterns = (
        rf"^\.Sh {title}\n(?:(?!\.Sh ).*\n)*|^\.Ss {title}\n(?:(?!\.S[hs] ).*\n)*"
        for title in map(re.escape, guide.sections)
    )
    return "".join(re.findall(pattern, page, re.MULTILINE)[0] for pattern in patterns)


def _example(matches: dict[str, str]) -> str:
    if len(matches) != 1:
        raise UsageError("--example needs a topic; for a list, run: raftctl help topics")
    ((title, source),) = matches.items()
    blocks = re.findall(r"^\.Bd -literal.*\n((?:(?!\.Ed).*\n)*)", source, re.MULTILINE)
    if not blocks:
        raise UsageError(f'"{title}" has no example')
    return _unescape("".join(blocks))


def _render(source: str) -> str:
    """Return the text of a topic, wrapped for this terminal; examples are indented and never wrapped."""
    width = min(shutil.get_terminal_size().columns, _MAX_WIDTH)
    blocks: list[str] = []
    # The parts alternate: text, example, text, and so on.
    parts = re.split(r"^\.Bd .*\n((?:.*\n)*?)\.Ed\n", source, flags=re.MULTILINE)
    for text, example in itertools.zip_longest(parts[::2], parts[1::2]):
        blocks += _paragraphs(text, width)
        if example:
            blocks.append(textwrap.indent(_unescape(example.rstrip("\n")), "    "))
    return "\n\n".join(blocks) + "\n"


def _paragraphs(source: str, width: int) -> Iterator[str]:
    # The rows of a table, whose cells are separated by Ta, are the body of its Bl.
    # Consecutive Dl lines form one display, so they are all the argument of the first.
    pattern = r"^\.(Sh|Ss|Pp|Bl|It(?!.* Ta )|El|Dl)\b((?<=Dl).*(?:\n\.Dl .*)*|.*)\n"
    first, *rest = re.split(pattern, source, flags=re.MULTILINE)
    indent = ""
    for macro, argument, body in [("Pp", "", first), *zip(rest[::3], rest[1::3], rest[2::3])]:
        if macro == "Bl" and "-column" in argument:
            yield _table(body)
            continue
        if macro in ("Sh", "Ss"):
            yield _unescape(argument.strip())
        elif macro == "Dl":
            yield "\n".join(f"    {_unescape(line.strip())}" for line in argument.split("\n.Dl "))
        elif macro in ("It", "El"):
            indent = "  " if macro == "It" else ""
        tag = _join([f".No{argument}"]) if macro == "It" else ""
        text = textwrap.fill(
            _join(body.splitlines()),
            width,
            initial_indent="- " if macro == "It" and not tag else indent,
            subsequent_indent=indent,
            break_long_words=False,
            break_on_hyphens=False,
        )
        if tag or text:
            yield "\n".join(filter(None, (tag, text)))


def _table(source: str) -> str:
    rows = [
        [_join([f".No {cell}"]) for cell in line.removeprefix(".It ").split(" Ta ")]
        for line in source.splitlines()
    ]
    return textwrap.indent("\n".join(output.columns(rows)), "    ")


def _join(lines: list[str]) -> str:
    """Return text lines and inline macro lines as one line of plain text."""
    text = " ".join(" ".join(map(_expand_line, lines)).split())
    # mdoc writes closing punctuation after a macro as a separate word; join it to the previous one.
    return _unescape(re.sub(rf" ?[\b]| (?={_CLOSING}(?: |$))", "", text))


def _expand_line(line: str) -> str:
    if not line.startswith("."):
        return line
    tokens = re.findall(r'"[^"]*"|\S+', line[1:])
    require(tokens[0] in (*_INLINE, "Xr"), "unsupported mdoc macro", tokens[0])
    end = len(tokens)
    while re.fullmatch(_CLOSING, tokens[end - 1]):
        end -= 1
    return " ".join([_expand(tokens[:end]), *tokens[end:]])


def _expand(tokens: list[str]) -> str:
    if not tokens:
        return ""
    first, *rest = tokens
    if tokens == ["Nm"]:
        return "raftctl"
    if first == "Xr":
        return _expand([f"{rest[0]}({rest[1]})", *rest[2:]])
    if first in _INLINE:
        before, after = _INLINE[first]
        return before + _expand(rest) + after
    return " ".join([first.strip('"'), _expand(rest)]).rstrip()


def _unescape(text: str) -> str:
    return re.sub(r"\\(?:\(..|.)", lambda found: _ESCAPES[found.group()], text)
