"""Reads the manual pages and extracts their examples."""

import json
import re

from support.paths import TOP


def page(name):
    """Return the mdoc source of a page in `man/`, such as "raftctl.1"."""
    return (TOP / "man" / name).read_text(encoding="utf-8")


def literals(source):
    """Return the unescaped text of each `.Bd -literal` block in `source`."""
    blocks = re.findall(r"^\.Bd -literal.*?\n(.*?)^\.Ed$", source, re.MULTILINE | re.DOTALL)
    return [_unescape(text) for text in blocks]


def _unescape(text):
    text = text.replace(r"\&", "")
    return text.replace(r"\-", "-").replace(r"\(aq", "'").replace(r"\(dq", '"').replace(r"\e", "\\")


def example(name, marker):
    """Return the only example in a page that contains `marker`."""
    (text,) = (text for text in literals(page(name)) if marker in text)
    return text


def steps(name, marker):
    """Like `example`, but return (command, hosts) for its lines, which read `COMMAND  # on HOSTS; REMARK`."""
    lines = example(name, marker).splitlines()
    return [re.match(r"(.*?) +# on ([^;]+)", line).groups() for line in lines]


def display(name, marker, unless=None):
    """Return the only one-line example (`.Dl`) in a page that contains `marker`, but not `unless`."""
    lines = re.findall(r"^\.Dl (.*)", page(name), re.MULTILINE)
    (text,) = (text for text in lines if marker in text and not (unless and unless in text))
    return _unescape(text)


def display_block(name, marker):
    """Return the only series of consecutive `.Dl` lines in a page that contains `marker`."""
    blocks = re.findall(r"(?:^\.Dl .*\n)+", page(name), re.MULTILINE)
    (text,) = (text for text in blocks if marker in text)
    return _unescape(text.replace(".Dl ", ""))


def documented_monitors():
    """Return unit → `monitor` for the packages to which `raftctl help tested` gives one."""
    entries = re.findall(r"// (\S+)\n *({.*})", example("raftctl-recipes.7", "// exim4"))
    return {unit: json.loads(monitor) for unit, monitor in entries}
