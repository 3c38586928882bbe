"""Locking, identity and removal of the data directory (P7)."""

from __future__ import annotations

import errno
import itertools
import json
import os
import shutil
import stat

import pytest
from support.journal_file import write_journal

from raftctl.storage import datadir
from raftctl.storage.datadir import (
    DirectoryIdentity,
    UnknownIdentityFormat,
    decode_identity,
    encode_identity,
    locked_directory,
    open_directory,
    read_journal,
)
from raftctl.storage.disk_io import Files
from raftctl.util.errors import DiskError, DiskFull, Malformed, NotAllowed, UsageError


def opened(path, **options):
    counter = itertools.count(len(os.listdir(path)) if os.path.isdir(path) else 0)
    return open_directory(
        str(path), new_instance=lambda: f"i{next(counter)}-{os.urandom(4).hex()}", **options
    )


def test_p7_restart_increments_the_incarnation_and_keeps_the_instance(tmp_path):
    first = opened(tmp_path / "data")
    first.close()
    second = opened(tmp_path / "data")
    second.close()
    assert second.identity.instance == first.identity.instance
    assert (first.identity.incarnation, second.identity.incarnation) == (1, 2)
    assert second.identity.boot_id
    assert second.identity.lock_inode == os.stat(tmp_path / "data" / "lock").st_ino


def test_p9_foreign_directory_is_a_usage_error(tmp_path):
    """A user who sets "dataDir" to /var must not be advised to move it aside."""
    (tmp_path / "log").mkdir()
    (tmp_path / "log" / "syslog").write_text("system log")
    with pytest.raises(UsageError, match="log/syslog belongs to another program"):
        opened(tmp_path)


def test_other_users_can_traverse_but_not_list_the_directory(tmp_path):
    """They need to reach the command socket, and the service may later get its own user."""
    opened(tmp_path / "raftctl" / "8089").close()
    above, data = (stat.S_IMODE(os.stat(tmp_path / name).st_mode) for name in ("raftctl", "raftctl/8089"))
    assert above & stat.S_IXOTH and data == 0o711


class _Parents(Files):
    def __init__(self, errors):
        self.errors = errors
        self.synced = []

    def sync_directory(self, path):
        self.synced.append(path)
        if path in self.errors:
            raise OSError(self.errors[path], os.strerror(self.errors[path]), path)


@pytest.mark.parametrize("number", [errno.EACCES, errno.EINVAL])
def test_first_start_syncs_the_parent_directories(tmp_path, number):
    """squashfs and autofs cannot sync directories, which must not prevent a start."""
    files = _Parents({str(tmp_path): number})
    opened(tmp_path / "raftctl" / "8089", files=files).close()
    assert files.synced[:2] == [str(tmp_path / "raftctl"), str(tmp_path)] and "/" not in files.synced
    with pytest.raises(DiskError, match="while syncing the directory"):
        opened(tmp_path / "other", files=_Parents({str(tmp_path): errno.EIO}))


def test_missing_proc_is_reported_and_keeps_the_incarnation(tmp_path, monkeypatch):
    opened(tmp_path / "data").close()
    with monkeypatch.context() as patch:
        patch.setattr(datadir, "_BOOT_ID", str(tmp_path / "boot_id"))
        with pytest.raises(UsageError, match="boot_id: no such file or directory, .*; mount /proc"):
            opened(tmp_path / "data")
    third = opened(tmp_path / "data", deadline_s=0)
    third.close()
    assert third.identity.incarnation == 2


def test_second_opener_is_rejected_with_the_lock_holders_pid(tmp_path):
    first = opened(tmp_path / "data")
    with pytest.raises(NotAllowed, match=f"in use by another raftctl .pid {os.getpid()}."):
        opened(tmp_path / "data", deadline_s=0)
    first.close()
    opened(tmp_path / "data", deadline_s=0).close()


