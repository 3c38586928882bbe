"""The hooks of one node, in two queues that run side by side (P5), and its `lead` commands.

`LeaderHooks` is the first queue: `leader`, `follower`, `start` and `stop`. `EventHooks` is the second one,
for all other events. hook_rules/hook_order_and_retries.py decides which hook of a queue is next. `NodeHooks`
passes each change of the node's state on to the first queue, the commands, the virtual addresses and the
second queue, in this order. Outgoing work has ended when the first three have (P6).

Queues and commands outlive the processes of the node: when one dies after its `leader` hook, `follower` runs.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Callable

from raftctl import ipc
from raftctl.base import clock
from raftctl.base.instants import Instant
from raftctl.config.keys import Hook, NodeConfig, Units
from raftctl.guardian import service_hooks
from raftctl.guardian.addresses import HeldAddresses
from raftctl.guardian.application_end import LeftOpen, Note, OutgoingWork, tries_ns
from raftctl.guardian.event_loop import Timer
from raftctl.guardian.fence import Fence
from raftctl.guardian.hook_process import GRACE_NS, NO_NOTE, HookRunner, Outcome, exit_text
from raftctl.guardian.lead_commands import LeadCommands
from raftctl.guardian.lease_watch import LAPSED, LEADER, LeaseWatch
from raftctl.guardian.network_cards import AddressDevices
from raftctl.guardian.node_reports import NodeContext
from raftctl.guardian.pause_note import Noted
from raftctl.hook_rules.event_names import FOLLOWER_HOOK, LEADER_HOOK
from raftctl.hook_rules.health_verdict import Stuck
from raftctl.hook_rules.hook_order_and_retries import (
    FOLLOWS,
    LEADS,
    PAUSED,
    RETRY_DELAY_NS,
    SECOND_QUEUE,
    UNKNOWN,
    Changes,
    EndRunning,
    EventQueue,
    Facts,
    HookEvent,
    OutgoingDone,
    Plan,
    Run,
    WorkEnded,
)
from raftctl.lease_board import LeaseBoard

_FOLLOWER = "FOLLOWER"
# How long the second queue may run after the node has ended; events that still wait then are dropped.
END_NS = 5_000_000_000
# Hook → the hooks whose recorded failures its success clears.
_CLEARS = {LEADER_HOOK: (LEADER_HOOK, FOLLOWER_HOOK), FOLLOWER_HOOK: (FOLLOWER_HOOK,)}


class LeaderHooks:
    """The first queue of one node, for the guardian's thread.

    It checks the lease and the takeover record at the instant a `leader` hook starts (P2, P6), and keeps the
    failures that `status` shows.
    `on_outgoing_done` is called once for each call of `outgoing`, perhaps before that returns.
    """

    def __init__(self, context: NodeContext, node: NodeConfig, lease: LeaseWatch, work: OutgoingWork,
                 on_outgoing_done: Callable[[], None]) -> None:
        self._loop, self._reports = context.loop, context.reports
        self._lease, self._work, self._on_outgoing_done = lease, work, on_outgoing_done
        self.runner = HookRunner(context, node, "leader", self._ended, is_work=True)
        # `leader` or `follower` → when it failed (Unix time, s), how, and its last line of output. `status`
        # shows these as problems until a hook succeeds that clears them.
        self.failed: dict[str, dict[str, Any]] = {}
        self.last: dict[str, Any] = {}            # the report and name of whichever of the two ended last
        self._plan = Plan({})
        self._own = str(node.address)
        # For the running hook: the parts not yet started, whether all finished parts succeeded, whether a
        # process could be started for each, and the note that each part writes.
        self._parts: list[Hook] = []
        self._succeeds, self._has_begun, self._note = True, True, NO_NOTE
        self.lacks: Stuck | None = None            # why a unit of the `leader` hook can't be started
        # When the lease ended, or will end unless renewed (loop's clock); None while no units have to stop.
        self._ends_since: int | None = None
        self._began = self._loop.now()
        self._configure(node)

    def _configure(self, node: NodeConfig) -> None:
        self._hooks = service_hooks.first_queue(node)
        self._plan.configure(self._hooks)
        self._work.configure(self._hooks)

    def reload(self, node: NodeConfig) -> str:
        """Use the hooks of `node`; return which change waits for the next leadership, "" for none."""
        self._configure(node)
        self._clear_failures(LEADER_HOOK)
        said = ""
        if self._plan.uses_former_scripts:
            script = self._plan.led_with.get(FOLLOWER_HOOK)
            ends = f"{service_hooks.in_words(script)} as its follower hook" if script else "no follower hook"
            said = (f"the current leadership still ends with {ends}; the new leader and follower hooks apply "
                    "from the next one; to restart the application with them now: raftctl hook rerun")
        self.look()
        return said

    @property
    def longest_outgoing_ns(self) -> int:
        """How many ns `outgoing` may take: a running hook, `follower`, `stop`, each with all its tries."""
        # After a reload, the running script may differ from the configured one.
        running = [self._plan.running.script] if self._plan.running else []
        return sum(map(tries_ns, [*self._hooks.values(), *self._plan.led_with.values(), *running]))

    def left_behind(self, note: Note, *, goes_on: bool = False) -> None:
        """Run `follower` first, as a previous run left the work of `note` open. Call before `tell_ready`.

        `goes_on`: see `LeftOpen`. If true, `follower` runs after the pause, unless this node leads by then.
        """
        self._lease.reported = Facts(reason="the previous daemon run did not stop the application",
                                     term=note.term)
        is_paused = self._work.pause.is_on
        if not is_paused:
            self._ends_since = self._began
        if goes_on and note.led_with is not None and note.begun_at:
            self.last = {"hook": LEADER_HOOK, "at": note.begun_at, "status": exit_text(0), "line": ""}
        # Term 0 makes `follower` run after the pause even if this node leads then.
        term = 0 if is_paused and not goes_on else note.term
        self._plan.led_before(term, note.led_with)
        self.look()

    def tell_ready(self) -> None:
        """Run `start`, as a process of the node is ready."""
        self._plan.tell_ready()
        self.look()

    def outgoing(self, *, orderly: bool) -> None:
        """Run `follower`, and `stop` if the stop is `orderly`; begin no other hook: see `Plan.outgoing`."""
        self._plan.outgoing(orderly=orderly)
        self.look()

    def hurry(self) -> None:
        """Kill the running hook and leave out `stop`, because the user has asked a second time to stop."""
        self._plan.skip_stop()
        self.look()
        self.runner.kill("killed after a second stop signal")

    def look(self) -> None:
        """Do what is due, as the node's state may have changed. Read the state again before each step."""
        while True:
            effect = self._plan.next(self._loop.now(), *self._see_role())
            if isinstance(effect, EndRunning):
                self._ends_since = self._loop.now()
                self.runner.end(effect.reason or LAPSED)
            elif isinstance(effect, WorkEnded):
                self._work.end(succeeded=effect.succeeded)
                # The virtual addresses are removed after the hooks have ended.
                self._loop.after(0, self._lease.look)
            elif isinstance(effect, OutgoingDone):
                self._on_outgoing_done()
            else:
                break
        if effect:
            self._run(effect)
        self._work.watch(is_outgoing=self._plan.is_outgoing,
                         runs=self._plan.runs(LEADER_HOOK, FOLLOWER_HOOK))

    def _see_role(self) -> tuple[str, Facts]:
        """Return the node's role at this instant. LEADS needs the lease and an open record (P2, P6)."""
        facts = self._lease.facts
        if self._work.pause.is_on:
            return PAUSED, facts
        if facts.state == LEADER:
            if self._work.may_begin and not self._work.stops:
                return LEADS, facts
            return UNKNOWN, facts.without_leader("stopping" if self._work.stops else
                                                 "its takeover record has yet to be opened")
        has_leader = facts.state == _FOLLOWER and facts.leader not in (None, "", self._own)
        return (FOLLOWS if has_leader else UNKNOWN), facts

    def _run(self, effect: Run) -> None:
        self._succeeds, self._has_begun, self._note = True, True, NO_NOTE
        if effect.hook == LEADER_HOOK:
            self._note = self._work.begin(effect.facts.term, self._plan.led_with)
            self._ends_since = None
        units = effect.script.units if effect.hook == FOLLOWER_HOOK else None
        is_late = units is not None and self._kill_at(units) <= self._loop.now()
        self._parts = service_hooks.parts(effect.hook, effect.script, is_late=is_late)
        self._run_part()
        if units and not is_late:
            self._end_script(units, self._parts)

    def _kill_at(self, units: Units) -> int:
        """Return when `units` have to be killed, as a new leader may begin soon after that (P6.7).

        The time counts from the end of the lease, because no other node can lead before.
        """
        now_ns, left_ns = self._loop.now(), self._lease.left_ns
        if left_ns or self._ends_since is None or self._ends_since > now_ns:
            self._ends_since = now_ns + left_ns
        return self._ends_since + units.kill_ns

    def _end_script(self, units: Units, waiting: list[Hook]) -> None:
        """Kill the `follower` script at the deadline of `units`, if it still delays their stop.

        `waiting`: the parts of the hook that have not started yet; the stop of the units is among them.
        """
        kill_at = self._kill_at(units)
        if waiting and self._loop.now() >= kill_at:
            self.runner.kill("the deadline for stopping the services has passed")
        elif waiting:
            self._loop.at(kill_at, lambda: self._end_script(units, waiting))

    def _run_part(self) -> None:
        run, began = self._plan.running, self._loop.now()
        units = run.script.units

        def kill_at() -> int:
            return min(self._kill_at(units), began + service_hooks.time_ns(units)) if units else began

        # The process of the hook shares the lease board, and checks the lease again once its note is on disk.
        self.runner.run(run.hook, run.facts, self._parts.pop(0), run.attempt, self._note,
                        lambda: run.hook != LEADER_HOOK or self._lease.is_leader, kill_at)

    def _ended(self, outcome: Outcome) -> None:
        # The lease may have ended without a message: the next hook must fit the state at this instant.
        self.look()
        hook, was_ended = self._plan.running.hook, self._plan.is_ending
        self._succeeds = self._succeeds and outcome.succeeded
        self._has_begun = self._has_begun and outcome.has_begun
        if hook in _CLEARS and outcome.succeeded == self._succeeds:
            self.last = {"hook": hook, **outcome.as_report()}
            self._reports.send_soon(ipc.HOOKS)
        if not outcome.succeeded and not was_ended:
            self._note_failure(hook, outcome)
        # `follower` runs all its parts whatever fails; `leader` continues only while its parts succeed.
        if self._parts and (hook == FOLLOWER_HOOK or (self._succeeds and not was_ended)):
            self._run_part()
            return
        if self._succeeds:
            self._clear_failures(*_CLEARS.get(hook, ()))
        self._plan.ended(self._loop.now(), succeeded=self._succeeds, has_begun=self._has_begun)
        # Read `will_retry` before `look`, which may cancel the retry (a pause does). A hook whose retry was
        # cancelled is not reported as failed, so this host stays fit to run its application.
        will_retry = self._plan.will_retry(hook)
        if will_retry:
            self._loop.after(RETRY_DELAY_NS, self.look)
        self.look()
        if hook == LEADER_HOOK and not was_ended and not will_retry:
            self._work.leader_hook_ended(well=self._succeeds)

    @property
    def units_led_with(self) -> tuple[str, ...]:
        """The units with which the last leadership began here; others may be configured by now."""
        # `follower` has the same units as `leader`, and is known even if a previous run started them.
        hook = self._plan.led_with.get(FOLLOWER_HOOK)
        return hook.units.names if hook and hook.units else ()

    @property
    def active_units(self) -> tuple[str, ...] | None:
        """The units that should be active; None while a hook runs, after a failure, and in a pause."""
        last = LEADER_HOOK if self._plan.began_leading else FOLLOWER_HOOK
        if self._plan.running or last in self.failed or self._work.pause.is_on:
            return None
        return self.units_led_with if last == LEADER_HOOK else ()

    def units_lack(self, why: str) -> None:
        """Record why this host can't start its units, which makes it unfit to lead; "" if it can."""
        if why != (self.lacks.why if self.lacks else ""):
            self.lacks = Stuck(why, time.time()) if why else None
            self._reports.send_soon(ipc.CHECK)

    def units_ended(self, text: str) -> None:
        """Mark the finished `leader` hook as failed; `text` says which of the `active_units` have ended."""
        self._note_failure(LEADER_HOOK, Outcome(False, text))
        self._work.leader_hook_ended(well=False)

    def _note_failure(self, hook: str, outcome: Outcome) -> None:
        if hook in _CLEARS:
            self.failed[hook] = outcome.as_report()
        self._reports.add_to_history("hook-failed", f"{hook}: {outcome.full_text}")
        self.runner.count_failure()

    def _clear_failures(self, *hooks: str) -> None:
        if [self.failed.pop(hook) for hook in hooks if hook in self.failed]:
            self._reports.send_soon(ipc.HOOKS)


