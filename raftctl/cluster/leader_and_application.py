"""What a leader does for the application of its host (P6): takes it over, hands it over, and resigns.

The module also decides whether the host is fit to lead: by its check, by operators, and by how its `leader`
hook ended (`leader_hook_retry.py`). An unfit leader ends its application first, and then hands over. Pure.
`wait_for_former_application.py` decides when a leader may begin; the order of a hand-over is in
`end_application_then_transfer.py`.
"""

from __future__ import annotations

from typing import Callable

from raftctl.base.instants import Instant
from raftctl.cluster.apply import Applier
from raftctl.cluster.client_requests import Answer, Ask, AskHandler, ClientRequests
from raftctl.cluster.end_application_then_transfer import Handovers
from raftctl.cluster.leader_hook_retry import CAUSE, ELSEWHERE_NS, HookOutcome
from raftctl.cluster.outgoing_work import ENDED, LEFT_BEHIND, OPEN, HostWork, encode_word
from raftctl.cluster.pause import Pauses, Seen
from raftctl.cluster.visible_state import SilentHost, Wait
from raftctl.cluster.wait_for_former_application import NO_RECORD, Leadership, Takeover
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER, Decision, Health, Move, Proposed, Refusal, Resigned, View
from raftctl.raft.messages import TAKEOVER, Instance
from raftctl.store.takeover_record import Pause, Record

# The longest that a stop waits for the end of its outgoing work to be committed. Without a quorum that never
# happens: the stop then continues, and the next leader waits instead.
RESIGN_NS = 2_000_000_000
# How often an unfit host that still leads checks for a fit successor.
_LOOK_FOR_FIT_NS = 1_000_000_000


class FenceWords(AskHandler):
    """The `fence confirm` requests of operators that the leader has yet to decide on. In a turn only."""

    def __init__(self) -> None:
        self.asks: dict[int, Ask] = {}

    def ask(self, ask: Ask) -> None:
        self.asks[ask.token] = ask

    def withdraw(self, token: int) -> bool:
        return self.asks.pop(token, None) is not None


