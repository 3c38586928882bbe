"""Transfer, rerun and fence confirmation requests. Checks that each gets at most one response."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.cluster.leadership.switchover import encode_transfer
from raftctl.cluster.store.requests import NodeRequest, NodeResponse, RequestKind

if TYPE_CHECKING:
    from simulation.node import Process
    from simulation.world import World

MS = 1_000_000
TIMEOUT_MS = 1500
FIRST_TOKEN = 1 << 40  # above the tokens of clients


class Transfers:
    def __init__(self, world: World) -> None:
        self._world = world
        self._responses: dict[int, int] = {}
        self.done = 0

    def request(
        self,
        process: Process,
        to: str,
        kind: RequestKind = RequestKind.TRANSFER,
        timeout_ms: int = TIMEOUT_MS,
        by: str = "",
    ) -> None:
        """Send a request to `process`. For a transfer, `to` is the target instance, or empty for the best
        one.
        """
        token = FIRST_TOKEN + len(self._responses)
        self._responses[token] = 0
        body = encode_transfer(to, by) if kind is RequestKind.TRANSFER else to.encode("ascii")
        process.post(("request", NodeRequest(token, kind, body)))
        self._world.after(timeout_ms * MS, process.post, ("expire", token))

    def on_response(self, process: Process, token: int, response: NodeResponse) -> None:
        self._responses[token] += 1
        if self._responses[token] > 1:
            self._world.fail("two responses to one transfer", f"{process.host.name}: {response}")
        self.done += response.code is None
        outcome = response.code.value if response.code else "done"
        text = response.refusal.describe() if response.refusal else (response.value or b"").decode()
        report = self._world.announce if response.code else self._world.trace
        report(process.host.name, f"answers the operator: {outcome} {text}")