_KILL_LASTS_NS = 1_000_000_000


class EventHooks:
    """The second queue of one node, for the guardian's thread. Only the guardian's exit waits for it."""

    def __init__(self, context: NodeContext, node: NodeConfig) -> None:
        self._loop, self._log = context.loop, context.log
        self.runner = HookRunner(context, node, "events", self._ended)
        self._changes = Changes(str(node.address))
        self._queue = EventQueue()
        self._hooks: dict[str, Hook] = {}
        self._current: HookEvent | None = None     # the event whose hook runs, or will be tried again
        self._attempt = 1
        self._retry = Timer()
        # Whether `end` was called, and whether the last hook has ended since.
        self._ends = self.is_over = False
        self._may_run = False
        self.reload(node)

    def reload(self, node: NodeConfig) -> None:
        """Use the hooks of `node` from now on. Queued events of a removed hook are dropped later."""
        self._hooks = {event: hook for event, hook in node.events if event in SECOND_QUEUE}

    # --- what happens

    def tell_ready(self) -> None:
        """Note that a process of the node is ready. Hooks run from the first such call on."""
        self._may_run = True
        self._go_on()

    def tell_state(self, facts: Facts) -> None:
        """Queue the events that follow from the node's present state and leader."""
        self._enqueue(self._changes.see_state(facts))

    def tell_cluster(self, members: Sequence[str], has_quorum: bool | None, reason: str) -> None:
        """Queue the events that follow from the members, and from `has_quorum` (None: not known yet)."""
        self._enqueue(self._changes.see_members(tuple(members)))
        self._enqueue(self._changes.see_quorum(has_quorum, reason))

    def _enqueue(self, happened: Sequence[HookEvent]) -> None:
        for one in happened:
            left_out = self._queue.put(one) if one.event in self._hooks and not self.is_over else None
            if left_out:
                self._log.warning("[Event: %s] dropped: the queue is full, %d events are waiting",
                                  left_out.event, len(self._queue))
        if self._retry.is_set and self._queue.is_superseded(self._current):
            self._log.info("[Event: %s] not tried again: a newer event is queued", self._current.event)
            self._give_up_retry()
        self._go_on()

    def _give_up_retry(self) -> None:
        if self._retry.is_set:
            self._retry.cancel()
            self._current = None

    # --- one after the other

    def _go_on(self) -> None:
        """Begin the next hook, unless one runs or will be tried again."""
        if self._may_run and self._current is None and len(self._queue):
            self._current, self._attempt = self._queue.take(), 1
            self._begin()
        elif self._ends and self._current is None:
            self.is_over = True

    def _begin(self) -> None:
        event, facts = self._current
        hook = self._hooks.get(event)
        if hook:
            self.runner.run(event, facts, hook, self._attempt)
        else:
            self._log.info("[Event: %s] dropped: its hook is no longer configured", event)
            self._current = None
            self._go_on()

    def _ended(self, outcome: Outcome) -> None:
        if not outcome.succeeded:
            self.runner.count_failure()
        hook = self._hooks.get(self._current.event)
        may_retry = hook and self._attempt <= hook.retry and not self._ends
        if outcome.succeeded or not may_retry or self._queue.is_superseded(self._current):
            self._current = None
        else:
            self._attempt += 1
            self._retry = self._loop.after(RETRY_DELAY_NS, self._begin)
        self._go_on()

    # --- the end

    def end(self) -> None:
        """Give the queue `END_NS` to finish, as the node has ended for good. Harmless when repeated."""
        if self._ends:
            return
        self._ends = self._may_run = True
        self._loop.after(END_NS, self._cut_short)
        self._give_up_retry()
        self._go_on()

    def hurry(self) -> None:
        """Drop all waiting events and kill the running hook: the user has asked a second time to stop."""
        self._drop_all()
        self.runner.kill("killed after a second stop signal")
        self._go_on()

    def _drop_all(self) -> None:
        self._give_up_retry()
        while len(self._queue):
            self._log.warning("[Event: %s] dropped: the node is shutting down", self._queue.take().event)

    def _cut_short(self) -> None:
        if not self.is_over:
            self._drop_all()
            self.runner.end("the node has ended")
            self._loop.after(GRACE_NS + _KILL_LASTS_NS, self.close)

    def close(self) -> None:
        """Kill the running hook and drop the queue, because the guardian ends."""
        self._drop_all()
        self.is_over = True
        self.runner.close()


