"""Recognizes an outdated directory, which would undo another operator's deployment.

A host remembers who made its last deployments, and a digest of each of their parts: the keys of config.json,
and the other files. A directory is outdated if it takes a part back to a value that has been replaced since
its operator last deployed. Whoever has deployed last can therefore change anything.
"""

from __future__ import annotations

import hashlib
import json
import os
import socket
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftctl.cli.deploy.messages import CONFIG, SiteFile
from raftctl.config import schema
from raftctl.util.errors import not_none

HISTORY_LIMIT = 20


class DeployedParts(NamedTuple):
    operator: str
    digests: dict[str, str]  # by the name of a file, or of a key in quotes


def name_operator() -> str:
    """Return USER@HOST for whoever runs this command."""
    user = next(filter(None, map(os.environ.get, ("SUDO_USER", "LOGNAME", "USER"))), os.getuid())
    return f"{user}@{socket.gethostname()}"


def digest_parts(files: Mapping[str, SiteFile], keys: Mapping[str, Any], secret_name: str) -> dict[str, str]:
    """`keys` are those of the valid config.json among `files`."""
    parts = {name: file.content for name, file in files.items() if name not in (CONFIG, secret_name)}
    for name, value in keys.items():
        parts[f'"{not_none(schema.find(name)).name}"'] = json.dumps(value, sort_keys=True).encode()
    return {name: hashlib.sha256(content).hexdigest()[:16] for name, content in parts.items()}


def find_reverted(history: Sequence[DeployedParts], new: DeployedParts) -> list[str]:
    """Return the parts that `new` takes back. `history` ends with the current deployment."""
    own = max((index for index, each in enumerate(history) if each.operator == new.operator), default=0)
    *earlier, current = [each.digests for each in history[own:]] or [{}]
    changed = [name for name in {**current, **new.digests} if new.digests.get(name) != current.get(name)]
    return [name for name in changed if any(new.digests.get(name) == each.get(name) for each in earlier)]
