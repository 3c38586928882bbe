"""`recover` and `restore` replace a directory's data atomically."""

import contextlib
import errno
import inspect
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftctl import storage
from raftctl.cli.data.recover import write_data, write_new_cluster
from raftctl.config.permissions import is_foreign
from raftctl.kv.snapshot_format import Contents, Image, load
from raftctl.kv.state_machine import Store
from raftctl.kv.takeover_record import Pause, Record
from raftctl.raft.configuration import Member, configuration, encode
from raftctl.raft.messages import Position, SnapshotMark
from raftctl.storage import wal as wal_module
from raftctl.storage.datadir import DirectoryIdentity, locked_directory, open_directory
from raftctl.storage.disk_io import Files
from raftctl.storage.side_files import JoinTarget, write_join_target
from raftctl.storage.snapshots import Snapshots
from raftctl.storage.wal import Wal
from raftctl.util.errors import DiskError

OLD = Position(3, 50)
NEW = Position(1000, 2000)


class Killed(BaseException):
    pass


class Unsynced(Files):
    """Real files without syncs, for tests that need no durability."""

    sync = sync_directory = staticmethod(lambda target: None)

    def write_atomic(self, path, data):
        with open(path + ".new", "wb") as file:
            file.write(data)
        os.rename(path + ".new", path)


UNSYNCED = Unsynced()


class Dying(Files):
    """Real files. Mutating operation number `at` kills the process or, given a `code`, fails."""

    def __init__(self, at, code=0):
        self.count = 0
        self._at = at
        self._code = code
        for name in (
            "write",
            "sync",
            "allocate",
            "make_directory",
            "sync_directory",
            "write_atomic",
            "rename",
            "unlink",
            "remove_directory",
        ):
            setattr(self, name, self._counted(getattr(UNSYNCED, name)))

    def _counted(self, operation):
        def run(*given):
            self.count += 1
            if self.count == self._at and self._code:
                raise OSError(self._code, os.strerror(self._code))
            if self.count == self._at:
                raise Killed
            return operation(*given)

        return run


def write(path, name, position, files=UNSYNCED):
    image = Image(Contents({name.encode(): (b"v", 5)}, position.index, len(name) + 1))
    body = encode(configuration(f"c-{name}", [Member(name, "tcp://h1:8089", True)]))
    mark = SnapshotMark(position, position.index, body, image.size)
    write_new_cluster(path, DirectoryIdentity(f"c-{name}", name, 1, "", 0, 0), mark, image.slices(), files)


def started(path):
    """Open the directory and return its cluster ID, instance, log base and keys."""
    directory = open_directory(path, new_instance=lambda: "fresh", files=UNSYNCED)
    own = directory.identity
    snapshots = Snapshots.open(directory.snapshots_path, UNSYNCED)
    wal, found = Wal.open(directory.log_path, own.instance, UNSYNCED, must_exist=True, snapshots=snapshots)
    keys = list(load(snapshots.body(snapshots.marks[0])).items)
    for one in (wal, snapshots, directory):
        one.close()
    assert found.hard_state.term == found.base.term
    return own.cluster_id, own.instance, found.base, keys


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(wal_module, "SEGMENT_SIZE", 1 << 16)
    directory = str(tmp_path / "data")
    open_directory(directory, new_instance=lambda: "fresh").close()
    write(directory, "old", OLD)
    return directory


def test_node_starts_from_the_new_snapshot_and_old_data_is_kept(path):
    write(path, "new", NEW)
    assert started(path) == ("c-new", "new", NEW, [b"new"])
    former = os.path.join(path, "former")
    assert sorted(os.listdir(former)) == ["instance", "log", "snapshots"]
    assert not os.path.exists(os.path.join(path, "next"))


