"""`after-stop`: proving that the node has exited, then sending RELEASE and stopping what it left behind."""

from __future__ import annotations

import argparse
import contextlib
import errno
import json
import logging
import os
import shutil
import signal
import socket
import subprocess
import threading
import time

import pytest
from support.fakes.release_peer import Peer
from support.journal_file import write_journal
from support.live.cluster import NEVER_S

from raftctl.cli import after_stop
from raftctl.cli.after_stop import Cleanup, ExitedNode
from raftctl.cli.main import main
from raftctl.cluster import hello
from raftctl.config.schema import NodeConfig
from raftctl.failover.journal import encode_journal, parse_journal
from raftctl.failover.model import Journal, Kind, Notice, Resource, Script
from raftctl.failover.notices import decode_notice
from raftctl.lease_state import LeaseState
from raftctl.raft.messages import HardState, Release, Write
from raftctl.storage.datadir import decode_identity, encode_identity, open_directory
from raftctl.storage.datadir_origin import Origin, write_origin
from raftctl.storage.side_files import write_peers
from raftctl.storage.wal import Wal
from raftctl.storage.wal_recovery import read_term
from raftctl.supervisor.peer_notify import Sender
from raftctl.util import process_groups
from raftctl.util.addresses import Address
from raftctl.util.errors import UsageError


def journal(follower=None, **fields):
    """Return the journal of record 12 in term 7."""
    resources = (Resource(Kind.SCRIPT, "hooks", 30 * SECOND, stop=follower),)
    return Journal("n1", 12, 7, resources=resources)._replace(**fields)


def save(directory, content):
    write_journal(directory, encode_journal(content))


# --- the proof


@pytest.fixture
def data(tmp_path, short_segments):
    """The data directory of a leader that was killed in term 7, in its second incarnation."""
    path = str(tmp_path / "data")
    for _ in range(2):
        directory = open_directory(path, new_instance=lambda: "n1")
        directory.adopt_cluster("c" * 32)
        wal, _ = Wal.open(directory.log_path, "n1")
        wal.append(Write(1, HardState(7, "n1", 0), ()))
        wal.close()
        directory.close()
    write_peers(path, [{"address": "tcp://h2:8089", "ip": ["127.0.0.1"], "port": 1}])
    save(path, journal())
    return path


def verify_exited(path, caplog):
    caplog.set_level(logging.INFO)
    with contextlib.ExitStack() as held:
        return after_stop._verify_exited(held, node_of(path), LOG, ((), ()))


def test_p4_exited_node_is_described_by_its_data_directory(data, caplog):
    found = verify_exited(data, caplog)
    assert (found.sender[1:], found.read_term()) == (("c" * 32, "n1", 2), 7)
    assert [endpoint.address for endpoint in found.endpoints] == ["tcp://h2:8089"]
    assert found.journal == journal()


def test_p6_older_release_cleans_up_after_a_newer_one(data, caplog):
    directory = open_directory(data, new_instance=lambda: "n1")
    directory.adopt_level(255)
    directory.close()
    found = verify_exited(data, caplog)
    assert (found.sender.incarnation, found.journal) == (3, journal())


def test_p4_nothing_is_done_while_the_directory_is_locked(data, caplog, monkeypatch):
    """Pitfall 1.3."""
    monkeypatch.setattr(after_stop, "_LOCK_TIMEOUT_S", 0.0)
    holder = open_directory(data, new_instance=lambda: "n1")
    assert verify_exited(data, caplog) is None
    assert "is in use by another raftctl" in caplog.text
    holder.close()


def test_p4_a_copy_of_the_directory_proves_nothing(data, caplog):
    """Pitfall 1.3."""
    shutil.copytree(data, data + "2")
    assert verify_exited(data + "2", caplog) is None
    assert "this one was copied from" in caplog.text


