"""The content of `host/` in tests/compatibility/: what a running host has outside its log and snapshots.

`system/` stands for /etc/systemd/system, `run/` for /run/raftctl, `etc/` for /etc/raftctl, and `data/` for
the data directory. A link has an absolute target, so links are listed in `values.json`.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from raftctl import ipc
from raftctl.cli.cluster import host_check
from raftctl.cli.deploy import agent, bootstrap, host_state, reverts
from raftctl.cli.deploy.directory import read_directory
from raftctl.cli.deploy.messages import SiteFile
from raftctl.cli.install import dropin_files, unit_file
from raftctl.config import loader, locate
from raftctl.failover import follower_hook
from raftctl.failover.model import DATABASE, Emergency, Kind, Resource, Script
from raftctl.failover.units.keeper_terms import Terms
from raftctl.failover.units.status import UnitStatus
from raftctl.kv.locks import DRILL_KEY
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.observe.differences import describe_safeguards
from raftctl.resources import emergency, file_digests
from raftctl.resources.systemd import dropins, freezer, guards, keeper
from raftctl.resources.systemd.keeper_file import LeaseFile
from raftctl.server import api, node_record
from raftctl.supervisor.child import node_argv
from raftctl.util.instants import Instant
from raftctl.util.process_id import Group
from raftctl.util.secret import Secret
from support.recorded.data import ADDRESS, DATABASE_RESOURCE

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
TERMS = Terms(
    lease_end_ns=9_000_000_000,
    silent_at_ns=10_000_000_000,
    kill_after_ns=1_500_000_000,
    groups=(("app.service",), ("db.service", "db@main.service"), (DATABASE,)),
    has_expired=True,
)
_SITE_KEYS = {"clusterNodes": ["192.0.2.1", "192.0.2.2", "192.0.2.3"], "insecure": True}
_SITE = {
    "config.json": SiteFile(json.dumps(_SITE_KEYS).encode()),
    "leader": SiteFile(b"#!/bin/sh\n", is_executable=True),
}
DEPLOYED = host_state.DeployRecord(
    deployment="4567",
    is_open=True,
    written=tuple(host_state.entry_of(name, file) for name, file in _SITE.items()),
    is_program_new=True,
    history=(
        reverts.DeployedParts(operator="alice@desk", digests=reverts.digest_parts(_SITE, _SITE_KEYS, "")),
    ),
    user="nobody",
    base="0123",
    was_installed=True,
    previous={"leader": SiteFile(b"\x00\xff", is_executable=True)},
    overwritten=("leader",),
    added_units=("app.service", "db.service"),
    running_units=("app.service",),
    enabled_units=("db.service",),
)


class Host(NamedTuple):
    """The contents that differ between the recorded releases. `guarded`: the units with a drop-in."""

    emergency: Emergency
    guarded: list[str]


HOSTS = {
    "1.6.19": Host(EMERGENCY, ["app.target"]),
    "2.0.0": Host(
        EMERGENCY._replace(resources=(DATABASE_RESOURCE, *EMERGENCY.resources), is_handover=True),
        ["app.service", "app.target", "app.timer", "login.service"],
    ),
}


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


def load_node(directory):
    """Return the node's configuration. `directory` is for a temporary file."""
    return _load(directory).nodes[0]


def digest_scripts(directory):
    """Return the digests by which members compare their scripts. `directory` is for a temporary file."""
    with mock.patch.object(host_check, "_read_script", return_value=b"#!/bin/sh\n"):
        return host_check._contents(_load(directory, **_SCRIPT_KEYS).nodes[0])