class Leading:
    """Carries out the decisions of `Takeover`, and tells the core whether this host is fit. In a turn only.

    `index`, `allows_processes`: as in `Verdict`.
    """

    def __init__(self, own: Instance, core: Core, applier: Applier, requests: ClientRequests,
                 handovers: Handovers, pauses: Pauses, fence_words: FenceWords, delay: int,
                 report: Callable[[View | None, bytes], None], *, needs_proof: bool = False) -> None:
        """`report` sends the body of an OUTGOING frame to the leader of a view, or (None) to all peers.

        `delay`, `needs_proof`: as in `Takeover`.
        """
        self._core, self._applier, self._requests, self._handovers = core, applier, requests, handovers
        self._own, self._report, self._pauses, self._was_paused = own, report, pauses, False
        self._takeover = Takeover(own, delay, self._name, needs_proof=needs_proof, last_ack=core.last_ack)
        self._resign_by: Instant | None = None
        self._fence_words = fence_words
        self._health: Health | None = None      # what the core has yet to be told
        # Fitness according to the check and to operators. The core got the first value without a cause.
        self._of_host = Health(core.is_healthy, "drained, or not checked yet, at its start")
        self._yields = False
        self._judge_at: Instant | None = None
        self._resigned, self.hook, self._hook_had_failed = Resigned(), HookOutcome(), False
        self._hook_due: Instant | None = None
        self.wait: Wait | None = None
        self.index, self.allows_processes, self.has_resigned = 0, False, False

    def host_works(self, now: Instant, work: HostWork) -> None:
        """Record the guardian's report on the work of this host and its `leader` hook."""
        self._takeover.host = work
        self.hook.told(work)
        self._look_at_hook(now)      # at once: the next report, after a reload, would hide a failure

    def heard(self, now: Instant, instance: Instance, body: bytes) -> None:
        """Handle an OUTGOING frame of `instance`, a member or its guardian; raises `PeerFault`."""
        # A former member's frame counts too if the last takeover record names it.
        if self._core.configuration.find(instance) or self._last.instance == instance:
            self._takeover.heard(now, instance, body)

    def proved_off(self, term: int, index: int) -> None:
        """Note the guardian's proof, requested in `term`, that the host of record `index` is off."""
        self._takeover.proved_off(term, index)

    def _end(self, token: int, answer: Answer | None) -> None:
        """Answer a client; with None, leave the request to the next leader."""
        if answer:
            self._requests.ended(token, answer)
        else:
            self._requests.refused(Refusal(token, "no_leader"))

    def _look_at_fence_words(self, now: Instant) -> None:
        """Decide on the `fence confirm` requests once this leader is up to date, as in `Seen.is_current`."""
        is_leader = self._core.role == LEADER
        if is_leader and not self._knows_all(now):
            return
        asks, self._fence_words.asks = self._fence_words.asks, {}
        for ask in asks.values():
            self._end(ask.token, self._take_fence_word(ask) if is_leader else None)

    def _take_fence_word(self, ask: Ask) -> Answer:
        last, name = self._last, ask.body.decode("utf-8", "replace")
        if self._takeover.awaits(last, self._core.term) and self._silent(last).name == name:
            self._takeover.proved_off(self._core.term, last.index)
            return Answer(None, 0, None)
        why = f"no leader waits for the application of {name}; nothing was changed"
        return Answer("refused", 0, why.encode("ascii", "backslashreplace"))

    def resign(self, now: Instant, election_max: int) -> None:
        """Release the term once the end of the outgoing work is committed, at most `RESIGN_NS` later."""
        self._resign_by = now.plus(min(election_max, RESIGN_NS))

    @property
    def has_addresses_alone(self) -> bool:
        """Does this host have an open record that allows it nothing but virtual addresses?"""
        return self._takeover.is_own(self._last) and not self._last.allows_processes

    def orphaned(self, now: Instant, *, has_ended: bool = False) -> None:
        """Tell all peers which work a dead guardian leaves behind, then release the term at once (P6).

        A new leader waits until that work has ended, at most `LEFT_BEHIND_LASTS_NS`; not at all if it
        `has_ended`.
        """
        index = self._takeover.left_behind(self._last)
        if index:
            self._report(None, encode_word(ENDED if has_ended else LEFT_BEHIND, index))
        self._resign_by, self._resigned = now, Resigned("its guardian is gone")

    def health(self, now: Instant, given: Health, *, outgoing_first: bool, yields: bool) -> None:
        """Record the host's report of whether it is fit to lead.

        An unfit leader ends its outgoing work first, then hands over, and only then counts as unhealthy. If
        the hand-over fails, it continues as caretaker. `outgoing_first` False: that work has ended. `yields`:
        as in `health_verdict.Stuck`.
        """
        self._of_host, self._yields = given, yields
        self._judge(now, outgoing_first=outgoing_first)

    def _judge(self, now: Instant, *, outgoing_first: bool = True) -> None:
        """Decide whether this host is fit, by its own report and by how its `leader` hook ended."""
        given = self._of_host
        self._judge_at = now.plus(_LOOK_FOR_FIT_NS) if self._yields else None
        if self._yields and self._core.why_no_transfer(now, None)[0] == "refused":
            given = Health(True, f"no other host is fit to lead; {given.cause}")
        if given.ok and self.hook.has_failed:
            given = Health(False, CAUSE)
        if self._pauses.covers(self._pause) and self._takeover.is_own(self._last):    # it is to lead again
            given = Health(True, "its application stays here, as the cluster is paused")
        self._health = given
        leads = self._core.role == LEADER and now.within(self._core.view().lease_end)
        if leads and outgoing_first and not given.ok:
            self._handovers.begin(0, None, given.cause)

    def _look_at_hook(self, now: Instant) -> None:
        """Count this host as unfit while a failed `leader` hook waits for its next try."""
        self._hook_due = self.hook.look(now, self._hook_pause(now) if self.hook.has_failed else None)
        if self.hook.has_failed != self._hook_had_failed:
            self._hook_had_failed = self.hook.has_failed
            self._judge(now)

    def _hook_pause(self, now: Instant) -> int | None:
        """Return after how many ns a failed `leader` hook may be tried again, None if it may not be."""
        if self._pause.is_on:
            return None
        if self._core.role != LEADER:
            leader = self._core.view().leader
            return ELSEWHERE_NS if leader and self._core.why_unfit(leader) else None
        host = self._takeover.host
        is_at_rest = self._health is None and not self._handovers.is_busy and host and host.state != OPEN
        nobody_else = self._core.why_no_transfer(now, None)[0] == "refused"
        return self.hook.pause if not self._core.is_healthy and is_at_rest and nobody_else else None

    def _look_at_pause(self, now: Instant) -> None:
        """Advance the requests to pause and to resume; after a change, judge this host's fitness again."""
        has_settled = (self.wait is None and not self._handovers.is_busy and self._core.role == LEADER
                       and (self.hook.has_begun or self.hook.has_failed))
        seen = Seen(self._last, self._pause, self._takeover.host, self.runs_at,
                    is_current=self._knows_all(now), has_settled=has_settled)
        for token, answer in self._pauses.look(now, seen):
            self._end(token, answer)
        if self._was_paused != self._pause.is_on and not self._pauses.is_busy:
            self._was_paused = self._pause.is_on
            self._judge(now)

    @property
    def is_busy(self) -> bool:
        """Is a request, a hand-over, a resignation or a change of health under way?

        Then each turn calls `look`.
        """
        return (self._handovers.is_busy or self._handovers.awaits_successor or self._pauses.is_busy
                or bool(self._fence_words.asks) or self._resign_by is not None or self._health is not None)

    @property
    def _health_is_due(self) -> bool:
        given = self._health
        return given is not None and (given.ok or self._core.role != LEADER or not self._handovers.is_busy)

    @property
    def _is_current(self) -> bool:
        """Has this leader applied its no-op, and so all that earlier leaders had committed?"""
        return self._applier.applied >= self._core.term_start

    def _knows_all(self, now: Instant) -> bool:
        """Has this node applied all that any leader can have committed? Certain only under the lease."""
        return self._is_current and now.within(self._core.view().holds_until)

    @property
    def _last(self) -> Record:
        return self._applier.store.takeover or NO_RECORD

    @property
    def _pause(self) -> Pause:
        return self._applier.store.pause

    def wish(self, move: Move) -> None:
        """Begin the hand-over that the core requests, unless one is under way."""
        if not self._handovers.is_busy:
            self._handovers.begin(0, move.successor, f"hands over: {move.cause}")

    def look(self, now: Instant, *, stops: bool, gives_way: str = "") -> Instant | None:
        """Continue takeover, hand-over and resignation; return when the next call is due, None for no need.

        `stops`: this node is stopping. `gives_way`: the result of `OtherClusters.look`.
        """
        was_busy = self.is_busy
        if self._fence_words.asks:
            self._look_at_fence_words(now)
        if self._judge_at and now.reached(self._judge_at):
            self._judge(now)
        self._look_at_hook(now)
        self._look_at_pause(now)
        if self._health_is_due:
            given, self._health = self._health, None
            self._core.step(now, given)  # type: ignore[arg-type]
        if self._resign_by:
            settled = self._core.role != LEADER or self._takeover.is_settled(self._last, self._core.term)
            if settled or now.reached(self._resign_by):
                self._resign_by, self.has_resigned = None, True
                self._core.step(now, self._resigned)
        pause = self._pause._replace(is_on=self._pauses.covers(self._pause))
        for refusal in self._handovers.look(now, self._core, self._takeover, self._last, pause):
            self._requests.refused(refusal)
        due = now if self._health_is_due else self._take_over(now, gives_way, stops=stops)
        # The operation that has just ended delayed the retry of a failed `leader` hook: check again at once.
        return now if was_busy and not self.is_busy else due

    def _take_over(self, now: Instant, gives_way: str, *, stops: bool) -> Instant | None:
        """Update `index` and `wait` by the present verdict, and propose or report what it asks for."""
        leadership, is_ready, view = None, True, self._core.view()
        if view.role == LEADER:
            is_ready = self._is_current
            is_fit = not stops and now.within(view.lease_end)
            leadership = Leadership(view.term, self._core.led_since, is_ready, is_fit,
                                    self._handovers.reason or gives_way, self._pause)
        verdict = self._takeover.look(now, self._last, leadership)
        self.index, self.allows_processes = verdict.index, verdict.allows_processes
        silent = self._silent(self._last) if verdict.fence else None
        self.wait = (Wait(verdict.waits, verdict.until, is_ready, verdict.needs_proof, silent)
                     if verdict.waits else None)
        is_leader = leadership is not None and leadership.is_fit and not verdict.waits
        self.hook.see(is_leader=is_leader, index=verdict.index, host=self._takeover.host)
        if leadership:
            for token, answer in self._handovers.answers(self.hook):
                self._requests.ended(token, answer)
        if verdict.report:
            self._report(view, encode_word(ENDED, verdict.report))
        if verdict.propose:
            self._core.step(now, Proposed(0, TAKEOVER, verdict.propose))
        return min(filter(None, (verdict.due, self._handovers.due(), self._resign_by, self._hook_due,
                                 self._judge_at)), default=None)

    def _name(self, instance: Instance) -> str:
        member = self._core.configuration.find(instance)
        return member.address if member else f"a former member, {instance[:8]}"

    @property
    def runs_at(self) -> str:
        """The name of the host whose application may run, as `SilentHost.name`; "" for none."""
        return "" if self._last.done else self._silent(self._last).name

    @property
    def awaited(self) -> Instance:
        """The host whose work this leader waits for; "" for none, or before it has applied its no-op."""
        is_awaited = self._is_current and self._takeover.awaits(self._last, self._core.term)
        return self._last.instance if is_awaited else ""

    def _silent(self, last: Record) -> SilentHost:
        member = self._core.configuration.find(last.instance)
        return SilentHost(last.index, last.instance, member.address if member else "")

    def decisions(self, before: Wait | None) -> list[Decision]:
        """Return log lines for a wait that began or ended since `before`, except a wait for the no-op."""
        if self.wait and self.wait.is_long and (before is None or before.reason != self.wait.reason):
            return [Decision(self.wait.reason, "is no LEADER to users")]
        if before and before.is_long and not self.wait and self._core.role == LEADER:
            is_over = before.until or before.needs_proof
            why = "the former application has ended, or had its time" if is_over else "nobody else leads"
            return [Decision(why, "may be LEADER to users")]
        return []
