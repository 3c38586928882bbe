"""The `lead` commands of one node: admits them, lets them begin, and ends them in time (P6).

CMD is the program that `raftctl lead CMD` runs. `raftctl lead` (cli/lead.py) and the guardian exchange the
messages in ipc.py. `raftctl lead` connects and waits. When this node leads, PREPARE asks it for a process; it
forks one and offers that (OFFER), and at GO that process executes CMD. guardian/lead_process.py handles one
connection and its process group. `LeadCommands` owns the listening socket, limits the number of commands, and
has a child process write the note `outgoing.lead`, whose text guardian/application_end.py builds. The
invariants, in the order of time:

1. CMD begins only after the message GO, which is sent once for each offer. The guardian sends it only if, at
   that instant, the lease board shows the lease of the term in which the node is LEADER, the takeover record
   is open, and no stop has begun.
2. Before GO, the process group of CMD is on the board and, synced, in `outgoing.lead`. So if the guardian
   dies, the node ends the group; if both die, `after-stop` or the next start does.
3. The takeover record stays open until the group is empty, so that no successor starts earlier (P6).
4. When the node is LEADER no more, or in another term, TERM goes to the group at once. KILL follows after
   `patience_ns`, and at the latest 0.8 × `takeover delay` after the end of the lease. This needs neither the
   node nor `raftctl lead`. The end of the connection ends the group too.
5. No command begins while a group is left whose `raftctl lead` was killed. A service manager restarts
   `raftctl lead` at once, and the same program would run twice on this host.
6. There are at most `ipc.LEAD_LIMIT` commands. Nothing here blocks, and a refused client costs one accept.

While the cluster is paused (guardian/pause_note.py), only the last sentence of 4 holds, and besides:

7. The guardian sends no PREPARE. When the guardian exits, `raftctl lead` keeps its CMD and connects to the
   next guardian, which finds the groups in `outgoing.lead`, and recognises each `raftctl lead` as the parent
   of its CMD.
8. `raftctl lead` keeps CMD only if the last PAUSE message said that the pause is on. The pause counts as
   carried out when each CMD that PREPARE had asked for has begun, and its `raftctl lead` has been told. The
   end of the pause counts when each `raftctl lead` has been told of it, or its group is empty: until then,
   silence from this host does not mean that CMD has ended.

A message needs no acknowledgement: once sent, it is in the socket of `raftctl lead`, which reads it before
the end of the connection.
"""

from __future__ import annotations

import itertools
import os
import socket
from typing import Any, Callable

from raftctl import ipc
from raftctl.base import process_groups
from raftctl.base.files import reason
from raftctl.config.keys import NodeConfig
from raftctl.guardian.application_end import Note, OutgoingWork, commands_limit_ns, kill_ns, patience_ns
from raftctl.guardian.event_loop import READ
from raftctl.guardian.hook_environment import document
from raftctl.guardian.hook_process import Forked, write_note
from raftctl.guardian.lead_process import (
    ENDING,
    GONE,
    KEPT,
    NEW,
    OFFERED,
    RUNNING,
    WAITING,
    LeadProcess,
    Peer,
)
from raftctl.guardian.lease_watch import LEADER, LeaseWatch
from raftctl.guardian.node_reports import NodeContext
from raftctl.hook_rules.health_verdict import Stuck
from raftctl.net import permissions

# The reason that commands are given when the node stops.
STOPS = "this node stops"
_ACCEPT_AGAIN_NS = 5_000_000_000
_ACCEPTS_A_TURN = 16