class _Full(Files):
    """A full disk on which other processes take every freed block."""

    def write(self, descriptor, data, offset):
        if not os.fstat(descriptor).st_size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().write(descriptor, data, offset)


def test_p6_cleanup_can_lock_the_directory_on_a_full_disk(tmp_path):
    opened(tmp_path).close()
    (tmp_path / "lock").write_text("12345678901\n")
    with locked_directory(str(tmp_path), deadline_s=0, files=_Full()) as last:
        assert last.has_exited and (tmp_path / "lock").read_text() == f"{os.getpid()}\n"


class _ReadOnly(Files):
    """Like ext4 after a disk error."""

    def open(self, path, flags, mode=0o600):
        if flags & os.O_RDWR:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
        return os.open(path, flags)


def test_p6_cleanup_can_lock_the_directory_on_a_read_only_disk(tmp_path):
    """An idle leader survives a read-only remount. If it is then killed, its resources must still stop."""
    first = opened(tmp_path)
    with pytest.raises(NotAllowed), locked_directory(str(tmp_path), deadline_s=0, files=_ReadOnly()):
        pass
    first.close()
    with locked_directory(str(tmp_path), deadline_s=0, files=_ReadOnly()) as last:
        assert last.has_exited


def test_the_lock_is_not_inherited_by_hooks(tmp_path):
    first = opened(tmp_path / "data")
    assert not os.get_inheritable(first._lock)
    first.close()


@pytest.mark.parametrize(
    ("boot_id", "other_inode", "expected"), [("earlier", 0, True), ("earlier", 1, False), (None, 0, False)]
)
def test_another_device_number_is_told_from_a_copy_only_after_a_reboot(
    tmp_path, boot_id, other_inode, expected
):
    first = opened(tmp_path / "data")
    first.close()
    own = first.identity
    before = own._replace(
        boot_id=boot_id or own.boot_id,
        lock_device=own.lock_device + 1,
        lock_inode=own.lock_inode + other_inode,
    )
    (tmp_path / "data" / "instance").write_bytes(encode_identity(before))
    second = opened(tmp_path / "data")
    second.close()
    assert (second.same_lock, second.is_renumbered) == (False, expected)


def test_p4_copied_directory_never_adopts_the_originals_journal(tmp_path):
    """The original may be the leader on this host, and its processes would be killed (pitfall 1.3)."""
    original = opened(tmp_path / "data")
    write_journal(tmp_path / "data", b"its own")
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    first = opened(tmp_path / "copy")
    assert first.journal == "its own" and not first.same_lock and first.same_boot
    first.close()
    second = opened(tmp_path / "copy")
    assert second.journal is None and second.same_lock
    second.close()
    original.close()
    again = opened(tmp_path / "data")
    assert again.journal == "its own"
    again.close()


def test_cluster_id_survives_a_restart(tmp_path):
    first = opened(tmp_path / "data")
    first.adopt_cluster("c1")
    first.close()
    second = opened(tmp_path / "data")
    second.close()
    assert second.identity.cluster_id == "c1"


class _Stopped(Exception):
    """The process was killed here."""


class _Dying(Files):
    """Dies before the `nth` mutating operation."""

    def __init__(self, nth):
        self.left = nth

    def _step(self):
        self.left -= 1
        if self.left == 0:
            raise _Stopped

    def unlink(self, path):
        self._step()
        super().unlink(path)

    def remove_directory(self, path):
        self._step()
        super().remove_directory(path)

    def sync_directory(self, path):
        self._step()
        super().sync_directory(path)


def test_removal_does_not_follow_symlinks(tmp_path):
    (tmp_path / "backups").mkdir()
    (tmp_path / "backups" / "monday").write_text("all that is left")
    directory = opened(tmp_path / "data")
    (tmp_path / "data" / "snapshots").mkdir()
    (tmp_path / "data" / "snapshots" / "backups").symlink_to(tmp_path / "backups")
    directory.remove_data()
    directory.close()
    assert sorted(os.listdir(tmp_path / "data")) == ["lock", "snapshots"]
    assert not os.listdir(tmp_path / "data" / "snapshots")
    assert os.listdir(tmp_path / "backups") == ["monday"]


