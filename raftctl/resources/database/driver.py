"""The driver for `replication`: runs the agent's verbs as `failover/database/scheduler.py` says."""

from __future__ import annotations

import functools
import itertools
import os
import time
from typing import Callable

from raftctl.config.builtin_agents import AGENTS
from raftctl.config.schema import NodeConfig, Replication
from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall
from raftctl.failover.database.following import NOTHING_SAVED, LocalData
from raftctl.failover.database.rules import AgentKind, DatabaseActivity, DatabaseReport, ReplicationView, Verb
from raftctl.failover.database.scheduler import (
    POLL_NS,
    POSITION_TIMEOUT_NS,
    DatabasePhase,
    VerbAction,
    VerbControl,
    VerbRun,
    VerbScheduler,
)
from raftctl.failover.database.sync_state import PROTOCOL
from raftctl.failover.model import DATABASE, AgentMode, Call, Exited, Now, Script, Spawned
from raftctl.failover.notify.events import Facts, HookInput
from raftctl.resources.context import NodeContext
from raftctl.resources.database import builtin
from raftctl.resources.database.local_data import DatabaseFile
from raftctl.resources.database.resident import ResidentAgent, ResidentCall
from raftctl.resources.driver import Driver, Post
from raftctl.resources.environment import hook_environment, hook_input
from raftctl.resources.lease import LeaseWatch
from raftctl.resources.process import HookProcess, HookRunner, Outcome
from raftctl.resources.systemd.exits import ExitWatch
from raftctl.util.addresses import parse
from raftctl.util.errors import not_none
from raftctl.util.event_loop import Loop, Timer
from raftctl.util.process_id import Group
from raftctl.util.quantities import DAY, render_duration

_TIMEOUTS_NS = {
    Verb.POSITION: POSITION_TIMEOUT_NS,
    Verb.SYNC: POSITION_TIMEOUT_NS,
    Verb.SAVE: DAY,
    Verb.FOLLOW: DAY,
}
# Polls that wait for a hung disk survive SIGKILL. Beyond this many, a poll fails without a process.
_STUCK_LIMIT = 8


def prepare_verb(
    node: NodeConfig, agent: Script, facts: Facts, run: VerbRun
) -> tuple[Script, dict[str, str], HookInput]:
    """Return the command of `run`, its environment and its standard input."""
    document = hook_input(DATABASE, str(node.address), node.path, facts)
    environment = {
        **hook_environment(os.environ, document),
        "RAFTCTL_PROMOTION": run.promotion,
        "RAFTCTL_SOURCE": run.source and parse(run.source).host,
        "RAFTCTL_DISCARD": "1" if run.may_discard else "",
        "RAFTCTL_PLANNED": "1" if run.is_planned else "",
        "RAFTCTL_PROTOCOL": PROTOCOL,
        "RAFTCTL_REPLICAS": " ".join(run.replicas),
        **({"RAFTCTL_REBUILD": "1"} if run.is_rebuild else {}),  # only for a built-in agent
        "RAFTCTL_KEPT": "1" if run.is_kept else "",
    }
    arguments = [run.verb.value, parse(run.source).host] if run.verb is Verb.FOLLOW else [run.verb.value]
    command = builtin.command(agent) if builtin.is_builtin(node, agent) else agent.argv
    script = Script((*command, *arguments), _TIMEOUTS_NS.get(run.verb, agent.timeout_ns))
    return script, environment, document


def _classify(replication: Replication | None) -> AgentKind:
    if replication is None or os.path.basename(replication.agent.argv[0]) not in AGENTS:
        return AgentKind.OTHER
    return AgentKind.BUILTIN if replication.is_builtin else AgentKind.CUSTOM


