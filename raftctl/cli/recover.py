"""`recover`: after the loss of a majority for good, a survivor begins a new cluster with its data.

The node is stopped. Nothing changes before all other members were asked, and an operator has confirmed it.
All of the log counts, also what is not known here to be committed: a majority may have had it. `restore`
begins its cluster in the same way.

Nobody can lead the former cluster, nor change its members. Whether the others are lost for good no host can
see, as a cut network looks the same: that an operator says. All that can be seen is judged by pure functions,
which the simulator runs too: every other member is either named as lost, and silent, or it answers, and its
log is no newer. "Newer" is that of elections (Raft §5.4.1): of several survivors, the one with the newest log
holds every committed entry that any of them holds.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Callable, NamedTuple

from raftctl.base import clock
from raftctl.base.addresses import Address, parse
from raftctl.base.errors import PeerFault, RaftctlError, UsageError
from raftctl.base.exit_status import DONE
from raftctl.base.instants import Instant
from raftctl.base.quantities import SECOND
from raftctl.cli import installed_unit, output
from raftctl.cli.stopped_node import LOCK_S, become_owner, explained, find_node
from raftctl.cluster.client_requests import apply_entry
from raftctl.cluster.hello_message import GUARDIAN, VERSION, Hello
from raftctl.config.keys import NodeConfig
from raftctl.disk.data_dir import Identity, encode_identity, locked_directory, why_too_new
from raftctl.disk.data_dir_rename import move_away
from raftctl.disk.disk_io import SYSTEM, Files, PlacedFault, guarded
from raftctl.disk.history_file import append_entries
from raftctl.disk.replace_all_data import replace_data
from raftctl.disk.snapshot_files import Snapshots
from raftctl.disk.wal import Wal
from raftctl.net.peer_handshake import Handshake
from raftctl.net.peer_links import describe
from raftctl.raft import configuration as configurations
from raftctl.raft.configuration import Configuration, Member
from raftctl.raft.core import Core
from raftctl.raft.inputs import Restored, Timing
from raftctl.raft.messages import ORIGIN, TERM_JUMP, HardState, Instance, Position, SnapshotMark, Write
from raftctl.raft.quorum import is_quorum
from raftctl.store.snapshot_format import load
from raftctl.store.state_machine import Store
from raftctl.store.takeover_record import Pause

# So long the other members have to answer.
PROBE_S = 3.0
_CHUNK = 4096
# For the last word of a thread whose own time is over.
_GRACE_S = 0.2

# 2020-01-01, as Unix time.
_BEGIN_S = 1_577_836_800
# On average over the years no cluster writes more, nor elects more than one leader a second.
_WRITES_A_SECOND = 10_000
_TERMS_MORE, _INDEXES_MORE = 10**6, 10**9


class Found(NamedTuple):
    """What is at an address. `hello`: of the node that has proven itself there; None: none has, and `problem`
    says why. `is_up`: something accepts connections there."""

    hello: Hello | None
    problem: str = ""
    is_up: bool = False


class Survivor(NamedTuple):
    """What the data directory holds. `store`: as of `last`, the end of its log."""

    configuration: Configuration
    last: Position
    store: Store


def run(options: argparse.Namespace) -> int:
    """Begin the new cluster; print what to do next."""
    node = find_node(options)
    names = list(dict.fromkeys(name.strip() for name in options.lost.split(",") if name.strip()))
    if not names:
        raise UsageError("--lost names nobody; name the members that are gone for good: --lost h2,h3")
    become_owner(node)
    with contextlib.ExitStack() as held:
        with explained(node):
            left = held.enter_context(locked_directory(node.data_dir, deadline_s=LOCK_S))
            survivor = read_survivor(node, left.identity)
        lost = find_members(survivor.configuration, left.identity.instance, names)
        found = _ask_others(node, left.identity, survivor, lost)
        _warn(node, survivor, lost, found)
        output.confirm(f"{node.address.short} begins a new cluster now", node.address.short,
                       is_given=options.yes)
        if not options.yes:         # hosts may have come up, and have a leader, before somebody had typed it
            found = _ask_others(node, left.identity, survivor, lost)
        time.sleep(longest_lease_ns(found) / SECOND)
        # What its guardian left to be ended is still that of this directory, and of this boot.
        begin_cluster(node, left.identity, survivor.store, survivor.last, f"recover --lost {options.lost}",
                      as_json=options.json)
    if node.fence_is_required:
        _name_awaited(survivor.store, lost)
    return DONE


def _name_awaited(store: Store, lost: Sequence[Member]) -> None:
    """Say which of the `lost` members has to be proved off, as the new cluster knows no name of it."""
    last = store.takeover
    for member in lost:
        if last and not last.done and last.instance == member.instance:
            output.report(f"{parse(member.address).short} may still run the application; if it is surely "
                          f"off, type this after the start: raftctl fence confirm {member.instance[:8]}")


def read_survivor(node: NodeConfig, identity: Identity, files: Files = SYSTEM) -> Survivor:
    """Return what the directory holds, whose lock is held; raise `RaftctlError` where a start would.

    As a start does, it cuts a torn tail and sets a damaged snapshot aside.
    """
    if not identity.cluster_id:
        raise UsageError(f"{node.data_dir}: is in no cluster; there is nothing to recover")
    problem = why_too_new(node.data_dir, identity.level)
    if problem:
        raise RaftctlError(problem)
    try:
        return _read(node, identity, files)
    except PlacedFault as fault:
        if isinstance(fault.__cause__, OSError):
            raise               # the disk refuses; what is on it may be sound
        raise RaftctlError(f"{fault.path}: {fault.why}; if no other host has sound data, begin anew with the "
                           f"newest snapshot: {move_away(node.data_dir)}, then raftctl "
                           "restore with the last file in its folder snapshots") from fault


def _read(node: NodeConfig, identity: Identity, files: Files) -> Survivor:
    with contextlib.closing(Snapshots.open(os.path.join(node.data_dir, "snapshots"), files)) as snapshots:
        wal, found = Wal.open(os.path.join(node.data_dir, "log"), identity.instance, files, must_exist=True,
                              snapshots=snapshots)
        wal.close()
        restored = Restored(found.hard_state, found.entries, found.base, snapshots.marks[::-1],
                            found.committed)
        # It only reads its log: no time passes for it.
        core = Core(identity.instance, identity.incarnation,
                    Timing(node.heartbeat_ns, node.election_min_ns, node.election_max_ns), restored,
                    Instant(0, 0), lambda: 0.0)
        store = Store(load(snapshots.body(snapshots.marks[0]))) if snapshots.marks else Store()
    if core.view().removed != ORIGIN:
        raise RaftctlError(f"{node.address} was removed from its cluster, and may lack what came since; "
                           "start it, and raftctl backup --stale writes what it has")
    for entry in (*core.take_known(), *core.undecided()):
        apply_entry(store, entry)
    return Survivor(core.configuration, core.durable[1], store)


def _ask_others(node: NodeConfig, own: Identity, survivor: Survivor, lost: tuple[Member, ...]
                ) -> dict[str, Found]:
    """Return what is at the addresses of the others; raise `RaftctlError` where that forbids a new cluster.
    """
    others = {parse(member.address) for member in survivor.configuration.members
              if member.instance != own.instance}
    listed = {address for address in node.cluster_nodes if address != node.address}
    found = probe(sorted(others | listed), node.address, node.secrets, PROBE_S)
    problem = why_not(survivor.configuration, own.instance, survivor.last, lost, found)
    if problem:
        raise RaftctlError(f"{problem}; nothing was changed")
    return found


def _warn(node: NodeConfig, survivor: Survivor, lost: tuple[Member, ...], found: dict[str, Found]) -> None:
    own, names = node.address.short, " and ".join(parse(member.address).short for member in lost)
    up = [parse(member.address).host for member in lost if "refused" in found[member.address].problem]
    for host in up:
        output.report(f"{host} is up, and raftctl does not run there: if its disk is whole, it is not lost; "
                      "start raftctl there instead")
    last = survivor.last
    for line in (
        f"{own} will begin a new cluster, alone, with all that its log holds: up to entry {last.index} of "
        f"term {last.term}, keys: {survivor.store.count}",
        f"what {names} acknowledged after that is lost; raftctl history says until when this host had a "
        "leader",
        f"{names} must be off now: where they only can't be reached from here, they lead on, and there are "
        "two clusters",
        "before raftctl starts on any other host again, move its data directory away there, as in: "
        f"{move_away(node.data_dir)}; it then joins this host by itself",
    ):
        output.report(line)


# --- the other members: one handshake with each

def probe(addresses: Sequence[Address], own: Address, secrets: tuple[bytes, ...],
          timeout_s: float) -> dict[str, Found]:
    """Return what is at each address, asked all at once; blocks for `timeout_s` at most, also for look-ups.

    `own`: what to call ourselves. We come as a guardian does, which speaks for a node that has ended: so
    nobody takes this for a member that is back, and remembers it (P7).
    """
    hello = Hello(VERSION, GUARDIAN, "", str(own), "", clock.draw_id(), 1, "")
    deadline_s = time.monotonic() + timeout_s
    found = {str(address): Found(None, "no answer") for address in addresses}
    faults: list[BaseException] = []

    def ask(address: Address) -> None:
        try:
            found[str(address)] = _ask(address, hello, secrets, deadline_s)
        except BaseException as fault:
            faults.append(fault)                        # raised below: nobody is silent for a fault of ours

    threads = [threading.Thread(target=ask, args=(address,), daemon=True) for address in addresses]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline_s + _GRACE_S - time.monotonic(), 0))          # a look-up may hang
    if faults:
        raise faults[0]
    return dict(found)


def _ask(address: Address, own: Hello, secrets: tuple[bytes, ...], deadline_s: float) -> Found:
    try:
        sock = socket.create_connection(address, timeout=_left(deadline_s))
    except (OSError, UnicodeError) as error:
        return Found(None, describe(error))
    with sock:
        try:
            return Found(_shake(sock, Handshake(True, own, secrets, lambda ours, theirs: None), deadline_s),
                         is_up=True)
        except (OSError, PeerFault) as error:
            return Found(None, describe(error), is_up=True)


def _shake(sock: socket.socket, side: Handshake, deadline_s: float) -> Hello:
    while side.result is None:
        sock.sendall(side.outgoing())
        sock.settimeout(_left(deadline_s))
        side.receive(sock.recv(_CHUNK))
    return side.result.theirs


def _left(deadline_s: float) -> float:
    return max(deadline_s - time.monotonic(), 0.001)


# --- may it begin? pure functions

def find_members(configuration: Configuration, own: Instance, names: Sequence[str]) -> tuple[Member, ...]:
    """Return the members that an operator calls `names`: by address, host:port or host.

    Raises `UsageError` for one that fits no other member than `own`, or several.
    """
    others = [member for member in configuration.members if member.instance != own]
    if not others:
        raise UsageError("this host is the only member of its cluster, and needs no recovery: start it")
    found = []
    for name in names:
        meant = [member for member in others if parse(member.address).is_called(name)]
        if len(meant) != 1:
            known = ", ".join(parse(member.address).short for member in others)
            what = "fits several members" if meant else "is no other member of the cluster"
            raise UsageError(f'--lost: "{name}" {what}; the others are: {known}')
        found += meant
    return tuple(found)


def why_not(configuration: Configuration, own: Instance, last: Position, lost: Sequence[Member],
            found: Mapping[str, Found]) -> str:
    """Return why the member `own`, whose log ends at `last`, must not begin a new cluster; "" where it may.

    `found`: by address, for each other member, and for hosts of the file's list. A host that missed the last
    changes of members may not know another survivor as one.
    """
    left = [member for member in configuration.members if member not in lost]
    if is_quorum([member.instance for member in left], configuration.voters):
        names = " and ".join(member.address for member in left)
        return (f"{names} are a majority of the voters and need no recovery: start raftctl there, they elect "
                "a leader; then remove the lost ones: raftctl remove NAME")
    for member in configuration.members:
        if member.instance != own:
            judge = _judge_lost if member in lost else _judge_survivor
            problem = judge(configuration.cluster_id, last,
                            _answer_of(member, configuration.cluster_id, found))
            if problem:
                return f"{member.address} {problem}"
    for address, answer in sorted(found.items()):
        if configuration.at_address(address) is not None:
            continue
        if answer.hello is None and answer.is_up:
            return (f"{address} is up, and may have a cluster ({answer.problem}): mend that, or stop raftctl "
                    "there first")
        problem = _judge_survivor(configuration.cluster_id, last, answer) if answer.hello else ""
        if problem:
            return f"{address} {problem}"
    return ""


def _answer_of(member: Member, cluster_id: str, found: Mapping[str, Found]) -> Found:
    """Return what `member` says: it may have moved, and another one be at its address since."""
    there = found[member.address]
    if there.hello and there.hello.cluster_id == cluster_id and there.hello.instance != member.instance:
        there = Found(None, "another member is there")
    return next((answer for answer in found.values()
                 if answer.hello and answer.hello.instance == member.instance), there)


def _judge_lost(cluster_id: str, last: Position, found: Found) -> str:
    if found.hello is None:
        return (f"is not lost: something answers there ({found.problem}); switch that host off, or stop "
                "raftctl on it" if found.is_up else "")
    if found.hello.cluster_id == cluster_id:
        return ("is not lost: its node runs. If it and others still have a leader, this host joins them: see "
                "raftctl status there; if its data is to be given up all the same, stop raftctl there first")
    return _judge_other_cluster(found.hello)


def _judge_survivor(cluster_id: str, last: Position, found: Found) -> str:
    if found.hello is None:
        return (f"is not named as lost, and does not answer ({found.problem}): start raftctl there, so that "
                "its log can be compared with this one; or name it as well, if it is gone for good")
    if found.hello.cluster_id != cluster_id:
        return _judge_other_cluster(found.hello)
    if found.hello.last > last:
        return (f"has the newer log, up to {found.hello.last}, this host up to {last}: recover that one, and "
                "nothing is lost that only it has")
    return ""


def _judge_other_cluster(hello: Hello) -> str:
    if not hello.cluster_id:
        return ""           # an empty disk, which waits for a cluster
    return (f"belongs to cluster {hello.cluster_id} by now: it was recovered already. This host joins that "
            "one with an empty disk: move its data directory away and start it")


def longest_lease_ns(found: Mapping[str, Found]) -> int:
    """Return for how long one of those that answer may still be LEADER, by what the lost ones acknowledged
    just before they were (P2.1)."""
    return max((one.hello.election_min_ns for one in found.values() if one.hello), default=0)


# --- the new data

def begin_cluster(node: NodeConfig, former: Identity, store: Store, last: Position, command: str, *,
                  as_json: bool) -> None:
    """Make the node the only member of a new cluster; print its id, and what starts it.

    `command`: what `raftctl history` is to show. For the rest see `write_data`.
    """
    now_s = time.time()
    cluster_id, first = write_data(node, former, store, last, int(now_s))
    with contextlib.suppress(OSError):                      # nothing depends on it
        append_entries(os.path.join(node.data_dir, "history"), [{
            "time": clock.wall_text(now_s), "term": first.term, "event": "asked", "leader": None,
            "cause": command, "by": None}])
    output.report(f"terms and revisions are counted from the clock of this host, {clock.wall_text(now_s)}; "
                  "see that it is right before another restore")
    output.show({"clusterId": cluster_id, "address": str(node.address), "keys": store.count,
                 "term": first.term, "revision": first.index},
                f"{node.address} is cluster {cluster_id}, keys: {store.count}; start it: "
                f"{installed_unit.start_command(node)}", as_json=as_json)


def first_position(last: Position, now_s: int) -> Position:
    """Return behind which place the log of a new cluster begins that goes on with data up to `last` (P7.6).

    Terms are fencing tokens, and indexes revisions. Both must be larger than all that the former cluster gave
    after `last`, and than those of an earlier recovery or restore, of whatever backup. Only time orders all
    of these: `now_s` is the Unix time of this host. Where that clock is behind what is there, or absurdly
    ahead, the numbers go on above `last` by a step.
    """
    seconds = now_s - _BEGIN_S if now_s - _BEGIN_S < TERM_JUMP else 0
    # Part of a step follows the clock, so that two restores of one backup don't give the same tokens.
    part = max(seconds, 0) % _TERMS_MORE
    return Position(_above(last.term, seconds, _TERMS_MORE + part),
                    _above(last.index, seconds * _WRITES_A_SECOND, _INDEXES_MORE + part * _WRITES_A_SECOND))


def _above(last: int, by_clock: int, step: int) -> int:
    return by_clock if by_clock > last else last + step


def write_data(node: NodeConfig, former: Identity, store: Store, last: Position, now_s: int,
               draw_id: Callable[[], str] = clock.draw_id, files: Files = SYSTEM) -> tuple[str, Position]:
    """Write the data of a new cluster of one, which goes on with `store`; return its id, and where it begins.

    `former`: the identity that the directory had, whose lock is held. `last`: the last place in the log of
    the former cluster. `now_s`: Unix time. `draw_id`: for cluster and instance, in this order (P7.6).
    """
    identity = former._replace(cluster_id=draw_id(), instance=draw_id(), incarnation=1)
    first = first_position(last, now_s)
    store.applied = first.index
    if store.pause.is_on:           # of the former cluster, whose other hosts are off, as an operator says
        store.pause = Pause(first.index, False, now_s)
    if store.takeover:
        # Work of this host stays its own. As that of a stranger it would have to be proved off (P6.9).
        runs_at = store.takeover.instance
        runs_at = identity.instance if runs_at == former.instance else runs_at
        store.takeover = store.takeover._replace(instance=runs_at, is_managed=True)
    image = store.image()
    member = Member(identity.instance, str(node.address), True)
    body = configurations.encode(configurations.configuration(identity.cluster_id, [member]))
    mark = SnapshotMark(first, first.index, body, image.size)
    with explained(node):
        write_new_cluster(node.data_dir, identity._replace(level=store.level), mark, image.slices(), files)
    return identity.cluster_id, first


def write_new_cluster(path: str, identity: Identity, mark: SnapshotMark, body: Iterable[bytes],
                      files: Files = SYSTEM) -> None:
    """Have the data directory `path` be `identity`, whose log begins behind the snapshot `mark`.

    The caller holds the lock. `body`: that of the snapshot, in parts. For the rest see `replace_data`.
    """
    def write(folder: str) -> None:
        _write_log(folder, identity.instance, mark, body, files)
        with guarded(folder, "making new data"):
            files.write_atomic(os.path.join(folder, "instance"), encode_identity(identity))

    replace_data(path, write, files)


def _write_log(folder: str, instance: str, mark: SnapshotMark, body: Iterable[bytes], files: Files) -> None:
    with contextlib.closing(Snapshots.open(os.path.join(folder, "snapshots"), files)) as snapshots:
        draft = snapshots.begin(mark)
        for part in body:
            draft.write(part)
        draft.finish()
        wal, _ = Wal.open(os.path.join(folder, "log"), instance, files, snapshots=snapshots)
        with contextlib.closing(wal):
            # Nobody was voted for in that term, nor acknowledged (P2.4): this instance is new.
            wal.append(Write(1, HardState(mark.position.term), (), b"", base=mark.position))
