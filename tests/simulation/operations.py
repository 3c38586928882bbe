"""A simulated operator who resizes, recovers and restores the cluster while other faults occur.

The operator usually follows the manual, but sometimes restarts hosts with data from the old cluster (P7.6).
"""

from __future__ import annotations

from copy import deepcopy
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from support.fakes.disk import Died

from raftctl.cli.data import recover
from raftctl.cli.data.backup import NO_DATA
from raftctl.cli.data.recover import check_recovery, find_members, longest_lease_ns
from raftctl.cluster.members.membership import encode_removal
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.failover.causes import Reason
from raftctl.kv.snapshot_format import load
from raftctl.kv.state_machine import Store
from raftctl.net.probe import ProbeResult
from raftctl.raft.configuration import NO_MEMBERS
from raftctl.raft.messages import Position
from raftctl.raft.quorum import is_quorum
from raftctl.server.startup import open_data
from raftctl.storage.datadir import DirectoryIdentity, locked_directory, locked_new_directory
from raftctl.util.errors import RaftctlError
from simulation.node import DATA
from simulation.restores import config_of

if TYPE_CHECKING:
    from raftctl.raft.configuration import Configuration
    from raftctl.raft.inputs import Restored
    from raftctl.raft.messages import Instance
    from simulation.hosts import Host
    from simulation.node import Process
    from simulation.rng import Rng
    from simulation.world import World

MS = 1_000_000
FIRST_TOKEN = 1 << 41  # above the tokens of transfers
SIZES = (1, 3, 5, 3)  # the cluster cycles through these sizes
HOSTS = 6
POLL_MS = 150
MAX_POLLS = 40
FOLLOWS_MANUAL = 0.75
STATUS_MS = 1000  # time for a starting node to learn which peers reject it
TRIES = 5
# The wall clock advances one minute between commands that create a cluster. `first_position` assumes an upper
# bound on the number of elections and writes per unit of wall time.
BEGIN_S = 1_798_000_000
STEP_S = 60


class Backup(NamedTuple):
    position: Position
    body: bytes


