"""`raftctl postgres-agent`."""

from __future__ import annotations

import json
import os
import sys

from raftctl.agent import files, programs
from raftctl.agent.command import AgentCommand
from raftctl.agent.verbs import DatabaseAgent, explain
from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall, AgentSite
from raftctl.failover.database.sync_state import SyncMode, SyncState
from raftctl.postgres import layout, libpq, primary, restarts, setup
from raftctl.postgres.inspection import Inspector
from raftctl.postgres.reconfiguration import Reconfiguration
from raftctl.postgres.server import EMPTY, NeedsRestart, PgServer
from raftctl.postgres.standby import PgStandby
from raftctl.postgres.unit import UnitControl
from raftctl.postgres.waiting import PgWaits
from raftctl.util.errors import not_none

# A replica replays this much in about a tenth of a second.
_BACKLOG_BYTES = 8 << 20
# `promote` itself moves the WAL on only if promotions follow each other too quickly for the inspection.
_SEGMENT_COPIES = 3


class PostgresAgent(DatabaseAgent):
    """Runs as postgres."""

    def __init__(self, server: PgServer, unit: UnitControl) -> None:
        self._server = server
        self._unit = unit
        self._inspector: Inspector | None = None
        self._waits = PgWaits(server)
        self._sync = SyncState(SyncMode.SYNCHRONOUS)
        self._poll = 0

    def save(self, source: str, *, is_kept: bool, is_rebuild: bool = False) -> str:
        standby = PgStandby(self._server, self._unit, source)
        return standby.save(
            self._waits.has_always_waited if is_kept else lambda: False, is_rebuild=is_rebuild
        )

    def follow(self, source: str, call: AgentCall, *, may_discard: bool) -> None:
        standby = PgStandby(self._server, self._unit, source, "".join(call.replicas))
        standby.follow(may_discard=may_discard, is_rebuild=call.is_rebuild)

    def start_inspection(self) -> None:
        self._inspector = Inspector(self._server)

    def answer(self, call: AgentCall) -> AgentAnswer:
        server = self._server
        if call.verb == "demote":
            # The successor need not wait for the restart. systemd refuses it during a shutdown.
            line = server.demote(lambda: self._unit.order("restart"), is_planned=call.is_planned)
            return AgentAnswer(call.number, line)
        if call.verb == "sync":
            self._waits.require(call.replicas)
            return AgentAnswer(call.number)
        if call.verb == "promote":
            self._waits.clear()
            state = server.promote(call.promotion, lambda: restarts.lower_limits(server, self._unit))
            restarts.drop_note(server)
            primary.leave_segment(server, _SEGMENT_COPIES)
            if state.timeline.number == 2 or not self._inspector:
                primary.update_role(server)
        elif server.awaits_copy:
            return AgentAnswer(call.number, EMPTY + self._sync.render() * call.is_extended)
        else:
            try:
                state = server.read_state()
            except NeedsRestart:
                self._unit.order("try-restart")
                raise
            if state.is_primary and call.is_active:
                server.accept_restore()
        is_asked = call.poll != self._poll
        self._poll = call.poll
        findings = self._inspector.observe(state, call.site, is_asked=is_asked) if self._inspector else ()
        line = server.describe(state)
        if call.is_extended and call.verb == "position":
            sync = self._waits.read()
            self._sync = SyncState(sync.mode)
            line += sync.render()
        return AgentAnswer(call.number, line, False, state.backlog > _BACKLOG_BYTES, findings)


class PostgresCommand(AgentCommand):
    layout = layout
    setup_steps = (*AgentCommand.setup_steps, "review", "hand-over", "configure")

    def run_setup(self, step: str, site: AgentSite, argument: str = "") -> object:
        if step in AgentCommand.setup_steps:
            return super().run_setup(step, site, argument)
        host = Reconfiguration(PgServer(not_none(layout.read_site())), site)
        if step == "review":
            return host.review()
        host.hand_over() if step == "hand-over" else host.configure(json.loads(argument))
        return {}

    def start(self, verb: str) -> PostgresAgent:
        if verb == "serve":
            try:
                setup.update_start_script()
            except OSError as error:
                print(f"cannot update the host: {explain(error)}", file=sys.stderr, flush=True)
        cluster = not_none(layout.read_site())
        agent = PostgresAgent(PgServer(cluster), UnitControl(cluster.unit, layout.LOCK))
        libpq.load()
        "".encode("idna")  # a lookup would import this later
        programs.become(layout.USER)
        return agent

    def open_setup(self, site: AgentSite) -> setup.HostSetup:
        return setup.HostSetup(site)

    def read_password(self) -> str:
        if cluster := layout.read_site():
            with programs.acting_as(layout.USER):
                return primary.read_password(cluster)
        return ""

    def find_stale(self) -> str:
        labels = files.find_drop_ins(layout.UNIT_NAMES, files.STALE_FILE)
        return next((label for label in labels if os.path.isdir(f"/etc/postgresql/{label}")), "")


main = PostgresCommand().main
