"""Reads the files of "same", and turns them into digests that may leave this host.

A file is represented by its contents, or by its size if this process may not read it. A symbolic link is
represented by its target's name, and also like a file if it leads to a regular one elsewhere. Other entries,
such as FIFOs and sockets, are never opened. A digest is an HMAC under the secret, so that nobody else can
test guesses of a password in a file. Everything here may block.
"""

from __future__ import annotations

import errno
import fnmatch
import os
import re
import stat
from collections.abc import Mapping, Sequence

from raftctl.config import locate
from raftctl.config.schema import NodeConfig
from raftctl.ipc import FileDigests
from raftctl.resources.systemd import dropins
from raftctl.util.fs import SafePath, is_below, reason

# The limits for each listed path.
ENTRY_LIMIT = 10_000
BYTE_LIMIT = 64 << 20
DEPTH_LIMIT = 32
_LINK_LIMIT = 40  # as in path_resolution(7)
# These describe the host, so they always differ.
_HOST_STATE = ("/proc", "/sys", "/run")
_CHUNK = 1 << 18
_DIGEST_BYTES = 8
# Another user may replace an entry with a link or a FIFO at any time.
_OPEN = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY


class Tree:
    """The files at or below one path, which is followed if it is a link.

    `files` maps paths to their fingerprints, which are not keyed. `targets` has those of the files behind
    links, by the link's path. `unread` has the paths that this process may not read. If there is an `error`,
    all are empty.
    """

    def __init__(self, path: str, same: Sequence[str], mounts: Sequence[str] = ()) -> None:
        """Leave out the exclusions in `same`, and all that is at or below one of `mounts`."""
        self.files: dict[str, bytes] = {}
        self.targets: dict[str, bytes] = {}
        self.unread: list[str] = []
        self.error = ""
        self._entries = self._bytes = 0
        patterns = [fnmatch.translate(entry[1:]) for entry in same if entry.startswith("!")]
        self._excluded = re.compile("|".join(patterns) or "(?!)")
        if self._excluded.match(path):
            return
        # A standby lacks these files, and an open one would keep the leader from unmounting its disk.
        if is_below(path, mounts) or is_below(real := os.path.realpath(path), mounts):
            return
        self._mounts = {path + mount[len(real) :] for mount in mounts if is_below(mount, [real])}
        self._path = path
        self._real = real
        self._avoided = (*_HOST_STATE, *mounts)
        try:
            with SafePath(path) as (name, directory):
                self._visit(path, real if directory is None else name, directory, 0)
            # Last and in order, so that the same links fit into the limit on all hosts.
            for link in sorted(each for each, found in self.files.items() if found.startswith(b"link ")):
                self._follow(link)
        except OSError as error:
            self.files.clear()
            self.targets.clear()
            self.unread.clear()
            self.error = reason(error)

    def _visit(self, path: str, name: str, directory: int | None, depth: int) -> None:
        if self._excluded.match(path) or path in self._mounts or path == locate.DEPLOY_RECORD:
            return
        found = os.stat(name, dir_fd=directory, follow_symlinks=False)
        if stat.S_ISLNK(found.st_mode):
            self.files[path] = b"link " + os.fsencode(os.readlink(name, dir_fd=directory))
        elif stat.S_ISREG(found.st_mode) or stat.S_ISDIR(found.st_mode):
            is_file = stat.S_ISREG(found.st_mode)
            try:
                descriptor = os.open(name, _OPEN if is_file else _OPEN | os.O_DIRECTORY, dir_fd=directory)
            except PermissionError:
                if not (is_file or depth):
                    raise
                self._skip(path, b"size %d" % found.st_size if is_file else b"directory")
                return
            try:
                if is_file:
                    self.files[path] = b"file " + self._hash(descriptor, found.st_size)
                else:
                    self._list(path, descriptor, depth + 1)
            finally:
                os.close(descriptor)

    def _follow(self, link: str) -> None:
        try:
            target, owners = self._resolve(self._real + link[len(self._path) :])
            if is_below(target, [self._real]):
                return  # it counts under its own name
            found = os.lstat(target)
            if not stat.S_ISREG(found.st_mode) or self._bytes + found.st_size > BYTE_LIMIT:
                return
            self.targets[link] = b"size %d" % found.st_size
            with SafePath(target, follow_last=False) as (name, directory):
                descriptor = os.open(name, _OPEN, dir_fd=directory)
            try:
                # Otherwise a user could have root compare any file with a guess on another host.
                opened = os.fstat(descriptor)
                if owners <= {0, opened.st_uid} or os.geteuid() or _is_public(target, opened):
                    self.targets[link] = b"file " + self._hash(descriptor, found.st_size)
                else:
                    self.unread.append(link)
            finally:
                os.close(descriptor)
        except PermissionError:
            self.unread.append(link)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG):
                raise

    def _resolve(self, link: str) -> tuple[str, set[int]]:
        """Return where `link` leads, and the owners of the links on the way. Raises `OSError`.

        Unlike `realpath`, this never touches what is left out, but ends at "/" instead.
        """
        path, name = os.path.split(link)
        remaining = [name]
        owners: list[int] = []
        while remaining:
            path = os.path.normpath(os.path.join(path, remaining.pop()))
            alias = self._path + path[len(self._real) :] if is_below(path, [self._real]) else path
            is_excluded = not is_below(self._real, [path]) and any(map(self._excluded.match, {path, alias}))
            if is_excluded or is_below(path, self._avoided) or len(owners) > _LINK_LIMIT:
                return "/", set()
            if stat.S_ISLNK((found := os.lstat(path)).st_mode):
                owners.append(found.st_uid)
                target = os.readlink(path)
                remaining += reversed(target.split("/"))
                path = "/" if target.startswith("/") else os.path.dirname(path)
        return path, set(owners)

    def _skip(self, path: str, fingerprint: bytes) -> None:
        self.files[path] = fingerprint
        self.unread.append(path)

    def _list(self, path: str, directory: int, depth: int) -> None:
        _require(depth <= DEPTH_LIMIT, f"{DEPTH_LIMIT} levels of directories")
        with os.scandir(directory) as entries:
            for entry in entries:
                self._entries += 1
                _require(self._entries <= ENTRY_LIMIT, f"{ENTRY_LIMIT:,} files and directories")
                try:
                    self._visit(f"{path}/{entry.name}", entry.name, directory, depth)
                except FileNotFoundError:
                    continue  # it has just been removed
                except PermissionError:  # the directory can be listed, but not searched
                    self._skip(f"{path}/{entry.name}", b"entry")

    def _hash(self, descriptor: int, size: int) -> bytes:
        import hashlib  # deferred, because it loads OpenSSL

        self._bytes += size
        _require(self._bytes <= BYTE_LIMIT, f"{BYTE_LIMIT >> 20} MiB")
        digest = hashlib.sha256()
        while size and (chunk := os.read(descriptor, min(size, _CHUNK))):
            digest.update(chunk)
            size -= len(chunk)
        return digest.digest()


