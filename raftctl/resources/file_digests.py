"""Reads the files of "same", and turns them into digests that may leave this host.

A file is represented by its contents, or by its size if this process may not read it. A symbolic link is
represented by its target's name, and is not followed. Other entries, such as FIFOs and sockets, are never
opened. A digest is an HMAC under the secret, so that nobody else can test guesses of a password in a file.
Everything here may block.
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
_CHUNK = 1 << 18
_DIGEST_BYTES = 8
# Another user may replace an entry with a link or a FIFO at any time.
_OPEN = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY


class Tree:
    """The files at or below one path, which is followed if it is a link.

    `files` maps paths to their fingerprints, which are not keyed. `unread` has the paths that this process
    may not read. If there is an `error`, both are empty.
    """

    def __init__(self, path: str, same: Sequence[str], mounts: Sequence[str] = ()) -> None:
        """Leave out the exclusions in `same`, and all that is at or below one of `mounts`."""
        self.files: dict[str, bytes] = {}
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
        try:
            with SafePath(path) as (name, directory):
                self._visit(path, real if directory is None else name, directory, 0)
        except OSError as error:
            self.files.clear()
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

    def summarize(self) -> bytes:
        """Return one fingerprint for all files."""
        return b"".join(b"%s\0%s\0" % (os.fsencode(path), each) for path, each in sorted(self.files.items()))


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


def sign(node: NodeConfig, fingerprints: Mapping[str, bytes], errors: dict[str, str]) -> FileDigests:
    """Return the digests of `fingerprints` under each key of the secret. Paths become valid UTF-8."""
    import hmac  # deferred, because it loads OpenSSL

    keys = [hmac.digest(secret.private_key, b"raftctl file digests", "sha256") for secret in node.secrets]

    def digests(message: bytes) -> str:
        return " ".join(hmac.digest(key, message, "sha256")[:_DIGEST_BYTES].hex() for key in keys)

    by_path = {
        printable(path): digests(os.fsencode(path) + b"\0" + each) for path, each in fingerprints.items()
    }
    return FileDigests(node.same, tuple(digests(b"").split()), by_path, errors)


def printable(path: str) -> str:
    return os.fsencode(path).decode("utf-8", "backslashreplace")
