"""`deploy DIR`: the operator's side. It checks the files on all hosts, and only then changes any."""

from __future__ import annotations

import argparse
import contextlib
import functools
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Callable, TypeVar

from raftctl.cli import output
from raftctl.cli.commands import reject_options
from raftctl.cli.deploy import databases, plan, reverts
from raftctl.cli.deploy.cluster_secret import SiteSecret
from raftctl.cli.deploy.directory import SiteDirectory, read_directory
from raftctl.cli.deploy.messages import (
    AgentRequest,
    Conclude,
    HostChange,
    HostSurvey,
    MarkOutdated,
    Perform,
    SiteFile,
    Stage,
    StepKind,
    StepOutcome,
    TakeSurvey,
)
from raftctl.cli.deploy.plan import AllChanges, AllFacts, DeployStep
from raftctl.cli.deploy.session import AgentSession, OwnProgram
from raftctl.cli.deploy.transcript import Transcript, show
from raftctl.util.errors import OutcomeUnknown, RaftctlError, UsageError, join_clauses
from raftctl.util.exit_status import DONE
from raftctl.version import __version__

ResultT = TypeVar("ResultT")

_REPEAT = "repeat the command to finish"
_PAUSED = "if {} is down, the cluster may still be paused, and raftctl status on another host says what to do"
_UNCHANGED = "nothing was changed"


def run(options: argparse.Namespace) -> int:
    """Deploy or roll back, and print the cluster's status. Raises `RaftctlError`."""
    reject_options(options, ["config", "node"], "deploy", "it takes the file config.json in DIR")
    if options.rotate_secret and options.rollback:
        raise UsageError("--rotate-secret cannot be used with --rollback")
    site = read_directory(options.dir)
    skipped = [host.lower() for host in options.skip or ()]
    hosts = [host for host in site.addresses if host not in skipped]
    if not hosts or not site.addresses.keys() >= set(skipped):
        raise UsageError(f"--skip takes some, but not all, of these hosts: {', '.join(site.addresses)}")
    sessions = {host: AgentSession(host) for host in hosts}
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(_on_all, sessions, lambda host: sessions[host].close())
        transcript = Transcript()
        cleanup.callback(transcript.show_warnings)
        try:
            _Deployment(options, site, sessions, skipped, transcript).run()
        except KeyboardInterrupt:
            output.report(f"interrupted; a step that has begun goes on; {_REPEAT}")
            raise
    return DONE


@contextlib.contextmanager
def _adding(outcome: str) -> Iterator[None]:
    """End the message of an error with `outcome`."""
    try:
        yield
    except RaftctlError as error:
        error.outcome = join_clauses(error.outcome, outcome)
        raise


def _on_all(hosts: Iterable[str], work: Callable[[str], ResultT]) -> dict[str, ResultT]:
    """Run `work` for all `hosts` at once, and wait for all. Reports each failure, and raises the last."""
    pool = ThreadPoolExecutor(max_workers=16)
    futures = {host: pool.submit(work, host) for host in hosts}
    pool.shutdown(wait=False)
    errors = []
    for host, future in futures.items():
        if isinstance(error := future.exception(), RaftctlError):
            error.cause = f"{host}: {error.cause}"
            errors.append(error)
    for error in errors[:-1]:
        output.report(str(error))
    if errors:
        raise errors[-1]
    return {host: future.result() for host, future in futures.items()}


def _describe(change: HostChange) -> str:
    parts = []
    if change.writes:
        parts.append(f"write {', '.join(change.writes)}")
    if change.removes:
        parts.append(f"remove {', '.join(change.removes)}")
    if change.installs:
        parts.append(f"install raftctl {__version__}")
    if change.is_foreign and change.version != __version__:
        parts.append(f"keep raftctl {change.version}, which deploy has not installed and cannot upgrade")
    return f"checked: {'; '.join(parts)}" if parts else "has the files and the program"