def compute_shared(directory):
    """Return further values on which releases must agree. `directory` is for temporary files."""
    site = directory / "site"
    site.mkdir(0o700)
    for name, file in _SITE.items():
        (site / name).touch(0o700 if file.is_executable else 0o600)
        (site / name).write_bytes(file.content)
    deployment = read_directory(str(site)).digest
    (site / "link").symlink_to("leader")
    tree = file_digests.Tree(str(site), ())
    tree.files = {path.replace(str(site), "/etc/app"): each for path, each in tree.files.items()}
    script = {"run": ["/bin/sh"]}
    safeguards = {"fence": {**script, "required": True}, "alert": script, "monitor": script}
    node = _load(directory, **_SCRIPT_KEYS, **safeguards).nodes[0]
    node = node._replace(same=("/etc/app",), secrets=(Secret(b"key", b""), Secret(b"next", b"")))
    signed = file_digests.sign(node, {"/etc/app": file_digests.summarize(tree.files)}, {})
    items = {b"a": (b"\x00\xff", 3), b"b": (b"new", 11)}
    return {
        "deployment": deployment,
        "deployPaths": [locate.DEPLOY_RECORD, agent._LOCK, bootstrap.SINGLE_FILE, bootstrap.WRAPPED_FILE],
        "drillKey": DRILL_KEY.decode(),
        "fileDigests": [*signed.keys, *signed.digests.values()],
        "followerChecksum": follower_hook.identify(Script(("/etc/raftctl/follower", "clé"), 0)),
        "frozenCgroup": freezer._CHILD,
        "keeperUnit": keeper.unit_name("raftctl"),
        "packedPage": b"".join(api._packed_pages(list(items), items)).decode("latin-1"),
        "safeguards": describe_safeguards(node),
    }


def _make_units(scratch, host):
    """Yield paths and texts."""
    system = scratch / "system"
    for name, service in SERVICES.items():
        keys = {} if service.data_dir == DATA_DIR else {"dataDir": service.data_dir}
        loaded = _load(scratch, service.config, serviceName=name, **keys)
        loaded = loaded._replace(user=service.overrides.run_as, hardened=service.overrides.hardened)
        chosen = loaded.nodes[0] if service.node else None
        unit = unit_file.render(loaded, chosen, service.program, comments=service.overrides.comments())
        yield str(system / unit.file_name), unit.text
    for name in host.guarded:
        text = dropins.render("raftctl", name, needs_session=name == "login.service")
        yield dropins.path_of(str(system), name), text
    parts = {f"part{number}.service": UnitStatus(part_of=("app.target",)) for number in range(40)}
    managed = {"app.target": UnitStatus(pulls_in=tuple(parts)), **parts}
    yield from dropins.plan_pins(str(system), "raftctl", ["app.target"], managed).items()


def write_terms(node):
    file = LeaseFile(node)
    file.create(0)
    file.update(Terms(), TERMS)
    return file


def _write_runtime_files(node, host, cleanup):
    for name in SERVICES:
        os.makedirs(os.path.dirname(guards.flag_path(name)))
        flag = guards.StartFlag(name)
        flag.is_leased = name == "raftctl"
        assert flag.allow("app.target") == ""
    Path(write_terms(node).directory, "keeper.sh").write_bytes(keeper.read_script())
    emergency.write(DATA_DIR, host.emergency)
    node_record._write_record(node, cleanup)


def make_files(version):
    """Return path → content for the files of `host/`."""
    host = HOSTS[version]
    with contextlib.ExitStack() as cleanup:
        scratch = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        shared = cleanup.enter_context(contextlib.closing(LeaseState.create()))
        # The recorded service runs as root, whoever records it.
        roots_socket = functools.partial(locate.command_socket, as_root=True)
        cleanup.enter_context(mock.patch.object(locate, "command_socket", roots_socket))
        node = load_node(scratch)
        publish(shared)
        dropin_files.change_dropins(dict(_make_units(scratch, host)))
        argv = node_argv(["PROGRAM"], CONFIG, ADDRESS, 5, 6)
        values = {
            "nodeArguments": argv[argv.index("PROGRAM") + 1 :],
            "supervisorSocket": ipc._supervisor_name(DATA_DIR),
            "commandSocket": locate.command_socket(node),
            "scriptDigests": digest_scripts(scratch),
            "shared": compute_shared(scratch),
            "links": {
                os.path.relpath(link, scratch): os.path.relpath(link.readlink(), scratch)
                for link in sorted(scratch.glob("system.attached/*"))
            },
        }
        cleanup.enter_context(mock.patch.object(locate, "SYSTEM_RUNTIME", str(scratch / "run")))
        cleanup.enter_context(mock.patch.object(host_state, "DEPLOY_RECORD", str(scratch / "etc/.deployed")))
        _write_runtime_files(node, host, cleanup)
        host_state.write_record(DEPLOYED)
        paths = [path for name in ("system", "run", "etc") for path in (scratch / name).rglob("*")]
        return {
            **{os.path.relpath(path, scratch): path.read_bytes() for path in paths if path.is_file()},
            emergency._marker_path("data", host.emergency): b"",
            "lease-state.bin": os.pread(shared.fd, os.fstat(shared.fd).st_size, 0),
            "values.json": json.dumps(values, indent=1).encode() + b"\n",
        }