def test_p4_directory_from_an_earlier_boot_proves_nothing(data, caplog):
    """Pitfall 1.3."""
    name = os.path.join(data, "instance")
    with open(name, "rb") as file:
        found, _ = decode_identity(file.read())
    with open(name, "wb") as file:
        file.write(encode_identity(found._replace(boot_id="another")))
    assert verify_exited(data, caplog) is None
    assert "before this host was booted" in caplog.text


def test_missing_directory_is_not_created(tmp_path, caplog):
    assert verify_exited(str(tmp_path / "none"), caplog) is None
    assert os.listdir(tmp_path) == [] and not caplog.text


def test_inaccessible_directory_is_skipped(data, caplog, monkeypatch):
    """systemd also runs after-stop when the start failed for this reason."""

    def fail(path, deadline_s):
        raise PermissionError(errno.EACCES, "Permission denied", f"{path}/lock")

    monkeypatch.setattr(after_stop, "locked_directory", fail)
    assert verify_exited(data, caplog) is None
    assert caplog.messages[-1] == f"skipping cleanup: {data}/lock: permission denied"


def test_corrupt_log_prevents_release_but_not_cleanup(data, caplog):
    log = os.path.join(data, "log")
    with open(os.path.join(log, min(os.listdir(log))), "r+b") as file:
        file.write(b"\xff" * 64)
    found = verify_exited(data, caplog)
    assert (found.read_term(), found.journal.record) == (0, 12)
    assert "cannot release the term" in caplog.text


def test_term_is_read_from_the_newest_record(data):
    assert read_term(os.path.join(data, "log"), "n1") == 7


def test_node_option_works_without_the_local_address(tmp_path, monkeypatch):
    path = tmp_path / "config.json"
    path.write_text(
        json.dumps(
            {
                "clusterNodes": ["tcp://192.0.2.1:8089", "tcp://192.0.2.2:8089"],
                "insecure": True,
                "dataDir": str(tmp_path / "data"),
            }
        )
    )
    done = []
    monkeypatch.setattr(after_stop, "clean_up", done.append)
    options = argparse.Namespace(config=str(path), node="tcp://192.0.2.2:8089", lease_fd=None, data_dir=None)
    assert after_stop.run(options) == 0 and done == [[]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "started_as, lookups",
    [
        ("tcp://h2.invalid:8089", 0),
        ("tcp://h4.invalid:8089", 2),  # the list has changed since the start
        (None, 2),
    ],
)
def test_p6_service_finds_its_node_without_dns(data, tmp_path, monkeypatch, started_as, lookups):
    """DNS timeouts take minutes, during which the old leader's resources would overlap with the new one's."""
    path = tmp_path / "config.json"
    path.write_text(
        json.dumps(
            {
                "clusterNodes": ["tcp://h1.invalid:8089", "tcp://h2.invalid:8089"],
                "insecure": True,
                "dataDir": data,
            }
        )
    )
    if started_as:
        write_origin(data, Origin(str(path), started_as))
    names = []
    done = []

    def getaddrinfo(host, *_, **__):
        names.append(host)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(
        after_stop, "clean_up", lambda found: done.extend(str(node.sender.node.address) for node in found)
    )
    options = argparse.Namespace(config=str(path), node=None, lease_fd=None, data_dir=None)
    if lookups:
        with pytest.raises(UsageError, match="no entry of"):
            after_stop.run(options)
    else:
        assert after_stop.run(options) == 0 and done == [started_as]
    assert len(names) == lookups
    path.write_text(json.dumps({**json.loads(path.read_text()), "secretFile": "none"}))
    with pytest.raises(UsageError, match="none: no such file"):
        after_stop.run(options)
    assert len(names) == lookups, "an invalid file causes no lookups"


