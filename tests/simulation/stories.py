"""Operator stories: events in a three-host cluster, written as sentences, with the expected log.

Stories use the scenario format (`scenarios/parse.py`). They run on a simulated cluster with the default
timeouts and no randomness. Log times are seconds since the last sentence other than `wait` or `status`.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Callable

from scenarios.parse import BadScript, Command, compose, parse

from raftctl.cluster.networks import Network
from raftctl.cluster.store.requests import NodeRequest, RequestKind
from raftctl.config import schema
from raftctl.failover.causes import Cause, Reason, summarize
from raftctl.kv.command_format import encode_delete, encode_put
from raftctl.kv.rules import OUTDATED_PREFIX
from raftctl.observe.summary import is_critical
from raftctl.raft.inputs import Timing
from raftctl.raft.messages import EligibilityReport
from raftctl.resources.systemd.guards import FlagState
from raftctl.util.addresses import abbreviate
from raftctl.util.quantities import SECOND
from simulation import emergencies, shutdowns
from simulation.applications import HOOKS, LEAD, UNIT, UNITS
from simulation.databases import ENGINES, Database
from simulation.followers import FollowerFault, Service
from simulation.hosts import Host
from simulation.profiles import FAST_TIMING, MS, Profile
from simulation.rng import Rng
from simulation.scale import scaled
from simulation.status import StatusChecker, codes
from simulation.two_networks import ways_of
from simulation.units import Shape, StopFault
from simulation.vips import describe
from simulation.watchdogs import Resets
from simulation.world import World

DIRECTORY = Path(__file__).resolve().parent.parent / "stories"
_KINDS = {"service": UNIT, "hooks": HOOKS, "lead": LEAD}
_RESOURCE = r"(?:\w+\.(?:service|mount)|10\.0\.0\.\d+)"
_CHECK = schema.Check(
    ("/check",), schema.CHECK_INTERVAL_NS, schema.CHECK_TIMEOUT_NS, schema.FALL, schema.RISE
)
_MONITOR = schema.Check(("/monitor",), schema.MONITOR_INTERVAL_NS, schema.MONITOR_TIMEOUT_NS, schema.FALL)
# The words after `cluster with`, and how each changes the profile.
_OPTIONS: dict[str, dict] = {
    **{word: {} for word in (*_KINDS, "preempt", "no-raftctl", "witness")},
    "vip": {"vips": True},
    **{name: {"vips": True, "engines": (name,)} for name in ENGINES},
    **{f"vip-on-{each.value}-network": {"vips": True, "placements": ((each,),)} for each in Network},
    **{f"synchronous-{limit}": {"sync_limits": (limit,)} for limit in (0, 1)},
    "fast-timeouts": {"timing": FAST_TIMING},
    "short-delay": {"delays_ms": (1000,)},
    "long-delay": {"delays_ms": (5000,)},
    "disk": {"disks": 1.0},
    "three-units": {"lists_all_services": True},
    "fence": {"fences": True},
    "required-fence": {"fences": True, "required_fence": 1.0},
    "required-fence-on-h1": {"fences": True, "required_fence": 1.0, "optional_fence_on": ("h2", "h3")},
    "required-follower": {"required_follower": True},
    "default-follower": {"default_follower": True},
    "hook-unit": {"hook_units": 1.0, "default_follower": True},
    "follower-timeout": {"sets_follower_timeout": 1.0},
    "idle-failures": {"fails_when_idle": 1.0},
    "watchdog": {"watchdog": Resets.ALLOWED},
    "check": {"checks": (_CHECK,)},
    "optional-check": {"checks": (_CHECK._replace(required=False),)},
    "monitor": {"monitors": (_MONITOR,)},
    "slow-monitor": {"monitors": (_MONITOR._replace(start_period_ns=60 * SECOND),)},
}
_PROFILE = Profile(
    "story",
    {},
    "",
    clients=0,
    slow=0.0,
    hooks=True,
    required_fence=0.0,
    differing_fences=0.0,
    log_bytes=1 << 30,
    timing=Timing(schema.HEARTBEAT_NS, schema.ELECTION_MIN_NS, schema.ELECTION_MAX_NS),
    delays_ms=(schema.TAKEOVER_DELAY_NS // MS,),
    preempt_ms=schema.PREEMPT_DELAY_NS // MS,
    max_lag_ms=schema.MAX_LAG_NS // MS,
    seeded=(0,),
    write_shares=(1.0,),
    commit_shares=(1.0,),
    sync_limits=(2,),
    old_agents=0.0,
    local_clients=0.0,
)


class _FixedRng(Rng):
    """Returns the middle of every range. Only the election timeouts differ, and h1 has the shortest."""

    def __init__(self, seed: str) -> None:
        super().__init__(seed)
        core = re.search(r"/h(\d)/.*/core$", seed)
        self.fraction = lambda: int(core[1]) / 4 if core else 0.5

    def child(self, name: object) -> Rng:
        return _FixedRng(f"{self.seed}/{name}")


class Story:
    """One run of a story. Must be used within `scaled()`."""

    def __init__(self, options: list[str]) -> None:
        profile = _PROFILE._replace(kinds=(tuple(_KINDS[word] for word in options if word in _KINDS),))
        for word in options:
            if word not in _OPTIONS:
                raise BadScript(f"unknown option {word}; choose from {', '.join(_OPTIONS)}")
            profile = profile._replace(**_OPTIONS[word])
        self.world = World(profile, 0, rng=_FixedRng(""))
        self.log: list[str] = []
        self._since = 0
        addresses = tuple(f"tcp://h{number}:8089" for number in (1, 2, 3))
        for priority in (150, 100, 0 if "witness" in options else 50):
            host = self.world.add_host(addresses)
            host.eligibility = EligibilityReport(priority, preempt="preempt" in options)
            host.is_down = "no-raftctl" in options
        self.world.replication.install()
        for host in self.world.hosts:
            host.start()
        self.world.run_until(10 * SECOND)
        self._checker = StatusChecker(self.world)
        self.world.on_announce = lambda who, what: self.log.append(
            f"{(self.world.now - self._since) / SECOND:5.1f} s  {who}  {what}"
        )
        if "no-raftctl" not in options:
            self.log.append(f"{_leader(self.world).name}  {_status(_leader(self.world))}")

    def execute(self, sentence: str) -> None:
        """Execute `sentence` once for each host that it names."""
        names = re.findall(r"\bh\d\b", sentence)
        numbers = re.findall(r"([\d.]+) s\b", sentence)
        form = re.sub(r"[\d.]+ s\b", "N s", re.sub(r"\bh\d\b((,| and) h\d)*", "HOST", sentence))
        resources = tuple(re.findall(_RESOURCE, sentence))
        form = re.sub(f"{_RESOURCE}((,| and) {_RESOURCE})*", "RESOURCES", form)
        if form not in SENTENCES:
            raise BadScript("unknown sentence; see SENTENCES in tests/simulation/stories.py")
        if form not in ("wait N s", "status", "problems", "commits"):
            self._since = self.world.now
        spans = [int(float(number) * SECOND) for number in numbers]
        for host in [self.world.host_at(f"tcp://{name}:8089") for name in names] or [self]:
            SENTENCES[form](host, *spans, *resources)

    def show_problems(self) -> None:
        for name, reply in self._checker.replies().items():
            self.log.append(f"{name}  {'critical: ' if is_critical(reply) else ''}{codes(reply)}")

    def show_commits(self) -> None:
        """Show the longest wait of a commit since the last time, and each replica's name and standing."""
        ledger = self.world.ledger
        self.log.append(f"the longest wait was {ledger.longest_wait_ns / SECOND:.1f} s")
        ledger.longest_wait_ns = 0
        status = _leader(self.world).process.published.replication
        self.log.append(f"mode: {status.mode.value}")
        for database in self.world.replication.databases:
            process = database.host.process
            for server in status.servers if process and not database.is_primary else ():
                if server.instance == process.instance:
                    parts = ["named"] * bool(database.name) + ["synchronous"] * server.is_synced
                    parts.append("can take over" if server.can_take_over else "cannot take over")
                    self.log.append(f"{database.host.name}  {', '.join(parts)}")

    def show_status(self) -> None:
        for host in self.world.hosts:
            self.log.append(f"{host.name}  {_status(host)}")
        hosts_by_cause: dict[str, list[str]] = {}
        for host in self.world.hosts:
            if host.process and host.process.published.leader_address:
                change = host.process.published.leader_change
                cause = summarize(change.cause, abbreviate(change.former)) if change else "unknown"
                hosts_by_cause.setdefault(cause, []).append(host.name)
        for cause, names in hosts_by_cause.items():
            self.log.append(f"why, according to {', '.join(names)}: {cause}")