class DatabaseDriver(Driver):
    """Promotes and demotes the database. After `watch`, it also polls it, and keeps a replica following.

    `refresh_mode` looks for an emergency start, whose primary would otherwise pass for a stray one.
    """

    def __init__(
        self,
        context: NodeContext,
        lease: LeaseWatch,
        post: Post,
        file: DatabaseFile,
        make_exit_watch: Callable[[Loop, Callable[[], None]], ExitWatch],
        refresh_mode: Callable[[], None],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._lease = lease
        self._post = post
        self._file = file
        self._refresh_mode = refresh_mode
        replication = context.config.replication
        self.scheduler = VerbScheduler(replication.sync_limit if replication else 0)
        self._exits = make_exit_watch(context.loop, lambda: self._apply(self.scheduler.on_exit))
        self._runner = HookRunner(context, DATABASE, self._verb_ended)
        self._poll: HookProcess | None = None
        self._processes: list[HookProcess] = []  # the polls that have not exited, even if abandoned
        self._call: Call | None = None  # the controller's latest, whose agent a pause may have carried over
        self._group: Group | None = None
        self._timer = self._poll_timer = self._tick_timer = Timer()
        self._is_searching = self._is_closed = False
        self._poll_failure = ""
        self._agents: list[ResidentAgent] = []  # all but the last have been killed, and have not exited
        self._answer = AgentAnswer(0)
        self._numbers = itertools.count(1)

    def watch(self, *, is_copy: bool) -> None:
        """Begin to poll, if there is an agent. With `is_copy`, the file may describe other data."""

        def loaded(data: LocalData) -> None:
            trusted = LocalData(is_diverged=data.is_diverged, copies=data.copies) if is_copy else data
            self._apply(lambda: self.scheduler.on_loaded(trusted, data))
            self._tick()

        if self._context.config.replication:
            self._context.reports.add(DatabaseReport, self._report)
            self._file.read(loaded)

    def follow(self, mode: AgentMode) -> None:
        """Note the controller's latest step, which may also mean that the lease has ended."""
        # A command that has undone its emergency start has removed the mark.
        if self.scheduler.mode is AgentMode.EMERGENCY and mode not in (AgentMode.EMERGENCY, AgentMode.HELD):
            self._file.read(lambda data: self._apply(lambda: self.scheduler.on_reread(data)))
        self.scheduler.mode = mode
        if self._call or self.scheduler.data:
            self._advance()

    def on_view(self, view: ReplicationView) -> None:
        self._apply(lambda: self.scheduler.on_view(view))

    def on_node_exit(self) -> None:
        self._apply(self.scheduler.on_node_exit)

    def start(self, call: Call) -> None:
        self._call = call
        self._apply(lambda: self.scheduler.start(call))

    def proceed(self, call: Call) -> None:
        if self._group in call.groups:
            self._apply(self.scheduler.proceed)

    def stop(self, call: Call) -> None:
        self._call = call
        self._apply(lambda: self.scheduler.stop(call))

    def kill(self, call: Call) -> None:
        self._runner.kill("killed without a grace period")

    def detach(self, call: Call) -> None:
        self._call = call
        self._apply(lambda: self.scheduler.keep(call))
        super().detach(call)

    def reap(self) -> None:
        self._runner.reap()
        for process in self._processes[:]:
            process.reap()
        for agent in self._agents[:]:
            if agent.reap():
                self._agents.remove(agent)

    def close(self) -> None:
        self._is_closed = True
        for timer in (self._timer, self._poll_timer, self._tick_timer):
            timer.cancel()
        self._exits.update(())
        self._runner.close()
        for process in self._processes:
            process.abandon()
        for agent in self._agents:
            agent.close()

    def _now(self) -> Now:
        return Now(self._loop.now(), self._lease.left_ns, time.time())

    def _report(self) -> DatabaseReport | None:
        report = self.scheduler.report
        progress = "" if report.activity is DatabaseActivity.NONE else self._runner.line
        report = report._replace(
            progress=progress,
            agent=_classify(self._context.config.replication),
            is_replaying=self._answer.is_replaying,
            findings=self._answer.findings,
        )
        return report if self.scheduler.data else None

    def _apply(self, change: Callable[[], None]) -> None:
        change()
        self._advance()

    def _advance(self) -> None:
        scheduler = self.scheduler
        if self._is_closed:
            return
        for action in scheduler.advance(self._now()):
            self._perform(action)
        self._timer.cancel()
        if scheduler.deadline_ns is not None:
            self._timer = self._loop.at(scheduler.deadline_ns, self._advance)
        self._exits.update([scheduler.pid] if scheduler.pid else [])
        # The node must have the final position before it hears that the resources have stopped.
        if scheduler.has_news and scheduler.data:
            scheduler.has_news = False
            self._context.reports.send(DatabaseReport)
        while scheduler.events:
            self._post(scheduler.events.popleft())

    def _perform(self, action: VerbAction) -> None:
        if isinstance(action, VerbRun):
            self._run(action)
        elif isinstance(action, LocalData):
            self._file.write(action, self._written)
        elif action is VerbControl.PROCEED:
            self._runner.proceed()
        elif action is VerbControl.TERMINATE:
            self._runner.terminate("interrupted")
        elif action is VerbControl.KILL:
            self._runner.kill("interrupted")
        else:
            self._abandon_poll()

    def _run(self, run: VerbRun) -> None:
        config = self._context.config
        is_controlled = self.scheduler.phase is not DatabasePhase.STANDBY
        agent = not_none(
            not_none(self._call).resource.start if is_controlled else not_none(config.replication).agent
        )
        make: Callable[..., HookProcess] = HookRunner.process_type
        if run.verb not in (Verb.SAVE, Verb.FOLLOW) and builtin.is_builtin(config, agent):
            number = next(self._numbers)
            site = builtin.describe_site(config)
            call = AgentCall(
                number,
                run.verb.value,
                run.promotion,
                run.is_planned,
                self.scheduler.poll,
                site,
                True,
                run.replicas,
                is_active=self.scheduler.phase is DatabasePhase.PRIMARY,
            )
            make = functools.partial(
                ResidentCall,
                lambda: self._find_agent(agent),
                call,
                self._answered if run.verb is not Verb.SYNC else lambda answer: None,
            )
            script = Script(agent.argv, _TIMEOUTS_NS.get(run.verb, agent.timeout_ns))
            environment: dict[str, str] = {}
            document: HookInput | str = ""
        else:
            script, environment, document = prepare_verb(config, agent, self._lease.facts, run)
        if run.verb is Verb.POSITION:
            self._start_poll(make, script, environment, document)
            return
        on_spawn = self._spawned if run.verb is Verb.PROMOTE else None
        self._runner.start(run.verb.value, script, environment, document, self._explain(run), on_spawn, make)

    def _find_agent(self, agent: Script) -> ResidentAgent:
        command = builtin.command(agent)
        if not (self._agents and self._agents[-1].is_usable and self._agents[-1].command == command):
            for each in self._agents:
                each.kill()
            log = functools.partial(self._context.log.info, "[Agent] %s")
            self._agents.append(ResidentAgent(self._loop, command, log))
        return self._agents[-1]

    def _answered(self, answer: AgentAnswer) -> None:
        self._answer = answer

    def _explain(self, run: VerbRun) -> str:
        position = self.scheduler.report.position
        where = f"{position.history} {position.offset}" if position.is_known else position.history
        replaces = ", whose data replaces it" if run.may_discard else ""
        why = {
            Verb.SAVE: "the primary may lack its writes",
            Verb.SYNC: f"commits are to wait for {len(run.replicas)} of the replicas",
            Verb.FOLLOW: f"the primary is {run.source}{replaces}",
            Verb.DEMOTE: "it is a primary without the lease"
            if self.scheduler.mode is AgentMode.STANDBY
            else "",
        }.get(run.verb)
        return "; ".join(filter(None, (f"the database was last at {where}", why)))

    def _spawned(self, group: Group) -> None:
        self._group = group
        self._post(Spawned(not_none(self._call).resource, group))

    def _verb_ended(self, outcome: Outcome) -> None:
        group = self._group
        self._group = None
        is_save = not_none(self.scheduler.running).verb is Verb.SAVE
        if outcome.succeeded and is_save and outcome.line != NOTHING_SAVED:
            self._context.log.warning("the database's data is saved in %s", outcome.line)
        self._end(outcome)
        if group:
            self._post(Exited(group))

    def _end(self, outcome: Outcome) -> None:
        error = "" if outcome.succeeded else outcome.text
        self._apply(lambda: self.scheduler.on_end(self._now(), error, outcome.line))

    def _written(self, error: str) -> None:
        if error and error != self.scheduler.report.error:
            self._context.log.error("%s", error)
        self._apply(lambda: self.scheduler.on_written(self._now(), error))

    # --- polls, which are logged only when they begin to fail

    def _start_poll(
        self,
        make: Callable[..., HookProcess],
        script: Script,
        environment: dict[str, str],
        document: HookInput | str,
    ) -> None:
        def spawned(group: Group) -> None:
            self._context.groups.register(Verb.POSITION.value, group.number)
            process.proceed()

        def ended(outcome: Outcome) -> None:
            self._processes.remove(process)
            if process.output:
                process.output.close()
            if process is self._poll:
                self._poll_ended(outcome._replace(line=last[0]) if outcome.succeeded else outcome)

        def printed(line: str) -> None:
            last[0] = line.strip() or last[0]

        last = [""]  # `Outcome.line` is cut short for display
        timed_out = Outcome(False, f"timed out after {render_duration(script.timeout_ns)}")
        self._poll_timer = self._loop.after(script.timeout_ns, lambda: self._poll_ended(timed_out))
        if len(self._processes) < _STUCK_LIMIT:
            process = self._poll = make(self._loop, printed, ended)
            self._processes.append(process)
            process.start(script.argv, environment, document, None, spawned)

    def _abandon_poll(self) -> None:
        self._poll_timer.cancel()
        self._context.groups.register(Verb.POSITION.value, None)
        if self._poll in self._processes:
            not_none(self._poll).kill("canceled")
        self._poll = None

    def _poll_ended(self, outcome: Outcome) -> None:
        self._abandon_poll()
        if self.scheduler.mode is not AgentMode.HELD:
            self._refresh_mode()
        failure = "" if outcome.succeeded else outcome.full_text
        if failure and not self._poll_failure:
            self._context.log.warning("the database does not answer: position: %s", failure)
        self._poll_failure = failure
        if self.scheduler.running == VerbRun(Verb.POSITION):  # unless the new mode has led to a stop
            self._end(outcome)

    def _tick(self) -> None:
        """Report the progress of a long verb, and look for copies that the operator has removed."""

        def found(removed: tuple[str, ...]) -> None:
            self._is_searching = False
            self._apply(lambda: self.scheduler.on_copies_removed(removed))

        if self._is_closed:
            return
        self._tick_timer = self._loop.after(POLL_NS, self._tick)
        report = self.scheduler.report
        if report.activity is not DatabaseActivity.NONE:
            self._context.reports.send(DatabaseReport)
        if report.saved and not self._is_searching:
            self._is_searching = True
            self._file.find_removed(report.saved, found)
