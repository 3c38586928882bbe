"""The content of `host/` in tests/compatibility/: what a running host has outside its log and snapshots.

`system/` stands for /etc/systemd/system, `run/` for /run/raftctl, and `data/` for the data directory.
"""

from __future__ import annotations

import contextlib
import json
import os
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from raftctl import ipc
from raftctl.cli.cluster import host_check
from raftctl.cli.install import unit_file
from raftctl.config import loader, locate
from raftctl.failover.model import Emergency, Kind, Resource
from raftctl.failover.units import UnitStatus
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.resources import emergency
from raftctl.resources.systemd import dropins, guards
from raftctl.server import node_record
from raftctl.supervisor.child import node_argv
from raftctl.util.instants import Instant
from raftctl.util.process_id import Group
from support.recorded_data import ADDRESS

CONFIG = "/etc/raftctl/config.json"
DATA_DIR = "/var/lib/raftctl/2"
_KEYS = {
    "address": ADDRESS,
    "insecure": True,
    "name": "h1",
    "user": "root",
    "commandHost": "127.0.0.2",
    "commandPort": 6,
    "takeoverDelay": "7s",
}
# Every option has a value, so that a new default does not change the digests.
_SCRIPT_KEYS = {
    "events": {
        "leader": {"run": ["/bin/sh", "start"], "timeout": "5s", "retry": 2},
        "follower": {"run": ["/bin/sh", "stop"], "timeout": "6s", "retry": 1, "required": True},
    },
    "check": {"run": ["/bin/sh"], "interval": "3s", "timeout": "2s", "fall": 4, "rise": 5, "required": False},
}


class Service(NamedTuple):
    """What an installed unit says. `node` is its --node."""

    config: str
    node: str | None
    data_dir: str
    program: list[str]
    overrides: unit_file.Overrides


SERVICES = {
    "raftctl": Service(
        CONFIG, None, DATA_DIR, ["/usr/bin/python3", "/usr/bin/raftctl"], unit_file.Overrides()
    ),
    # Its paths need each kind of quoting.
    "second": Service(
        "/etc/raftctl/second site.json",
        ADDRESS,
        '/srv/100% "$data"',
        ["/usr/bin/python3", "/opt/my tools/raftctl.pyz"],
        unit_file.Overrides(run_as="nobody", hardened=True),
    ),
}
EMERGENCY = Emergency(
    resources=(
        Resource(Kind.VIP, "192.0.2.10", prefix=24, device="eth0", label="eth0:vip"),
        Resource(Kind.UNIT, "app.target", stop_timeout_ns=90_000_000_000),
    ),
    started_at=1_800_000_000.5,
    started_ns=8_000_000_000,
)
LEASE = PublishedLease(incarnation=4, term=3, leading=True, lease_end=Instant(9_000_000_000, 8_000_000_000))
GROUPS = (Group(number=100, start_ticks=12_345),), (Group(number=200, start_ticks=23_456),)


def publish(lease_state):
    lease_state.publish(LEASE)
    lease_state.publish_groups(*GROUPS)


def write_config(directory, **keys):
    """Write the node's configuration into `directory`, with the further `keys`, and return its path."""
    path = directory / "config.json"
    path.touch(0o600)
    path.write_text(json.dumps({**_KEYS, **keys}))
    return str(path)


def _load(directory, as_path=CONFIG, **keys):
    path = write_config(directory, **keys)
    return loader.load(path, environ={}, for_client=True, as_root=True, as_path=as_path)


def digest_scripts(directory):
    """Return the digests by which members compare their scripts. `directory` is for a temporary file."""
    with mock.patch.object(host_check, "_read_script", return_value=b"#!/bin/sh\n"):
        return host_check._contents(_load(directory, **_SCRIPT_KEYS).nodes[0])


def _make_units(scratch):
    for name, service in SERVICES.items():
        keys = {} if service.data_dir == DATA_DIR else {"dataDir": service.data_dir}
        loaded = _load(scratch, service.config, serviceName=name, **keys)
        loaded = loaded._replace(user=service.overrides.run_as, hardened=service.overrides.hardened)
        chosen = loaded.nodes[0] if service.node else None
        unit = unit_file.render(loaded, chosen, service.program, comments=service.overrides.comments())
        yield str(scratch / unit.file_name), unit.text
    yield dropins.path_of(str(scratch), "app.target"), dropins.render("raftctl", "app.target")
    parts = {f"part{number}.service": UnitStatus(part_of=("app.target",)) for number in range(40)}
    managed = {"app.target": UnitStatus(pulls_in=tuple(parts)), **parts}
    yield from dropins.plan_pins(str(scratch), "raftctl", ["app.target"], managed).items()


def _make_runtime_files(run, node):
    with mock.patch.object(locate, "SYSTEM_RUNTIME", str(run)), contextlib.ExitStack() as cleanup:
        os.makedirs(os.path.dirname(guards.flag_path("raftctl")))
        assert guards.allow("raftctl", "app.target") == ""
        emergency.write(DATA_DIR, EMERGENCY)
        node_record._write_record(node, cleanup)
        return {
            f"run/{path.relative_to(run)}": path.read_bytes() for path in run.rglob("*") if path.is_file()
        }


def make_files():
    """Return path → content for the files of `host/`."""
    with tempfile.TemporaryDirectory() as name, contextlib.closing(LeaseState.create()) as shared:
        scratch = Path(name)
        (node,) = _load(scratch).nodes
        publish(shared)
        argv = node_argv(["PROGRAM"], CONFIG, ADDRESS, 5, 6)
        values = {
            "nodeArguments": argv[argv.index("PROGRAM") + 1 :],
            "supervisorSocket": ipc._supervisor_name(DATA_DIR),
            "commandSocket": locate.command_socket(node),
            "scriptDigests": digest_scripts(scratch),
        }
        return {
            **{f"system/{os.path.relpath(path, name)}": text.encode() for path, text in _make_units(scratch)},
            **_make_runtime_files(scratch / "run", node),
            emergency._marker_path("data", EMERGENCY): b"",
            "lease-state.bin": os.pread(shared.fd, os.fstat(shared.fd).st_size, 0),
            "values.json": json.dumps(values, indent=1).encode() + b"\n",
        }
