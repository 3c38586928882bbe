"""The files that raftctl installs for a database, and what other layers may ask about them."""

from __future__ import annotations

import os
import re
from typing import Protocol

from raftctl.util.fs import make_parents, write_atomic

UNITS = "/etc/systemd/system"
STALE_FILE = "stale.conf"


class PreparedSite(Protocol):
    @property
    def unit(self) -> str: ...


class AgentLayout(Protocol):
    """The module `layout` of a built-in agent. Its functions raise `RaftctlError` or `OSError`."""

    AGENT: str
    TITLE: str
    UNIT_NAMES: str
    PASSWORD_FILE: str
    SETTINGS_FILES: tuple[str, ...]
    """The site's files for the database. One in hosts/NAME/ adds to the shared one, and keeps that path."""
    RECIPE_AGENT: str
    """The script of 2.0.0, which a rollback runs again."""

    def is_recipe(self, path: str) -> bool:
        """Return True if the agent `path` is that script, and the site has not edited it."""

    def read_site(self) -> PreparedSite | None:
        """Return the database that is completely prepared on this host, if any."""

    def is_released(self) -> bool:
        """Return True if the database does not start read-only, so that raftctl must leave it alone."""

    def find_prepared(self, service: str = "") -> str:
        """Return the database that starts read-only, for `service` if given. It may be only half prepared."""

    def render_demotion(self, directory: str) -> str:
        """Return the keeper's script, which needs no Python. `directory` has the password."""


def read_bytes(path: str) -> bytes:
    """Return the content of a file, which is empty if it does not exist."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except (FileNotFoundError, NotADirectoryError):
        return b""


def read_text(path: str) -> str:
    return os.fsdecode(read_bytes(path))


def read_password_file(path: str) -> str:
    return read_text(path).removeprefix("\ufeff").partition("\n")[0].removesuffix("\r")


def update(path: str, text: str, mode: int = 0o644) -> None:
    if read_text(path) != text:
        make_parents(path)
        write_atomic(path, os.fsencode(text), mode)


def has_digest(content: bytes, sha256: str) -> bool:
    import hashlib  # slow to import

    return hashlib.sha256(content).hexdigest() == sha256


def find_drop_ins(units: str, file: str, text: str = "") -> dict[str, str]:
    """Return the path of each drop-in `file` with `text`, by the groups of the pattern `units`."""
    names = sorted(os.listdir(UNITS)) if os.path.isdir(UNITS) else ()
    found = filter(None, (re.fullmatch(rf"{units}\.service\.d", name) for name in names))
    paths = {"/".join(each.groups()): f"{UNITS}/{each[0]}/{file}" for each in found}
    return {label: path for label, path in paths.items() if os.path.exists(path) and text in read_text(path)}


def describe_stale(service: str) -> str:
    return f"# This copy is stale, because {service}.service no longer replicates it"


def render_stale_drop_in(path: str, service: str, topic: str) -> str:
    """Return what keeps a copy stopped. Another unit could start one that is only disabled."""
    return f"{describe_stale(service)}; see: raftctl help {topic}\n[Unit]\nConditionPathExists=!{path}\n"