class NodeHooks:
    """The hooks and `lead` commands of one node, for the guardian's thread."""

    work_type, commands_type = OutgoingWork, LeadCommands
    addresses_type, devices_type = HeldAddresses, AddressDevices

    def __init__(self, context: NodeContext, node: NodeConfig, deliver: Callable[[bytes], None],
                 on_outgoing_done: Callable[[], None], now: Callable[[], Instant] = clock.now) -> None:
        """`deliver` sends the body of an OUTGOING frame to all peers; `on_outgoing_done` is called once for
        each `outgoing`, perhaps before that returns."""
        self._groups, self._on_outgoing_done, self._hooks_are_done = context.groups, on_outgoing_done, False
        self.lease = LeaseWatch(context.loop, self._look, now)
        self.work = self.work_type(context, node, deliver)
        self.leader_hooks = LeaderHooks(context, node, self.lease, self.work, self._end_hooks)
        self.commands = self.commands_type(context, node, self.lease, self.work, self._check_outgoing_done)
        self.addresses = self.addresses_type(context, node, self.lease, self.work, self._check_outgoing_done)
        self._devices = self.devices_type(context, node.virtual_addresses, lambda: self.lease.is_leader)
        self.event_hooks = EventHooks(context, node)
        self.fence = Fence(context, node, self.lease)
        context.reports.add(ipc.HOOKS, self._failures)

    # --- news of the node

    def attach(self, board: LeaseBoard) -> None:
        """Use the lease board of a new process of the node."""
        self._groups.attach(board)
        self.lease.attach(board)

    def left_behind(self, found: LeftOpen | None, pause: Noted | None = None) -> None:
        """End the work that a previous run left open, before anything else. Call once, before `tell_ready`.

        A killed run may have left addresses even without having written a note. `pause`: the pause that this
        host has carried out, None for none. During a pause nothing is ended.
        """
        if pause:
            self.work.pause.left_behind(pause, goes_on=found is None or found.goes_on)
        if found:
            self.work.left_behind(found.note, names_record=found.names_record)
            self.leader_hooks.left_behind(found.note, goes_on=found.goes_on)
        if found and pause:
            self.commands.left_behind(found.note)
        note, goes_on = (found.note, found.goes_on) if found else (Note("", 0, 0), False)
        self.addresses.left_behind(note.addresses, goes_on=goes_on, since=note.begun_at)

    def tell_ready(self) -> None:
        """Let hooks and commands run, as the process of the node is ready."""
        self._hooks_are_done = self.work.stops = False
        self.leader_hooks.tell_ready()
        self.event_hooks.tell_ready()

    def tell_state(self, message: dict[str, Any]) -> None:
        """Handle a `state` message of the node."""
        self.work.tell_pause(message["pause"], is_on=message["isPaused"])
        if message["state"] == LEADER:
            self.work.leads(message["record"], allows_processes=message["allowsProcesses"])
        else:
            self.work.leads_no_more()
        self.lease.tell_state(message)

    def tell_cluster(self, message: dict[str, Any]) -> None:
        """Handle a `cluster` message of the node: its members, and whether a quorum is connected."""
        members = tuple(map(str, message["members"]))
        self.lease.tell_members(members)
        self.event_hooks.tell_cluster(members, message["quorum"], message["reason"])

    def detach(self, reason: str) -> None:
        """Handle the end of the node's process; the `reason` goes to the hooks."""
        self._groups.attach(None)
        self.work.leads_no_more()
        self.lease.detach(reason)

    def _look(self) -> None:
        self.leader_hooks.look()
        self.commands.look()
        self.addresses.look()
        if self.lease.is_known:
            self.event_hooks.tell_state(self.lease.facts)

    # --- reports

    def _failures(self) -> dict[str, Any] | None:
        failures, last = self.leader_hooks.runner.failures, self.leader_hooks.last
        failures = {**failures, **self.event_hooks.runner.failures}
        if not (failures or last):
            return None
        return {"failures": failures, "failed": self.leader_hooks.failed,
                "last": {**last, "services": [*self.leader_hooks.units_led_with]}}

    @property
    def stuck(self) -> Stuck | None:
        """Why the host is unfit, None if it is fit.

        Causes: a hook or command survives SIGKILL; a unit is missing; a virtual address has no network here.

        `ipc.CHECK` reports a change of it.
        """
        return (self.leader_hooks.runner.stuck or self.fence.runner.stuck or self.commands.stuck
                or self.leader_hooks.lacks or self._devices.stuck)

    # --- the end

    @property
    def longest_outgoing_ns(self) -> int:
        """How long `outgoing` may take, in ns."""
        processes_ns = max(self.leader_hooks.longest_outgoing_ns, self.commands.longest_outgoing_ns)
        return processes_ns + self.addresses.longest_outgoing_ns

    def outgoing(self, *, orderly: bool) -> None:
        """End the `lead` commands; meanwhile run `follower`, and `stop` if the stop is `orderly`."""
        self._hooks_are_done, self.work.stops = False, True
        self.commands.look()
        self.leader_hooks.outgoing(orderly=orderly)
        self.addresses.look()

    def _end_hooks(self) -> None:
        self._hooks_are_done = True
        self._check_outgoing_done()

    def _check_outgoing_done(self) -> None:
        has_ended = (self.commands.is_idle and self.addresses.are_off) or self.work.pause.is_on
        if self._hooks_are_done and has_ended:
            self._hooks_are_done = False
            self._on_outgoing_done()

    def give_up_outgoing(self) -> None:
        """Kill the outgoing work, because it has exceeded its time limit."""
        self.commands.hurry()
        self.leader_hooks.runner.close()
        self.work.close()

    def reload(self, node: NodeConfig) -> str:
        """Use the hooks of `node`; return which change waits for the next leadership, "" for none."""
        self.event_hooks.reload(node)
        self.fence.reload(node)
        return self.leader_hooks.reload(node)

    def hurry(self) -> None:
        """Kill all running hooks and commands, because the user has asked a second time to stop."""
        for part in (self.commands, self.leader_hooks, self.event_hooks):
            part.hurry()

    def reap(self) -> None:
        """After SIGCHLD: handle the end of each process that has ended."""
        self.commands.reap()
        self.leader_hooks.runner.reap()
        self.addresses.reap()
        if self.work.reap():
            self.lease.look()
        self.event_hooks.runner.reap()
        self.fence.runner.reap()

    def close(self) -> None:
        """Kill all hooks and commands, because the guardian ends."""
        for part in (self.fence, self.commands, self.leader_hooks.runner, self.event_hooks, self.addresses,
                     self._devices, self.work):
            part.close()