def test_p6_unusable_log_file_does_not_prevent_cleanup(data, tmp_path, monkeypatch, capfd):
    path = tmp_path / "config.json"
    path.write_text(
        json.dumps(
            {"address": "tcp://127.0.0.1:8089", "dataDir": data, "logFile": str(tmp_path / "none" / "log")}
        )
    )
    done = []
    monkeypatch.setattr(after_stop, "clean_up", lambda found: done.extend(node.journal for node in found))
    assert after_stop.run(argparse.Namespace(config=str(path), node=None, lease_fd=None, data_dir=None)) == 0
    assert done == [journal()]
    assert str(tmp_path / "none" / "log") in capfd.readouterr().err


def broken(keys, tmp_path):
    return json.dumps(keys).replace("dataDir", "dataDri")


def open_secret(keys, tmp_path):
    (tmp_path / "secret").write_text("s" * 32)
    (tmp_path / "secret").chmod(0o644)
    return json.dumps(keys)


def elsewhere(keys, tmp_path):
    return json.dumps({**keys, "dataDir": str(tmp_path / "new")})


def without_events(keys, tmp_path):
    return json.dumps(keys)


@pytest.mark.slow
@pytest.mark.parametrize("changed", [None, broken, open_secret, elsewhere, without_events])
def test_p6_resources_are_stopped_even_if_the_configuration_has_changed(data, tmp_path, changed):
    """Otherwise they would keep running alongside those of the next leader."""
    path = tmp_path / "config.json"
    write_origin(data, Origin(str(path), "tcp://127.0.0.1:8089"))
    hook = script(tmp_path, "role.sh", f"sleep 0.2; echo $RAFTCTL_EVENT $RAFTCTL_TERM >> {tmp_path}/ran\n")
    save(data, journal(hook))
    if changed:
        path.write_text(changed({"address": "tcp://127.0.0.1:8089", "dataDir": data}, tmp_path))
    assert main(["-c", str(path), "after-stop", "--data-dir", data]) == 0
    assert (tmp_path / "ran").read_text() == "follower 7\n"
    assert not os.path.exists(os.path.join(data, "resources.json"))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root checks who can write the directory")
def test_root_runs_nothing_from_a_journal_that_others_could_have_written(data, tmp_path, monkeypatch):
    ran = []
    monkeypatch.setattr(after_stop, "clean_up", ran.append)
    write_origin(data, Origin(str(tmp_path / "none.json"), "tcp://127.0.0.1:8089"))
    monkeypatch.setenv("SERVICE_RESULT", "signal")
    argv = ["-c", str(tmp_path / "none.json"), "after-stop", "--data-dir", data]
    assert (main(argv), len(ran)) == (0, 1)
    os.chown(data, 1234, 0)
    assert (main(argv), len(ran)) == (2, 1)


def test_invalid_configuration_is_an_error_without_a_journal(data, tmp_path, capfd):
    write_origin(data, Origin(str(tmp_path / "none.json"), "tcp://127.0.0.1:8089"))
    os.remove(os.path.join(data, "resources.json"))
    assert main(["-c", str(tmp_path / "none.json"), "after-stop", "--data-dir", data]) == 2
    assert "none.json: no such file" in capfd.readouterr().err


def test_groups_are_read_from_the_inherited_lease_state():
    lease_state = LeaseState.create()
    resource = process_groups.of(os.getpid())
    other = process_groups.of(os.getppid())
    lease_state.publish_groups((resource,), (other,))
    assert after_stop._read_lease_state(os.dup(lease_state.fd)) == ((resource,), (other,))
    lease_state.close()


SECOND = 1_000_000_000
LOG = logging.getLogger("test cleanup")


def node_of(directory, events=()):
    return NodeConfig(
        "",
        Address("h1", 1),
        "h1",
        "h1",
        None,
        "h1",
        (),
        1,
        2,
        3,
        None,
        str(directory),
        False,
        None,
        "info",
        events,
        None,
        (),
        True,
        "x",
        "",
        None,
    )


@pytest.fixture
def peer():
    made = Peer("tcp://h2:8089")
    yield made
    made.join()


