"""This version reads the files and messages of the recorded releases, and writes what they read."""

from __future__ import annotations

import ast
import contextlib
import json
import os
import shutil
import sys
import tarfile
import typing
from pathlib import Path
from unittest import mock

import pytest
from support.live.cluster import Cluster, raftctl, wait_for
from support.paths import TOP
from support.recorded import data as expected
from support.recorded import host as recorded_host
from support.recorded import json_records
from support.recorded import release as recorded_release
from support.recorded.messages import MESSAGES

from raftctl import ipc
from raftctl.cli import commands
from raftctl.cli import main as cli
from raftctl.cli.data.backup import read_backup
from raftctl.cli.deploy import host_state
from raftctl.cli.install import unit_file
from raftctl.cluster import hello
from raftctl.cluster.database import primary_store
from raftctl.cluster.leadership import follower_runs
from raftctl.cluster.peers import admission
from raftctl.cluster.records import encode_record
from raftctl.cluster.store.requests import RequestKind, apply_entry
from raftctl.config import installed_unit, locate, running
from raftctl.failover.journal import encode_journal, parse_journal
from raftctl.failover.model import DATABASE, Emergency
from raftctl.kv.jobs import JOB_PREFIX, JobRecord
from raftctl.kv.locks import LOCK_PREFIX, LockRecord
from raftctl.kv.records import parse_record
from raftctl.kv.rules import FOLLOWER_KEY
from raftctl.kv.state_machine import Store
from raftctl.kv.takeover_record import Pause, Record
from raftctl.lease_state import LeaseState, PublishedLease
from raftctl.net.frames import FrameReader
from raftctl.raft.messages import Message
from raftctl.resources import emergency
from raftctl.resources.database import local_data
from raftctl.resources.systemd import dropins, guards, keeper
from raftctl.resources.systemd.keeper_file import LeaseFile
from raftctl.storage import history_file, side_files
from raftctl.storage.datadir import read_journal
from raftctl.storage.datadir_origin import read_origin
from raftctl.storage.incidents import Incidents
from raftctl.storage.reader import survey
from raftctl.storage.wal_records import SECTOR, decode_segment
from raftctl.version import __version__

RECORDINGS = TOP / "tests/compatibility"
# The release in development has samples, but no recording yet. It is recorded into a temporary directory.
DRAFT = next((version for version in MESSAGES if __version__.startswith(f"{version}.dev")), None)
RECORD = Record(
    index=7, term=2, instance="one", delay_ns=2_000_000_000, stop_limit_ns=3_000_000_000, stop_failures=1
)


def read_frames(release):
    frames = {}
    for line in (release / "messages.txt").read_text(encoding="ascii").splitlines():
        name, literal = line.split(" ", 1)
        (frames[name],) = FrameReader().receive(ast.literal_eval(literal))
    return frames


def read_records(version):
    file = RECORDINGS / version / "records.txt"
    for line in json_records.make_lines() if version == DRAFT else file.read_bytes().splitlines(True):
        name, text = line.split(b" ", 1)
        yield pytest.param(name.decode(), text, id=f"{version}-{name.decode()}")


FRAME_NAMES = [(version, name) for version, samples in MESSAGES.items() for name in samples]
# The releases that have `host/` also have `records.txt`.
JSON_LINES = [line for version in recorded_host.HOSTS for line in read_records(version)]
SINCE_2_0 = list(MESSAGES)[2:]


def unpack_data(release, path):
    """Unpack the recorded data directory, with modes that do not depend on the umask."""
    path.mkdir(0o700)
    with tarfile.open(release / "data.tar.gz") as archive:
        for member in archive:
            file = path / member.name
            file.parent.mkdir(0o700, exist_ok=True)
            file.touch(0o600)
            file.write_bytes(archive.extractfile(member).read())
    return path


@pytest.fixture(scope="module")
def recordings(tmp_path_factory):
    """Release → the directory of its recording."""
    found = {version: RECORDINGS / version for version in MESSAGES}
    if DRAFT:
        found[DRAFT] = tmp_path_factory.mktemp("draft") / DRAFT
        recorded_release.record(DRAFT, found[DRAFT])
    return found


@pytest.fixture(scope="module")
def all_frames(recordings):
    return {version: read_frames(release) for version, release in recordings.items()}


@pytest.fixture(params=MESSAGES)
def release(request, recordings):
    return recordings[request.param]


@pytest.fixture
def data(release, tmp_path):
    return unpack_data(release, tmp_path / "recorded")


