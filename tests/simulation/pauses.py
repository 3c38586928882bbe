"""Pause and resume requests, and the check for P6.10: raftctl starts and stops nothing while paused."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.cluster.leadership.maintenance import encode_pause_request
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind
from raftctl.failover.model import State
from raftctl.kv.takeover_record import encode_pause
from raftctl.raft.inputs import LEADER
from raftctl.util.refusals import RefusalReason

if TYPE_CHECKING:
    from simulation.hosts import Host
    from simulation.node import Process
    from simulation.world import World

MS = 1_000_000
TIMEOUT_MS = 1500
FIRST_TOKEN = 1 << 41  # above the tokens of clients and transfers


class Pauses:
    """The operator's requests. `is_on` is True if the latest one was a pause and it succeeded."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._requests: list[bool] = []
        self._next_end = 0
        self._resumes: dict[int, int] = {}  # token → when an unanswered resume expires
        self.is_on = False
        self.done = 0

    def request(self, process: Process, *, is_on: bool) -> None:
        self.is_on = False
        token = FIRST_TOKEN + len(self._requests)
        self._requests.append(is_on)
        self._world.trace(process.host.name, f"is asked to {'pause' if is_on else 'resume'}")
        if not is_on:
            self._resumes[token] = self._world.now + TIMEOUT_MS * MS
        body = encode_pause_request(encode_pause(0, is_on=is_on), TIMEOUT_MS)
        process.post(("request", NodeRequest(token, RequestKind.PAUSE, body)))
        self._world.after(TIMEOUT_MS * MS, process.post, ("expire", token))

    def on_response(self, process: Process, token: int, response: NodeResponse) -> None:
        outcome = response.code.value if response.code else "done"
        text = response.refusal.describe() if response.refusal else (response.value or b"").decode()
        self._world.trace(process.host.name, f"pause answered: {outcome} {text}")
        self._resumes.pop(token, None)
        if response.code is None:
            self.done += 1
            is_last = token == FIRST_TOKEN + len(self._requests) - 1
            # This pause may have overtaken a resume that another host is still forwarding.
            may_be_undone = any(self._world.now < until for until in self._resumes.values())
            self.is_on = is_last and self._requests[-1] and not may_be_undone
            host = self._world.host_at(text) if self.is_on and text else None
            if host and host.supervisor and host.supervisor.report.state in (State.STARTING, State.STOPPING):
                self._world.fail("P6.10: paused while resources start or stop", text)
        elif (
            response.refusal
            and response.refusal.reason is RefusalReason.ACTIVE_HOST_UNREACHABLE
            # After healing every host is reachable, so a confirmation could only hide a fault.
            and not self._world.is_healed
            and not any(map(self._may_run_at, self._world.hosts))
        ):
            self._world.transfers.request(process, response.refusal.subject, RequestKind.FENCED)

    def _may_run_at(self, host: Host) -> bool:
        return self._world.applications.runs_at(host) or not self._world.kernels.is_clear(host)

    def resume(self) -> None:
        """Request a resume, at a limited rate. Called after all faults are healed."""
        if self._world.now < self._next_end:
            return
        self._next_end = self._world.now + TIMEOUT_MS * MS // 5
        for host in self._world.hosts:
            status = host.process.published if host.process else None
            if status and status.view.role == LEADER and status.pause.is_on and host.process.is_alive:
                self.request(host.process, is_on=False)
                return

    def check_not_paused(self, host: Host, what: str) -> None:
        """Check that `host` may start or stop a resource now."""
        if self.is_on and host.has_journaled_pause:
            self._world.fail("P6.10: resource started or stopped while paused", f"{host.name}: {what}")
