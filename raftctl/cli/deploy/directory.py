"""Reads the operator's directory, and decides which host gets which files. Resolves no names."""

from __future__ import annotations

import fnmatch
import hashlib
import json
import os
import re
from typing import NamedTuple

from raftctl.cli.deploy.messages import CONFIG, SiteFile
from raftctl.config import locate, own_address, schema
from raftctl.config.json_file import read_object, read_regular
from raftctl.config.loader import load_elsewhere
from raftctl.config.schema import NodeConfig, OnWitness
from raftctl.config.spelling import fold
from raftctl.util.errors import UsageError, not_none
from raftctl.util.fs import reason

ETC = os.path.dirname(locate.DEFAULT_CONFIG)
_HOSTS = "hosts/"
_IGNORED = (".*", "*~", "#*#", "*.swp", "*.bak", "*.orig", "*.rej", "__pycache__")
_FILE_LIMIT = 200
_SIZE_LIMIT = 16 << 20
_WITNESS_NOTE = "// A witness's file from raftctl deploy. It lacks the servers' keys, so do not copy it.\n"


class SiteDirectory(NamedTuple):
    """The mappings are by host. The secret is in neither `files` nor `digest`."""

    path: str
    digest: str
    addresses: dict[str, str]
    files: dict[str, dict[str, SiteFile]]
    witnesses: dict[str, bytes]  # the config.json from which a witness's own was derived
    secret_name: str  # "" if the configuration keeps its secret elsewhere
    needs_secret: bool
    lacks_password: str = ""  # the servers' built-in agent, if they have no file with its password
    private: tuple[str, ...] = ()  # the hosts whose config.json not every user may read

    @property
    def servers(self) -> list[str]:
        return [host for host in self.addresses if host not in self.witnesses]

    @property
    def secret_path(self) -> str:
        return os.path.join(self.path, self.secret_name)


def read_directory(path: str, added: dict[str, SiteFile] | None = None) -> SiteDirectory:
    """Read the directory as if it also had the files `added`. Raises `UsageError`."""
    config = os.path.join(path, CONFIG)
    if not os.path.isfile(config):
        raise UsageError(f"{config}: no such file; give a directory that has one; see: raftctl help deploy")
    if os.path.realpath(path) == os.path.realpath(ETC):
        raise UsageError(f"{path} is where deploy writes; copy its files to another directory, and give that")
    keys = {fold(name): value for name, value in read_object(config).items()}
    if "clusternodes" not in keys or keys.keys() & {"nodes", "address"}:
        load_elsewhere(config, own_address.assume_first())  # it may have a misspelled key
        raise UsageError(f'{config}: deploy needs a file with "clusterNodes", and no "address" or "nodes"')
    members = load_elsewhere(config, own_address.assume_first()).nodes[0].cluster_nodes
    addresses = {member.host: str(member) for member in members}
    secret_name = os.path.relpath(os.path.join(ETC, str(keys.get("secretfile", "secret"))), ETC)
    secret_name = "" if secret_name.startswith("../") else secret_name
    found = _read_files(path)
    found.pop(secret_name, None)
    found.update(added or {})
    for name in found:
        host, _, own = name.removeprefix(_HOSTS).partition("/")
        if name.startswith(_HOSTS) and (host.lower() not in addresses or not own):
            raise UsageError(f"{os.path.join(path, name)} is not in the directory of a host that is listed")
        if name.startswith(_HOSTS) and own == secret_name:
            raise UsageError(f"{os.path.join(path, name)}: all hosts need the same secret; remove this one")
    chosen = {host: _choose_files(path, found, host) for host in addresses}
    return SiteDirectory(
        path,
        hashlib.sha256(ascii(sorted(found.items())).encode()).hexdigest(),
        addresses,
        {host: files for host, (_, files, _) in chosen.items()},
        {host: original for host, (_, _, original) in chosen.items() if original},
        secret_name,
        needs_secret=bool(secret_name) and ("secretfile" in keys or not keys.get("insecure")),
        lacks_password=max(_lacks_password(node, files) for node, files, _ in chosen.values()),
        private=tuple(host for host, (node, _, _) in chosen.items() if is_private(node.path)),
    )


