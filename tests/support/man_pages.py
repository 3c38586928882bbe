"""Reads the manual pages and extracts their examples."""

import json
import re

from raftctl.cli import markdown
from support.paths import TOP

PAGES = sorted(path.stem for path in TOP.glob("man/*.[1-9].md"))


def page(name):
    """Return the Markdown of a page in `man/`, such as "raftctl.1"."""
    return (TOP / "man" / f"{name}.md").read_text(encoding="utf-8")


def literals(source, unless=None):
    """Return the text of each code block in `source`, except those whose fence has the word `unless`."""
    blocks = (block for block in markdown.BLOCK.finditer(source) if block["code"])
    return [markdown.code(block) for block in blocks if unless not in block["info"].split()]


def example(name, marker):
    """Return the only code block in a page that contains `marker`."""
    (text,) = (text for text in literals(page(name)) if marker in text)
    return text


def steps(name, marker):
    """Like `example`, but return (command, hosts) for its lines, which read `COMMAND  # on HOSTS; REMARK`."""
    lines = example(name, marker).splitlines()
    return [re.match(r"(.*?) +# on ([^;]+)", line).groups() for line in lines]


def display(name, marker, unless=None):
    """Like `display_block`, but return the only line that contains `marker`, and not `unless`."""
    lines = "".join(literals(page(name), unless="example")).splitlines()
    (text,) = (text for text in lines if marker in text and not (unless and unless in text))
    return text


def display_block(name, marker):
    """Like `example`, but ignore the blocks that `raftctl help --example` prints."""
    (text,) = (text for text in literals(page(name), unless="example") if marker in text)
    return text


def cron_jobs():
    """Return (settings, command) for each job that the manual, the recipe or the README shows for cron."""
    tables = [text for name in PAGES for text in literals(page(name))]
    tables.append((TOP / "units/recipes/cron/jobs").read_text(encoding="utf-8"))
    readme = (TOP / "README.md").read_text(encoding="utf-8")
    bullet = re.search(r"(?m)^- .*cron.*\n(?:  .*\n)*", readme)[0]
    tables.append("\n".join(re.findall("`([^`]+)`", bullet)))
    return [
        ("".join(re.findall(r"(?m)^[A-Z]+=.*\n", table)), scheduled or bare)
        for table in tables
        for scheduled, bare in re.findall(
            r"(?m)^(?:[\d*]\S* ){5}root (.*)|^(raftctl once .* --per .*)", table
        )
    ]


def documented_monitors():
    """Return unit → `monitor` for the packages to which `raftctl help tested` gives one."""
    entries = re.findall(r"// (\S+)\n *({.*})", example("raftctl-services.7", "// exim4"))
    return {unit: json.loads(monitor) for unit, monitor in entries}
