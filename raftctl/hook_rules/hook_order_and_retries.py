"""Which hook runs next: the two queues (P5), and which changes cause events.

**The first queue**, `Plan`: `leader`, `follower`, `start` and `stop` run one at a time, for the role that the
node has now, not for each change on the way to it. A new term passes through `follower`, and a lost lease
ends a running `leader` hook. `next` returns one step at a time, which guardian/node_hooks.py carries out.
That module checks role and lease before each step, and runs, times and ends the processes.

**The second queue**, `EventQueue`: events for changes of state, leader, members and quorum. `Changes` finds
them: it compares the present facts of a node with the previous ones, across restarts of the node. A full
queue drops the oldest event that a newer one about the same subject supersedes, so the latest event of each
subject stays.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Mapping
from typing import NamedTuple, Protocol, Union

from raftctl.base.errors import require
from raftctl.hook_rules.event_names import (
    CANDIDATE,
    FOLLOWER_HOOK,
    JOIN,
    LEADER_CHANGE,
    LEADER_HOOK,
    LEAVE,
    QUORUM_LOST,
    QUORUM_REGAINED,
    START_HOOK,
    STATE,
    STOP_HOOK,
)

FIRST_QUEUE = (LEADER_HOOK, FOLLOWER_HOOK, START_HOOK, STOP_HOOK)
SECOND_QUEUE = (CANDIDATE, STATE, LEADER_CHANGE, JOIN, LEAVE, QUORUM_LOST, QUORUM_REGAINED)

# The role of this node: it is LEADER and its lease holds; another node is known to lead; neither is known; or
# the cluster is paused, and no role counts.
LEADS = "leads"
FOLLOWS = "follows"
UNKNOWN = "unknown"
PAUSED = "paused"

# (the leader or follower hook that ran last, role now) → the hook that is due. Before the first election,
# (None, UNKNOWN), `follower` waits until another node is known to lead.
NEXT_HOOK = {
    (None, LEADS): LEADER_HOOK, (LEADER_HOOK, LEADS): None, (FOLLOWER_HOOK, LEADS): LEADER_HOOK,
    (None, FOLLOWS): FOLLOWER_HOOK, (LEADER_HOOK, FOLLOWS): FOLLOWER_HOOK, (FOLLOWER_HOOK, FOLLOWS): None,
    (None, UNKNOWN): None, (LEADER_HOOK, UNKNOWN): FOLLOWER_HOOK, (FOLLOWER_HOOK, UNKNOWN): None,
    (None, PAUSED): None, (LEADER_HOOK, PAUSED): None, (FOLLOWER_HOOK, PAUSED): None,
}

# The delay between the tries of one hook. cluster/leader_hook_retry.py decides when a host tries again after
# the `leader` hook has failed on all hosts.
RETRY_DELAY_NS = 1_000_000_000
# The capacity of the second queue.
EVENTS_LIMIT = 32


# --- the first queue

class Script(Protocol):
    """The configured script of a hook. Only `retry` counts here: how often it runs again after a failure."""

    @property
    def retry(self) -> int: ...


class Facts(NamedTuple):
    """What a hook is told about the node, see raftctl-hooks(7). `state` and `previous` as users see them."""

    state: str = "UNINITIALIZED"
    previous: str = "UNINITIALIZED"
    term: int = 0
    leader: str | None = None
    reason: str = ""
    members: tuple[str, ...] = ()
    member: str | None = None
    """The address of the member that an event `join` or `leave` is about."""

    def without_leader(self, reason: str) -> Facts:
        """Return the facts after the end of this leadership, which `reason` explains."""
        return self._replace(state="CANDIDATE", previous=self.state, leader=None, reason=reason)


class Run(NamedTuple):
    """Run `script` for this hook now."""

    hook: str
    facts: Facts
    attempt: int
    script: Script


class EndRunning(NamedTuple):
    """End the running `leader` hook and its process group: TERM, grace, KILL. `Plan.ended` is still due."""

    reason: str


class OutgoingDone(NamedTuple):
    """No hook runs, and no hook that `Plan.outgoing` asked for is due."""


class WorkEnded(NamedTuple):
    """`follower` will not run again: it or its last retry has ended, or there is no script (`succeeded`)."""

    succeeded: bool


Effect = Union[Run, EndRunning, OutgoingDone, WorkEnded]


class Plan:
    """The order of the hooks of one node, across its restarts. One thread. `now`: ns of a steady clock."""

    def __init__(self, scripts: Mapping[str, Script]) -> None:
        """`scripts`: hook → its configured script."""
        # Which of `leader` and `follower` began last, and in which term; 0 if that hook was ended early, so
        # that no term equals it.
        self._last: str | None = None
        self._last_term = 0
        self.configure(scripts)
        # The scripts that were configured when the leadership began. They are also used to end it: a newer
        # `follower` script may not know what the older `leader` script has started.
        self.led_with: Mapping[str, Script] = {}
        self._role, self._facts = UNKNOWN, Facts()
        # The last facts from a time when this node did not lead; `follower` gets them between two terms.
        self._between: Facts | None = None
        self.running: Run | None = None         # the hook that runs now
        # Whether the running hook is a `leader` hook that is being ended; then its exit status is ignored.
        self.is_ending = False
        self._retry: Run | None = None           # the failed run to be retried, at `_retry_at`
        self._retry_at = 0
        self._work_ended: WorkEnded | None = None       # `next` has yet to return it
        self._start_due = self._started = self._stop_due = False
        self._owes_done = False         # `next` has yet to return `OutgoingDone`

    def configure(self, scripts: Mapping[str, Script]) -> None:
        """Switch to `scripts`. A current leadership keeps the scripts with which it began, until it ends."""
        self._scripts = dict(scripts)
        if self._last == LEADER_HOOK and LEADER_HOOK in scripts and LEADER_HOOK not in self.led_with:
            self._last_term = 0         # this leadership ran no `leader` script: restart it with the new one

    def led_before(self, term: int, led_with: Mapping[str, Script] | None = None) -> None:
        """Note that a previous guardian ran the `leader` hook in `term`, so that `follower` is due.

        `follower` is not due if this node leads at the end of a pause, and `term` is not 0. `led_with`: the
        scripts of that leadership; None if they are unknown, and then the configured ones are used.
        """
        require(self._last is None, "led before, but it began already", self._last)
        self._last, self._last_term = LEADER_HOOK, term
        self.led_with = self._scripts if led_with is None else led_with

    @property
    def began_leading(self) -> bool:
        """Was `leader` the last of `leader` and `follower` to begin?"""
        return self._last == LEADER_HOOK

    @property
    def uses_former_scripts(self) -> bool:
        """Does this node lead with other scripts than those that are configured now?"""
        return (self.began_leading and LEADER_HOOK in self.led_with
                and any(self.led_with.get(hook) != self._scripts.get(hook)
                        for hook in (LEADER_HOOK, FOLLOWER_HOOK)))

    def runs(self, *hooks: str) -> bool:
        """Does one of `hooks` run now?"""
        return self.running is not None and self.running.hook in hooks

    def will_retry(self, hook: str) -> bool:
        """Has `hook` failed, and will it run again?"""
        return self._retry is not None and self._retry.hook == hook

    @property
    def is_outgoing(self) -> bool:
        """Is a `leader` hook being ended, or does `follower` run or wait for a retry?"""
        return self.is_ending or self.runs(FOLLOWER_HOOK) or self.will_retry(FOLLOWER_HOOK)

    # --- inputs; call `next` after each

    def tell_ready(self) -> None:
        """Note that a process of the node is ready: `start` is due."""
        self._start_due, self._owes_done = True, False

    def outgoing(self, *, orderly: bool) -> None:
        """Note that the node's process stops, or has ended for good: if that is `orderly`, `stop` is due.

        From now on the caller never passes the role LEADS, so `follower` runs if the node led. `next` answers
        each call with `OutgoingDone`.
        """
        self._owes_done, self._start_due, self._stop_due = True, False, orderly and self._started
        if self.will_retry(START_HOOK):
            self._retry = None

    def skip_stop(self) -> None:
        """Cancel the `stop` hook and any pending retry, because the user has asked a second time to stop.

        `follower` still runs, and is retried if it is killed now and has tries left.
        """
        self._stop_due, self._started, self._retry = False, False, None

    def ended(self, now: int, *, succeeded: bool, has_begun: bool = True) -> None:
        """Note that the running hook has ended. `has_begun` False: its process could not be created."""
        require(self.running is not None, "a hook ended that did not run")
        run, self.running = self.running, None
        if run.hook == FOLLOWER_HOOK and not has_begun:
            run = run._replace(attempt=run.attempt - 1)         # not counted: the application still runs
        is_in_vain = self.is_ending or (run.hook == START_HOOK and self._owes_done)      # the node stops
        if not succeeded and not is_in_vain and run.attempt <= run.script.retry:
            self._retry, self._retry_at = run, now + RETRY_DELAY_NS
        elif run.hook == FOLLOWER_HOOK:
            self._work_ended = WorkEnded(succeeded)
        self.is_ending = False

    # --- effects

    def next(self, now: int, role: str, facts: Facts) -> Effect | None:
        """Return what to do now that the node has this `role`, one of the four; None: nothing.

        Carry out the effect and call again with the current role, which the effect may have changed.
        """
        self._see(role, facts)
        if self.running:
            if self.running.hook != LEADER_HOOK or self.is_ending or self._due() is None:
                return None
            self.is_ending, self._last_term = True, 0
            return EndRunning(self._facts.reason)
        if self._work_ended:
            ended, self._work_ended = self._work_ended, None
            return ended
        run = self._choose(now)
        if run:
            self._begin(run)
            if run.script:
                self.running = run
                return run
            # A hook without a script counts as run.
            return WorkEnded(True) if run.hook == FOLLOWER_HOOK else self.next(now, role, facts)
        if self._retry or not self._owes_done:
            return None
        self._owes_done = False
        return OutgoingDone()

    def _see(self, role: str, facts: Facts) -> None:
        if self._role == PAUSED and role == LEADS and self._last_term:
            self._last_term = facts.term          # the application has outlived its leadership
        if role == PAUSED and self.will_retry(LEADER_HOOK):
            self._retry, self._last_term = None, 0      # after the pause: `follower`, then `leader` again
        self._role, self._facts = role, facts
        if role != LEADS:
            self._between = facts

    def _due(self) -> str | None:
        """Return the hook, `leader` or `follower`, that has to run for the present role; None: neither."""
        if self._last == LEADER_HOOK and self._role == LEADS and self._last_term != self._facts.term:
            return FOLLOWER_HOOK
        return NEXT_HOOK[self._last, self._role]

    def _choose(self, now: int) -> Run | None:
        due, retry = self._due(), self._retry
        # `start` waits for pending retries, which it would cancel. Outgoing work only ends with the last try
        # of `follower` (P6), and a lost retry of `leader` would leave the application stopped.
        waits = (self.will_retry(FOLLOWER_HOOK) or self.will_retry(LEADER_HOOK)
                 or (due == FOLLOWER_HOOK and self._last == LEADER_HOOK))
        if self._start_due and not waits:
            return self._first_try(START_HOOK)
        # `leader` waits for the retries of `start`, and for a `follower` that has yet to begin. Any other
        # retry is cancelled by a hook that is due.
        if due and not (retry and (retry.hook == START_HOOK or retry.attempt == 0)):
            return self._first_try(due)
        if retry:
            again = retry._replace(facts=self._facts_for(retry.hook), attempt=retry.attempt + 1)
            return again if now >= self._retry_at else None
        return self._first_try(STOP_HOOK) if self._stop_due else None

    def _first_try(self, hook: str) -> Run:
        if hook == LEADER_HOOK:
            self.led_with = self._scripts
        is_its_end = hook == FOLLOWER_HOOK and self._last == LEADER_HOOK
        script = (self.led_with if is_its_end else self._scripts).get(hook)
        return Run(hook, self._facts_for(hook), 1, script)

    def _facts_for(self, hook: str) -> Facts:
        if hook != FOLLOWER_HOOK or self._role != LEADS:
            return self._facts
        if self._between and self._between.term > self._last_term:
            return self._between
        reason = f"led in term {self._last_term} and leads anew in term {self._facts.term}"
        return self._facts.without_leader(reason)

    def _begin(self, run: Run) -> None:
        self._retry = None
        if run.hook == START_HOOK:
            self._start_due, self._started = False, True
        elif run.hook == STOP_HOOK:
            self._stop_due = self._started = False
        else:
            self._last, self._last_term = run.hook, self._facts.term
            if run.hook == LEADER_HOOK:
                self._between = None


# --- the second queue

class HookEvent(NamedTuple):
    """An event, and what its hook is told."""

    event: str
    facts: Facts


class Changes:
    """Derives events from the changes at the node `own` (an address); each method returns the new events."""

    def __init__(self, own: str) -> None:
        self._own = own
        self._facts = Facts()
        self._members: tuple[str, ...] | None = None
        self._has_quorum: bool | None = None

    def see_state(self, facts: Facts) -> list[HookEvent]:
        """Compare state, term and leader. `facts.members` count only before the first `see_members`."""
        before = self._facts
        is_new = facts.state != before.state
        members = facts.members if self._members is None else self._members
        self._facts = facts._replace(previous=before.state if is_new else before.previous, members=members)
        found = []
        if is_new and facts.state == "CANDIDATE":
            found.append(CANDIDATE)
        if is_new:
            found.append(STATE)
        if facts.leader != before.leader or (facts.leader and facts.term != before.term):
            found.append(LEADER_CHANGE)
        return [HookEvent(event, self._facts) for event in found]

    def see_members(self, members: tuple[str, ...]) -> list[HookEvent]:
        """Compare the members (addresses) of the configuration, () if the node is in no cluster."""
        before, self._members = self._members, members
        self._facts = self._facts._replace(members=members)
        if before is None:
            return []
        came = [member for member in members if member not in before]
        left = [member for member in before if member not in members]
        # A node that joins or leaves itself does not know what the others did meanwhile.
        if self._own in came or self._own in left:
            came, left = ([self._own] if self._own in found else [] for found in (came, left))
        elif self._own not in members:
            return []
        return ([self._of_member(LEAVE, member, "is no member any more") for member in left]
                + [self._of_member(JOIN, member, "is a member now") for member in came])

    def _of_member(self, event: str, member: str, what: str) -> HookEvent:
        return HookEvent(event, self._facts._replace(member=member, reason=f"{member} {what}"))

    def see_quorum(self, has_quorum: bool | None, reason: str) -> list[HookEvent]:
        """Compare whether this node hears a majority of the voters. None: not known, which is no change.

        The first quorum after a start is no change either.
        """
        if has_quorum is None:
            return []
        before, self._has_quorum = self._has_quorum, has_quorum
        if has_quorum == before or (has_quorum and before is None):
            return []
        event = QUORUM_REGAINED if has_quorum else QUORUM_LOST
        return [HookEvent(event, self._facts._replace(reason=reason))]


# Event → its subject, if several events share one; each member is a subject of its own.
_SUBJECTS = {QUORUM_LOST: "quorum", QUORUM_REGAINED: "quorum", JOIN: "member", LEAVE: "member"}


def _subject(happened: HookEvent) -> tuple[str, str | None]:
    return _SUBJECTS.get(happened.event, happened.event), happened.facts.member


class EventQueue:
    """At most `EVENTS_LIMIT` events, the oldest first."""

    def __init__(self) -> None:
        self._waiting: collections.deque[HookEvent] = collections.deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, happened: HookEvent) -> HookEvent | None:
        """Append `happened`; return the event that was dropped to make room, if any."""
        self._waiting.append(happened)
        if len(self._waiting) <= EVENTS_LIMIT:
            return None
        oldest = next((position for position, waiting in enumerate(self._waiting)
                       if self.is_superseded(waiting, position + 1)), 0)
        left_out = self._waiting[oldest]
        del self._waiting[oldest]
        return left_out

    def is_superseded(self, happened: HookEvent, start: int = 0) -> bool:
        """Does an event about the same subject wait at the position `start` or behind it?"""
        subject = _subject(happened)
        return any(_subject(waiting) == subject for waiting in itertools.islice(self._waiting, start, None))

    def take(self) -> HookEvent | None:
        """Remove and return the oldest event, None if the queue is empty."""
        return self._waiting.popleft() if self._waiting else None