def without_additions(value, recorded):
    """Return the JSON `value` without the members that `recorded` lacks, which its release ignores."""
    if isinstance(value, dict) and isinstance(recorded, dict):
        return {name: without_additions(value[name], recorded[name]) for name in value if name in recorded}
    if isinstance(value, list) and isinstance(recorded, list) and len(value) == len(recorded):
        return list(map(without_additions, value, recorded))
    return value


def assert_same_format(written, recorded):
    """Require the recorded bytes, except that JSON at their end may have gained members."""
    if written != recorded:
        start = recorded.find(b'{"')
        assert start >= 0 and written[:start] == recorded[:start], f"{written!r} != {recorded!r}"
        members = json.loads(recorded[start:])
        assert without_additions(json.loads(written[start:]), members) == members


def get(host, key):
    reply = wait_for(lambda: (reply := host.request("get", key=key)).get("ok") and reply, f"{key} is served")
    return reply["value"], reply["revision"]


# --- messages


@pytest.mark.parametrize(("version", "name"), FRAME_NAMES)
def test_a_recorded_message_is_decoded(all_frames, version, name):
    sample, frame = MESSAGES[version][name], all_frames[version][name]
    found = sample.decode(frame.body)
    assert (frame.kind, type(found), found) == (sample.kind, type(sample.value), sample.value)


@pytest.mark.parametrize(("version", "name"), FRAME_NAMES)
def test_a_message_is_encoded_as_recorded(all_frames, version, name):
    """This also finds a renamed field, which a decoder silently replaces with its default."""
    sample = MESSAGES[version][name]
    assert_same_format(sample.encode(sample.value), all_frames[version][name].body)


def test_every_type_of_message_is_recorded(all_frames, release):
    frames, samples = all_frames[release.name], MESSAGES[release.name]
    assert frames.keys() == samples.keys()
    numbers = {name: value for name, value in vars(hello).items() if name.isupper() and type(value) is int}
    kinds = {value for name, value in numbers.items() if name[0] != "_" and value < 64 and name != "VERSION"}
    # A recorded release ignores the later kinds.
    last = hello.OFFSET if release.name in SINCE_2_0 else hello.LEADER_CHANGE
    assert {frame.kind for frame in frames.values()} == {
        kind for kind in kinds if kind <= last or release.name == DRAFT
    }
    raft_types = {type(sample.value) for sample in samples.values() if sample.kind == hello.RAFT}
    assert raft_types == set(typing.get_args(Message))
    decode = samples["forward/read"].decode
    forwarded = {decode(frame.body).kind for frame in frames.values() if frame.kind == hello.FORWARD}
    later = set() if release.name in SINCE_2_0 else {RequestKind.PROMOTE}
    assert forwarded == set(RequestKind) - {RequestKind.RERUN} - later


def test_every_recorded_code_is_still_known(release):
    known = json_records.find_codes()
    recorded = json.loads((release / "codes.json").read_bytes())
    assert [
        (name, code) for name, codes in recorded.items() for code in codes if code not in known[name]
    ] == []


@pytest.mark.parametrize(("name", "line"), JSON_LINES)
def test_a_recorded_json_record_is_read_and_written_back_with_all_its_members(name, line):
    """A member that was renamed or removed is missing afterwards; one that was added must have a default."""
    form = json_records.FORMS[name.partition("/")[0]]
    recorded = json.loads(line)
    written = json.loads(form.encode(form.decode(line)))
    assert without_additions(written, recorded) == recorded


# --- files


def test_the_snapshot_and_the_log_rebuild_the_store(data):
    found = survey(str(data))
    assert (list(found.damage), found.identity, found.committed) == ([], expected.IDENTITY, 10)
    assert (found.log.hard_state, found.members.value) == (expected.HARD_STATE, expected.MEMBERS)
    assert admission.decode(found.log.seen_peers) == expected.SEEN_PEERS
    (snapshot,) = (data / "snapshots").iterdir()
    store = Store(read_backup(str(snapshot))[1])
    assert (store.applied, store.takeover) == (10, RECORD._replace(is_managed=False))
    assert store.pause == Pause(index=9, is_on=True, at=1_800_000_000, by="alice")
    replayed = Store()
    for entry in found.log.entries[:10]:
        apply_entry(replayed, entry)
    assert replayed.digest() == store.digest()
    for entry in found.log.entries[10:19]:
        apply_entry(store, entry)
    assert (store.applied, store.level, store.takeover) == (19, 1, RECORD._replace(done=True))
    assert store.pause == Pause(index=15, is_on=False, at=1_800_000_060, by="bob")
    items = store.items()
    assert parse_record(LockRecord, items.pop(f"{LOCK_PREFIX}deploy".encode())[0]) == expected.LOCK
    assert parse_record(JobRecord, items.pop(f"{JOB_PREFIX}report".encode())[0]) == expected.JOB
    assert items == {"clé".encode(): (b"\x00\xff", 3), b"changed": (b"new", 11)}


