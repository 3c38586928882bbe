"""An in-memory disk that loses unsynced data, tears writes at sector boundaries, and fails on demand.

`FakeDisk` replaces `disk_io.Files`. `power_cut` returns the disk as the next boot would find it. `fail_at`
and `die_at` stop only the process, so the page cache and directory entries survive.
"""

from __future__ import annotations

import errno
import functools
import os
import threading

from raftctl.storage.disk_io import Files

SECTOR = 512
directory_of = functools.lru_cache(maxsize=None)(os.path.dirname)  # hot: few names, millions of calls


class Died(BaseException):
    """The process was killed at this operation."""


class _File:
    def __init__(self):
        self.cached = bytearray()
        self.stored = bytearray()
        self.dirty = set()

    def put(self, data, offset):
        end = offset + len(data)
        self.cached.extend(bytes(max(0, end - len(self.cached))))
        self.cached[offset:end] = data
        self.dirty.update(range(offset // SECTOR, (end + SECTOR - 1) // SECTOR))

    def store(self, sectors, size):
        self.stored.extend(bytes(max(0, size - len(self.stored))))
        for sector in sectors:
            part = self.cached[sector * SECTOR : min((sector + 1) * SECTOR, size)]
            self.stored[sector * SECTOR : sector * SECTOR + len(part)] = part


class FakeDisk(Files):
    """Maps paths to files, or to None for a directory. Mutating operations are counted from 1.

    - `is_full`: every allocation fails. `full_at`: only that allocation fails, as counted by `allocations`.
    - `out_of_inodes`: creating a file fails.
    - `keeps_cache`: requests to drop the page cache are ignored.
    """

    def __init__(self, names=("/",), *, fail_at=0, die_at=0, code=errno.EIO):
        self.is_full = False
        self.full_at = 0
        self.allocations = 0
        self.out_of_inodes = False
        self.keeps_cache = False
        self.names_now = dict.fromkeys(names)
        self.names_stored = dict(self.names_now)
        self.count = 0
        self.fail_at = fail_at
        self.die_at = die_at
        self.code = code
        self._open = {}

    def _step(self):
        self.count += 1
        if self.count == self.die_at:
            raise Died(self.count)
        if self.count == self.fail_at:
            raise OSError(self.code, os.strerror(self.code))

    def restarted(self):
        """Return the disk as the next process finds it, with the page cache intact."""
        after = FakeDisk()
        after.names_now = dict(self.names_now)
        after.names_stored = dict(self.names_stored)
        after.is_full = self.is_full
        after.keeps_cache = self.keeps_cache
        return after

    def copied(self):
        """Return an independent, fully durable copy, as made by `cp -a`."""
        copies = {}
        after = FakeDisk()
        for name, file in self.names_now.items():
            if file is not None and id(file) not in copies:
                copies[id(file)] = copy = _File()
                copy.cached = bytearray(file.cached)
                copy.stored = bytearray(file.cached)
            after.names_now[name] = None if file is None else copies[id(file)]
        after.names_stored = dict(after.names_now)
        return after

    def power_cut(self, keep=lambda: False):
        """Return the disk as the next boot finds it. `keep()` decides the fate of each unsynced change."""
        after = FakeDisk()
        names = dict(self.names_stored)
        for name in sorted(set(self.names_now) | set(names)):
            if self.names_now.get(name, 0) is not names.get(name, 0) and keep():
                if name in self.names_now:
                    names[name] = self.names_now[name]
                else:
                    del names[name]
        reached = {name: file for name, file in names.items() if self._is_reachable(names, name)}
        for file in {id(file): file for file in reached.values() if file is not None}.values():
            size = len(file.cached) if keep() else len(file.stored)
            file.store([sector for sector in sorted(file.dirty) if sector * SECTOR < size and keep()], size)
            file.cached = bytearray(file.stored)
            file.dirty = set()
        after.names_now = dict(reached)
        after.names_stored = dict(reached)
        after.is_full = self.is_full
        return after

    def damage(self, path, offset):
        """Flip a bit `offset` bytes past the middle of the file."""
        file = self.names_now[path]
        at = (len(file.stored) // 2 + offset) % len(file.stored)
        file.stored[at] ^= 1
        file.cached[at] = file.stored[at]

    @staticmethod
    def _is_reachable(names, name):
        while name != "/":
            name = directory_of(name)
            if name not in names:
                return False
        return True

    def open(self, path, flags, mode=0o600):
        if path not in self.names_now:
            if not flags & os.O_CREAT:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            self._step()
            if self.out_of_inodes:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self.names_now[path] = _File()
        elif flags & os.O_EXCL:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        descriptor = max(self._open, default=2) + 1
        self._open[descriptor] = self.names_now[path]
        return descriptor

    def close(self, descriptor):
        del self._open[descriptor]

    def size(self, descriptor):
        return len(self._open[descriptor].cached)

    def read(self, descriptor, size, offset):
        return bytes(self._open[descriptor].cached[offset : offset + size])

    def write(self, descriptor, data, offset):
        self._step()
        self._open[descriptor].put(data, offset)
        return len(data)

    def sync(self, descriptor):
        file = self._open[descriptor]
        try:
            self._step()
        except OSError:
            file.dirty = set()  # like ext4 and XFS, mark the unwritten pages clean (pitfall 5.1)
            raise
        file.store(sorted(file.dirty), len(file.cached))
        file.dirty = set()

    def allocate(self, descriptor, offset, size):
        self._step()
        self.allocations += 1
        file = self._open[descriptor]
        more = max(0, offset + size - len(file.cached))
        if more and (self.is_full or self.allocations == self.full_at):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        file.cached.extend(bytes(more))

    def forget_cached(self, descriptor):
        if self.keeps_cache:
            return
        file = self._open[descriptor]
        written = {sector: file.cached[sector * SECTOR : (sector + 1) * SECTOR] for sector in file.dirty}
        known = min(len(file.stored), len(file.cached))
        with memoryview(file.stored) as stored, stored[:known] as part:  # release the views before resizing
            file.cached[:known] = part
        file.cached[known:] = bytes(len(file.cached) - known)
        for sector, part in written.items():
            file.cached[sector * SECTOR : sector * SECTOR + len(part)] = part

    def try_lock(self, descriptor):
        return True

    def truncate(self, descriptor, size):
        del self._open[descriptor].cached[size:]

    def device_and_inode(self, path_or_descriptor):
        if isinstance(path_or_descriptor, str) and path_or_descriptor not in self.names_now:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path_or_descriptor)
        return (1, 1)

    def is_linked(self, descriptor):
        return True

    def make_directory(self, path, mode=0o700):
        if path in self.names_now:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        self._step()
        self.names_now[path] = None

    def is_directory(self, path):
        return self.names_now.get(path, 0) is None

    def names(self, path):
        if path not in self.names_now:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        inside = [name for name in self.names_now if name != "/" and directory_of(name) == path]
        return sorted(map(os.path.basename, inside))

    def rename(self, path, target):
        """Rename a file or directory. Renaming a directory is durable immediately."""
        self._step()
        for names in (self.names_now, self.names_stored) if self.is_directory(path) else ():
            for name in [name for name in names if name.startswith(path + "/")]:
                names[target + name[len(path) :]] = names.pop(name)
            names[target] = names.pop(path, None)
        if path in self.names_now:
            self.names_now[target] = self.names_now.pop(path)

    def unlink(self, path):
        if path not in self.names_now:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if self.is_directory(path):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        self._step()
        del self.names_now[path]  # open descriptors stay readable

    def remove_directory(self, path):
        self._step()
        del self.names_now[path]

    def sync_directory(self, path):
        self._step()
        for name in set(self.names_now) | set(self.names_stored):
            if name == "/" or directory_of(name) != path:
                continue
            if name in self.names_now:
                self.names_stored[name] = self.names_now[name]
            else:
                del self.names_stored[name]

    def write_atomic(self, path, data):
        temporary = self.open(path + ".new", os.O_CREAT | os.O_RDWR)
        file = self._open[temporary]
        file.cached.clear()
        self.write(temporary, data, 0)
        self.sync(temporary)
        self.close(temporary)
        self._step()
        self.names_now[path] = self.names_now.pop(path + ".new")
        self.sync_directory(os.path.dirname(path))


class HungDisk(FakeDisk):
    """A disk whose syncs block between `hang` and `heal`."""

    def __init__(self):
        super().__init__()
        self.hung = threading.Event()  # set once a sync is blocked
        self._healthy = threading.Event()
        self._healthy.set()

    def hang(self):
        self._healthy.clear()

    def heal(self):
        self._healthy.set()

    def sync(self, descriptor):
        if not self._healthy.is_set():
            self.hung.set()
            self._healthy.wait()
        super().sync(descriptor)