def list_settings_files(node: NodeConfig) -> list[str]:
    """Return the names in /etc/raftctl that the settings of the node's database may have."""
    names = node.agent_layout.SETTINGS_FILES if node.agent_layout else ()
    return [*names, *(f"{_HOSTS}{node.address.host}/{name}" for name in names)]


def is_private(path: str) -> bool:
    return os.path.exists(path) and not os.stat(path).st_mode & 0o004


def _lacks_password(node: NodeConfig, files: dict[str, SiteFile]) -> str:
    layout = node.agent_layout
    return layout.AGENT if layout and not {layout.PASSWORD_FILE, layout.AGENT} & files.keys() else ""


def _read_files(top: str) -> dict[str, SiteFile]:
    found: dict[str, SiteFile] = {}
    names = [""]
    for name in names:  # grows as directories are found
        path = os.path.join(top, name)
        try:
            if os.path.isdir(path):
                entries = sorted(os.listdir(path))
                names += [os.path.join(name, each) for each in entries if not _is_ignored(each)]
            else:
                found[name] = SiteFile(read_regular(path, _SIZE_LIMIT), bool(os.stat(path).st_mode & 0o100))
        except OSError as error:
            raise UsageError(f"{path}: {reason(error)}") from None
        if len(names) > _FILE_LIMIT or sum(len(each.content) for each in found.values()) > _SIZE_LIMIT:
            raise UsageError(
                f"{top} has more than {_FILE_LIMIT} files or {_SIZE_LIMIT >> 20} MiB; give a directory that "
                f"has only the files for {ETC}"
            )
    return found


def _is_ignored(name: str) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in _IGNORED)


def _choose_files(
    top: str, found: dict[str, SiteFile], host: str
) -> tuple[NodeConfig, dict[str, SiteFile], bytes]:
    """Return the node and the files of `host` and, for a witness, the operator's config.json."""
    prefix = f"{_HOSTS}{host}/"
    prefix = next((name[: len(prefix)] for name in found if name.lower().startswith(prefix)), prefix)
    own = {name.removeprefix(prefix): file for name, file in found.items() if name.startswith(prefix)}
    config = os.path.join(top, prefix if CONFIG in own else "", CONFIG)
    node = load_elsewhere(config, own_address.assume(host)).nodes[0]
    for name in own.keys() & list_settings_files(node):
        own[f"{_HOSTS}{host}/{name}"] = own.pop(name)
    files = {**{name: file for name, file in found.items() if not name.startswith(_HOSTS)}, **own}
    if node.priority:
        return node, files, b""
    needed = {name: files[name] for name in (*own, *_find_named(node, files))}
    return node, {**needed, CONFIG: SiteFile(_reduce_config(config, node))}, files[CONFIG].content


def _reduce_config(path: str, witness: NodeConfig) -> bytes:
    """Return the file without comments, and without what `witness` ignores. Either may hold a password."""
    kept = {}
    for name, value in read_object(path).items():
        key = not_none(schema.find(name))
        if key.name == "events":
            kept[name] = {
                e: hook for e, hook in value.items() if schema.event_named(e) in dict(witness.events)
            }
        elif key.name == "fence" and witness.fence_is_required:
            # A witness heeds "required". It needs no script, and must not get its arguments.
            kept[name] = {"run": "false", "required": True}
        elif key.on_witness is OnWitness.KEPT:
            kept[name] = value
    return f"{_WITNESS_NOTE}{json.dumps(kept, indent=2)}\n".encode()


def _find_named(witness: NodeConfig, files: dict[str, SiteFile]) -> list[str]:
    """Return the files that the commands of `witness` name, and those that these name outside comments."""
    texts = [" ".join(script.argv) for _, script in witness.scripts]
    named = [CONFIG]  # which names the files of the servers too
    for text in texts:  # grows as files are found
        for name, file in files.items():
            if name not in named and re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w./-])", text):
                named.append(name)
                texts.append(re.sub(r"(?m)^\s*#.*", "", file.content.decode(errors="replace")))
    return named