def test_removal_empties_a_symlinked_log_and_keeps_the_link(tmp_path):
    (tmp_path / "disk").mkdir()
    directory = opened(tmp_path / "data")
    (tmp_path / "data" / "log").symlink_to(tmp_path / "disk")
    (tmp_path / "disk" / "0000000001").write_bytes(b"old")
    directory.remove_data()
    directory.close()
    opened(tmp_path / "data").close()
    assert os.path.islink(tmp_path / "data" / "log") and not os.listdir(tmp_path / "disk")


def test_interrupted_removal_deletes_data_and_instance_together(tmp_path):
    for nth in range(1, 8):
        path = tmp_path / str(nth)
        first = opened(path)
        (path / "log").mkdir()
        (path / "log" / "0000000001").write_bytes(b"old")
        first._files = _Dying(nth)
        try:
            first.remove_data()
            killed = False
        except _Stopped:
            killed = True
        first.close()
        second = opened(path)
        second.close()
        if second.identity.instance == first.identity.instance:
            assert killed and (path / "log" / "0000000001").exists()
        else:
            assert not (path / "log" / "0000000001").exists()
    assert not killed


NO_INSTANCE = DirectoryIdentity("", "", 1, "", 1, 1)
NEVER_STARTED = DirectoryIdentity("", "n", 0, "", 1, 1)


@pytest.mark.parametrize(
    "content, message",
    [
        (b"", "is damaged"),
        (b"[", "is damaged"),
        (b"{}", "is damaged"),
        (b"[" * 100000, "is damaged"),
        (b"[]", "is damaged"),
        (b"\xff", "is damaged"),
        (b'{"format": true}', "is damaged"),
        (json.dumps({"format": 9}).encode(), "unsupported format 9.*upgrade raftctl$"),
        (
            json.dumps(
                {
                    "format": 1,
                    "cluster_id": "",
                    "instance": "n",
                    "incarnation": 1,
                    "boot_id": "",
                    "lock_device": 1,
                    "lock_inode": 1,
                    "removed": False,
                }
            ).encode(),
            "unsupported format 1.*no release uses.*raftctl help aside",
        ),
        (encode_identity(NO_INSTANCE), "is damaged"),
        (encode_identity(NEVER_STARTED), "is damaged"),
        (datadir._as_json({"format": 2, "instance": "n", "incarnation": 1}), "is damaged .*cluster_id"),
    ],
)
def test_p9_invalid_instance_file_is_rejected_and_kept(tmp_path, content, message):
    path = tmp_path / "data"
    path.mkdir()
    (path / "instance").write_bytes(content)
    with pytest.raises(DiskError, match=message):
        opened(path)
    assert (path / "instance").read_bytes() == content


@pytest.mark.slow
@pytest.mark.parametrize("removed", [False, True])
def test_p7_any_bit_flip_or_truncation_of_the_instance_file_is_detected(tmp_path, removed):
    opened(tmp_path / "data").close()
    raw = (tmp_path / "data" / "instance").read_bytes()
    identity = decode_identity(raw)[0]
    raw = encode_identity(identity, removed=removed)
    assert decode_identity(raw) == (identity, removed)
    for position, bit in itertools.product(range(len(raw)), range(8)):
        broken = bytearray(raw)
        broken[position] ^= 1 << bit
        with pytest.raises((Malformed, UnknownIdentityFormat)):
            decode_identity(bytes(broken))
    for length in range(len(raw)):
        with pytest.raises(Malformed):
            decode_identity(raw[:length])


def test_p7_modified_instance_file_is_rejected_with_a_hint(tmp_path):
    opened(tmp_path / "data").close()
    path = tmp_path / "data" / "instance"
    for before, after in ((b'"incarnation": 1', b'"incarnation": 3'), (b"false", b"true")):
        content = path.read_bytes()
        path.write_bytes(content.replace(before, after))
        with pytest.raises(DiskError, match="is damaged .*checksum mismatch.*move the data aside"):
            opened(tmp_path / "data")
        assert path.read_bytes() == content.replace(before, after)
        path.write_bytes(content)


