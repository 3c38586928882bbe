"""The application of this host under its takeover records: may it begin, does it run, has it ended (P6)?

This module decides whether a `leader` hook, a `lead` command or the virtual addresses may begin. It owns the
*notes*, the files `outgoing`, `outgoing.lead` and `outgoing.vip` in the data directory, from which a later
start learns of work that was left open. Child processes write and remove the notes, because the guardian must
not wait for a disk. guardian/node_hooks.py runs the hooks, guardian/lead_commands.py the `lead` commands, and
guardian/addresses.py manages the addresses; cluster/wait_for_former_application.py is the leader's side.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from typing import Any, Callable, NamedTuple

from raftctl import ipc
from raftctl.base import process_groups
from raftctl.base.files import reason
from raftctl.base.json_object import parse_object
from raftctl.base.process_groups import KILL_LASTS_NS, Group
from raftctl.cluster.outgoing_work import (
    ENDED,
    FAILED,
    GOES_ON,
    GOES_ON_EVERY_NS,
    NONE,
    OPEN,
    HostWork,
    encode_word,
)
from raftctl.config.keys import HOOK_TIMEOUT_NS, Hook, NodeConfig, Units
from raftctl.guardian.event_loop import Timer
from raftctl.guardian.hook_process import GRACE_NS
from raftctl.guardian.node_reports import NodeContext
from raftctl.guardian.pause_note import HostPause, Noted, parse
from raftctl.hook_rules.event_names import FOLLOWER_HOOK, LEADER_HOOK
from raftctl.hook_rules.hook_order_and_retries import RETRY_DELAY_NS
from raftctl.hook_rules.virtual_address_timing import TAKEOVER_DELAY_NS

# The process of a `leader` hook writes the first one itself, a separate process the second one for `lead`
# commands, and the process that holds the virtual addresses the third one.
_NOTES = ("outgoing", "outgoing.lead", "outgoing.vip")
_REMOVE = ("/bin/sh", "-c", 'exec rm -f -- "$@"', "sh")

# Where the virtual addresses are, as guardian/addresses.py reports.
OFF = "off"                  # surely not on this host
COMING = "coming"            # they may be here
HERE = "here"                # all of them, under the lease
KEPT = "kept"                # in a pause: here for good, without a lease
RETURNING = "returning"      # as KEPT, but after the pause: yet to be renewed under the lease, or removed


class Note(NamedTuple):
    """The content of the notes: which leadership began work on this host that has not ended.

    `index` and `term` are those of its takeover record; unreadable fields are 0 or "". `groups`: the process
    groups of the work. `led_with`: the `follower` hook that ends it, {} for none; None if that is not known.
    `addresses`: the virtual addresses that may be on this host. `begun_at`: when the work began, a Unix time
    in s, only for display; 0 if that is not known.
    """

    instance: str
    index: int
    term: int
    groups: tuple[Group, ...] = ()
    led_with: dict[str, Hook] | None = None
    addresses: tuple[str, ...] = ()
    begun_at: float = 0.0


def parse_note(text: str) -> Note:
    """Parse the joined texts of the notes; the later record counts."""
    notes, found, led_with, addresses = [], [], None, ()
    for line in text.splitlines():
        try:
            if line.startswith("{"):
                fields = parse_object(line.encode("utf-8"))
                notes.append(Note(str(fields["instance"]), int(fields["index"]), int(fields["term"]),
                                  begun_at=float(fields.get("at", 0))))
                if "follower" in fields:
                    led_with = _read_follower(fields["follower"])
                addresses = addresses or tuple(map(str, fields.get("addresses", ())))
            else:
                number, begun = map(int, line.split())
                found.append(Group(number, begun))
        except (ValueError, KeyError, TypeError):
            continue        # even an unreadable note means that work was left open
    last = max(notes, key=lambda note: note.index, default=Note("", 0, 0))
    begun_at = min((note.begun_at for note in notes if note.index == last.index), default=0.0)
    return last._replace(groups=tuple(found), led_with=led_with, addresses=addresses, begun_at=begun_at)


def _read_follower(found: Any) -> dict[str, Hook]:
    """Return the hooks that `_write_follower` noted; raise `ValueError`, `KeyError` or `TypeError`."""
    if found is None:
        return {}
    argv, units = tuple(map(str, found["run"])), found.get("units")
    if not (argv or units) or (argv and not os.path.isabs(argv[0])):
        raise ValueError("no script")
    return {FOLLOWER_HOOK: Hook(argv, int(found["timeoutNs"]), int(found["retry"]), units and Units(
        tuple(map(str, units["names"])), int(units["killNs"]), int(units["limitNs"])))}


def _write_follower(hook: Hook | None) -> dict[str, Any] | None:
    if hook is None:
        return None
    units = hook.units and {"names": hook.units.names, "killNs": hook.units.kill_ns,
                            "limitNs": hook.units.limit_ns}
    return {"run": list(hook.argv), "timeoutNs": hook.timeout_ns, "retry": hook.retry,
            **({"units": units} if units else {})}


class LeftOpen(NamedTuple):
    """Work that a previous run left open. `names_record`: `note.index` is a record of this instance.

    `goes_on`: the work may still run, because the cluster was paused and this host has not rebooted since.
    """

    note: Note
    names_record: bool
    goes_on: bool = False


def read_pause(message: dict[str, Any]) -> Noted | None:
    """Return the pause that the `opened` message of a node names; None for none, or in a copied directory."""
    is_copy = message["sameBoot"] and not message["sameLock"]
    return None if is_copy else parse(message["pause"])


def end_left_open(message: dict[str, Any], log: logging.Logger) -> LeftOpen | None:
    """Return the work that a previous run left open, from the `opened` message of a node.

    Process groups that the previous run left are killed, unless the cluster was paused. Returns None if no
    work is open, and also in a copy of a data directory, whose original may be leading now. If the directory
    came from another host, its work is ended here, but no takeover record is closed.
    """
    same_lock, same_boot = message["sameLock"], message["sameBoot"]
    if message["note"] is None:
        return None
    if same_boot and not same_lock:
        log.warning("the data directory is a copy; the application of the original is not stopped")
        return None
    note, pause = parse_note(message["note"]), read_pause(message)
    if not same_boot:
        note = note._replace(groups=())
    goes_on = same_boot and pause is not None and pause.is_whole
    for group in () if pause else note.groups:
        if process_groups.is_led(group):
            # Guardian and node of that run were killed. No TERM first: the time limit is long over.
            log.warning("process group %d has outlived its guardian and is killed", group.number)
            process_groups.end(group, signal.SIGKILL)
    # On another host the path of the `follower` hook may lead to no script, or to another one.
    return LeftOpen(note if same_lock else note._replace(led_with=None),
                    same_lock and note.instance == message["instance"], goes_on)


def kill_ns(takeover_delay_ns: int) -> int:
    """Return how long after the end of the lease an application is killed: before a successor begins."""
    return takeover_delay_ns * 8 // 10


def patience_ns(node: NodeConfig) -> int:
    """Return how long the application may take to end under the lease: as long as a `follower` script.

    No other node can lead during the lease, so only the client that asked for the hand-over has to wait.
    """
    follower = dict(node.events).get(FOLLOWER_HOOK)
    return max(follower.timeout_ns if follower else HOOK_TIMEOUT_NS, kill_ns(node.takeover_delay_ns))


def commands_limit_ns(node: NodeConfig) -> int:
    """Return how long `lead` commands may take to end, even if they have to be killed."""
    return patience_ns(node) + KILL_LASTS_NS


def tries_ns(hook: Hook) -> int:
    """Return how many ns a hook may take if each of its tries is ended at the time limit.

    A `leader` hook that starts units may take longer, but is ended when the leadership ends.
    """
    units_ns = hook.units.limit_ns + 2 * GRACE_NS if hook.units else 0
    return (1 + hook.retry) * (hook.timeout_ns + 2 * GRACE_NS + units_ns) + hook.retry * RETRY_DELAY_NS


def limit_ns(hooks: Mapping[str, Hook]) -> int:
    """Return how many ns outgoing work may take: the end of a `leader` hook, then all tries of `follower`."""
    return 2 * GRACE_NS + (tries_ns(hooks[FOLLOWER_HOOK]) if FOLLOWER_HOOK in hooks else 0)


class OutgoingWork:
    """The outgoing work of one node, across its restarts. For the guardian's thread."""

    pause_type = HostPause

    def __init__(self, context: NodeContext, node: NodeConfig, deliver: Callable[[bytes], None]) -> None:
        """`deliver` sends the body of an OUTGOING frame to all peers."""
        self._loop, self._log, self._deliver = context.loop, context.log, deliver
        self._reports = context.reports
        self._reports.add(ipc.WORK, self.message)
        self.pause = self.pause_type(context, node, lambda: self._has_begun)
        self._path, self._commands_path, self._addresses_path = self._paths = [
            os.path.join(node.data_dir, name) for name in _NOTES]
        # Two GOES_ON messages must arrive before a successor with the same delay begins its own work.
        self._first_word_ns = min(GOES_ON_EVERY_NS, node.takeover_delay_ns // 4)
        self._hooks: Mapping[str, Hook] = {}
        # The hooks of the leadership whose work is open, if known. A reload may have changed `_hooks` since.
        self._led_with: Mapping[str, Hook] | None = None
        self._instance = ""
        # Takeover records by their log index, 0 for none. `_last_record`: the newest that the node has
        # reported. `_own_record`: the same, but only while the node leads. `_open_record`: the one whose work
        # is open. `_ended_record`: the work of this one and of all earlier ones has ended.
        self._last_record = self._own_record = self._open_record = self._ended_record = 0
        self._record_allows_processes = False
        # Whether the node is stopping, or has exited for good. Then no work begins any more.
        self.stops = False
        self._state = NONE      # state of the hooks' work: NONE, OPEN or FAILED
        self._begun, self._begun_well, self._ends = 0, True, 0
        self._remover: subprocess.Popen | None = None
        self._timer = Timer()
        # `lead` commands: how many there are, how many of them run, and how long they may take to end.
        self._commands, self._running_commands, self._commands_limit_ns = 0, 0, commands_limit_ns(node)
        self._hooks_go_out = self._commands_go_out = self._hook_runs = False
        self._is_given_up = False       # then no GOES_ON asks the peers to wait
        # Set by `LeadCommands`: does each `raftctl lead` know whether the cluster is paused?
        self.do_commands_know_pause: Callable[[], bool] = lambda: True
        self.addresses = OFF
        self._wanted_addresses = [each.address for each in node.virtual_addresses]
        # How long the kernel may take to remove the addresses, 0 if there are none.
        self._addresses_last_ns = TAKEOVER_DELAY_NS if self._wanted_addresses else 0

    def left_behind(self, note: Note, *, names_record: bool) -> None:
        """Take over the open work in `note`, left by a previous run. See `LeftOpen` for `names_record`."""
        self._state, self._led_with = OPEN, note.led_with
        self._begun = note.index if self.pause.is_on else 0
        self._open_record = note.index if names_record else 0
        self._tell()

    def configure(self, hooks: Mapping[str, Hook]) -> None:
        """Use these hooks from now on. A failed `leader` hook counts as repaired by the change."""
        self._hooks = hooks
        if not self._begun_well:
            self._begun, self._begun_well, self._ends = 0, True, self._ends + 1
        self._tell()

    def _tell(self) -> None:
        self._reports.send(ipc.WORK)

    def message(self) -> dict[str, Any]:
        """Return the fields of a `work` message to the node."""
        # A previous run's record that no node has reported to this guardian can only be continued after a
        # pause. Otherwise its index is reported as 0, which means unknown.
        is_known = self._open_record <= self._last_record or self.pause.is_on
        index = self._open_record if is_known else 0
        hooks = self._hooks if self._state == NONE or self._led_with is None else self._led_with
        limit_of_all_ns = max(limit_ns(hooks), self._commands_limit_ns if self._commands else 0)
        has_processes = LEADER_HOOK in self._hooks or self._commands > 0 or self._state != NONE
        work = HostWork(OPEN if self._is_running else self._state, index, self._ended_record,
                        has_processes or self._addresses_last_ns > 0,
                        0 if self._addresses_last_ns and not has_processes else limit_of_all_ns,
                        0 if self._hooks_go_out else self._begun, self._begun_well, self._ends,
                        self._addresses_last_ns,
                        self.pause.index if self._has_carried_out_pause else 0)
        return dict(zip(ipc.MESSAGES[ipc.WORK], work))

    @property
    def _has_begun(self) -> bool:
        """Has the application of the open record started successfully and not ended? True without one."""
        has_ended = self._hooks_go_out or (self._state != OPEN and LEADER_HOOK in self._hooks)
        return self._open_record == 0 or (
            self._begun_well and self._begun == self._open_record and not has_ended)

    @property
    def _is_running(self) -> bool:
        """Is there a `lead` command, or may an address be on this host?"""
        return self._running_commands > 0 or self.addresses != OFF

    def of_instance(self, instance: str) -> None:
        """Forget the takeover records, and a pause, if the node reports another instance than before."""
        self.pause.of_instance(instance)
        if self._instance not in ("", instance):
            self._last_record = self._ended_record = self._begun = self._open_record = 0
        self._instance = instance

    # --- records

    def leads(self, index: int, *, allows_processes: bool) -> None:
        """Note that the node leads, with the record `index` open at least for addresses (0: none yet)."""
        self._record_allows_processes = allows_processes
        self._last_record = max(self._last_record, index)
        # The node may be LEADER before its record is open. An older record does not allow new work.
        self._own_record = index if index == self._last_record else 0
        self._begin_without_hook()

    def _begin_without_hook(self) -> None:
        """Report that the new application has begun, if no `leader` hook has to run first.

        `lead` commands begin by themselves, and a hand-over does not wait for them.
        """
        if self.is_open and self._is_reachable and LEADER_HOOK not in self._hooks and (
                self._begun != self._last_record):
            self._begun, self._begun_well = self._last_record, True
            self._tell()

    def leads_no_more(self) -> None:
        """Note that the node leads no more. No further work begins under its record."""
        self._own_record = 0
        self._settle()
        if self._state == NONE and not self._is_running and self._last_record > self._ended_record:
            self._ended_record = self._last_record
            self._tell()

    @property
    def is_open(self) -> bool:
        """Is the reported record open, at least for addresses, and are the notes of the last one removed?"""
        return self._own_record > self._ended_record and self._remover is None

    @property
    def allows_processes(self) -> bool:
        """May hooks and commands begin or continue under the reported record? The addresses come first."""
        return self.is_open and self._record_allows_processes and self._is_reachable

    @property
    def _is_reachable(self) -> bool:
        return not self._addresses_last_ns or self.addresses in (HERE, KEPT, RETURNING)

    @property
    def may_begin(self) -> bool:
        """May a `leader` hook begin or continue under the reported record?"""
        return LEADER_HOOK not in self._hooks or self.allows_processes

    def begin(self, term: int, led_with: Mapping[str, Hook]) -> tuple[str, str]:
        """Open the work of a `leader` hook; return path and text of the note that it must write first.

        `led_with`: the hooks of its leadership.
        """
        self._state, self._led_with = OPEN, led_with
        note = self._note(term, follower=_write_follower(led_with.get(FOLLOWER_HOOK)))
        self._tell()
        return self._path, note

    def _note(self, term: int, **more: Any) -> str:
        """Make the last reported record the open one, and return its JSON line for a note.

        Report open work to the node only after this call: a leader attributes work without a record to a
        previous run.
        """
        self._open_record = self._last_record
        note = {"instance": self._instance, "index": self._open_record, "term": term, "at": time.time(),
                **more}
        return json.dumps(note, separators=(",", ":"))

    def leader_hook_ended(self, *, well: bool) -> None:
        """Report that a `leader` hook has ended and will not be tried again; `well`: with status 0."""
        self._begun, self._begun_well, self._ends = self._last_record, well, self._ends + 1
        self.pause.look()
        self._tell()

    def end(self, *, succeeded: bool) -> None:
        """End the hooks' work, after `follower` if there is one. If it has failed, the record stays open."""
        if self._state == NONE:
            return
        if not succeeded:
            self._state = FAILED
            self._log.error("outgoing work has failed: a new leader elsewhere waits for its takeover delay")
            self._tell()
            return
        self._state = NONE
        if self._is_running:
            self._tell()        # the last command to end, or the removal of the addresses, ends the record
        else:
            self._end_record()

    def _end_record(self) -> None:
        index, self._open_record = self._open_record, 0
        self._ended_record = max(self._ended_record, index)
        self._remove()
        self._tell()
        if index:
            self._deliver(encode_word(ENDED, index))

    # --- `lead` commands

    def tell_commands(self, count: int, running: int, *, is_outgoing: bool) -> None:
        """Note how many `lead` commands wait or run, how many process groups they have, and whether one is
        being ended."""
        is_news = (count, running) != (self._commands, self._running_commands)
        self._commands, self._running_commands, self._commands_go_out = count, running, is_outgoing
        if is_news:
            self._settle()
            self._tell()
        self._watch()

    def note_commands(self, term: int, running: Sequence[Group]) -> tuple[str, str]:
        """Return path and text of the note to write before another command begins; `tell_commands` follows.

        `running`: the process groups of all commands, with the new one.
        """
        lines = (f"{group.number} {group.begun}" for group in running)
        return self._commands_path, "\n".join((self._note(term), *lines, ""))

    def lapse(self) -> None:
        """End the record if nothing runs under it, as the lease is over; a hung node never reports that.

        If the node gets a new lease in the same term, it opens another record.
        """
        if self._open_record and not self._is_running and self._state == NONE:
            self._end_record()

    def _settle(self) -> None:
        """End the record if nothing runs under it, and nothing can begin under it any more."""
        if self._is_running or self._state != NONE:
            return
        comes = self._commands > 0 or self._addresses_last_ns > 0
        if self._open_record and not (self._own_record and comes):
            self._end_record()
        elif self.is_open and not comes and LEADER_HOOK not in self._hooks:
            self._ended_record = self._last_record

    # --- virtual addresses

    @property
    def has_ended_but_for_addresses(self) -> bool:
        """Have hooks and `lead` commands ended? The addresses are removed only after them."""
        return self._state != OPEN and not self._running_commands

    def begin_addresses(self, term: int) -> tuple[str, str]:
        """Note that addresses may be on this host from now on; return path and text of the note to write."""
        note = self._note(term, addresses=self._wanted_addresses)
        self.tell_addresses(COMING)
        return self._addresses_path, note

    def tell_addresses(self, where: str) -> None:
        """Note where the addresses are, from `OFF` to `RETURNING`. Processes begin when they are here."""
        self.addresses = where
        self._begin_without_hook()
        self._settle()
        self._tell()

    def tell_pause(self, index: int, *, is_on: bool) -> None:
        """Call `HostPause.tell`, and report to the node if the pause, or its end, is carried out now."""
        if self.pause.tell(index, is_on=is_on):
            self._tell()

    @property
    def _has_carried_out_pause(self) -> bool:
        # Not while a hook runs or is being ended, or `follower` waits for a retry: the receiver of this
        # report assumes that the application is either fully running or fully stopped.
        if self._hook_runs or self._hooks_go_out:
            return False
        # RETURNING addresses would stay for good if the guardian exited before a new process renews them.
        as_told = (OFF, KEPT) if self.pause.is_on else (OFF, COMING, HERE)
        return self.addresses in as_told and self.do_commands_know_pause()

    # --- GOES_ON messages to the peers

    def watch(self, *, is_outgoing: bool, runs: bool = False) -> None:
        """Send GOES_ON to the peers at intervals while the hooks end the application (`is_outgoing`).

        `runs`: the `leader` or the `follower` hook runs now.
        """
        was = self._hooks_go_out, self._hook_runs
        self._hooks_go_out, self._hook_runs = is_outgoing, runs
        if self.pause.is_on and was != (is_outgoing, runs):
            self._tell()
        self._watch()

    def _watch(self) -> None:
        goes_on = ((self._hooks_go_out and self._state != NONE)
                   or (self._commands_go_out and self._running_commands > 0))
        if self._is_given_up or not goes_on:
            self._timer.cancel()
        elif not self._timer.is_set:
            self._timer = self._loop.after(self._first_word_ns, self._say_goes_on)

    def _say_goes_on(self) -> None:
        self._timer = self._loop.after(GOES_ON_EVERY_NS, self._say_goes_on)
        if self._open_record:
            self._deliver(encode_word(GOES_ON, self._open_record))

    # --- the notes

    def _remove(self) -> None:
        if self._remover:
            return          # the running remover deletes all notes, and none is written until it exits
        try:
            self._remover = subprocess.Popen([*_REMOVE, *self._paths], stdin=subprocess.DEVNULL)
        except OSError as error:
            self._log.error("%s can't be removed (%s): the follower hook will run at the next start",
                            self._path, reason(error))

    @property
    def is_removing(self) -> bool:
        return self._remover is not None

    def reap(self) -> bool:
        """After SIGCHLD: return whether the notes were just removed, or a pause was carried out."""
        is_news = self.pause.reap()
        if is_news:
            self._tell()
        if self._remover is None or self._remover.poll() is None:
            return is_news
        if self._remover.returncode:
            self._log.error("%s can't be removed: the follower hook will run at the next start", self._path)
        self._remover = None
        self._begin_without_hook()
        return True

    def close(self) -> None:
        """Stop sending GOES_ON, because the work was killed, or the guardian exits."""
        self._is_given_up = True
        self._watch()
