"""Gets each server's list of files to the node that runs `doctor`.

A list can exceed the size of a report, so it has pages, each with a topic of its own. A request for the first
page makes a new list.
"""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Callable

from raftctl.config.schema import NodeConfig
from raftctl.ipc import FileDigests
from raftctl.observe.differences import FileListing, compare_files
from raftctl.observe.problems import Problem, ProblemCode
from raftctl.observe.report import MemberRow, read_peer_report
from raftctl.server.inbox import PendingRequests
from raftctl.server.peer_calls import REPORT_LIMIT, REPORT_TIMEOUT_S, fetch_reports
from raftctl.util.errors import RaftctlError
from raftctl.util.installation import run_child

_TOPICS = tuple(f"files {page}" for page in range(64))


class FileLister:
    """Lists this host's files. Thread-safe. `config()` returns the running configuration."""

    def __init__(self, config: Callable[[], NodeConfig]) -> None:
        self._config = config
        self._pages: Sequence[FileListing] = ()
        self.topics = {topic: functools.partial(self._page, page) for page, topic in enumerate(_TOPICS)}

    def _page(self, page: int, timeout_s: float) -> FileListing:
        if not page:
            self._pages = _paginate(_list_files(self._config(), timeout_s))
        pages = self._pages
        if page >= len(pages):
            raise RaftctlError("the list of files has changed")
        return pages[page]


def _list_files(config: NodeConfig, timeout_s: float) -> FileListing:
    if not (config.secrets and (config.same or config.services)):
        return FileListing(FileDigests())
    # A process of its own leaves no thread behind on a hung file system, and does not slow this one.
    argv = ["-c", config.path, "--node", str(config.address), "host-check", "--files"]
    listing = read_peer_report(FileListing, run_child(argv, max(timeout_s - REPORT_TIMEOUT_S, 0.001)))
    if listing is None:
        raise RaftctlError("unexpected output")
    return listing


def _paginate(listing: FileListing) -> list[FileListing]:
    """Put all but the digests on the first page, and those on the others."""
    parts: list[dict[str, str]] = []
    room = 0
    for path, digest in sorted(listing.files.digests.items()):
        size = len(json.dumps([path, digest]))
        if size > room:
            parts.append({})
            room = REPORT_LIMIT // 2
        parts[-1][path] = digest
        room -= size
    first = listing._replace(files=listing.files._replace(digests={}), pages=1 + len(parts))
    return [first, *(FileListing(FileDigests(digests=part)) for part in parts)]


def compare_servers(
    config: NodeConfig, members: Sequence[MemberRow], pending: PendingRequests, timeout_s: float
) -> list[Problem]:
    """Fetch the lists of all servers within `timeout_s`, and return the findings of `doctor`."""
    servers = [row for row in members if row.report and not row.is_witness]
    if len(servers) < 2:
        return []
    deadline_s = time.monotonic() + timeout_s

    def get(row: MemberRow) -> FileListing | None:
        if row.address != str(config.address):
            return _fetch(pending, row.address, deadline_s)
        try:
            return _list_files(config, timeout_s)
        except (RaftctlError, OSError):
            return None  # reported below, like a peer's refusal

    with ThreadPoolExecutor(len(servers)) as pool:
        fetched = list(pool.map(get, servers))
    listings = {row.name: listing for row, listing in zip(servers, fetched) if listing}
    unknown = [Problem(ProblemCode.FILES_UNKNOWN, row.name) for row in servers if row.name not in listings]
    return [*unknown, *compare_files(listings)]


def _fetch(pending: PendingRequests, address: str, deadline_s: float) -> FileListing | None:
    pages: list[FileListing] = []
    for topic in _TOPICS:
        reports = fetch_reports(pending, topic, [address], max(deadline_s - time.monotonic(), 0.001))
        page = read_peer_report(FileListing, reports.get(address))
        if page is None:
            break
        pages.append(page)
        if len(pages) == pages[0].pages:
            digests = {path: digest for each in pages for path, digest in each.files.digests.items()}
            return pages[0]._replace(files=pages[0].files._replace(digests=digests))
    return None
