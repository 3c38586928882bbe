"""Checks a site's postgresql.conf and pg_hba.conf, and adds them to those of the cluster. Runs as postgres.

The settings become files in conf.d, with their lines in the same places. The rules become a block in the
cluster's pg_hba.conf, which cannot include a file before PostgreSQL 16.
"""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator, Mapping

from raftctl.agent import programs
from raftctl.agent.files import read_text, update
from raftctl.postgres import rules, site_rules
from raftctl.postgres.checks import find_hba_file
from raftctl.postgres.inspection import find_unheard
from raftctl.postgres.layout import HOST_CONF, SITE_CONF
from raftctl.postgres.restarts import read_setting
from raftctl.postgres.server import PgServer
from raftctl.postgres.site_rules import SiteTexts
from raftctl.util.errors import UsageError
from raftctl.util.fs import remove_file

# A trial must not disturb the real server, nor need as much memory.
_TRIAL = (
    "listen_addresses= external_pid_file=raftctl.pid unix_socket_directories=. unix_socket_group= "
    "shared_buffers=16MB huge_pages=off logging_collector=off log_destination=stderr lc_messages=C "
    "log_min_messages=warning log_error_verbosity=default"
)
_HBA = "pg_hba.conf"


class SiteFiles:
    """Raises `RaftctlError` or `OSError`."""

    def __init__(self, server: PgServer, texts: SiteTexts) -> None:
        self._server = server
        self._conf = server.cluster.conf
        self._texts = texts
        self._hba = find_hba_file(server.cluster)
        self.names = {
            name for _, name, _ in site_rules.read_settings(texts.settings.text + texts.own_settings.text)
        }

    def render(self) -> dict[str, str]:
        """Return each path → the text that it should have, which is "" if it should not exist."""
        hba, own_rules = site_rules.insert_rules(read_text(self._hba), self._texts)
        shared, own = site_rules.render_settings(self._texts, own_rules)
        return {
            f"{self._conf}/conf.d/{SITE_CONF}": shared,
            f"{self._conf}/conf.d/{HOST_CONF}": own,
            self._hba: hba,
        }

    def find_writes(self) -> tuple[str, ...]:
        return tuple(path for path, text in self.render().items() if read_text(path) != text)

    def install(self, files: Mapping[str, str] | None = None) -> dict[str, str]:
        """Write the site's files or else `files`, and return what undoes that."""
        files = files or self.render()
        before = {path: read_text(path) for path in files}
        for path, text in files.items():
            update(path, text, 0o640) if text else remove_file(path)
        return before

    def find_edited(self) -> set[str]:
        """Return the settings that `install` would add, change or remove."""
        texts = [(read_text(path), text) for path, text in self.render().items() if path != self._hba]
        pairs = (
            {(name, line) for _, name, line in site_rules.read_settings(text)} for text in sum(texts, ())
        )
        old_shared, shared, old_own, own = pairs
        return {name for name, _ in (old_shared ^ shared) | (old_own ^ own)}

    def check(self, vips: tuple[str, ...]) -> None:
        with self.rehearsal(vips):
            pass

    @contextlib.contextmanager
    def rehearsal(self, vips: tuple[str, ...]) -> Iterator[str]:
        """Yield a directory with the future configuration. Raises `UsageError` if that would not work."""
        with tempfile.TemporaryDirectory(prefix="raftctl-check.", dir="/tmp") as top:
            conf = f"{top}/conf"
            os.makedirs(f"{conf}/conf.d")
            for path, text in self.render().items():
                update(
                    f"{conf}/{_HBA}" if path == self._hba else path.replace(self._conf, conf), text or "\n"
                )
            for directory in "", "/conf.d":
                _link(self._conf + directory, conf + directory, os.listdir(self._conf + directory))
            self._start(top, conf)
            for name in sorted(self.find_edited()):
                self._check_setting(name, conf, vips)
            yield conf

    def _start(self, top: str, conf: str) -> None:
        """Start a server that has only a control file. It loads libraries, keys and rules, and then exits."""
        data = self._server.data
        argv = [f"{self._server.cluster.bin}/postgres", "-D", top, f"--data_directory={top}"]
        argv += [f"--config_file={conf}/postgresql.conf", f"--hba_file={conf}/{_HBA}"]
        if os.path.exists(f"{data}/global/pg_control"):
            for name in os.listdir(data):
                if name != "pg_wal" and not rules.is_host_file(name) and os.path.isdir(f"{data}/{name}"):
                    os.mkdir(f"{top}/{name}")
            programs.run("cp", f"{data}/global/pg_control", f"{top}/global")
            _link(data, top, ["PG_VERSION", *filter(rules.is_host_file, os.listdir(data))])
            argv += (f"--{each}" for each in _TRIAL.split())
        else:
            argv += "-C", "port"
        with programs.spawn(argv) as trial:
            output = trial.communicate()[0]
        if trial.returncode and 'required WAL directory "pg_wal"' not in output:
            why = site_rules.explain(output, self._texts, read_text(f"{conf}/{_HBA}"))
            raise UsageError(why.replace(conf, self._conf).replace(top, data))

    def _check_setting(self, name: str, conf: str, vips: tuple[str, ...]) -> None:
        place = site_rules.find_line(self._texts, name)
        why = ""
        if name in site_rules.UNUSABLE or name == "listen_addresses":
            value = read_setting(self._server, name, conf)
            if value in site_rules.UNUSABLE.get(name, ()):
                why = f"replication cannot work with this {name}"
            elif name == "listen_addresses" and (missed := find_unheard(value, vips)):
                why = f"listen_addresses misses {', '.join(missed)}; set it to '*', or remove it"
        if place and (later := self._find_override(name)):
            why = f"{name} would have no effect, because {later} sets it too; remove it there"
        if why:
            raise UsageError(": ".join(filter(None, (place, why))))

    def _find_override(self, name: str) -> str:
        """Return what the server reads after the site's files, and has the setting `name`."""
        main = f"{self._conf}/postgresql.conf"
        later = {main: re.split(r"(?m)^include_dir *= *'conf\.d'", read_text(main))[-1]}
        for file in os.listdir(f"{self._conf}/conf.d"):
            if file > HOST_CONF and file.endswith(".conf"):
                later[f"{self._conf}/conf.d/{file}"] = read_text(f"{self._conf}/conf.d/{file}")
        later["ALTER SYSTEM"] = read_text(f"{self._server.data}/postgresql.auto.conf")
        names = (
            (file, each) for file, text in later.items() for _, each, _ in site_rules.read_settings(text)
        )
        return next((file for file, each in names if each == name), "")


def _link(source: str, target: str, names: list[str]) -> None:
    for name in names:
        with contextlib.suppress(FileExistsError):
            os.symlink(f"{source}/{name}", f"{target}/{name}")