def _status(host: Host) -> str:
    process = host.process
    world = host.world
    parts = [process.published.state(process.now, process.instance).lower() if process else "down"]
    if process and process.published.wait:
        parts[0] += f" ({process.published.wait.reason})"
    running = [describe(address) for address in world.kernels.addresses_at(host)] + [
        kind
        for kind in dict.fromkeys((*world.applications.kinds, *UNITS))
        if world.applications.runs_at(host, kind)
    ]
    parts += [f"runs {' and '.join(running)}"] * bool(running)
    if host.database and process:
        parts += _describe_database(host.database, process.machine.promotions.objection)
    report = host.supervisor.report if host.supervisor else None
    if report and report.cause:
        parts.append(f"{report.eligibility.value.replace('_', ' ')} ({summarize(report.cause)})")
    if report and report.follower_wait_ns:
        parts.append(f"a successor would wait {report.follower_wait_ns / SECOND:.1f} s")
    if report and report.failures:
        parts.append(f"failures: {len(report.failures)}")
    for change in (*report.changes, *report.trials) if report else ():
        parts.append(f"{change.action.value} {change.name}: {change.state.value.replace('_', ' ')}")
    return ", ".join(parts)


def _describe_database(database: Database, objection: str) -> list[str]:
    parts = ["primary"] if database.is_primary else [objection] * bool(objection)
    parts += [f"replica of {database.source.host.name}"] if database.is_streaming else []
    return parts + [f"copies: {len(database.copies)}"] * bool(database.copies)