@pytest.mark.parametrize("release", SINCE_2_0, indirect=True)
def test_the_log_has_the_primary_the_runs_of_the_follower_hook_and_the_need_for_proof(data):
    store = Store()
    for entry in survey(str(data)).log.entries:
        apply_entry(store, entry)
    record = store.takeover
    assert (record.index, record.needs_proof, record.stop_time_ns) == (22, True, 4_000_000_000)
    primary = primary_store._parse(primary_store._find_value(store))
    assert_same_format(encode_record(primary), expected.STORED_PRIMARY)
    assert_same_format(encode_record(follower_runs._parse(store.get(FOLLOWER_KEY)[0])), expected.STORED_RUNS)


def test_the_side_files_are_read(release, data):
    contents = expected.FILES[release.name]
    assert read_origin(str(data)) == expected.ORIGIN_FILE
    assert side_files.read_join_target(str(data)) == expected.JOIN_TARGET
    assert side_files.read_peers(str(data)) == contents.peers
    assert side_files.DrainMarker(str(data)).is_on
    assert history_file.read(str(data / "history"), 10) == contents.history
    assert side_files.read_restart_record(str(data)) == contents.restart
    assert local_data.read(str(data)) == contents.database
    incidents = Incidents(str(data))
    incidents.refresh()
    assert (incidents.kills, incidents.failed_starts) == (contents.kills, contents.failed_starts)
    assert expected.open_last_run(data)[1] == contents.last_run_at


def test_the_journal_is_read_and_written_as_recorded(release, tmp_path):
    journal = expected.FILES[release.name].journal
    recorded = (release / "resources.json").read_bytes()
    (tmp_path / "resources.json").touch(0o600)
    (tmp_path / "resources.json").write_bytes(recorded)
    assert parse_journal(read_journal(str(tmp_path))) == journal
    assert_same_format(encode_journal(journal), recorded)


def test_p3_7_files_are_written_as_recorded_so_that_an_upgrade_can_be_rolled_back(
    release, data, tmp_path, monkeypatch
):
    # The checksums of a segment start from a random seed.
    segment, _ = decode_segment((data / "log/0000000001").read_bytes()[:SECTOR])
    monkeypatch.setattr("os.urandom", lambda size: segment.seed.to_bytes(size, "big"))
    expected.write_data_directory(tmp_path / "data", expected.FILES[release.name])
    for recorded in filter(Path.is_file, data.rglob("*")):
        written = tmp_path / "data" / recorded.relative_to(data)
        # A segment is padded with zeros, and its size is not part of the format.
        assert_same_format(written.read_bytes().rstrip(b"\0"), recorded.read_bytes().rstrip(b"\0"))
    assert expected.encode_backup() == (release / "backup.bin").read_bytes()


