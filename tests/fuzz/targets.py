"""The table of fuzz targets. Add a row for each new listener or file format."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any, Callable, NamedTuple

from support.keys import KEY_B

from fuzz import files, listeners
from fuzz.listeners import Daemon, send_to
from fuzz.mutators import Generator, mutations_of
from raftctl.cluster.members.membership import decode_join_reply
from raftctl.cluster.store.consistency import read_digest
from raftctl.util.errors import ProtocolError


class Target(NamedTuple):
    """`feed(subject, generate(rng))` runs one case, and raises an exception only if it has found a fault.

    `setup(directory)` is a context manager that provides the subject: a `Daemon`, or just the directory.
    """

    setup: Callable[[Path], contextlib.AbstractContextManager[Any]]
    generate: Generator
    feed: Callable[[Any, bytes], None]


def _plain_daemon(directory: Path):
    return Daemon(str(directory), has_secret=False).running()


def _tls_daemon(directory: Path):
    return Daemon(str(directory), has_secret=True).running()


def _decode_member_frame(_: Path, data: bytes) -> None:
    """Only a joining node decodes the first kind of frame, and the second only if a member sent it."""
    for decode in (decode_join_reply, read_digest):
        with contextlib.suppress(ProtocolError):
            decode(data)


_directory = contextlib.nullcontext

TARGETS = {
    "tls-handshake": Target(_tls_daemon, listeners.tls_handshake, send_to("peer")),
    "tls-certificate": Target(_tls_daemon, mutations_of(KEY_B.certificate), listeners.present_certificate),
    "peer-tls": Target(_tls_daemon, listeners.peer_stream, listeners.send_as_peer),
    "peer-plain": Target(_plain_daemon, listeners.peer_stream, listeners.send_as_peer),
    "member-frames": Target(
        _directory, mutations_of(listeners.JOIN_REPLY, listeners.DIGEST), _decode_member_frame
    ),
    "command-port": Target(_plain_daemon, listeners.request_lines, send_to("command")),
    "command-port-public": Target(_tls_daemon, listeners.request_lines, send_to("command")),
    "command-socket": Target(_tls_daemon, listeners.request_lines, send_to("unix")),
    "public-socket": Target(_tls_daemon, listeners.request_lines, send_to("public")),
    "lead-socket": Target(_plain_daemon, listeners.lead_lines, send_to("lead")),
    "http": Target(_plain_daemon, listeners.http_request, send_to("http")),
    "job-record": Target(_plain_daemon, listeners.job_record, listeners.store_job_record),
    "config": Target(_directory, mutations_of(*files.CONFIGURATIONS), files.read_configuration),
    "locate": Target(_directory, mutations_of(*files.CONFIGURATIONS), files.locate_node),
    "secret": Target(_directory, files.secret, files.read_secret),
    "unit": Target(_directory, files.unit, files.read_unit),
    "script": Target(_directory, files.script, files.read_script),
    "wal": Target(_directory, files.segment, files.read_data_file("segment")),
    "snapshot": Target(_directory, files.snapshot, files.read_data_file("snapshot")),
    "backup": Target(_directory, files.snapshot, files.read_backup),
    "instance": Target(_directory, files.instance, files.read_data_file("instance")),
    "journal": Target(_directory, files.resource_journal, files.read_journal),
    "join": Target(_directory, files.join_file, files.read_join_file),
    "origin": Target(_directory, files.origin_file, files.read_origin_file),
    "peers": Target(_directory, files.peers_file, files.read_peers_file),
    "history": Target(_directory, files.history_lines, files.read_history),
}