def _leader(world: World) -> Host:
    return next(host for host in world.hosts if host.process and host.process.has_lease)


def _routes(host: Host) -> list[tuple[str, str]]:
    return [
        route
        for other in host.world.hosts
        if other is not host
        for route in ((host.address, other.address), (other.address, host.address))
    ]


def _cut_off_for(host: Host, span_ns: int) -> None:
    host.world.network.cut(_routes(host))
    host.world.after(span_ns, host.world.network.heal, _routes(host))


def _cut_off_at_bootstrap(host: Host, span_ns: int) -> None:
    if any(other.process and not other.process.machine.formation.is_fresh for other in host.world.hosts):
        _cut_off_for(host, span_ns)
    else:
        host.world.after(MS // 10, _cut_off_at_bootstrap, host, span_ns)


def _lose_network(network: Network) -> Callable[[Host, int], None]:
    return lambda host, span_ns: host.world.networks.drop(ways_of(network, host), span_ns)


def _stay_down(action: Callable[[Host], None]) -> Callable[[Host], None]:
    def stay_down(host: Host) -> None:
        host.is_down = True
        action(host)

    return stay_down


def _restart_unit(host: Host, span_ns: int = SECOND) -> None:
    host.unit.stop()
    host.world.after(span_ns, host.unit.start)


def _run_unguarded(host: Host) -> None:
    host.flag = FlagState.DETACHED
    host.unit.start()
    host.flag = FlagState.FORBIDDEN


def _run_unlisted(host: Host, stop_ns: int, name: str) -> None:
    host.units[name].stop_ms = (stop_ns // MS,) * 2
    host.units[name].start_unlisted()


def _lose_database(host: Host, span_ns: int) -> None:
    """Let all running units exit every 2 s, as workers with Restart=always do without their database."""

    def crash_all() -> None:
        for unit in host.units.values():
            unit.crash(restarts=True)

    for delay_ns in range(0, span_ns, 2 * SECOND):
        host.world.after(delay_ns, crash_all)


def _transfer(host: Host) -> None:
    host.world.transfers.request(
        _leader(host.world).process, host.process.instance, timeout_ms=200_000, by=f"root@{host.name}"
    )


def _mark(*, is_outdated: bool) -> Callable[[Host], None]:
    def write(host: Host) -> None:
        key = (OUTDATED_PREFIX + host.name).encode()
        command = encode_put(key, b"old") if is_outdated else encode_delete(key)
        _leader(host.world).process.post(("request", NodeRequest(host.number, RequestKind.PROPOSE, command)))

    return write


def _downgrade_agent(host: Host) -> None:
    host.database.has_old_agent = True
    host.world.ledger.is_lossless = False


def _roll_back(host: Host) -> None:
    host.has_old_release = True
    host.stop()


def _for_a_while(name: str) -> Callable[[Host, int], None]:
    return lambda host, span_ns: setattr(host.database, name, host.world.now + span_ns)


def _set(name: str, value: object, *, of_unit: bool = False) -> Callable[[Host], None]:
    return lambda host: setattr(host.unit if of_unit else host, name, value)


# Each gets the host, or the story if the sentence names none, and then the duration in ns or the resources.
SENTENCES: dict[str, Callable[..., object]] = {
    "wait N s": lambda story, span_ns: story.world.run_until(story.world.now + span_ns),
    "status": Story.show_status,
    "problems": Story.show_problems,
    "commits": Story.show_commits,
    "HOST loses power": _stay_down(Host.lose_power),
    "HOST shuts down": shutdowns.shut_down,
    "HOST shut down": shutdowns.shut_down,
    "HOST boots": Host.bring_up,
    "HOST is cut off for N s": _cut_off_for,
    "HOST is cut off for N s when the cluster forms": _cut_off_at_bootstrap,
    "HOST loses the first network for N s": _lose_network(Network.FIRST),
    "HOST lose the first network for N s": _lose_network(Network.FIRST),
    "HOST loses the second network for N s": _lose_network(Network.SECOND),
    "HOST loses the first carrier for N s": lambda host, ns: host.world.networks.unplug(
        Network.FIRST, [host], ns
    ),
    "cuts affect only the cluster port of HOST": _set("is_cut_by_port", True),
    "the keeper is killed for N s on HOST": lambda host, ns: host.keeper.kill_for(ns),
    "raftctl restarts as the previous release on HOST": _roll_back,
    "HOST cannot probe": _set("can_probe", False),
    "all processes hang on HOST": Host.halt,
    "all processes continue on HOST": Host.resume,
    "raftctl is stopped on HOST": _stay_down(Host.stop),
    "raftctl is installed on HOST": emergencies.install,
    "the unit already runs on HOST": _run_unguarded,
    "RESOURCES runs unlisted on HOST, and needs N s to stop": _run_unlisted,
    "raftctl is started on HOST": Host.bring_up,
    "the node process is killed on HOST": lambda host: host.end_process("kill -9"),
    "the supervisor is killed on HOST": Host.kill_supervisor,
    "check fails on HOST": _set("check_passes", False),
    "check passes on HOST": _set("check_passes", True),
    "the disk is full on HOST": _set("disk_problem", Cause(Reason.DISK_FULL)),
    "the disk is read-only on HOST": _set("disk_problem", Cause(Reason.DISK_READ_ONLY)),
    "the disk is fine on HOST": _set("disk_problem", None),
    "monitor fails on HOST": _set("monitor_passes", False),
    "monitor passes on HOST": _set("monitor_passes", True),
    "unit crashes on HOST": lambda host: host.unit.crash(restarts=False),
    "unit crashes on HOST, and systemd restarts it": lambda host: host.unit.crash(restarts=True),
    "unit exits with success on HOST, and systemd restarts it": lambda host: host.unit.recycle(),
    "the units lose their database for N s on HOST": _lose_database,
    "unit cannot start on HOST": _set("is_broken", True, of_unit=True),
    "unit file is invalid on HOST": _set("is_unloadable", True, of_unit=True),
    "unit needs N s to stop on HOST": lambda host, ns: setattr(host.unit, "stop_ms", (ns // MS, ns // MS)),
    "a process of the unit cannot be killed on HOST": _set("stop_fault", StopFault.STUCK, of_unit=True),
    "the unit does no work while it stops on HOST": _set("is_idle", True, of_unit=True),
    "the unit cannot be frozen on HOST": lambda host: setattr(host.unit.cgroup, "is_read_only", True),
    "the unit has a container on HOST": _set("shape", Shape.CONTAINER, of_unit=True),
    "the unit has jobs on HOST": _set("shape", Shape.JOBS, of_unit=True),
    "ExecStopPost will fail on HOST": _set("cleanup_fails", True, of_unit=True),
    "ExecStop will fail on HOST": _set("stop_fault", StopFault.UNVERIFIABLE, of_unit=True),
    "a follower hook will fail after N s on HOST": lambda host, ns: host.follower_runs.append((ns, True)),
    "a follower hook will succeed after N s on HOST": lambda host, ns: host.follower_runs.append((ns, False)),
    "the follower hook needs N s on HOST": lambda host, ns: setattr(
        host.follower, "stop_ms", (ns // MS,) * 2
    ),
    "the follower hook fails on HOST": lambda host: setattr(host.follower, "fault", FollowerFault.FAILS),
    "the follower hook hangs on HOST": lambda host: setattr(host.follower, "fault", FollowerFault.HANGS),
    "the follower hook now fails if nothing runs on HOST": lambda host: setattr(
        host.follower, "fault", FollowerFault.FAILS_IF_IDLE
    ),
    "the hooked application crashes on HOST": lambda host: host.world.applications.stop(host, HOOKS),
    "the service dies on HOST": lambda host: host.follower.set_service(Service.DEAD),
    "the service refuses clients on HOST": lambda host: host.follower.set_service(Service.OVERLOADED),
    "the service works again on HOST": lambda host: host.follower.set_service(Service.UP),
    "a package upgrade restarts the unit of the hooks on HOST": lambda host: host.hook_unit.start_by_hand(),
    "HOST stall for N s": Host.stall,
    "HOST stalls for N s": Host.stall,
    "the unit removes a file after its stop on HOST": _set("shape", Shape.TIDY, of_unit=True),
    "HOST begins to reboot": _stay_down(lambda host: host.stop(Reason.HOST_REBOOT)),
    "operator repairs the follower hook on HOST": lambda host: host.follower.repair(),
    "operator makes the follower hook optional on HOST": lambda host: host.follower.make_optional(),
    "operator repairs the unit on HOST": lambda host: host.unit.repair(),
    "operator starts the unit on HOST": lambda host: host.unit.start(),
    "operator stops the unit on HOST": lambda host: host.unit.stop(),
    "operator stops the unit for N s on HOST": _restart_unit,
    "operator sets a new monitor on HOST": lambda host: host.file.apply_monitors(
        _MONITOR._replace(argv=("/curl",))
    ),
    "operator sets a new check on HOST": lambda host: host.file.apply_checks(
        _CHECK._replace(argv=("/ping",))
    ),
    "operator removes the monitor on HOST": lambda host: host.file.apply_monitors(),
    "operator confirms the stop on HOST": lambda host: host.supervisor.confirm_stop(),
    "operator reloads HOST": lambda host: host.supervisor.reload(),
    "operator configures RESOURCES on HOST": lambda host, *names: host.file.apply(names),
    "operator configures no resources on HOST": lambda host: host.file.apply(()),
    "RESOURCES cannot start on HOST": lambda host, name: setattr(host.units[name], "is_broken", True),
    "RESOURCES crashes on HOST": lambda host, name: host.units[name].crash(restarts=False),
    "RESOURCES cannot be killed on HOST": lambda host, name: setattr(
        host.units[name], "stop_fault", StopFault.STUCK
    ),
    "operator repairs RESOURCES on HOST": lambda host, name: host.units[name].repair(),
    "operator reruns the hooks on HOST": lambda host: host.world.transfers.request(
        host.process, "", RequestKind.RERUN
    ),
    "operator starts an emergency on HOST": emergencies.start,
    "operator ends the emergency on HOST": emergencies.stop,
    "the fence cannot reach HOST": _set("is_unplugged", True),
    "the fence needs N s more for HOST": lambda host, ns: setattr(host, "fence_delay_ns", ns),
    "replication to HOST is cut for N s": _for_a_while("cut_until"),
    "replication to HOST lags by N s": lambda host, ns: setattr(host.database, "lag_ns", ns),
    "there is no room for a copy for N s on HOST": _for_a_while("full_until"),
    "the agent is slow for N s on HOST": _for_a_while("slow_until"),
    "the checkpointer is busy for N s on HOST": _for_a_while("busy_until"),
    "the agent is replaced with an old one on HOST": _downgrade_agent,
    "the agent is upgraded on HOST": lambda host: setattr(host.database, "has_old_agent", False),
    "the next promote fails on HOST": lambda host: setattr(host.database, "refuses_promotion", True),
    "the next demote fails on HOST": lambda host: setattr(host.database, "fails_demotion", True),
    "a value that needs N s to replicate is written on HOST": lambda host, ns: setattr(
        host.database, "next_transfer_ns", ns
    ),
    "the database crashes on HOST": lambda host: host.database.crash(SECOND // 5),
    "the database loses its data on HOST": lambda host: host.database.erase(SECOND // 5),
    "operator promotes HOST": lambda host: host.world.replication.promote(host, host.database),
    "a deployment skips HOST": _mark(is_outdated=True),
    "a deployment reaches HOST": _mark(is_outdated=False),
    "operator promotes HOST, but the switchover fails": lambda host: host.world.replication.promote(
        host, host.database, is_cut_short=True
    ),
    "operator restores for N s on HOST": lambda host, ns: host.database.restore(host.database.log[:5], ns),
    "operator rebuilds HOST": lambda host: host.process.post(("rebuild",)),
    "operator drains HOST": lambda host: host.set_drained(True),
    "operator undrains HOST": lambda host: host.set_drained(False),
    "operator transfers to HOST": _transfer,
    "operator confirms that HOST has stopped": lambda host: host.world.transfers.request(
        _leader(host.world).process, host.address, RequestKind.FENCED
    ),
    "operator pauses": lambda story: story.world.pauses.request(_leader(story.world).process, is_on=True),
    "operator resumes": lambda story: story.world.pauses.request(_leader(story.world).process, is_on=False),
}


def run_text(text: str, name: str = "story") -> str:
    """Return `text` with its log regenerated. Raises `BadScript`, or `Violation` from a checker."""
    pieces = parse(text, name)
    logs = []
    story = None
    with scaled():
        for command in (piece for piece in pieces if isinstance(piece, Command)):
            try:
                if story:
                    story.execute(command.text)
                elif command.text.startswith("cluster with "):
                    story = Story(re.split(r", | and ", command.text[len("cluster with ") :]))
                else:
                    raise BadScript("a story must start with: cluster with ...")
            except BadScript as error:
                raise BadScript(f"{name}:{command.line}: {command.text}: {error}") from None
            logs.append(list(story.log))
            story.log.clear()
    return compose(pieces, logs)
