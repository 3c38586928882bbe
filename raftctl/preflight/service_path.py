"""Finds the PATH that systemd gives a service, which may not be installed yet; see systemd.exec(5)."""

from __future__ import annotations

import glob
import os
import re
from pathlib import Path

from raftctl.config import locate
from raftctl.config.command_line import SERVICE_PATH
from raftctl.preflight.site import Manager, Service
from raftctl.resources.systemd.systemctl import find_manager_path

_SETS_PATH = re.compile(r"""^\s*Environment\s*=(?:.*[\s"'])?PATH=([^\s"']*)""", re.MULTILINE)
_MAY_SET_PATH = re.compile(r"^\s*(?:EnvironmentFile|ExecSearchPath|PAMName|Root\w+)\s*=", re.MULTILINE)


def find(service: Service) -> str | None:
    """Return the PATH of `service` and of its drop-ins together, or None if that is uncertain. Blocks."""
    if service.manager is Manager.NONE:
        return None
    is_user = service.manager is Manager.USER
    units = locate.user_units(os.environ) if is_user else locate.SYSTEM_UNITS
    texts = [
        Path(path).read_text(encoding="utf-8", errors="replace")
        for directory in filter(None, (units, *(() if is_user else locate.OTHER_UNITS)))
        for name in (f"{service.loaded.service_name}.service.d", "service.d")
        for path in glob.glob(os.path.join(glob.escape(os.path.join(directory, name)), "*.conf"))
        if os.access(path, os.R_OK)
    ]
    paths = [path for text in texts for path in _SETS_PATH.findall(text)]
    if any(map(_MAY_SET_PATH.search, texts)) or any("%" in path for path in paths):
        return None
    return ":".join(paths) or find_manager_path(is_user=is_user) or SERVICE_PATH
