"""`raftctl help`: shows a command's usage, or a part of the manual.

The Markdown sources of the manual ship with the program, so this works on hosts without man.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from typing import NamedTuple

from raftctl.cli import markdown, output
from raftctl.cli.commands import COMMANDS, build, require_command
from raftctl.cli.install import recipe
from raftctl.config.schema import KEYS
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import DONE
from raftctl.util.installation import read_resource


class Guide(NamedTuple):
    """A topic with a short name: sections or subsections of one manual page, or else the whole page."""

    summary: str
    page: str
    sections: tuple[str, ...] = ()
    has_topics: bool = False  # each subsection of the page is a topic too


_OPERATIONS = "raftctl-operations.7"
# Every page has a row without sections.
GUIDES = {
    "tutorial": Guide("from three bare hosts to a web application on PostgreSQL", "raftctl-tutorial.7"),
    "commands": Guide("all commands, their options and exit statuses", "raftctl.1"),
    "config": Guide("the configuration file and its keys", "raftctl.json.5"),
    "setup": Guide(
        "installing and uninstalling; the secret and the network", "raftctl-setup.7", has_topics=True
    ),
    "services": Guide("running systemd units on the leader only", "raftctl-services.7", has_topics=True),
    "hooks": Guide("scripts and health checks", "raftctl-hooks.7"),
    "fencing": Guide("power switches, watchdogs and shared disks", "raftctl-fencing.7", has_topics=True),
    "postgresql": Guide("failover for PostgreSQL", "raftctl-postgresql.7", has_topics=True),
    "replication": Guide("failover for a database with replicas", "raftctl-replication.7"),
    "operations": Guide("maintaining and repairing", _OPERATIONS, has_topics=True),
    "failover": Guide("when and how resources move to another host", _OPERATIONS, ("Failover",)),
    "maintenance": Guide("rebooting a host, pausing failover, upgrading", _OPERATIONS, ("Maintenance",)),
    "membership": Guide("adding, removing and moving hosts", _OPERATIONS, ("Membership and addresses",)),
    "monitoring": Guide("Nagios, Icinga and Prometheus", _OPERATIONS, ("Monitoring",)),
    "secret": Guide(
        "creating the secret, fixing a wrong key, turning on TLS",
        "raftctl-setup.7",
        (
            "Create the secret for TLS encryption",
            "Fix a wrong or damaged secret",
            "Add the first secret to a running cluster",
        ),
    ),
    "examples": Guide("example setups", "raftctl-recipes.7", has_topics=True),
    "migration": Guide("moving from keepalived or Pacemaker", "raftctl-migration.7", has_topics=True),
    "guarantees": Guide("what raftctl does and does not guarantee", "raftctl-guarantees.7"),
    "security": Guide("who can do what, and what is not protected", "raftctl-security.7"),
    "stability": Guide("stable interfaces, tested platforms and upgrading", "raftctl-stability.7"),
    "upgrading": Guide("what to do before an upgrade (release notes)", "raftctl-stability.7", ("Upgrading",)),
    "protocol": Guide("requests, replies, JSON fields and codes", "raftctl-protocol.7"),
    "python": Guide("the Python client", "raftctl.3"),
    "faq": Guide("frequently asked questions", "raftctl-faq.7"),
}
# A page is also found by its name, with or without the section: "raftctl-hooks(7)", "raftctl-hooks".
_ALIASES = {name: Guide("", page) for _, page, *_ in GUIDES.values() for name in (page, page[:-2])}
_ALIASES.update({"raftctl": GUIDES["commands"], "release notes": GUIDES["upgrading"]})
_MENTIONS_LIMIT = 10
# The command that marks a topic as that of a recipe.
_RECIPE = re.compile(r"raftctl recipe ([a-z-]+) /root/\1\b")


def run(options: argparse.Namespace) -> int:
    """Print the overview, the list of topics, a guide, or a command's usage and the matching topics."""
    query = " ".join(options.topic).lower()
    matches = _find_topics(query)
    if options.example:
        output.write(_example(matches).encode())
        return DONE
    parts = [f"{title}\n\n{markdown.render(source)}" for title, source in matches.items()]
    command = query.partition(" ")[0]
    guide = GUIDES.get(query) or _ALIASES.get(query.replace("(", ".").rstrip(")"))
    if not query:
        parts = [build(None)[0].help_text()]
    elif query in ("topics", "topic"):
        parts = [_list_topics()]
    elif guide:
        parts = [markdown.render(_guide_source(guide))]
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
    """Return title → Markdown for all topics except the guides."""
    pages = [_read_page(guide.page) for guide in GUIDES.values() if guide.has_topics]
    return {title: body for page in pages for level, title, body in sections(page) if level == "###"}


def sections(page: str) -> Iterator[tuple[str, str, str]]:
    """Yield the level (such as "##"), title and Markdown of each section, including its subsections."""
    headings = [block for block in markdown.BLOCK.finditer(page) if block["heading"]]
    for number, heading in enumerate(headings, 1):
        ends = (later.start() for later in headings[number:] if later["level"] <= heading["level"])
        yield heading["level"], markdown.plain(heading["heading"]), page[heading.end() : next(ends, None)]


def _find_topics(query: str) -> dict[str, str]:
    """Return the topic whose title or recipe is `query`, or else all whose titles contain its words.

    Titles that begin with the first word come first.
    """
    words = _split_words(query)
    ranked = sorted(topics().items(), key=lambda topic: _split_words(topic[0])[:1] != words[:1])
    matches = {title: source for title, source in ranked if words and set(words) <= set(_split_words(title))}
    exact = {
        title: source
        for title, source in ranked
        if _split_words(title) == words or query in _RECIPE.findall(source)
    }
    return exact or matches


def _find_mentions(query: str) -> list[str]:
    """Return the topics and guides whose text has all words of `query`.

    Those that have them as a phrase come first, and then those in which they are most frequent.
    """
    words = _split_words(query)
    guides = {name: _guide_source(guide) for name, guide in GUIDES.items() if not guide.has_topics}
    scores = {}
    for name, source in {**topics(), **guides}.items():
        text = _split_words(markdown.render(source))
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
    return read_resource(f"man/{name}.md").decode()


def _guide_source(guide: Guide) -> str:
    page = _read_page(guide.page)
    found = {title: f"{level} {title}{body}" for level, title, body in sections(page)}
    return "".join(found[title] for title in guide.sections) or page


def _example(matches: dict[str, str]) -> str:
    if len(matches) != 1:
        raise UsageError("--example needs a topic; for a list, run: raftctl help topics")
    ((title, source),) = matches.items()
    if named := _RECIPE.search(source):
        return recipe.single_script(named[1])
    for block in markdown.BLOCK.finditer(source):
        if "example" in (block["info"] or ""):
            return markdown.code(block)
    raise UsageError(f'"{title}" has no example that can be saved as one file; read it without --example')
