"""The rules that compare the servers' safeguards and files, for `status` and `doctor`. Pure.

Their findings never affect who may lead. Mappings are by the name of a server.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from raftctl.config.schema import NodeConfig
from raftctl.ipc import FileDigests
from raftctl.observe.comparison import by_key, differ, if_different, list_groups
from raftctl.observe.problems import Problem, ProblemCode, join_names
from raftctl.observe.report import MemberReport
from raftctl.util.fs import is_below

# How many differing files `doctor` names, and how many unreadable ones for each host.
NAMED_FILES = 20
_NAMED_UNREAD = 5


class FileListing(NamedTuple):
    """A server's files, for `doctor`: a digest for each, by its path or, for a unit's, by a relative name.

    `unread` has the paths that the service may not read. The digests travel in `pages` reports.
    """

    files: FileDigests
    unread: tuple[str, ...] = ()
    pages: int = 1


def describe_safeguards(node: NodeConfig) -> dict[str, str]:
    """Return key → what `node` has of it. Commands may differ by host, so they are left out."""
    checks = {"required" if check.required else "optional" for check in node.checks}
    return {
        "fence": "a required one" if node.fence_is_required else "an optional one" if node.fence else "none",
        "alert": "one" if node.alert else "none",
        "check": f"{' and '.join(sorted(checks))} checks" if checks else "none",
        "monitor": "one" if node.monitors else "none",
        "same": " ".join(node.same) or "none",
    }


def compare_safeguards(reports: Mapping[str, MemberReport]) -> Iterator[Problem]:
    """Yield a problem for each key that differs. A server that does not report a key is left out."""
    for key, values in by_key({name: report.safeguards for name, report in reports.items()}).items():
        yield from if_different(ProblemCode.SAFEGUARDS_DIFFER, values, key)


def compare_paths(servers: Mapping[str, FileDigests]) -> Iterator[Problem]:
    """Yield the problems of `status` about the paths in "same"."""
    yield from _errors(servers)
    for path, digests in by_key(_under_common_key(servers)).items():
        if differ(digests):
            yield Problem(ProblemCode.FILES_DIFFER, subject=path, detail=list_groups(digests))


def compare_files(listings: Mapping[str, FileListing]) -> Iterator[Problem]:
    """Yield the findings of `doctor`, which name the files."""
    for name, (_, unread, _) in listings.items():
        if unread:
            more = ("others",) if len(unread) > _NAMED_UNREAD else ()
            yield Problem(ProblemCode.FILES_UNREADABLE, name, names=(*unread[:_NAMED_UNREAD], *more))
    servers = {name: listing.files for name, listing in listings.items()}
    yield from _errors(servers)
    found = list(_differing_files(servers))
    yield from found[:NAMED_FILES]
    if rest := found[NAMED_FILES:]:
        yield rest[0]._replace(subject="other files that differ", detail=str(len(rest)))


def _errors(servers: Mapping[str, FileDigests]) -> Iterator[Problem]:
    for name, files in servers.items():
        for path, error in files.errors.items():
            yield Problem(ProblemCode.FILES_NOT_COMPARED, name, path, error)


def _differing_files(servers: Mapping[str, FileDigests]) -> Iterator[Problem]:
    digests = _under_common_key(servers)
    # A path begins with a slash, so it sorts before the files of the units.
    for path in sorted({path for by_path in digests.values() for path in by_path}):
        found = {
            name: digests[name].get(path, "") for name in digests if not is_below(path, servers[name].errors)
        }
        if differ(found):
            present = {name: digest for name, digest in found.items() if digest}
            missing = [name for name in found if name not in present]
            details = [f"differs on {list_groups(present)}"] if differ(present) else []
            details += [f"missing on {join_names(missing)}"] if missing else []
            code = ProblemCode.FILE_DIFFERS if path.startswith("/") else ProblemCode.UNIT_FILE_DIFFERS
            yield Problem(code, subject=path, detail="; ".join(details))


def _under_common_key(servers: Mapping[str, FileDigests]) -> dict[str, dict[str, str]]:
    """Return server → path → digest, under a key that all have, as they do throughout a rotation.

    There is nothing to compare without one, or if their values of "same" differ. Other rules report both.
    The files behind links count only once every server reports them.
    """
    signed = {name: files for name, files in servers.items() if files.keys}
    keys = [set(files.keys) for files in signed.values()]
    if len({files.same for files in signed.values()}) != 1 or not (common := set.intersection(*keys)):
        return {}
    key = min(common)
    follows_links = all(files.follows_links for files in signed.values())

    def pick(keys: tuple[str, ...], text: str) -> str:
        return dict(zip(keys, text.split()[-len(keys) if follows_links else 0 :])).get(key, "")

    return {
        name: {path: pick(files.keys, text) for path, text in files.digests.items()}
        for name, files in signed.items()
    }
