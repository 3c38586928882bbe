"""`doctor`: print one line per check, with a hint for each one that fails.

The daemon queries all members (observe/doctor.py). If it refuses, this command checks the local host itself.
If no daemon responds, it also reads the log and tries to connect to the other hosts.
"""

from __future__ import annotations

import argparse
import os
import socket
import subprocess
import threading
import time
from collections.abc import Sequence

from raftctl import actions, client
from raftctl.actions import Empty, StatusRequest
from raftctl.cli import output
from raftctl.config.loader import load
from raftctl.config.own_address import assume_first, find_bind_problem
from raftctl.config.schema import Config
from raftctl.net.dialing import describe
from raftctl.net.protocol import CommandError
from raftctl.observe.doctor import DoctorReply, Finding, check_host, status_findings, to_finding
from raftctl.observe.problems import Problem, ProblemCode, Severity
from raftctl.observe.report import StatusReply
from raftctl.util import codec
from raftctl.util.addresses import Address
from raftctl.util.errors import RaftctlError, Unreachable, UsageError
from raftctl.util.exit_status import DONE, NO
from raftctl.util.fs import open_regular

_HOST_CHECK_S = 10.0
_DIAL_S = 2.0
_STATUS_S = 5.0
_JOURNAL_S = 10.0
_LOG_TAIL_BYTES = 256 * 1024
_ERROR_TAGS = ("] ERROR ", "] CRITICAL ")
# Tags of log lines that may quote a script's output.
_SCRIPT_TAGS = ("[Event:", "[Check]", "[Monitor]")
# How many lines to show. The supervisor logs two of its own after the node's fatal error.
_ERROR_LINES = 3
# A finding → the problem of `status` that says less about the same thing.
_REPLACES = {
    ProblemCode.SCRIPT_UNUSABLE: ProblemCode.SCRIPT_UNUSABLE,
    ProblemCode.FILE_DIFFERS: ProblemCode.FILES_DIFFER,
    ProblemCode.FILES_NOT_COMPARED: ProblemCode.FILES_NOT_COMPARED,
}


def run(options: argparse.Namespace) -> int:
    """Print the findings; return NO if there is a problem or something could not be checked."""
    reply = _run_checks(options)
    if reply.status:
        replaced = {_REPLACES.get(each.code) for each in reply.findings}
        found = [each for each in status_findings(reply.status) if each.code not in replaced]
        reply = reply._replace(findings=(*found, *reply.findings))
    output.show(codec.encode(reply), "\n".join(_format(reply.findings)), as_json=options.json)
    passed = all(finding.result in (Severity.OK, Severity.WARNING) for finding in reply.findings)
    return DONE if passed else NO


def _format(findings: Sequence[Finding]) -> list[str]:
    table = output.columns(
        [(finding.result.value, finding.check.value, finding.text) for finding in findings]
    )
    lines = []
    for line, finding in zip(table, findings):
        lines += [line, f"    try: {finding.hint}"] if finding.hint else [line]
    return [output.escape(line, keep="\\") for line in lines]


def _run_checks(options: argparse.Namespace) -> DoctorReply:
    daemon = client.find_any(options)
    status: StatusReply | None = None
    try:
        return daemon.call(actions.DOCTOR, Empty(), options.timeout)
    except Unreachable as error:
        problems = [Problem(ProblemCode.NO_DAEMON, detail=str(error)), *_check_offline(options.config)]
    except CommandError as error:
        problems = [Problem(ProblemCode.NOT_QUERIED, detail=str(error), command=error.hint)]
        try:
            status = daemon.call(
                actions.STATUS, StatusRequest(no_output=True), min(options.timeout, _STATUS_S)
            )
        except RaftctlError as failure:
            problems.append(Problem(ProblemCode.NO_STATUS, detail=str(failure)))
    node = daemon.node or options.node
    argv = [*(["-c", options.config] if options.config else []), *(["--node", node] if node else [])]
    host = check_host(argv, max(_HOST_CHECK_S, options.timeout / 2))
    return DoctorReply(status, (*map(to_finding, problems), *host.findings), {})


def _check_offline(config: str | None) -> list[Problem]:
    try:
        loaded = load(config, environ=os.environ, for_client=True, bind_problem=assume_first())
    except UsageError:
        return []  # `host-check` reports it
    return [*_last_errors(loaded), *_dial_peers(loaded)]


def _last_errors(loaded: Config) -> list[Problem]:
    """Quote the last errors in the log, which may explain why no daemon is running."""
    errors: list[str] = []
    for path in dict.fromkeys([loaded.log_file, *(node.log_file for node in loaded.nodes)]):
        try:
            log = _read_tail(path) if path else _read_journal(loaded.service_name)
        except (RaftctlError, OSError, subprocess.SubprocessError):
            continue  # there is no log before the first start, or this user may not read it
        for line in log.decode("utf-8", "backslashreplace").split("\n"):
            if line.startswith("raftctl: ") and not line.startswith("raftctl: warning: "):
                errors = [line]  # a start that failed before opening its log makes older errors obsolete
            elif any(tag in line for tag in _ERROR_TAGS) and not any(tag in line for tag in _SCRIPT_TAGS):
                errors.append(line)
    return [Problem(ProblemCode.LAST_ERROR, detail=line) for line in errors[-_ERROR_LINES:]]


def _read_tail(path: str) -> bytes:
    with open(open_regular(path, os.O_RDONLY), "rb") as file:
        if file.seek(max(os.fstat(file.fileno()).st_size - _LOG_TAIL_BYTES, 0)):
            file.readline(_LOG_TAIL_BYTES)  # a partial line
        return file.read(_LOG_TAIL_BYTES)


def _read_journal(service: str) -> bytes:
    argv = ["journalctl", "--unit", service, "--lines", "2000", "--output", "cat", "--no-pager", "--quiet"]
    return subprocess.run(
        argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=_JOURNAL_S, check=True
    ).stdout


def _dial_peers(loaded: Config) -> list[Problem]:
    """Try to connect to the hosts in `clusterNodes`, in threads because DNS lookups have no timeout."""
    addresses = sorted({address for node in loaded.nodes for address in node.cluster_nodes})
    results: dict[Address, Problem | None] = {
        address: Problem(ProblemCode.PORT_CLOSED, detail="timed out", peer=address) for address in addresses
    }

    def dial(address: Address) -> None:
        try:
            socket.create_connection((address.host, address.port), _DIAL_S).close()
            results[address] = Problem(ProblemCode.PORT_OPEN, peer=address)
        except (OSError, UnicodeError) as error:
            is_local = find_bind_problem(address.host) is None
            results[address] = (
                None if is_local else Problem(ProblemCode.PORT_CLOSED, detail=describe(error), peer=address)
            )

    threads = [threading.Thread(target=dial, args=(address,), daemon=True) for address in addresses]
    for thread in threads:
        thread.start()
    deadline_s = time.monotonic() + _DIAL_S
    for thread in threads:
        thread.join(max(deadline_s - time.monotonic(), 0.0))
    return [problem for problem in results.values() if problem]