def test_no_subdirectory_of_the_storage_layer_makes_a_data_directory_foreign(tmp_path, monkeypatch):
    """The operator would then get no command that moves or repairs the directory."""
    monkeypatch.setattr(wal_module, "SEGMENT_SIZE", 1 << 16)
    data = tmp_path / "data"
    reached = set()

    class Checked(Unsynced):
        def make_directory(self, *given):
            caller = inspect.stack(0)[1]
            reached.add((Path(caller.filename).name, caller.lineno))
            super().make_directory(*given)
            assert not is_foreign(str(data)), given

        def rename(self, *given):
            super().rename(*given)
            assert not is_foreign(str(data)), given

    files = Checked()
    open_directory(str(data), new_instance=lambda: "fresh", files=files).close()
    for name, position in (("old", OLD), ("new", NEW)):
        write(str(data), name, position, files)
    snapshots = Snapshots.open(str(data / "snapshots"), files)
    shutil.rmtree(data / "snapshots")
    snapshots.drop_missing()
    snapshots.close()
    assert not is_foreign(str(data))
    calls = {
        (module.name, number)
        for module in Path(storage.__file__).parent.glob("*.py")
        for number, line in enumerate(module.read_text(encoding="utf-8").splitlines(), 1)
        if "make_directory(" in line
    }
    assert reached == calls, "this test must reach each call that creates a directory"


@pytest.mark.parametrize(("runs_at", "kept"), [("old", "new"), ("lost", "lost")])
def test_p6_survivor_does_not_wait_for_itself_to_be_fenced(path, runs_at, kept):
    """It was the leader, and no quorum recorded that its resources stopped."""
    node = SimpleNamespace(address="tcp://h1:8089", data_dir=path)
    store = Store(Contents({}, OLD.index, 0, Record(40, 3, runs_at, 3, 40)))
    former = DirectoryIdentity("c-old", "old", 1, "", 0, 0)
    names = iter(("c-new", "new"))
    write_data(node, former, store, OLD, 1_800_000_000, lambda: next(names), UNSYNCED)
    snapshots = Snapshots.open(os.path.join(path, "snapshots"), UNSYNCED)
    found = load(snapshots.body(snapshots.marks[0]))
    snapshots.close()
    assert found.takeover == Record(40, 3, kept, 3, 40)


def test_p6_new_cluster_is_unpaused_and_does_not_wait_for_lost_hosts(path):
    """Hosts remember the old pause, so the resume must have a higher index."""
    node = SimpleNamespace(address="tcp://h1:8089", data_dir=path)
    former = DirectoryIdentity("c-old", "old", 1, "", 0, 0)
    lost = Record(40, 3, "lost", 3, 40, is_managed=False)
    store = Store(Contents({}, OLD.index, 0, lost, pause=Pause(41, True, 1_700_000_000, "root@h2")))
    _, first = write_data(node, former, store, OLD, 1_800_000_000, files=UNSYNCED)
    snapshots = Snapshots.open(os.path.join(path, "snapshots"), UNSYNCED)
    found = load(snapshots.body(snapshots.marks[0]))
    snapshots.close()
    assert found.pause == Pause(first.index, False, 1_800_000_000) and first.index > 41
    assert found.takeover == lost._replace(is_managed=True)


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, errno.ENOSPC])
def test_p3_interrupted_replacement_leaves_all_old_or_all_new_data(path, code):
    found = set()
    at = 0
    before = started(path)
    files = Dying(1)
    while files.count >= at:
        at += 1
        name = f"n{at}"
        position = Position(at + 10, NEW.index + at)
        files = Dying(at, code)
        with contextlib.suppress(Killed, DiskError):
            write(path, name, position, files)
        after = started(path)
        is_new = after == (f"c-{name}", name, position, [name.encode()])
        assert is_new or after == before, at
        found.add(is_new)
        before = after
    assert found == {True, False}


def test_pending_join_does_not_discard_the_new_data(path):
    write_join_target(path, JoinTarget("tcp://h9:8089", "elsewhere"))
    write(path, "new", NEW)
    assert not os.path.exists(os.path.join(path, "join")) and started(path)[1] == "new"


def test_locking_the_directory_finishes_an_interrupted_replacement(path):
    for at in range(1, 200):
        try:
            write(path, "new", NEW, Dying(at))
        except Killed:
            if os.path.isdir(os.path.join(path, "next")):
                break
    with locked_directory(path, deadline_s=1) as left:
        assert left.identity.instance == "new"
