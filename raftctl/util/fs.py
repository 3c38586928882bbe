"""File system helpers: opens that never block on a FIFO, and atomic replacement of small files.

All errors are `OSError`, since only the caller can tell a disk failure from a mistyped path.

When run as root, these functions do not follow symbolic links owned by other users (see `SafePath`).
Otherwise the owner of a directory could trick root into overwriting or exposing any file.
"""

from __future__ import annotations

import errno
import os
import stat

from raftctl.util.errors import not_none

TYPE_CHECKING = False  # avoids importing `typing`; see util/errors.py
if TYPE_CHECKING:
    from collections.abc import Iterable

# The kernel's limit on symbolic links in one path; see path_resolution(7).
_MAX_LINKS = 40


class SafePath:
    """Resolves a path for the `dir_fd` functions of `os` without following untrusted links.

    Use as `with SafePath(path) as (name, directory): os.open(name, ..., dir_fd=directory)`. For root,
    `directory` is the open parent of the last component; for other users it is None. `follow_last` also
    resolves a link in the last component, as open(2) does and unlink(2) does not. Root must still pass
    O_NOFOLLOW or `follow_symlinks=False`, because that component can become a link at any time. Raises
    `OSError`.
    """

    __slots__ = ("_directory", "_follow_last", "_path")

    def __init__(self, path: str, *, follow_last: bool = True) -> None:
        self._path = path
        self._follow_last = follow_last
        self._directory: int | None = None

    def __enter__(self) -> tuple[str, int | None]:
        if os.geteuid() != 0 or not hasattr(os, "O_PATH"):  # `pack` and `keygen` also run on macOS
            return self._path, None
        self._directory = _open_entry("/")
        try:
            return self._walk(), self._directory
        except OSError as error:
            self.__exit__(None, error, None)
            raise

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if self._directory is not None:
            os.close(self._directory)
            if isinstance(error, OSError):
                error.filename = self._path  # the failed call saw only the last component

    def _walk(self) -> str:
        """Open each directory in turn and return the last component, or "." if there is none."""
        remaining = _parts(os.path.abspath(self._path))
        links = 0
        while remaining:
            name = remaining.pop()
            if not remaining and not self._follow_last:
                return name
            try:
                found = _open_entry(name, self._directory)
            except FileNotFoundError:
                if remaining:
                    raise
                return name  # the caller may be about to create it
            try:
                entry = os.fstat(found)
                if stat.S_ISLNK(entry.st_mode):
                    links += 1
                    _require_trusted(entry.st_uid, links)
                    remaining += self._read_link(found)
                elif remaining:
                    self._directory, found = found, not_none(self._directory)
                else:
                    return name
            finally:
                os.close(found)
        return "."

    def _read_link(self, link: int) -> list[str]:
        """Return the components of a link's target. An absolute target restarts the walk at "/"."""
        target = os.readlink("", dir_fd=link)
        if target.startswith("/"):
            top = _open_entry("/")
            os.close(not_none(self._directory))
            self._directory = top
        return _parts(target)


def _open_entry(name: str, directory: int | None = None) -> int:
    return os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)


def _parts(path: str) -> list[str]:
    """Return the components of `path` in reverse order."""
    return [part for part in reversed(path.split("/")) if part]


def _require_trusted(owner: int, links: int) -> None:
    if links > _MAX_LINKS:
        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
    if owner != 0:
        raise OSError(errno.ELOOP, f"refusing to follow a symbolic link owned by user {owner}")


NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC


def reason(error: OSError) -> str:
    """Describe a failed file operation as a lowercase phrase."""
    if error.errno == errno.ENXIO:
        return "not a regular file"  # from open(2) on a FIFO or socket, or from `open_regular`
    text = error.strerror or os.strerror(error.errno or errno.EIO)
    return text[:1].lower() + text[1:]


def free_bytes(path: str) -> int | None:
    """Return the bytes available to this user on the file system of `path`, or None if unknown."""
    try:
        found = os.statvfs(path)
    except OSError:
        return None
    return found.f_bavail * found.f_frsize