class LeadCommands:
    """The `lead` commands of one node, for the guardian's thread. `on_idle` is called when none runs."""

    def __init__(self, context: NodeContext, node: NodeConfig, lease: LeaseWatch, work: OutgoingWork,
                 on_idle: Callable[[], None]) -> None:
        self._context, self._node, self._on_idle = context, node, on_idle
        self._loop, self._log = context.loop, context.log
        self._lease, self._work = lease, work
        # Looked up once, at the start, because it may wait for a directory service.
        self._allowed = permissions.group_number(permissions.GROUP)
        self._kill_ns, self._patience_ns = kill_ns(node.takeover_delay_ns), patience_ns(node)
        self._limit_ns = commands_limit_ns(node)
        self._listener: socket.socket | None = None
        self._all: list[LeadProcess] = []
        self._number = itertools.count(1)
        # Command with a process group, or whose group has just ended → name of the group in `RunningGroups`.
        self._names: dict[LeadProcess, str] = {}
        self._note = ("", "")             # path and text of `outgoing.lead`
        self._note_writer: Forked | None = None
        # Commands that wait for the running writer. A command that ends meanwhile is dropped once the writer
        # has exited.
        self._in_note: list[LeadProcess] = []
        context.reports.add(ipc.LEAD_COMMANDS, self.rows)
        work.do_commands_know_pause = self._know_pause

    @property
    def longest_outgoing_ns(self) -> int:
        """How long `outgoing` may take, in ns; 0 if no command runs."""
        return 0 if self.is_idle else self._limit_ns

    @property
    def is_idle(self) -> bool:
        """Is there no process group of a command?"""
        return not self._names

    @property
    def stuck(self) -> Stuck | None:
        """A command that survives KILL, None if there is none."""
        return next((each.stuck for each in self._all if each.stuck), None)

    def rows(self) -> dict[str, Any]:
        """Return the fields of a `lead_commands` message, which `status` shows: one row for each command."""
        return {"commands": [each.row() for each in self._all if each.shown_as]}

    # --- new connections

    def listen(self, listener: socket.socket | None) -> None:
        """Accept commands at `listener`, which a new node process has bound, and close the old socket."""
        if listener is None:
            return
        if self._listener:
            self._accept()          # also takes the connections that wait at the old socket
        self._stop_listening()
        listener.setblocking(False)
        self._listener = listener
        self._loop.watch(listener, READ, self._accept)

    def _stop_listening(self) -> None:
        if self._listener:
            self._loop.forget(self._listener)
            self._listener.close()
            self._listener = None

    def _accept(self) -> None:
        for _ in range(_ACCEPTS_A_TURN):
            try:
                sock, _ = self._listener.accept()  # type: ignore[union-attr]
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                # Out of descriptors, for example. The socket stays readable, so a pause avoids a busy loop.
                self._log.error("lead commands: %s", reason(error))
                self._loop.forget(self._listener)
                self._loop.after(_ACCEPT_AGAIN_NS, self._listen_again)
                return
            sock.setblocking(False)
            self._admit(sock)

    def _listen_again(self) -> None:
        if self._listener:
            self._loop.watch(self._listener, READ, self._accept)

    def _admit(self, sock: socket.socket) -> None:
        peer = Peer(*permissions.peer_of(sock))
        reason = ""
        left = next((each for each in self._all if each.is_left_by(peer)), None)
        if not permissions.may_change_here(sock, tuple(peer), self._allowed):
            reason = "only root, the daemon's user and the group raftctl may run lead commands"
        elif left is None and len(self._all) >= ipc.LEAD_LIMIT:
            reason = f"the limit of {ipc.LEAD_LIMIT} lead commands is reached"
        if reason:
            self._turn_away(sock, reason)
            return
        if left:
            left.connect(sock, peer)
            return
        self._all.append(self._make())
        self._all[-1].connect(sock, peer)

    def _make(self) -> LeadProcess:
        return LeadProcess(self._context, self.waits, self.offered, self.ended)

    def _turn_away(self, sock: socket.socket, reason: str) -> None:
        if not ipc.send_message(sock, {"kind": ipc.REFUSED, "reason": reason}, ipc.TO_LEAD_COMMAND):
            self._log.debug("a lead command left before it was refused: %s", reason)
        sock.close()

    # --- a pause

    def left_behind(self, note: Note) -> None:
        """Take charge of the groups in `note`, which a previous run left in a pause."""
        for group in note.groups:
            try:
                pidfd = os.pidfd_open(group.number)
            except (AttributeError, OSError):
                continue            # it has ended, or this host is too old for `lead` commands
            if not process_groups.is_led(group):
                os.close(pidfd)
                continue
            one = self._make()
            one.take_up(group, pidfd, note.term)
            self._go_on_with(one)

    def _go_on_with(self, one: LeadProcess) -> None:
        self._all.append(one)
        self._name(one)
        self._tell_work()

    def _see_pause(self, *, is_on: bool) -> None:
        """Tell each `raftctl lead` with a running CMD that a pause has begun or ended, unless it knows."""
        news = [each for each in self._all if each.phase == (RUNNING if is_on else KEPT)]
        for each in news:
            each.see_pause(is_on=is_on, term=self._lease.facts.term)
        if news:
            self._context.reports.send(ipc.WORK)

    def _know_pause(self) -> bool:
        """Does each `raftctl lead` with a running CMD know whether the cluster is paused?"""
        if self._work.pause.is_on:
            return not any(each.phase == RUNNING or each.is_about_to_begin for each in self._all)
        return not any(each.phase == KEPT or each.is_abandoned for each in self._all)

    # --- begin and end with the leadership

    def look(self) -> None:
        """Begin waiting commands, or end running ones, as the present lease and takeover record demand."""
        self._see_pause(is_on=self._work.pause.is_on)
        if self._work.pause.is_on:
            return
        obstacle, term = self._obstacle(), self._lease.facts.term
        may_begin = not obstacle and not any(each.is_abandoned for each in self._all)
        for each in list(self._all):
            if obstacle and each.group:
                each.end(obstacle, self._time_ns)
            elif each.group and each.term not in (0, term):
                each.end(f"led in term {each.term} and leads anew in term {term}", self._time_ns)
            elif may_begin and each.phase == WAITING and each not in self._names:
                each.prepare()
        if not self._lease.is_leader:
            self._work.lapse()
        self._tell_work()

    @property
    def _time_ns(self) -> int:
        """How long a command may take to end, from now on. `look` shortens it when the lease ends."""
        return self._patience_ns if self._lease.left_ns else self._kill_ns

    def _obstacle(self) -> str:
        """Return why no `lead` command may run at this instant, "" if one may."""
        if self._work.stops:
            return STOPS
        facts = self._lease.facts
        if facts.state != LEADER:
            return facts.reason or "this node leads no more"
        return "" if self._work.allows_processes else "the takeover record has yet to be opened"

    def waits(self, one: LeadProcess) -> None:
        """Count a command that now waits: the cluster must know that this host may have work to end."""
        self._log.info("%s: waits until this node leads", one)
        self._tell_work()
        self._lease.look()

    def _tell_work(self) -> None:
        self._work.tell_commands(sum(each.phase != NEW for each in self._all), len(self._names),
                                 is_outgoing=any(each.phase == ENDING for each in self._all))

    def offered(self, one: LeadProcess) -> None:
        """Take charge of the group that a command offers, and have it written to the note before GO."""
        self._name(one)
        running = [each.group for each in self._names if each.group]
        self._note = self._work.note_commands(self._lease.facts.term, running)
        self._tell_work()
        if self._may_go_on(one):
            self._write_note()

    def _may_go_on(self, one: LeadProcess) -> bool:
        """Return whether `one`, which has yet to begin, may run at this instant; if not, end it."""
        obstacle = self._obstacle()
        if obstacle:
            one.end(obstacle, self._time_ns)
            self._tell_work()
        return not obstacle

    def _name(self, one: LeadProcess) -> None:
        self._names[one] = f"lead {next(self._number)}"
        self._context.groups.name(self._names[one], one.group.number, is_work=True)

    # --- the note

    def _write_note(self) -> None:
        if self._note_writer:
            return          # `reap` calls again, and the next note has all groups
        self._in_note = [each for each in self._all if each.phase == OFFERED]
        if not self._in_note:
            return
        try:
            self._note_writer = Forked(lambda: write_note(*self._note), stdin=0, output=2)
        except OSError as error:
            self._take_noted(reason(error))

    def _take_noted(self, why: str) -> None:
        """Let the commands in the note begin, or refuse them if `why` names an error in writing it."""
        noted, self._in_note = self._in_note, []
        for each in noted:
            if each.group is None:
                self._drop_group(each)
            elif why:
                each.refuse(f"the command's process group can't be recorded on disk: {why}")
            elif each.phase == OFFERED and self._may_go_on(each):
                each.go(document("lead", str(self._node.address), self._node.path, self._lease.facts))

    def reap(self) -> None:
        """After SIGCHLD: if the note is written, let its commands begin."""
        status = self._note_writer.poll() if self._note_writer else None
        if status is None:
            return
        self._note_writer = None
        self._take_noted("see the daemon's log and standard error" if status else "")
        self._see_pause(is_on=self._work.pause.is_on)
        self._write_note()

    # --- their end

    def ended(self, one: LeadProcess) -> None:
        """Handle the end of a command's group, or of a connection without a group."""
        if one in self._names and one not in self._in_note:
            self._drop_group(one)
        elif one not in self._names:
            self._settle(one)

    def _drop_group(self, one: LeadProcess) -> None:
        """Remove the group of `one`, which is empty, from the board and from the outgoing work."""
        self._context.groups.name(self._names.pop(one), None, is_work=True)
        self._settle(one)

    def _settle(self, one: LeadProcess) -> None:
        if one.phase == GONE and one in self._all:
            self._all.remove(one)
        self._tell_work()
        if self.is_idle:
            self._on_idle()
        # Deferred, because `look` may be the caller.
        self._loop.after(0, self._lease.look)

    def hurry(self) -> None:
        """Kill all commands but those that outlive the guardian."""
        for each in list(self._all):
            if each.phase != KEPT:
                each.end("killed without a grace period", 0)

    def close(self) -> None:
        """Kill all commands that do not outlive the guardian, which ends, and close all connections."""
        self._stop_listening()
        for each in self._all:
            each.close()
        self._all.clear()
        self._names.clear()
