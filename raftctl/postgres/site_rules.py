"""Reads a site's postgresql.conf and pg_hba.conf, and finds the line that an error is about. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from raftctl.postgres.layout import HOST_CONF, SITE_CONF
from raftctl.util.errors import UsageError

# A standby needs at least as much of these as its primary.
LIMITS = (
    *("max_connections", "max_locks_per_transaction", "max_prepared_transactions"),
    *("max_wal_senders", "max_worker_processes"),
)
UNUSABLE = {"wal_level": ("minimal",), "full_page_writes": ("off",), "max_wal_senders": ("0", "1", "2", "3")}
_RESERVED = re.compile(
    r"data_directory|(config|hba|external_pid)_file|port|include_dir|hot_standby|wal_log_hints"
    r"|primary_(conninfo|slot_name)|recovery_target.*"
)
_NOTE = "raftctl replaces this from the files in /etc/raftctl; edit those of your deployment"
_BEGIN = f"# BEGIN: {_NOTE}\n"
_END = "# END of the rules from raftctl\n"
_BLOCK = re.compile(f"(?s){re.escape(_BEGIN)}.*?{re.escape(_END)}")
_OWN_LINE = re.compile(f"(?m)^({re.escape(_BEGIN[:-1])}|{re.escape(_END[:-1])}|.*# raftctl replication)$")
_ADMIN_RULE = "local all postgres peer\n"


class SiteText(NamedTuple):
    """`name` is the file's path in the site's directory."""

    name: str
    text: str


class SiteTexts(NamedTuple):
    settings: SiteText
    own_settings: SiteText
    rules: SiteText
    own_rules: SiteText


def read_settings(text: str) -> Iterator[tuple[int, str, str]]:
    r"""Yield the number, the setting and the text of each line that has one.

    >>> list(read_settings("# memory\n Work_Mem 8MB\n"))
    [(2, 'work_mem', 'Work_Mem 8MB')]
    """
    for number, line in enumerate(text.split("\n"), 1):
        if found := re.match(r"\s*([\w.$]+)", line):
            yield number, found[1].lower(), line.strip()


def clean(name: str, content: str) -> SiteText:
    r"""Return a file as PostgreSQL needs it, with each line in its place. Raises `UsageError`.

    >>> clean("postgresql.conf", "\ufeffwork_mem = 8MB\r\njit = off").text
    'work_mem = 8MB\njit = off\n'
    >>> clean("postgresql.conf", "\nport = 5433")
    Traceback (most recent call last):
    raftctl.util.errors.UsageError: postgresql.conf, line 2: Debian or raftctl sets port; remove the line
    """
    if "\0" in content:
        raise UsageError(f"{name} has NUL bytes, as in UTF-16; save it as UTF-8")
    text = _OWN_LINE.sub("", re.sub("\r\n?", "\n", content.removeprefix("\ufeff"))).rstrip()
    for number, setting, _ in read_settings(text) if name.endswith("postgresql.conf") else ():
        if _RESERVED.fullmatch(setting):
            raise UsageError(f"{name}, line {number}: Debian or raftctl sets {setting}; remove the line")
        if setting in LIMITS and "/" in name:
            raise UsageError(f"{name}, line {number}: all servers need the same {setting}; move the line")
    return SiteText(name, text and text + "\n")


def insert_rules(hba: str, texts: SiteTexts) -> tuple[str, range]:
    r"""Return the cluster's pg_hba.conf with the site's rules, and the numbers of the host's own lines.

    The first matching rule counts. So they follow only those that raftctl itself logs in with.
    """
    hba = _BLOCK.sub("", hba)
    if not (texts.rules.text or texts.own_rules.text):
        return hba, range(0)
    admin = re.search(r"(?m)^local\s+all\s+postgres\s.*\n", hba)
    own = re.search(r"(?m)^.*# raftctl replication\n", hba)
    at = max((each.end() for each in (admin, own) if each), default=0)
    head = hba[:at] + _BEGIN + ("" if admin else _ADMIN_RULE)
    first = head.count("\n") + 1
    lines = range(first, first + texts.own_rules.text.count("\n"))
    return head + texts.own_rules.text + texts.rules.text + _END + hba[at:], lines


def render_settings(texts: SiteTexts, own_rules: range) -> tuple[str, str]:
    """Return `SITE_CONF` and `HOST_CONF`. The latter names the rules in which the servers may differ."""
    own = texts.own_settings.text
    own += f"raftctl.host_rules = '[{own_rules.start},{own_rules.stop})'\n" if own_rules else ""
    shared = texts.settings.text
    return shared and f"{shared}# {_NOTE}\n", own and f"{own}# {_NOTE}\n"


def find_line(texts: SiteTexts, name: str = "", *, value: str = "") -> str:
    """Return the last line that has the setting `name` or mentions `value`; "" if there is none."""
    found = [
        f"{file.name}, line {number}"
        for file in (texts.settings, texts.own_settings)
        for number, setting, line in read_settings(file.text)
        if setting == name.lower() or (value and value in line)
    ]
    return found[-1] if found else ""


def explain(output: str, texts: SiteTexts, hba: str) -> str:
    """Return the first complaint in the `output` of a server that had the rules `hba`, with its line."""
    complaints = re.findall(r"(?m)\b(?:LOG|FATAL):  (?!starting PostgreSQL|listening on)(.*)", output)
    if not re.search("contains errors|could not load .*pg_hba", output):  # or the cause comes before that
        complaints = re.findall(r"(?m)\bFATAL:  (.*)", output)
    cause = next(iter(complaints), output.strip().partition("\n")[0])
    place = ""
    if rule := re.search(r'line ([0-9]+) of configuration file ".*/pg_hba.conf"', output):
        own = insert_rules(hba, texts)[1]
        shared = range(own.stop, own.stop + texts.rules.text.count("\n"))
        place = f"the cluster's own pg_hba.conf, line {int(rule[1])}"
        for lines, file in (own, texts.own_rules), (shared, texts.rules):
            place = f"{file.name}, line {lines.index(int(rule[1])) + 1}" if int(rule[1]) in lines else place
    elif line := re.search(f' in file "[^"]*/({SITE_CONF}|{HOST_CONF})" line ([0-9]+)', cause):
        place = f"{(texts.settings if line[1] == SITE_CONF else texts.own_settings).name}, line {line[2]}"
        cause = cause.replace(line[0], "")
    elif " in file " not in cause:
        quoted = re.findall('"([^"]+)"', cause)
        names = (find_line(texts, word) for word in re.findall(r"[\w.]+_[\w.]+", cause) + quoted)
        place = next(filter(None, (*names, *(find_line(texts, value=word) for word in quoted))), "")
    return f"{place or 'PostgreSQL would not start'}: {cause}"