def test_a_daemon_serves_the_recorded_data_directory(release, tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        (host,) = cluster.hosts
        unpack_data(release, Path(host.settings["dataDir"]))
        host.start()
        assert get(host, "changed") == ("new", 11)
        assert host.request("get", key="clé")["revision"] == 3
        state = host.request("state")
        assert (state["clusterId"], state["instance"], state["incarnation"]) == ("cluster", "one", 5)
        assert {member["instance"] for member in host.request("status")["members"]} == {"one", "two"}


def test_the_recorded_backup_is_inspected_and_restored(release, tmp_path):
    backup = str(release / "backup.bin")
    found = json.loads(raftctl("inspect", "--json", backup).stdout)
    assert (found["clusterId"], found["index"], found["keys"]) == ("cluster", 10, 5)
    assert found["members"] == [expected.ADDRESS, expected.PEER_ADDRESS]
    with Cluster(tmp_path, 1) as cluster:
        (host,) = cluster.hosts
        assert host.raftctl("restore", backup).returncode == 0
        host.start()
        assert (get(host, "changed"), get(host, "deleted")) == (("old", 4), ("value", 10))


# --- what a running host has when its program is replaced


@pytest.fixture(params=recorded_host.HOSTS)
def host_version(request):
    return request.param


@pytest.fixture
def host(host_version, recordings, tmp_path, monkeypatch):
    """A copy of the recorded `host/`, whose `run/` stands in for /run/raftctl."""
    copy = shutil.copytree(recordings[host_version] / "host", tmp_path / "host")
    for link, target in json.loads((copy / "values.json").read_bytes()).get("links", {}).items():
        (copy / link).parent.mkdir(exist_ok=True)
        (copy / link).symlink_to(copy / target)
    monkeypatch.setattr(locate, "SYSTEM_RUNTIME", str(copy / "run"))
    return copy


host_since_2_0 = pytest.mark.parametrize("host_version", SINCE_2_0, indirect=True)


@pytest.mark.parametrize("name", recorded_host.SERVICES)
def test_a_recorded_unit_is_understood(host, name):
    service = recorded_host.SERVICES[name]
    text = installed_unit.read_units(str(host / "system"), service.config)[f"{name}.service"]
    assert installed_unit.split_origin(installed_unit.origin_of(text)) == (service.config, service.node)
    assert installed_unit.data_dirs_of(text) == (service.data_dir,)
    assert installed_unit.program_of(text) == service.program
    assert unit_file.runs(text, service.program)
    assert unit_file.Overrides.of_unit(text) == service.overrides
    assert unit_file.supports_dropins(text, name) == (service.overrides.run_as is None)


@pytest.mark.parametrize("name", recorded_host.SERVICES)
@pytest.mark.parametrize(
    ("key", "command"),
    [("ExecStart=", "start"), ("ExecReload=", "svcreload"), ("ExecStopPost=", "after-stop")],
)
def test_the_commands_of_a_recorded_unit_are_accepted(host, name, key, command):
    service = recorded_host.SERVICES[name]
    text = installed_unit.read_unit(str(host / f"system/{name}.service"))
    arguments = installed_unit.command_of(text, key)[len(service.program) :]
    assert commands.find_command(arguments) == command
    options = commands.parse(command, arguments)
    assert (options.config, options.node) == (service.config, service.node)


def test_the_recorded_drop_in_and_pin_belong_to_their_service(host, host_version):
    system = str(host / "system")
    assert sorted(dropins.read_installed(system, "raftctl")) == recorded_host.HOSTS[host_version].guarded
    assert dropins.read_installed(system, "second") == {}
    pin = f"{system}/system.slice.d/50-raftctl-app.target.conf"
    assert dropins.plan_pins(system, "raftctl", (), {}) == {pin: ""}
    assert dropins.plan_pins(system, "second", (), {}) == {}


@host_since_2_0
def test_the_recorded_drop_ins_have_their_spares_and_remember_the_need_for_a_session(host):
    installed = dropins.read_installed(str(host / "system"), "raftctl")
    assert installed == {unit: (host / f"system/{unit}.d/50-raftctl.conf").read_text() for unit in installed}
    assert [unit for unit, text in installed.items() if dropins._KEEPS_SESSIONS in text] == ["login.service"]


def test_the_recorded_flag_allows_a_start_and_does_not_count_as_made_by_hand(host):
    assert (guards.StartFlag("raftctl").is_allowed, guards.is_forced("raftctl")) == (True, False)


def test_the_flag_controls_a_unit_that_still_has_the_recorded_drop_in(host):
    text = (host / "system/app.target.d/50-raftctl.conf").read_text()
    (required,) = installed_unit.command_of(text, "ConditionPathExists=")
    flag = host / "run" / Path(required).relative_to("/run/raftctl")
    assert (guards.StartFlag("raftctl").forbid("app.target"), flag.exists()) == ("", False)
    # The recorded release takes an empty flag for an operator's.
    assert (guards.StartFlag("raftctl").allow("app.target"), flag.stat().st_size > 0) == ("", True)


@host_since_2_0
def test_the_recorded_flags_say_whether_the_lease_applies(host):
    states = [guards.FlagState(os.path.getsize(guards.flag_path(name))) for name in ("raftctl", "second")]
    assert states == [guards.FlagState.LEASED, guards.FlagState.DETACHED]


@host_since_2_0
def test_the_terms_of_the_recorded_keeper_are_read_and_written(host):
    node = recorded_host.load_node(host)
    assert LeaseFile(node).read() == recorded_host.TERMS
    file = host / "run/raftctl.d/lease-2/terms"
    recorded = file.read_bytes()
    file.unlink()
    recorded_host.write_terms(node)
    assert file.read_bytes() == recorded


@host_since_2_0
def test_the_recorded_keeper_uses_the_files_that_the_supervisor_provides(host):
    """A keeper outlives an upgrade."""
    pipe = Path(keeper.KeeperUnit(mock.Mock(config=recorded_host.load_node(host)), None)._pipe)
    script = pipe.with_name("keeper.sh").read_text()
    for name, value in keeper.script_environment("raftctl", "/data").items():
        script = script.replace(f'"${name}"', value)
    uses = f"exec 3<> {pipe.name}\n", f"(sh {keeper.DEMOTE} ", f"grep -qx {DATABASE} "
    assert [each for each in uses if each not in script] == []


@host_since_2_0
def test_the_record_of_a_deployment_is_read_and_written(host, monkeypatch):
    file = host / "etc/.deployed"
    monkeypatch.setattr(host_state, "DEPLOY_RECORD", str(file))
    assert host_state.read_record() == recorded_host.DEPLOYED
    recorded = file.read_bytes()
    file.unlink()
    host_state.write_record(recorded_host.DEPLOYED)
    assert_same_format(file.read_bytes(), recorded)


def test_the_recorded_emergency_file_is_read_and_written(host, host_version):
    sample = recorded_host.HOSTS[host_version].emergency
    assert emergency.read(recorded_host.DATA_DIR) == sample
    (file,) = (host / "run").glob("emergency-*.json")
    recorded = file.read_bytes()
    file.unlink()
    emergency.write(recorded_host.DATA_DIR, sample)
    assert_same_format(file.read_bytes(), recorded)


def test_the_recorded_marker_ends_the_emergency(host):
    data_dir = str(host / "data")
    os.rename(emergency.path_of(recorded_host.DATA_DIR), emergency.path_of(data_dir))
    assert emergency.read(data_dir) == Emergency()


def test_the_record_of_a_running_node_is_read(host, monkeypatch):
    def held_by_the_node(*_):
        raise BlockingIOError

    monkeypatch.setattr(os, "lockf", held_by_the_node)
    node = running._read_node(recorded_host.CONFIG, recorded_host.DATA_DIR)
    assert (node.address, node.service_name, node.takeover_delay) == (expected.ADDRESS, "raftctl", 7000)
    assert (node.command_host, node.command_port, node.user) == ("127.0.0.2", 6, "root")
    assert node.matches("h1")


native_bytes = pytest.mark.skipif(sys.byteorder != "little", reason="recorded on a little-endian host")


@native_bytes
def test_the_recorded_lease_state_is_read(host):
    with contextlib.closing(LeaseState.attach(os.open(host / "lease-state.bin", os.O_RDWR))) as shared:
        assert (shared.read(), shared.groups()) == (recorded_host.LEASE, recorded_host.GROUPS)


@native_bytes
def test_a_node_writes_the_lease_state_as_the_recorded_supervisor_reads_it(host):
    file = host / "lease-state.bin"
    recorded = file.read_bytes()
    file.write_bytes(recorded[:8].ljust(len(recorded), b"\0"))  # only the magic number
    with contextlib.closing(LeaseState.attach(os.open(file, os.O_RDWR))) as shared:
        shared.publish(PublishedLease())
        shared.publish_groups(())
        recorded_host.publish(shared)
    assert file.read_bytes() == recorded


def test_a_node_starts_with_the_arguments_of_the_recorded_supervisor(host, monkeypatch):
    recorded = json.loads((host / "values.json").read_bytes())["nodeArguments"]
    config = recorded_host.write_config(host)
    (host / "stdin").write_bytes(b"the configuration in the form of another release\n")
    started = []
    monkeypatch.setattr("raftctl.server.main.run", lambda *arguments: started.extend(arguments))
    with open(host / "stdin", "rb") as stdin:
        monkeypatch.setattr("raftctl.server.main._STANDARD_INPUT", stdin.fileno())
        cli.run([config if each == recorded_host.CONFIG else each for each in recorded])
    node, supervisor_fd, lease_fd, _ = started
    assert (str(node.address), node.name, supervisor_fd, lease_fd) == (expected.ADDRESS, "h1", 5, 6)


def test_values_that_both_releases_compute_are_the_same(host):
    """With other digests, `doctor` would report during an upgrade that the hosts' scripts differ."""
    recorded = json.loads((host / "values.json").read_bytes())
    assert ipc._supervisor_name(recorded_host.DATA_DIR) == recorded["supervisorSocket"]
    assert locate.sockets_of(recorded_host.DATA_DIR)[0] == recorded["commandSocket"].replace(
        "/run/raftctl", str(host / "run")
    )
    assert recorded_host.digest_scripts(host) == recorded["scriptDigests"]
    shared = recorded.get("shared", {})
    assert without_additions(recorded_host.compute_shared(host), shared) == shared
