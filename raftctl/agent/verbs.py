"""The verbs of a built-in agent, as single commands or as calls to a long-lived process."""

from __future__ import annotations

import abc
import json
import os
import sys
import threading
from collections.abc import Iterable, Iterator

from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall
from raftctl.util import codec
from raftctl.util.errors import RaftctlError
from raftctl.util.fs import reason

_OUTPUT = threading.Lock()


class DatabaseAgent(abc.ABC):
    """Raises `RaftctlError` or `OSError`."""

    @abc.abstractmethod
    def answer(self, call: AgentCall) -> AgentAnswer:
        """Run any verb but `save` and `follow`."""

    @abc.abstractmethod
    def save(self, source: str, *, is_kept: bool, is_rebuild: bool = False) -> str:
        """`is_kept`: the primary on `source` has every commit that this database has confirmed."""

    @abc.abstractmethod
    def follow(self, source: str, call: AgentCall, *, may_discard: bool) -> None: ...

    @abc.abstractmethod
    def start_inspection(self) -> None:
        """Begin to look for findings, which later answers carry."""

    def run(self, verb: str, host: str = "") -> str:
        """Run one verb with the variables of any agent, and return its last line."""
        read = os.environ.get
        call = AgentCall(
            0,
            verb,
            read("RAFTCTL_PROMOTION", ""),
            bool(read("RAFTCTL_PLANNED")),
            is_extended=bool(read("RAFTCTL_PROTOCOL")),
            replicas=tuple(read("RAFTCTL_REPLICAS", "").split()),
            is_rebuild=bool(read("RAFTCTL_REBUILD")),
        )
        if verb == "save":
            return self.save(
                read("RAFTCTL_SOURCE", ""), is_kept=bool(read("RAFTCTL_KEPT")), is_rebuild=call.is_rebuild
            )
        if verb == "follow":
            self.follow(host, call, may_discard=bool(read("RAFTCTL_DISCARD")))
            return ""
        return self.answer(call).line

    def serve(self, calls: Iterable[AgentCall]) -> None:
        """Answer each call in a thread of its own, so that `demote` never waits for a poll."""
        threading.excepthook = _exit_on_thread_error
        self.start_inspection()
        for call in calls:
            threading.Thread(target=self._reply, args=(call,), daemon=True).start()

    def _reply(self, call: AgentCall) -> None:
        try:
            send(self.answer(call))
        except (RaftctlError, OSError) as error:
            send(AgentAnswer(call.number, explain(error), has_failed=True))


def explain(error: RaftctlError | OSError) -> str:
    if isinstance(error, RaftctlError):
        return str(error)
    return f"{error.filename}: {reason(error)}" if error.filename else str(error)


def send(record: object) -> None:
    with _OUTPUT:
        sys.stdout.write(json.dumps(codec.encode(record)) + "\n")
        sys.stdout.flush()


def read_calls() -> Iterator[AgentCall]:
    return (codec.decode(AgentCall, json.loads(line)) for line in sys.stdin)


def _exit_on_thread_error(arguments: threading.ExceptHookArgs) -> None:
    print(f"internal error, please report it: {arguments.exc_value!r}", file=sys.stderr, flush=True)
    os._exit(70)