def open_regular(path: str, flags: int, mode: int = 0o600) -> int:
    """Open a regular file, close-on-exec.

    Raises `OSError` with ENXIO for a FIFO or device, which could block the caller.
    """
    with SafePath(path) as (name, directory):
        flags |= os.O_CLOEXEC | os.O_NONBLOCK | (0 if directory is None else os.O_NOFOLLOW)
        descriptor = os.open(name, flags, mode, dir_fd=directory)
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        return descriptor
    os.close(descriptor)
    raise OSError(errno.ENXIO, os.strerror(errno.ENXIO), path)


def unique_suffix() -> str:
    """Return a unique temporary suffix for `write_atomic`."""
    return f".{os.urandom(8).hex()}.new"


def write_atomic(
    path: str, data: bytes, mode: int = 0o600, *, suffix: str = ".new", needs_directory_sync: bool = True
) -> None:
    """Atomically and durably replace `path` with `data`. `mode` is applied regardless of the umask.

    Blocks for two fsyncs. On error `path` is unchanged, unless only the final directory sync failed.

    The temporary file is `path + suffix` and is overwritten if it exists, so there must be one writer at a
    time. For a path chosen by a user, pass `unique_suffix()`. With `needs_directory_sync=False`, file systems
    that cannot sync directories, such as some network shares, are accepted.
    """
    with SafePath(path, follow_last=False) as (name, directory):
        temporary = name + suffix
        try:
            os.unlink(temporary, dir_fd=directory)
        except FileNotFoundError:
            pass
        # O_EXCL ensures that a link planted after the unlink is not followed.
        descriptor = os.open(
            temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory
        )
        try:
            try:
                os.fchmod(descriptor, mode)
                left = memoryview(data)
                while left:
                    left = left[os.write(descriptor, left) :]
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
            os.rename(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
        except OSError:
            try:
                os.unlink(temporary, dir_fd=directory)
            except OSError:
                pass  # the next attempt removes it
            raise
    try:
        sync_directory(os.path.dirname(path) or ".")
    except OSError as error:
        if needs_directory_sync or error.errno != errno.EINVAL:
            raise


def remove_file(path: str) -> None:
    """Remove `path`, if it exists."""
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass


def make_directory(path: str, mode: int, owner: int = -1) -> None:
    """Create a directory with `mode`, regardless of the umask, and the uid `owner` (-1: the caller).

    An existing directory is left alone, because nodes and commands may race to create it.
    """
    with SafePath(path, follow_last=False) as (name, directory):
        try:
            os.mkdir(name, mode, dir_fd=directory)
        except FileExistsError:
            if stat.S_ISDIR(os.stat(name, dir_fd=directory, follow_symlinks=False).st_mode):
                return
            raise
        descriptor = os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
        try:
            os.fchmod(descriptor, mode)
            if owner != -1:
                os.fchown(descriptor, owner, -1)
        finally:
            os.close(descriptor)


def make_parents(path: str) -> None:
    """Create the missing parents of `path` with mode 0755, regardless of the umask."""
    directory = os.path.dirname(path)
    if directory and not os.path.isdir(directory):
        make_parents(directory)
        make_directory(directory, 0o755)


def open_directory(path: str) -> int:
    """Open a directory and return its descriptor."""
    with SafePath(path) as (name, directory):
        return os.open(name, _DIRECTORY | (0 if directory is None else os.O_NOFOLLOW), dir_fd=directory)


def sync_directory(path: str) -> None:
    """fsync a directory, making earlier creations, renames and removals in it durable."""
    descriptor = open_directory(path)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def is_below(path: str, directories: Iterable[str]) -> bool:
    """Return True if `path` is one of `directories`, or inside one. No link is followed."""
    return any(f"{path}/".startswith(f"{directory}/") for directory in directories)


def nearest_existing(path: str) -> str:
    """Return the absolute `path`, or the nearest directory above it that exists."""
    while not os.path.lexists(path):
        path = os.path.dirname(path)
    return path


def file_version(path: str) -> object:
    """Return a value that changes whenever the file does."""
    try:
        found = os.stat(path)
    except OSError as error:
        return error.errno
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
