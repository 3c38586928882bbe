"""Rules about files that load, but almost certainly not with the meaning that their author intended."""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Iterator

from raftctl.config import interpreter
from raftctl.preflight.site import Hazard, Site
from raftctl.util.addresses import packed
from raftctl.util.quantities import MILLISECOND

# Up to 007, an octal number has its decimal value.
_OCTAL_ADDRESS = re.compile(r"(?=(.*\.)?0+([89]|[1-9]\d))[\d.]+")


def check_bare_numbers(site: Site) -> Iterator[Hazard]:
    node = site.node
    for key, span_ns in (
        ("heartbeat", node.heartbeat_ns),
        ("election min", node.election_min_ns),
        ("election max", node.election_max_ns),
    ):
        if key in node.ambiguous_keys:
            number = f"{span_ns / MILLISECOND:g}"
            yield Hazard(
                f"{key} {number}",
                f'"{key}": {number} has no unit, and is read as milliseconds',
                f'write "{number} s" or "{number} ms", or remove the key',
            )


def check_blanks(site: Site) -> Iterator[Hazard]:
    node = site.node
    for key, path, remedy in (
        ("dataDir", node.data_dir, f'if it has data, write "{node.data_dir}/" to keep it; otherwise remove'),
        ("logFile", node.log_file or site.service.loaded.log_file, "remove"),
    ):
        if key in node.ambiguous_keys:
            yield Hazard(
                f"{key} {path}",
                f'"{key}" begins or ends with a blank, so it is "{path}"',
                f"{remedy} the blank",
            )


def check_octal(site: Site) -> Iterator[Hazard]:
    node = site.node
    keys = {node.listen_host: "listen", node.command_host: "command_host"}
    keys.update(dict.fromkeys(node.http_hosts, "httpHosts"))
    for key, listed in (
        ("http", [node.http]),
        ("join", [node.join]),
        ("address", [node.address]),
        ("clusterNodes", node.cluster_nodes),
        ("witness", [node.witness]),
    ):
        keys.update({each.host: key for each in listed if each})
    for host in filter(_OCTAL_ADDRESS.fullmatch, keys):
        literal = packed(host)
        yield Hazard(
            host,
            f'"{keys[host]}": a leading zero makes a number octal, so {host} is '
            f"{socket.inet_ntoa(literal) if literal else 'invalid'}",
            "write the intended address without leading zeros; to change the address of a running member, "
            "see: raftctl help port",
        )


def check_script_lists(site: Site) -> Iterator[Hazard]:
    node = site.node
    for key, script in (node.scripts[index] for index in site.items.scripts):
        paths = [os.path.join(os.path.dirname(node.path), each) for each in script.argv]
        is_script = (interpreter.is_executable_script(path, site.service.may_open) for path in paths)
        if key in node.ambiguous_keys and all(is_script):
            yield Hazard(
                f"{key} {paths}",
                f'"{key}" runs only {paths[0]}, with the other scripts as its arguments',
                f"to run each, write {json.dumps([{'run': path} for path in paths])}; to pass them as "
                f"arguments, write {json.dumps({'run': script.argv})}",
            )


def check_encodings(site: Site) -> Iterator[Hazard]:
    for name, script in (site.node.scripts[index] for index in site.items.scripts):
        for path, why, fix in interpreter.find_garbled(
            script.argv, site.service.search_path, site.service.may_open
        ):
            yield Hazard(f"{name} {path}", f'"{name}" cannot run {path}, because {why}', fix)