def _is_public(path: str, file: os.stat_result) -> bool:
    """Return True if every user may read `file`, which is at the resolved `path`."""
    parents = (path[: index + 1] for index, char in enumerate(path) if char == "/")
    return bool(file.st_mode & stat.S_IROTH) and all(
        os.lstat(each).st_mode & stat.S_IXOTH for each in parents
    )


def summarize(fingerprints: Mapping[str, bytes]) -> bytes:
    """Return one fingerprint for all of these."""
    return b"".join(b"%s\0%s\0" % (os.fsencode(path), each) for path, each in sorted(fingerprints.items()))


def _require(is_within: bool, limit: str) -> None:
    if not is_within:
        raise OSError(errno.EFBIG, f"it exceeds the limit of {limit}")


def listed_paths(node: NodeConfig) -> list[str]:
    return [entry for entry in node.same if not entry.startswith("!")]


def managed_mounts(node: NodeConfig) -> list[str]:
    """Return the mount points of the listed units and of their parts."""
    parts = dropins.read_installed(locate.SYSTEM_UNITS, node.service_name) if node.services else {}
    return [
        _mount_point(unit) for unit in (*node.services, *parts) if unit.endswith((".mount", ".automount"))
    ]


def _mount_point(unit: str) -> str:
    r"""Undo the escaping of systemd.unit(5).

    >>> _mount_point(r"srv-my\x2ddata.mount")
    '/srv/my-data'
    """
    name = unit.rpartition(".")[0].replace("-", "/").encode()
    return "/" + os.fsdecode(re.sub(rb"\\x([0-9a-f]{2})", lambda match: bytes([int(match[1], 16)]), name))


def sign(
    node: NodeConfig,
    fingerprints: Mapping[str, bytes],
    errors: dict[str, str],
    targets: Mapping[str, bytes] | None = None,
) -> FileDigests:
    """Return the digests of `fingerprints` under each key of the secret. Paths become valid UTF-8.

    `targets` has, for some of the paths, the fingerprint of what is behind their links.
    """
    import hmac  # deferred, because it loads OpenSSL

    keys = [hmac.digest(secret.private_key, b"raftctl file digests", "sha256") for secret in node.secrets]

    def digests(message: bytes) -> str:
        return " ".join(hmac.digest(key, message, "sha256")[:_DIGEST_BYTES].hex() for key in keys)

    by_path = {}
    for path, each in fingerprints.items():
        message = os.fsencode(path) + b"\0" + each
        behind = targets and targets.get(path)
        by_path[printable(path)] = digests(message) + (
            " " + digests(message + b"\0" + behind) if behind else ""
        )
    return FileDigests(node.same, tuple(digests(b"").split()), by_path, errors, follows_links=True)


def printable(path: str) -> str:
    return os.fsencode(path).decode("utf-8", "backslashreplace")