class _Failing(Files):
    """Fails one operation (mkdir, opening the lock, or writing `instance`) with errno `code`."""

    def __init__(self, operation, code):
        self._operation = operation
        self._code = code

    def _fail(self, operation):
        if operation == self._operation:
            raise OSError(self._code, os.strerror(self._code))

    def make_directory(self, path, mode=0o700):
        self._fail("make")
        super().make_directory(path, mode)

    def open(self, path, flags, mode=0o600):
        self._fail("lock")
        return super().open(path, flags, mode)

    def write_atomic(self, path, data):
        self._fail("instance")
        super().write_atomic(path, data)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["make", "lock", "instance"])
@pytest.mark.parametrize(
    "code, is_root, error",
    [
        (errno.EACCES, False, UsageError),
        (errno.EPERM, False, UsageError),
        (errno.EACCES, True, DiskError),
        (errno.EPERM, True, DiskError),
        (errno.ENOTDIR, True, UsageError),
        (errno.ENOENT, True, UsageError),
        (errno.ELOOP, True, UsageError),
        (errno.ENAMETOOLONG, True, UsageError),
        (errno.EROFS, False, DiskError),
        (errno.EIO, False, DiskError),
        (errno.ENOSPC, False, DiskError),
    ],
)
def test_bad_path_is_a_usage_error_and_a_bad_disk_is_a_disk_error(
    tmp_path, monkeypatch, operation, code, is_root, error
):
    monkeypatch.setattr(os, "geteuid", lambda: 0 if is_root else 1000)
    with pytest.raises(error) as caught:
        opened(tmp_path / "data", files=_Failing(operation, code))
    output = str(caught.value)
    assert output.startswith(str(tmp_path / "data")) and os.strerror(code).lower() in output
    assert ('another "dataDir"' in output) == (error is UsageError) and "\n" not in output


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_p3_full_disk_at_startup_is_retryable(tmp_path, code):
    """The supervisor restarts the node until there is space."""
    opened(tmp_path / "data").close()
    with pytest.raises(DiskFull, match="data/instance: .* while writing; free some disk space") as caught:
        opened(tmp_path / "data", files=_Failing("instance", code))
    assert caught.value.exit_status == 76
    opened(tmp_path / "data").close()


def test_p8_untrusted_journal_reads_as_empty(tmp_path):
    """It still counts as present, so the configured `follower` hook runs."""
    journal = tmp_path / "resources.json"
    text = '{"instance":"n1","index":1,"term":1}'
    tmp_path.chmod(0o755)
    journal.write_text(text)
    journal.chmod(0o600)
    assert read_journal(str(tmp_path)) == text
    for path, mode, original_mode in ((journal, 0o622, 0o600), (tmp_path, 0o777, 0o755)):
        path.chmod(mode)
        assert read_journal(str(tmp_path)) == ""
        path.chmod(original_mode)
    journal.rename(tmp_path / "elsewhere")
    journal.symlink_to("elsewhere")
    assert read_journal(str(tmp_path)) == ""
    journal.unlink()
    os.mkfifo(journal)
    assert read_journal(str(tmp_path)) == ""


@pytest.mark.parametrize(
    "fields",
    [
        {"instance": "\ud800"},
        {"instance": "n" * 65},
        {"cluster_id": "\ud800"},
        {"boot_id": "\ud800"},
        {"incarnation": 2**64},
    ],
    ids=ascii,
)
def test_identity_with_a_valid_checksum_and_an_impossible_value_is_malformed(fields):
    with pytest.raises(Malformed):
        decode_identity(encode_identity(DirectoryIdentity("c1", "n1", 3, "boot", 1, 2)._replace(**fields)))