class Operator:
    """Creates at most one new cluster at a time, and finally follows all advice from `status`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._next_confirmation = 0
        self._backups: list[Backup] = []
        self._rng = world.rng.child("operator")
        self._next_size = self._rng.between(0, len(SIZES))
        self._requests_sent = self._begun = 0
        self._is_busy = self._is_over = False  # creating a cluster; starting no new operations
        self._absent = 0  # hosts that have not rejoined the new cluster yet

    # --- choosing hosts

    @property
    def _members(self) -> list[Host]:
        """The voters that are up."""
        return [host for host in self._up if self._configuration.is_voter(host.process.instance)]

    @property
    def _up(self) -> list[Host]:
        return [host for host in self._world.hosts if host.process and self._is_in_newest(host.process)]

    @property
    def _configuration(self) -> Configuration:
        """The lease holder's configuration, or failing that the one in the newest log."""
        cores = [host.process.machine.core for host in self._up if host.process.has_lease] or [
            host.process.machine.core for host in self._up
        ]
        return max(cores, key=lambda core: core.durable[1]).configuration if cores else NO_MEMBERS

    def _is_in_newest(self, process: Process) -> bool:
        cluster_id = process.machine.cluster_id
        return bool(cluster_id) and not self._world.checkers.clusters.is_former(cluster_id)

    def _wipe_and_join(self, host: Host, member: Host) -> None:
        """Wipe `host` and configure it to join through `member` or through the full host list."""
        host.wipe()
        has_list = self._rng.chance(0.5)
        host.listed = self._world.addresses if has_list else ()
        host.join = None if has_list else member.address
        host.start_later()

    # --- 1 → 3 → 5 → 3 → 1

    def resize(self, rng: Rng) -> None:
        if not self._is_busy:
            self._next_size += 1
            self._world.trace("operator", f"wants {SIZES[self._next_size % len(SIZES)]} members")
            self._resize_step(self._next_size, MAX_POLLS, rng)

    def _resize_step(self, target: int, polls: int, rng: Rng) -> None:
        """Add or remove one host at a time until the cluster has the target size."""
        if self._is_busy or self._is_over or target != self._next_size or not polls:
            return
        size = SIZES[target % len(SIZES)]
        leader = next((host for host in self._members if host.process.has_lease), None)
        if leader:
            core = leader.process.machine.core
            members = core.configuration.members
            if core.is_settled and all(member.voter for member in members):
                self._switch_off_removed(leader)
                if len(members) == size:
                    return
                (self._add if len(members) < size else self._remove)(leader, rng)
        self._world.after(POLL_MS * MS, self._resize_step, target, polls - 1, rng)

    def _add(self, leader: Host, rng: Rng) -> None:
        # Skip the leader: the peer that rejects it may no longer be a member.
        off = [
            host
            for host in self._world.hosts
            if host is not leader and (host.is_down or host.process and self._is_outside(host.process))
        ]
        if off:
            self._wipe_and_join(rng.choice(off), leader)
        elif len(self._world.hosts) < HOSTS:
            self._world.add_host((), leader.address).start()

    def _remove(self, leader: Host, rng: Rng) -> None:
        member = rng.choice(leader.process.machine.core.configuration.members)
        via = rng.choice(self._members).process
        self._requests_sent += 1
        token = FIRST_TOKEN + self._requests_sent
        self._world.trace("operator", f"removes {member.address}")
        body = encode_removal(member.address, forced=False)
        via.post(("request", NodeRequest(token, RequestKind.REMOVE, body)))
        self._world.after(1500 * MS, via.post, ("expire", token))

    def _switch_off_removed(self, leader: Host) -> None:
        configuration = leader.process.machine.core.configuration
        for host in self._world.hosts:
            if (
                host.process
                and self._is_in_newest(host.process)
                and not configuration.find(host.process.instance)
            ):
                host.wipe()
                host.is_down = True

    def confirm_off(self) -> None:
        """Run `raftctl fence confirm` if a leader waits for a removed member and the application runs
        nowhere.
        """
        for host in self._world.hosts:
            wait = host.process.published.wait if host.process and host.process.published else None
            if (
                wait
                and wait.needs_proof
                and wait.silent
                and not wait.silent.address
                and not any(map(self._world.applications.runs_at, self._world.hosts))
            ):
                host.process.post(("off", host.process.published.view.term, wait.silent.record))

    def confirm_stopped(self) -> None:
        """Confirm an unverifiable stop once nothing runs on that host, as `status` advises."""
        world = self._world
        for host in world.hosts:
            error = host.supervisor and host.supervisor.report.stop_error
            if (
                not error
                or error.reason is not Reason.STOP_UNVERIFIABLE
                or host.is_running_application
                or not host.process
                or world.now < self._next_confirmation
            ):
                continue
            self._next_confirmation = world.now + 300 * MS
            world.transfers.request(host.process, host.address, RequestKind.FENCED)
            host.supervisor.confirm_stop()

    def replace(self, rng: Rng) -> None:
        """Replace the disk of a host that the quorum does not need."""
        members = self._members
        if not self._is_busy and len(members) > 2:
            host, other = rng.sample(members, 2)
            self._wipe_and_join(host, other)

    # --- permanent loss of a majority

    def lose_majority(self, rng: Rng) -> None:
        members = self._members
        if self._is_busy or self._is_over or len(members) < 2:
            return
        self._keep_only(rng.sample(members, len(members) // 2 if rng.chance(0.7) else 1), rng)

    def _keep_only(self, survivors: list[Host], rng: Rng) -> None:
        """Lose all hosts except `survivors`, and schedule a recovery."""
        self._is_busy = True
        lost = [host for host in self._world.hosts if host not in survivors and not host.is_down]
        self._world.trace("operator", f"has lost {' '.join(host.name for host in lost)}")
        for host in lost:
            host.is_down = True
            host.lose_power()
        instances = {host: host.process.instance for host in survivors}
        self._world.after(rng.between(0, 1500) * MS, self._recover, instances, lost, rng, TRIES)

    def _recover(self, survivors: dict[Host, Instance], lost: list[Host], rng: Rng, tries: int) -> None:
        """Try `recover` on each survivor. After `tries` retries, bring the lost hosts back instead."""
        for host in rng.shuffled(list(survivors)):
            try:
                self._recover_on(host, survivors, lost, rng)
            except RaftctlError as error:
                self._world.trace(host.name, f"recover refuses: {error}")
                continue
            return
        if tries:
            self._world.after(300 * MS, self._recover, survivors, lost, rng, tries - 1)
            return
        self._is_busy = False
        for host in lost:
            host.bring_up()  # they were only powered off

    def _recover_on(self, host: Host, survivors: dict[Host, Instance], lost: list[Host], rng: Rng) -> None:
        """Follow the steps of `cli/data/recover.py`. Raises `RaftctlError` if it would refuse."""
        host.end_process("is stopped for recover")
        host.start_later()
        host.disk = host.disk.restarted()
        own = _identity(host)
        found = recover.read_survivor(config_of(host), own, host.disk)
        self._world.checkers.check_recovered(host, own.instance, _restored(host, own))
        members = [member for member in found.configuration.members if member.instance != own.instance]
        others = {other: instance for other, instance in survivors.items() if other is not host}
        names = [member.address for member in members if member.instance not in others.values()]
        # By now its configuration file lists all hosts, and those missing from its log are up.
        listed = [address for address in self._world.addresses if address != host.address]
        responses = {
            address: self._probe(host, address)
            for address in sorted({*listed, *(member.address for member in members)})
        }
        if any(
            not found.configuration.find(instance) and not responses[other.address].hello
            for other, instance in others.items()
        ):
            raise RaftctlError("a survivor has not started yet")
        problem = check_recovery(
            found.configuration,
            own.instance,
            found.last,
            find_members(found.configuration, own.instance, names),
            responses,
        )
        if problem:
            raise RaftctlError(problem)

        def begin() -> None:
            self._world.pauses.is_on = False  # `recover` ends a pause
            self._create_cluster(
                host,
                own,
                found.store,
                found.last,
                rng,
                lambda *begun: self._world.checkers.recovered_from(own.instance, others.values(), *begun),
            )
            self._bring_back([*lost, *others], host, rng)

        host.is_down = True
        self._world.after(longest_lease_ns(responses), begin)

    def _probe(self, host: Host, address: str) -> ProbeResult:
        """Return the result that `cli/data/recover.py` would get from probing `address`."""
        other = self._world.host_at(address)
        cut = self._world.network.is_cut(host.address, address) or self._world.network.is_cut(
            address, host.address
        )
        if other is None or other.process is None or other.process.is_deaf or cut:
            return ProbeResult(None, "no answer")
        if other.is_frozen:
            return ProbeResult(None, "timed out", is_up=True)
        return ProbeResult(other.process.hello("", 0), is_up=True)

    # --- backup and restore

    def back_up(self, rng: Rng) -> None:
        members = self._members
        copy = rng.choice(members).process.machine.applier.copy(0) if members else None
        if copy and copy.mark.position.index:
            self._backups.append(Backup(copy.mark.position, b"".join(copy.image.slices())))

    def restore(self, rng: Rng) -> None:
        """Stop all hosts and restore a random backup on one of them."""
        if self._is_busy or not self._backups:
            return
        self._is_busy = True
        backup = rng.choice(self._backups)
        host = rng.choice(self._world.hosts)
        others = [other for other in self._world.hosts if other is not host and not other.is_down]
        for other in others:
            other.is_down = True
            other.end_process("is stopped for restore")
        host.wipe()
        self._world.trace(host.name, f"restores the backup as of {backup.position}")
        with locked_new_directory(DATA, deadline_s=0, files=host.disk):
            pass
        store = Store(load([backup.body]))
        self._create_cluster(
            host,
            NO_DATA,
            store,
            backup.position,
            rng,
            lambda *begun: self._world.checkers.restored_from(backup.position, *begun),
        )
        self._bring_back(others, host, rng)

    # --- shared by recover and restore

    def _create_cluster(
        self,
        host: Host,
        former: DirectoryIdentity,
        store: Store,
        last: Position,
        rng: Rng,
        check: Callable[[str, Position, Store], None],
    ) -> None:
        """Write the new cluster's data, retrying if killed before the commit point, then check the result."""
        node = config_of(host)
        host.disk.is_full = False  # the command would refuse, and say to free up space
        if rng.chance(0.3):
            host.disk.die_at = host.disk.count + rng.between(1, 60)
        self._begun += 1
        ids = iter((self._world.new_cluster_id(), host.new_instance()))
        try:
            now_s = BEGIN_S + STEP_S * self._begun
            # It changes the store, which a second attempt would read anew.
            recover.write_data(node, former, deepcopy(store), last, now_s, lambda: next(ids), host.disk)
        except Died:
            self._world.trace(host.name, "is killed while creating a cluster")
        host.disk = host.disk.restarted()
        found = _identity(host)
        if found is None or found.cluster_id == former.cluster_id:
            self._create_cluster(host, former, store, last, rng, check)
            return
        host.is_down = False
        host.start_later()
        begun = recover.read_survivor(node, found, host.disk)
        self._world.trace(host.name, f"is cluster {found.cluster_id}, which starts at {begun.last}")
        check(found.cluster_id, begun.last, begun.store)

    def _bring_back(self, others: list[Host], member: Host, rng: Rng) -> None:
        """Rejoin `others` with empty directories. Against the manual's advice, some may keep their data."""
        follows_manual = self._is_over or rng.chance(FOLLOWS_MANUAL)
        self._world.checkers.clusters.is_leftover = not follows_manual
        self._absent = len(others)
        self._is_busy = bool(others)
        for host in others:
            is_wiped = follows_manual or rng.chance(0.5)
            self._world.after(rng.between(50, 2000) * MS, self._rejoin, host, member, is_wiped)

    def _rejoin(self, host: Host, member: Host, is_wiped: bool) -> None:
        if is_wiped:
            self._wipe_and_join(host, member)
        else:
            self._world.trace(host.name, "starts with data of the former cluster")
            host.bring_up()
        self._absent -= 1
        self._is_busy = self._absent > 0

    # --- cleanup

    def clean_up(self) -> None:
        """Finish pending operations and wipe the hosts that `status` says to wipe.

        If the remaining members have no quorum, recover from them.
        """
        self._is_over = True
        self._finish()
        for host in self._world.hosts:
            host.start()
        self._world.run_until(self._world.now + STATUS_MS * MS)
        members = self._members
        healthy = [host for host in members if not self._is_outside(host.process)] or members
        if not healthy:
            return
        if not is_quorum([host.process.instance for host in healthy], self._configuration.voters):
            self._keep_only(healthy, self._rng)
            self._finish()
        for host in self._world.hosts:
            if host.process and host not in healthy and self._is_outside(host.process):
                self._wipe_and_join(host, healthy[0])

    def wipe_latecomers(self) -> None:
        """Wipe the hosts that were down during `clean_up`, and have returned with a former cluster's data."""
        members = self._members
        for host in self._world.hosts if members else ():
            if host.process and self._world.checkers.clusters.is_former(host.process.machine.cluster_id):
                self._wipe_and_join(host, members[0])

    def _finish(self) -> None:
        while self._is_busy:
            self._world.run_until(self._world.now + POLL_MS * MS)

    def _is_outside(self, process: Process) -> bool:
        """Return True if `process` belongs to a superseded cluster or is rejected as a stale copy."""
        is_former = self._world.checkers.clusters.is_former(process.machine.cluster_id)
        return is_former or bool(process.machine.peers.own_refusals.by)


def _restored(host: Host, own: DirectoryIdentity) -> Restored:
    """Return the state that a starting node would recover."""
    paths: Any = SimpleNamespace(identity=own, log_path=f"{DATA}/log", snapshots_path=f"{DATA}/snapshots")
    data = open_data(paths, host.disk)
    data.wal.close()
    data.snapshots.close()
    return data.restored


def _identity(host: Host) -> DirectoryIdentity | None:
    """Return the identity of the host's data directory, or None if there is none."""
    try:
        with locked_directory(DATA, deadline_s=0, files=host.disk) as left:
            return left.identity
    except FileNotFoundError:
        return None
