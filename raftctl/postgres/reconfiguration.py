"""The steps that put a site's settings into effect on one host. Runs as root, in a process of its own.

`cli/install/database_settings.py` orders them. A primary gets files that need a restart only after its
switchover, so that it can always start with those that it has.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping

from raftctl.agent import programs
from raftctl.agent.files import read_text
from raftctl.agent.programs import acting_as, systemctl
from raftctl.failover.database.agent_protocol import AgentSite, SettingsPlan
from raftctl.postgres import restarts, site_rules
from raftctl.postgres.layout import SETTINGS_FILES, USER
from raftctl.postgres.server import PgServer
from raftctl.postgres.site_files import SiteFiles
from raftctl.postgres.site_rules import SiteTexts
from raftctl.postgres.unit import UNIT_TIMEOUT_S
from raftctl.util.errors import RaftctlError


def read_texts(site: AgentSite) -> SiteTexts:
    """Call as root. Raises `UsageError`."""
    directory = os.path.dirname(site.password_file)
    names = (name for file in SETTINGS_FILES for name in (file, f"hosts/{site.host}/{file}"))
    return SiteTexts(*(site_rules.clean(name, read_text(os.path.join(directory, name))) for name in names))


class Reconfiguration:
    """Raises `RaftctlError` or `OSError`."""

    def __init__(self, server: PgServer, site: AgentSite) -> None:
        self._server = server
        self._vips = site.vips
        texts = read_texts(site)
        with acting_as(USER):
            self._files = SiteFiles(server, texts)

    def review(self) -> SettingsPlan:
        """Change nothing. Raises `UsageError` for a mistake in the files."""
        with acting_as(USER):
            writes = self._files.find_writes()
            state = self._server.await_state(0)
            pending = earlier = restarts.find_pending(self._server) if state else {}
            if writes:
                with self._files.rehearsal(self._vips) as conf:
                    edited = self._files.find_edited()
                    pending = restarts.find_pending(self._server, edited, conf) if state else {}
        return SettingsPlan(
            writes, pending, bool(pending.keys() - earlier.keys()), bool(state and state.is_primary)
        )

    def hand_over(self) -> None:
        """Prepare the primary for the switchover that restarts it."""
        with acting_as(USER), self._files.rehearsal(self._vips) as conf:
            restarts.note_limits(self._server, conf)
            self._server.query("checkpoint", UNIT_TIMEOUT_S)  # which shortens the stop

    def configure(self, old: Mapping[str, str]) -> None:
        """Install and load the files. Given the `old` values of a plan, restart a replica if needed."""
        server = self._server
        with acting_as(USER):
            state = server.await_state(UNIT_TIMEOUT_S if old else 0)
            if old:
                self._files.check(self._vips)  # which also finds the mistakes in other files
            if old and state and state.is_primary:
                raise RaftctlError("this database has become the primary; repeat the command")
            before = self._files.install()
            needs_restart = bool(old) and (not state or bool(restarts.find_pending(server, old)))
            if needs_restart and state:
                server.query("checkpoint", UNIT_TIMEOUT_S)
        if not needs_restart:
            systemctl("try-reload-or-restart", server.cluster.unit)
        elif not self._restart({}):
            with acting_as(USER):
                why = self._read_failure()
                self._files.install(before)
            is_back = self._restart({}) or self._restart(old)  # the value may be from another file
            now = "it runs with the old settings again" if is_back else "nor does it with the old ones"
            raise RaftctlError(f"PostgreSQL does not start with the new {', '.join(old)}: {why}; {now}")

    def _restart(self, overrides: Mapping[str, str]) -> bool:
        with acting_as(USER):
            restarts.override(self._server, overrides)
        with contextlib.suppress(RaftctlError):  # the state tells
            systemctl("restart", self._server.cluster.unit)
        with acting_as(USER):
            return self._server.await_state(UNIT_TIMEOUT_S) is not None

    def _read_failure(self) -> str:
        with contextlib.suppress(RaftctlError):
            tail = "\n".join(programs.run("tail", "-n", "10", self._server.cluster.log_file))
            for cause in re.findall(r"FATAL:  (?!the database system is|terminating)(.*)", tail)[-1:]:
                return str(cause)
        return "see its log in /var/log/postgresql"