class _Deployment:
    def __init__(
        self,
        options: argparse.Namespace,
        site: SiteDirectory,
        sessions: dict[str, AgentSession],
        skipped: Sequence[str],
        transcript: Transcript,
    ) -> None:
        self._options = options
        self._site = site
        self._sessions = sessions
        self._transcript = transcript
        self._secret = SiteSecret(site, skipped, is_dry_run=options.dry_run)
        self._skipped_servers = [host for host in site.servers if host in skipped]
        self._marks = MarkOutdated()
        self._has_steps = False
        self._first_primary = ""

    def run(self) -> None:
        with _adding(_UNCHANGED):
            self._connect()
            facts = self._survey()
            if self._options.rollback:
                hosts = plan.choose_rollback(facts)
                steps = self._plan_rollback(facts, hosts)
            else:
                secrets = self._secret.choose(facts, rotates=self._options.rotate_secret)
                self._site = self._secret.add_password(facts)
        if self._options.rollback:
            with _adding(_REPEAT):
                self._mark_skipped(facts, facts[hosts[0]].base)
                self._perform_in_rounds(steps, lambda: self._plan_rollback(self._survey(), hosts))
            output.report(f"a rollback leaves the edit in {self._site.path}; undo it before the next deploy")
        else:
            self._deploy(facts, secrets[0])
            if secrets[1:]:
                with _adding(_REPEAT):
                    self._perform(plan.plan_forgetting(facts, self._site.digest))
            for secret in self._secret.rotate(secrets[1:]):
                self._has_steps = True
                if not self._options.dry_run:
                    self._deploy(self._survey(), secret)
        self._transcript.show_warnings()
        if not self._has_steps:
            output.report("nothing to deploy")
        if not self._options.dry_run:
            expected = tuple(self._site.addresses[host] for host in self._sessions if self._has_steps)
            host = max(facts, key=lambda host: facts[host].is_running)
            request = Conclude(expected, self._site.addresses.get(self._first_primary, ""), self._marks)
            _on_all(
                [host], lambda host: self._sessions[host].call(request, StepOutcome, lambda t: show("", t))
            )

    def _connect(self) -> None:
        _on_all(self._sessions, lambda host: self._sessions[host].connect())
        password = ""
        for host, session in self._sessions.items():
            try:
                password = session.log_in(password)
            except RaftctlError as error:
                error.cause = f"{host}: {error.cause}"
                raise
        program = OwnProgram()
        _on_all(self._sessions, lambda host: self._sessions[host].start(program, lambda t: show(host, t)))

    def _call(self, host: str, *, request: AgentRequest, reply: type[ResultT]) -> ResultT:
        return self._sessions[host].call(request, reply, functools.partial(self._transcript.say, host))

    def _survey(self) -> AllFacts:
        asks = {
            host: TakeSurvey(
                self._site.addresses[host],
                self._site.secret_name,
                self._site.lacks_password if host in self._site.servers else "",
            )
            for host in self._sessions
        }
        facts = _on_all(asks, lambda host: self._call(host, request=asks[host], reply=HostSurvey))
        plan.check_membership(facts, list(self._site.addresses.values()))
        return facts

    def _check(self, stages: dict[str, Stage]) -> AllChanges:
        changes = _on_all(stages, lambda host: self._call(host, request=stages[host], reply=HostChange))
        for host, change in changes.items():
            self._transcript.say(host, _describe(change), subject="the check")
        plan.check_vips(changes, self._site.servers)
        databases.check(changes, self._site.servers)
        for host, text in databases.describe(changes, is_dry_run=self._options.dry_run):
            self._transcript.say(host, text)
        self._first_primary = self._first_primary or databases.find_first_primary(changes)
        overwritten = [] if self._options.overwrite else list(plan.find_overwritten(changes))
        for line in overwritten:
            output.report(line)
        if overwritten:
            raise RaftctlError(f"copy what you want to keep to {self._site.path}, or add --overwrite")
        return changes

    def _deploy(self, facts: AllFacts, secret: bytes) -> None:
        site = self._site
        self._transcript.begin_pass()
        extra = {site.secret_name: SiteFile(secret)} if secret else {}
        stages = {
            host: Stage(
                site.addresses[host],
                site.digest,
                {**site.files[host], **extra},
                reverts.name_operator(),
                has_original=each.config == site.witnesses.get(host),
                is_private=host in site.private,
            )
            for host, each in facts.items()
        }
        with _adding(_REPEAT if self._has_steps else _UNCHANGED):
            changes = self._check(stages)
            steps = plan.plan_deployment(facts, changes, site.digest)
            plan.check_quorum(facts, steps)
            self._secret.save()
            is_edit = any(changes[host].applies for host in site.servers if host in changes)
            # Adopting files that were installed by hand leaves no server behind.
            self._mark_skipped(facts, site.digest if is_edit or plan.find_settled(facts) else "")

        def plan_again() -> list[DeployStep]:
            return plan.plan_deployment(self._survey(), self._check(stages), site.digest)

        upgrades = [index for index, step in enumerate(steps) if step.kind is StepKind.UPGRADE]
        if upgrades and not self._options.dry_run:
            with _adding(_REPEAT):
                self._perform(steps[: upgrades[-1] + 1])
                steps = plan_again()
        try:
            self._perform_in_rounds(steps, plan_again)
        except OutcomeUnknown as error:
            raise OutcomeUnknown(str(error), outcome=_REPEAT) from None
        except RaftctlError as error:
            raise RaftctlError(str(error), outcome=self._undo(error)) from None

    def _undo(self, error: RaftctlError) -> str:
        """Roll back after `error`, if there are previous files, and return the outcome."""
        retry = "fix the cause, then repeat the command"
        try:
            facts = self._survey()
            hosts = [host for host, each in facts.items() if each.is_open and each.base is not None]
            if not hosts:
                return retry
            output.report("a step has failed; rolling back")
            self._transcript.begin_pass()
            steps = self._plan_rollback(facts, hosts)
        except RaftctlError as obstacle:
            output.report(f"cannot roll back: {obstacle}")
            return retry
        with _adding(f"before that, {error}; to finish the rollback, add --rollback"):
            self._perform_in_rounds(steps, lambda: self._plan_rollback(self._survey(), hosts))
            old = plan.plan_marks(facts, self._skipped_servers, plan.find_settled(facts)).hosts
            self._send_marks(facts, MarkOutdated(cleared=tuple(self._marks.hosts.keys() - old)))
        return f"the previous files were restored on {', '.join(hosts)}"

    def _mark_skipped(self, facts: AllFacts, deployment: str | None) -> None:
        """Mark the servers that stay behind, before any switchover. Marks are cleared only at the end."""
        self._marks = plan.plan_marks(facts, self._skipped_servers, deployment)
        self._send_marks(facts, self._marks._replace(cleared=()))

    def _send_marks(self, facts: AllFacts, marks: MarkOutdated) -> None:
        connected = [
            host
            for host, each in facts.items()
            if 2 * len({*each.connected} & {*each.voters}) > len(each.voters)
        ]
        if any(marks) and not self._options.dry_run:
            _on_all(connected[:1], functools.partial(self._call, request=marks, reply=StepOutcome))

    def _plan_rollback(self, facts: AllFacts, hosts: Sequence[str]) -> list[DeployStep]:
        changes = self._check({host: Stage(self._site.addresses[host], "", None) for host in hosts})
        steps = plan.plan_rollback(facts, changes)
        plan.check_quorum(facts, steps)
        return steps

    def _perform_in_rounds(self, steps: list[DeployStep], plan_again: Callable[[], list[DeployStep]]) -> None:
        """Plan again after the databases' switchover. The replicas can lower a limit only then."""
        moves = [index for index, step in enumerate(steps) if step.kind is StepKind.CONFIGURE and step.moves]
        if moves and not self._options.dry_run:
            self._perform(steps[: moves[-1] + 1])
            # A new plan repeats `apply` on every host, because the deployment is now unfinished.
            is_applied = all(step.kind is StepKind.FINISH for step in steps[moves[-1] + 1 :])
            kept = (StepKind.CONFIGURE, StepKind.FINISH) if is_applied else tuple(StepKind)
            steps = [step for step in plan_again() if step.kind in kept]
        self._perform(steps)

    def _perform(self, steps: Sequence[DeployStep]) -> None:
        for step in steps:
            self._has_steps = True
            planned, current = step.kind.value
            text = planned if self._options.dry_run else current
            for host in step.hosts if text else ():
                show(host, text + step.cost)
            if not self._options.dry_run:
                request = Perform(step.kind.name, self._site.addresses.get(step.target, ""))
                try:
                    _on_all(step.hosts, functools.partial(self._call, request=request, reply=StepOutcome))
                except OutcomeUnknown as error:
                    error.hint = _PAUSED.format(*step.hosts) if step.stays else error.hint
                    raise