def exited(peer, *, term=7, left=None, named=(), node=None, others=()):
    endpoints = (peer.endpoint(),) if peer else ()
    sender = Sender(node or node_of("/none"), "c" * 32, "n1", 3)
    return ExitedNode(sender, LOG, lambda: term, endpoints, left, named, others)


def test_p4_release_carries_the_last_incarnation_and_term(peer):
    after_stop.clean_up([exited(peer)])
    assert peer.join().frames == [(hello.RAFT, Release("n1", 3, 7))]
    assert peer.hellos[0].role == hello.SUPERVISOR


@pytest.mark.slow
def test_p4_release_times_out_after_one_second(tmp_path):
    """The peer's kernel accepts the connection, so only that timeout can end the wait for its hello."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        hung = argparse.Namespace(
            endpoint=lambda: after_stop.PeerEndpoint("tcp://h2:1", ("127.0.0.1",), listener.getsockname()[1])
        )
        started = time.monotonic()
        after_stop.clean_up([exited(hung)])
        assert time.monotonic() - started > 0.9


def script(directory, name, text):
    path = directory / name
    path.write_text("#!/bin/sh\n" + text)
    path.chmod(0o755)
    return Script((str(path),), NEVER_S * SECOND, 0)


@pytest.fixture
def group():
    """A process group that ignores SIGTERM."""
    process = subprocess.Popen(
        ["/bin/sh", "-c", "trap '' TERM; echo ready; while :; do sleep 0.1; done"],
        start_new_session=True,
        stdout=subprocess.PIPE,
    )
    assert process.stdout.readline() == b"ready\n"
    yield process
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait(20)
    process.stdout.close()


def test_p6_stopping_resources_does_not_wait_for_the_log(tmp_path, peer, monkeypatch):
    """Reading a full segment takes 250 ms. Here the read lasts until `follower` has run."""
    hook = script(tmp_path, "follower", f"echo ran > {tmp_path}/ran\n")

    def read():
        end = time.monotonic() + 5
        while not (tmp_path / "ran").exists() and time.monotonic() < end:
            time.sleep(0.01)
        return 7 if (tmp_path / "ran").exists() else 6

    given = exited(peer, left=journal(hook, record=0, term=0), node=node_of(tmp_path))
    after_stop.clean_up([given._replace(read_term=read)])
    assert peer.join().frames == [(hello.RAFT, Release("n1", 3, 7))]


def test_p4_journal_term_is_released_first_and_a_later_log_term_afterward(monkeypatch):
    released = []
    unblock = threading.Event()
    monkeypatch.setattr(
        after_stop.PeerNotifier,
        "release",
        lambda notifier, sender, term, endpoints: (released.append(term), unblock.set()),
    )
    for term in (7, 9):
        unblock.clear()
        given = exited(None, left=journal(record=0))
        after_stop.clean_up([given._replace(read_term=lambda term=term: unblock.wait(20) and term)])
    after_stop.clean_up([exited(None, left=journal(instance="another", term=8))])
    assert released == [7, 7, 9, 7]


def test_p4_reading_the_log_times_out(monkeypatch, caplog):
    monkeypatch.setattr(after_stop, "_READ_TIMEOUT_NS", SECOND // 20)
    unblock = threading.Event()
    after_stop.clean_up([exited(None)._replace(read_term=unblock.wait)])
    assert "cannot release the term: timed out reading the log" in caplog.text
    unblock.set()


def test_internal_error_while_reading_the_log_propagates(tmp_path):
    def read():
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        after_stop.clean_up([exited(None)._replace(read_term=read)])


def test_p5_other_groups_are_terminated_without_delaying_follower(tmp_path, group, monkeypatch, caplog):
    """The group outlasts the test unless `follower` ends it, with a signal that the cleanup never sends."""
    monkeypatch.setattr(after_stop, "GRACE_NS", NEVER_S * SECOND)
    hook = script(tmp_path, "follower", f"kill -USR1 {group.pid}\n")
    node = node_of(tmp_path, (("follower", hook),))
    others = (process_groups.of(group.pid),)
    after_stop.clean_up([exited(None, left=journal(hook), others=others, node=node)])
    assert group.poll() == -signal.SIGUSR1
    assert f"terminating leftover process group {group.pid}" in caplog.messages


def test_p5_other_group_that_ignores_sigterm_is_killed(group, monkeypatch):
    monkeypatch.setattr(after_stop, "GRACE_NS", SECOND // 20)
    after_stop.clean_up([exited(None, others=(process_groups.of(group.pid),))])
    assert not process_groups.is_alive(group.pid)


def test_group_with_a_reused_pid_is_left_alone(group):
    other = process_groups.of(group.pid)._replace(start_ticks=1)
    after_stop.clean_up([exited(None, named=(other,))])
    assert group.poll() is None


def test_p6_without_a_journal_no_hook_runs(tmp_path):
    hook = script(tmp_path, "follower", f"echo $RAFTCTL_EVENT >> {tmp_path}/ran\n")
    after_stop.clean_up([exited(None, node=node_of(tmp_path, (("follower", hook),)))])
    assert not (tmp_path / "ran").exists()


@pytest.fixture
def notices(monkeypatch):
    sent = []
    monkeypatch.setattr(Cleanup, "_notify", lambda cleanup, body: sent.append(decode_notice(body)))
    return sent


@pytest.mark.slow
@pytest.mark.parametrize("published", [False, True])
def test_p6_leftover_groups_are_killed_before_follower_runs_and_peers_are_kept_waiting(
    tmp_path, group, notices, published
):
    hook = script(tmp_path, "follower", f"cut -d' ' -f3 /proc/{group.pid}/stat > {tmp_path}/state\n")
    groups = (process_groups.of(group.pid),)
    left = journal(hook, groups=() if published else groups)
    save(tmp_path, left)
    after_stop.clean_up([exited(None, left=left, named=groups if published else (), node=node_of(tmp_path))])
    assert (tmp_path / "state").read_text() == "Z\n" and not (tmp_path / "resources.json").exists()
    assert len(notices) > 2 and set(notices[:-1]) == {(Notice.STOPPING, 12)}
    assert notices[-1] == (Notice.STOPPED, 12)


@pytest.mark.parametrize("required, notice", [(False, Notice.STOPPED), (True, Notice.STOP_FAILED)])
def test_p6_only_a_required_follower_that_fails_is_a_failed_stop(tmp_path, notices, required, notice):
    left = journal(script(tmp_path, "follower", "exit 1\n")._replace(required=required))
    save(tmp_path, left)
    after_stop.clean_up([exited(None, left=left, node=node_of(tmp_path))])
    path = tmp_path / "resources.json"
    assert notices[-1] == (notice, 12) and path.exists() == required
    assert not required or parse_journal(path.read_text()).stop_failures == 1


def test_p6_the_journal_of_another_instance_closes_no_record(tmp_path, notices):
    after_stop.clean_up([exited(None, left=journal(instance="another"), node=node_of(tmp_path))])
    assert notices == []


def test_p6_during_a_pause_the_term_is_released_and_resources_are_left_alone(tmp_path, peer, group):
    groups = (process_groups.of(group.pid),)
    left = journal(
        script(tmp_path, "follower", f"touch {tmp_path}/ran\n"), groups=groups, pause=21, intact=True
    )
    save(tmp_path, left)
    after_stop.clean_up([exited(peer, left=left, named=groups, node=node_of(tmp_path))])
    assert peer.join().frames == [(hello.RAFT, Release("n1", 3, 7))]
    assert group.poll() is None and not (tmp_path / "ran").exists()
    assert parse_journal((tmp_path / "resources.json").read_text()) == left
